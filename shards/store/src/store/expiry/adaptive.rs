//! The ranking of the adaptive eviction policies, which learn how soon keys are used again.
//!
//! The eight counter bits of an entry hold a [`UseState`]: how often the key was used, and how often
//! eviction has sampled it since. The store counts the hits and the samples of each state, and evicts
//! the state with the fewest expected hits for the time that it occupies memory. This is the hit
//! density of LHD (Beckmann, Chen, Cidon, NSDI 2018), with samples as the clock.

#![forbid(unsafe_code)]

use std::array;
use std::cell::Cell;

use super::use_count::NEW_KEY;

const AGE_BITS: u32 = 4;
const AGES: usize = 1 << AGE_BITS;
const MAX_AGE: u8 = AGES as u8 - 1;
const STATES: usize = 256;
const MAX_FREQUENCY: u8 = u8::MAX >> AGE_BITS;
/// Frequency from which a use counts only if the key has aged, so that a burst does not look like
/// lasting popularity.
const BURST_FREQUENCY: u8 = 2;

/// Evictions after which an observation has half of its weight, as a share of the store's keys.
const HALF_LIFE: f32 = 0.5;
/// The lowest guess of the hits for each sample rises by this with each frequency. It orders the
/// frequencies while no key has hits, as after an import.
const MIN_GUESS_STEP: f32 = 0.001;
/// The guess of a frequency's hit rate, as a multiple of the rate of the frequency below. A fixed
/// guess would rank rare frequencies too low in a cache with many hits, and too high with few.
const GUESS_STEP: f32 = 1.2;
/// Frequency from which each sample at the maximum age lowers it. Below, that is rarer by the square
/// of the ratio: long pauses are normal for such keys, and forgetting them costs hits.
const FADING_FREQUENCY: u32 = 8;
/// Factor on the density of a frequent key that was hit since its last sample. The hottest keys share
/// that state with many others, whose rates would otherwise decide for them.
const RECENT_HIT_BONUS: f32 = 2.0;
/// The age of a key right after the first sample since its last hit.
const RECENT_HIT_AGE: usize = 1;
/// Number of samples that the initial guess of a frequency's hit rate is worth.
const GUESS_SAMPLES: f32 = 20.0;
/// Number of hits that a state needs until its own hit rate weighs as much as that of its frequency.
/// The states near eviction get few hits, and their noise would otherwise decide the order.
const PRIOR_HITS: f32 = 50.0;
/// Age from which hits count for a whole frequency. Earlier ones mostly belong to bursts.
const SETTLED_AGE: usize = 2;
/// Share by which the expected hit rate falls with each age, so that older keys lose ties.
const AGE_DISCOUNT: f32 = 0.01;
/// Number of evictions between two updates of the ranking, which takes about 15 us.
const UPDATE_INTERVAL: u32 = 256;

/// A key's frequency and age, of 4 bits each, under an adaptive policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UseState(u8);

impl UseState {
    /// A key with this frequency that has just been used.
    pub(super) fn fresh(frequency: u8) -> Self {
        Self(frequency.min(MAX_FREQUENCY) << AGE_BITS)
    }

    /// Decodes an entry's counter. The counter of a new key has frequency and age 0.
    pub(super) fn of_counter(counter: u8) -> Self {
        Self(counter.wrapping_sub(NEW_KEY))
    }

    pub(super) fn counter(self) -> u8 {
        self.0.wrapping_add(NEW_KEY)
    }

    pub(super) fn frequency(self) -> u8 {
        self.0 >> AGE_BITS
    }

    fn age(self) -> u8 {
        self.0 & MAX_AGE
    }
}

/// The hits of each [`UseState`] since the last update of the [`Ranking`].
#[derive(Debug)]
pub(super) struct HitCounts([Cell<u32>; STATES]);

impl Default for HitCounts {
    fn default() -> Self {
        Self(array::from_fn(|_| Cell::new(0)))
    }
}

impl HitCounts {
    /// Counts a hit, and returns the key's next state.
    #[inline]
    pub(super) fn record(&self, state: UseState) -> UseState {
        let hits = &self.0[usize::from(state.0)];
        hits.set(hits.get().saturating_add(1));

        let counts = state.frequency() < BURST_FREQUENCY || state.age() > 0;
        UseState::fresh(state.frequency() + u8::from(counts))
    }
}

/// The recent observations of one [`UseState`].
#[derive(Clone, Copy, Debug, Default)]
struct Observed {
    hits: f32,
    samples: f32,
}

/// The hit density of each [`UseState`].
#[derive(Debug)]
pub(super) struct Ranking {
    observed: [Observed; STATES],
    densities: [f32; STATES],
    evictions_until_update: u32,
    /// Grows with each sample at the maximum age, until a key loses one frequency.
    fading: u32,
    /// The memory of an average key with its value; `usize::MAX` until that is known.
    average_key_bytes: usize,
}

impl Default for Ranking {
    fn default() -> Self {
        Self {
            observed: [Observed::default(); STATES],
            densities: [0.0; STATES],
            evictions_until_update: 0,
            fading: 0,
            average_key_bytes: usize::MAX,
        }
    }
}

impl Ranking {
    pub(super) fn set_average_key_bytes(&mut self, bytes: usize) {
        self.average_key_bytes = bytes.max(1);
    }

    /// Counts a sample of a key, and returns the key's next state.
    pub(super) fn sample(
        &mut self,
        state: UseState,
        value_bytes: impl FnOnce() -> usize,
    ) -> UseState {
        self.observed[usize::from(state.0)].samples += 1.0;

        if state.age() < MAX_AGE { UseState(state.0 + 1) } else { self.fade(state, value_bytes()) }
    }

    /// Lowers the frequency of some keys at the maximum age. A few abandoned keys would otherwise
    /// never be sampled often enough to disprove the guess of their frequency. Large keys fade
    /// faster, since their pauses cost more memory.
    fn fade(&mut self, state: UseState, value_bytes: usize) -> UseState {
        const STEP: u32 = FADING_FREQUENCY.pow(2);

        let weight = (value_bytes / self.average_key_bytes).clamp(1, STEP as usize) as u32;
        self.fading += (weight * u32::from(state.frequency()).pow(2)).min(STEP);
        if self.fading < STEP {
            return state;
        }

        self.fading -= STEP;
        UseState(state.0 - (1 << AGE_BITS))
    }

    /// The eviction priority of a state. Keys with a higher one are evicted first.
    pub(super) fn priority(&self, state: UseState) -> u32 {
        // The bits of positive floats have the order of their values.
        u32::MAX - self.densities[usize::from(state.0)].to_bits()
    }

    /// Prepares one eviction from a store with `keys` keys. Returns `true` if the priorities have
    /// changed.
    pub(super) fn advance(&mut self, hits: &HitCounts, keys: usize) -> bool {
        let is_due = self.evictions_until_update == 0;
        if is_due {
            self.evictions_until_update = UPDATE_INTERVAL;
            self.update(hits, keys);
        }

        self.evictions_until_update -= 1;
        is_due
    }

    fn update(&mut self, new_hits: &HitCounts, keys: usize) {
        let decay = 0.5_f32.powf(UPDATE_INTERVAL as f32 / (HALF_LIFE * keys as f32));

        for (observed, hits) in self.observed.iter_mut().zip(&new_hits.0) {
            observed.hits = observed.hits * decay + hits.take() as f32;
            observed.samples *= decay;
        }

        let frequencies = self.observed.as_chunks().0.iter().zip(self.densities.chunks_mut(AGES));
        let mut guess: f32 = 0.0;
        for (frequency, (observed, densities)) in frequencies.enumerate() {
            let min_guess = MIN_GUESS_STEP * (frequency as f32 + 0.5);
            let common_rate = common_hit_rate(observed, guess.max(min_guess));
            let hit_rates = hit_rates_by_age(observed, common_rate);
            guess = GUESS_STEP * common_rate;

            for (age, density) in densities.iter_mut().enumerate() {
                *density = best_density(&hit_rates[age..]);
            }
            if frequency >= usize::from(BURST_FREQUENCY) {
                densities[RECENT_HIT_AGE] *= RECENT_HIT_BONUS;
            }
        }
    }
}

/// Estimates the hits for each sample of a whole frequency. With few observations it is about `guess`.
fn common_hit_rate(observed: &[Observed; AGES], guess: f32) -> f32 {
    let settled = &observed[SETTLED_AGE..];
    let hits: f32 = settled.iter().map(|it| it.hits).sum();
    let samples: f32 = settled.iter().map(|it| it.samples).sum();

    (hits + GUESS_SAMPLES * guess) / (samples + GUESS_SAMPLES)
}

/// Estimates the hits for each sample of the states of one frequency. A state with few observations
/// gets about the `common_rate` of the frequency.
fn hit_rates_by_age(observed: &[Observed; AGES], common_rate: f32) -> [f32; AGES] {
    array::from_fn(|age| {
        let prior = common_rate * (1.0 - AGE_DISCOUNT * age as f32);

        (observed[age].hits + PRIOR_HITS) / (observed[age].samples + PRIOR_HITS / prior)
    })
}

/// The hits for each unit of time in memory, if a key is kept for the best number of further ages.
/// Looking ahead keeps the keys of a loop, which get no hit until they are old.
fn best_density(hit_rates_by_age: &[f32]) -> f32 {
    let mut without_hit = 1.0;
    let mut hits = 0.0;
    let mut time = 0.0;
    let mut best = 0.0_f32;

    for rate in hit_rates_by_age {
        without_hit /= 1.0 + rate;
        hits += without_hit * rate;
        time += without_hit;
        best = best.max(hits / time);
    }

    best
}

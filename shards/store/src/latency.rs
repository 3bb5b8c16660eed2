//! Per-command latency histograms, and the spikes of the LATENCY monitor.
//!
//! A shard's thread writes its histograms and any thread may read them. Each power of two has 16
//! buckets, so durations are accurate to 6 %.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;

use base::time::Nanos;

use crate::counter::{CommandId, Counter, MAX_COMMANDS};

const PART_BITS: u32 = 4;
/// Maximum recorded duration, 137 s. Longer ones are clamped.
const MAX_NS: u64 = (1 << 37) - 1;
const BUCKETS: usize = part_of(MAX_NS) + 1;

/// The histogram bucket of a duration in nanoseconds.
#[inline]
const fn part_of(ns: u64) -> usize {
    if ns < 1 << PART_BITS {
        return ns as usize;
    }
    let shift = 63 - ns.leading_zeros() - PART_BITS;
    ((shift as usize + 1) << PART_BITS) + (ns >> shift) as usize - (1 << PART_BITS)
}

/// The largest duration in a bucket.
const fn end_of(part: usize) -> u64 {
    let (shift, rest) = (part >> PART_BITS, part as u64 & ((1 << PART_BITS) - 1));
    match shift {
        0 => rest,
        _ => (((1 << PART_BITS) + rest + 1) << (shift - 1)) - 1,
    }
}

/// A shard's latency histograms. Each allocates 4 KiB at the first call of its command.
#[derive(Debug)]
pub struct Latencies(Box<[OnceLock<Box<[Counter]>>]>);

impl Default for Latencies {
    fn default() -> Self {
        Self((0..MAX_COMMANDS).map(|_| OnceLock::new()).collect())
    }
}

impl Latencies {
    /// Records `calls` calls that took `time` each. Only the owning thread may call this.
    pub fn record(&self, command: impl Into<CommandId>, time: Nanos, calls: u64) {
        let parts = self.0[command.into().0]
            .get_or_init(|| (0..BUCKETS).map(|_| Counter::default()).collect());
        parts[part_of(time.0.min(MAX_NS))].add(calls);
    }

    /// Clears all histograms. Only the owning thread may call this.
    pub(crate) fn reset(&self) {
        self.0.iter().filter_map(OnceLock::get).flatten().for_each(|part| part.set(0));
    }
}

/// A command's latency histogram, summed over shards.
#[derive(Debug, Default)]
pub struct Histogram {
    parts: Vec<u64>,
}

impl Histogram {
    /// Adds the calls of one shard.
    pub fn add(&mut self, shard: &Latencies, command: impl Into<CommandId>) {
        let Some(parts) = shard.0[command.into().0].get() else { return };
        self.parts.resize(BUCKETS, 0);
        self.parts.iter_mut().zip(parts).for_each(|(sum, part)| *sum += part.get());
    }

    /// Total number of calls.
    pub fn calls(&self) -> u64 {
        self.parts.iter().sum()
    }

    /// The given percentile of the call durations, in microseconds.
    pub fn percentile(&self, percent: f64) -> f64 {
        let wanted = (self.calls() as f64 * percent / 100.0).ceil().max(1.0) as u64;
        let mut seen = 0;
        let part = self.parts.iter().position(|calls| {
            seen += calls;
            seen >= wanted
        });
        part.map_or(0.0, |part| end_of(part) as f64 / 1_000.0)
    }

    /// Cumulative call counts at power-of-two bounds in microseconds, for LATENCY HISTOGRAM. Bounds
    /// that add no calls are omitted.
    pub fn doubling(&self) -> Vec<(u64, u64)> {
        /// Base-2 exponent of the first bucket bound that LATENCY HISTOGRAM reports: 2^10 ns, about
        /// 1 µs. As in Valkey, each reported bound is slightly above its power of two.
        const FIRST: u32 = 10;
        const VALKEY_PART_BITS: u32 = 7;
        let (mut found, mut before, mut sum, mut from) = (Vec::new(), 0, 0, 0);
        for power in FIRST..=37 {
            let to = part_of((1 << power) - 1) + 1;
            sum += self.parts.get(from..to).into_iter().flatten().sum::<u64>();
            from = to;
            if sum > before {
                let limit = (1u64 << power) + (1 << (power - VALKEY_PART_BITS)) - 1;
                found.push((limit / 1_000, sum));
            }
            before = sum;
        }
        found
    }
}

/// An event that exceeded `latency-monitor-threshold`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spike {
    /// The event name that LATENCY shows.
    pub event: &'static str,
    /// Time of the spike, in seconds since the Unix epoch.
    pub at: u64,
    /// Duration of the spike in milliseconds.
    pub ms: u64,
}

/// The spike history of one event.
#[derive(Debug, Default)]
pub struct SpikesOfEvent {
    /// Recent samples: the Unix second, and the longest spike in it.
    pub latest: VecDeque<(u64, u64)>,
    /// The longest spike, in milliseconds.
    pub longest: u64,
    /// Total duration of all spikes, in milliseconds.
    pub sum: u64,
    /// Number of spikes.
    pub count: u64,
}

/// The data of the LATENCY monitor. Shard 0 holds it for the whole node.
#[derive(Debug, Default)]
pub struct Spikes(BTreeMap<&'static str, SpikesOfEvent>);

impl Spikes {
    /// Number of samples kept per event, as in Valkey.
    const KEPT: usize = 160;

    /// Records a latency spike in the history of its event.
    pub fn add(&mut self, Spike { event, at, ms }: Spike) {
        let all = self.0.entry(event).or_default();
        all.longest = all.longest.max(ms);
        all.sum += ms;
        all.count += 1;
        match all.latest.back_mut() {
            Some((second, longest)) if *second == at => *longest = ms.max(*longest),
            _ => all.latest.push_back((at, ms)),
        }
        if all.latest.len() > Self::KEPT {
            all.latest.pop_front();
        }
    }

    /// All events and their spikes.
    pub fn all(&self) -> &BTreeMap<&'static str, SpikesOfEvent> {
        &self.0
    }

    /// Removes the latency events whose name the predicate `of` accepts, and returns their number.
    pub fn reset(&mut self, of: impl Fn(&str) -> bool) -> usize {
        let before = self.0.len();
        self.0.retain(|event, _| !of(event));
        before - self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous() {
        for part in 1..BUCKETS {
            assert_eq!(part_of(end_of(part - 1) + 1), part);
            assert_eq!(part_of(end_of(part)), part);
        }
        assert_eq!(end_of(BUCKETS - 1), MAX_NS);
    }

    #[test]
    fn percentiles_and_doubling_times() {
        let (shards, get) = ([Latencies::default(), Latencies::default()], CommandId(0));
        shards[0].record(get, Nanos(900), 98);
        shards[1].record(get, Nanos(40_000), 1);
        shards[1].record(get, Nanos(u64::MAX), 1);
        let mut both = Histogram::default();
        shards.iter().for_each(|shard| both.add(shard, get));
        assert_eq!(both.calls(), 100);
        assert!((0.9..0.96).contains(&both.percentile(50.0)));
        assert!((40.0..43.0).contains(&both.percentile(99.0)));
        assert_eq!(both.doubling()[..2], [(1, 98), (66, 99)]);
        assert_eq!(both.doubling().len(), 3);
        shards[0].reset();
        let mut none = Histogram::default();
        none.add(&shards[0], get);
        assert_eq!((none.calls(), none.percentile(50.0)), (0, 0.0));
    }

    #[test]
    fn the_longest_spike_per_second_is_kept() {
        let mut spikes = Spikes::default();
        let spike = |at, ms| Spike { event: "command", at, ms };
        [(7, 20), (7, 50), (7, 30), (9, 10)]
            .iter()
            .for_each(|(at, ms)| spikes.add(spike(*at, *ms)));
        let all = &spikes.all()["command"];
        assert_eq!(all.latest, [(7, 50), (9, 10)]);
        assert_eq!((all.longest, all.sum, all.count), (50, 110, 4));
        assert_eq!((spikes.reset(|event| event == "fork"), spikes.reset(|_| true)), (0, 1));
    }
}

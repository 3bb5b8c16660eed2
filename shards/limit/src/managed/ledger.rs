//! Records whose usage the state of a bucket includes, so that two states can be summed.
//!
//! Each process counts the tokens that it admits in a tally that only grows. A ledger is the latest
//! known value of each tally, like a version vector. The difference of two ledgers is the usage that
//! one side has missed, however often and in whatever order they are compared.
//!
//! A ledger does not know when tokens were taken, so it never decides a request.

use std::cmp::Ordering;

use base::time::Now;

/// Maximum number of tallies of one bucket. Beyond it, the oldest are dropped.
pub(super) const MAX_TALLIES: usize = 64;
/// Number of tallies that a bucket keeps when those of its limit exceed their memory budget. That
/// many fit for every bucket.
const MIN_TALLIES: usize = 4;
/// Minimum age of a tally that is replaced because it may soon be dropped.
const RENEWAL_AGE_US: u64 = 1_000_000;
/// The first number of an encoded ledger.
const MAGIC: u64 = u64::from_be_bytes(*b"CLLEDGR1");

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct TallyId {
    /// About the Unix time of the first token, in microseconds. It only orders the tallies.
    started: u64,
    process: u64,
}

/// The tokens that one process has taken from one bucket, and given back to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    id: TallyId,
    pub(super) taken: u64,
    /// Tokens that were released, or forgiven by a reset.
    refunded: u64,
}

impl Tally {
    pub(super) fn encode(self) -> [u64; 4] {
        [self.id.started, self.id.process, self.taken, self.refunded]
    }

    pub(super) fn decode([started, process, taken, refunded]: [u64; 4]) -> Self {
        Self { id: TallyId { started, process }, taken, refunded }
    }
}

/// Issues the IDs of this process's tallies. A restarted process never continues a tally, since
/// other nodes may know more of it than its file does.
#[derive(Debug)]
pub(super) struct Origin {
    process: u64,
    last_started: u64,
}

impl Origin {
    /// `seed` must differ between processes.
    pub(super) fn new(seed: u64) -> Self {
        Self { process: seed & (u64::MAX >> 1), last_started: 0 }
    }

    fn next_id(&mut self, after: u64, now: Now) -> TallyId {
        self.last_started = now.wall_us.max(self.last_started.max(after).saturating_add(1));
        TallyId { started: self.last_started, process: self.process }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ledger {
    /// Orders the resets of the bucket; 0 before the first.
    generation: u64,
    /// Tallies that started at or before this time have been dropped, and count as known.
    horizon: u64,
    /// Sorted by ID.
    tallies: Vec<Tally>,
    /// The tally that this process adds to. It is not encoded.
    own: Option<TallyId>,
}

impl Ledger {
    fn position(&self, id: TallyId) -> Result<usize, usize> {
        self.tallies.binary_search_by_key(&id, |tally| tally.id)
    }

    fn get(&self, id: TallyId) -> Option<Tally> {
        self.position(id).ok().map(|index| self.tallies[index])
    }

    pub(super) fn own(&self) -> Option<Tally> {
        self.get(self.own?)
    }

    /// Adds to this process's tally.
    pub(super) fn count(&mut self, origin: &mut Origin, (taken, refunded): (u64, u64), now: Now) {
        // Usage is lost if the other side of a partition drops a tally that still grows.
        let is_at_risk = |tally: &Tally| {
            let newer = self.tallies.len() - self.tallies.partition_point(|it| it.id <= tally.id);
            newer >= MAX_TALLIES / 2 && now.wall_us.abs_diff(tally.id.started) >= RENEWAL_AGE_US
        };
        let mut tally = self.own().filter(|tally| !is_at_risk(tally)).unwrap_or_else(|| {
            let newest = self.tallies.last().map_or(self.horizon, |tally| tally.id.started);
            Tally { id: origin.next_id(newest, now), ..Tally::default() }
        });
        tally.taken = tally.taken.saturating_add(taken);
        tally.refunded = tally.refunded.saturating_add(refunded);
        self.own = Some(tally.id);
        self.record(tally);
    }

    /// Records that the bucket's state includes `tally`.
    pub(super) fn record(&mut self, tally: Tally) {
        match self.position(tally.id) {
            Ok(index) => {
                let known = &mut self.tallies[index];
                known.taken = known.taken.max(tally.taken);
                known.refunded = known.refunded.max(tally.refunded);
            }
            Err(_) if tally.id.started <= self.horizon => {}
            Err(index) => {
                self.tallies.reserve_exact(1);
                self.tallies.insert(index, tally);
                self.keep_newest(MAX_TALLIES);
            }
        }
    }

    /// Drops old tallies to free memory.
    pub(super) fn trim(&mut self) {
        self.keep_newest(MIN_TALLIES);
    }

    pub(super) fn tally_bytes(&self) -> usize {
        size_of_val(self.tallies.as_slice())
    }

    fn keep_newest(&mut self, count: usize) {
        if let Some(dropped) = self.tallies.iter().nth_back(count) {
            self.raise_horizon(dropped.id.started);
        }
    }

    fn raise_horizon(&mut self, horizon: u64) {
        self.horizon = self.horizon.max(horizon);
        self.tallies.retain(|tally| tally.id.started > self.horizon);
        self.tallies.shrink_to_fit();
    }

    pub(super) fn has_reset(&self) -> bool {
        self.generation > 0
    }

    /// Forgives all known usage.
    pub(super) fn reset(&mut self, now: Now) {
        self.generation = now.wall_us.max(self.generation.saturating_add(1));
        self.tallies.iter_mut().for_each(|tally| tally.refunded = tally.refunded.max(tally.taken));
    }

    /// How many of the last `tokens` of `tally` are new. `None` if earlier ones are missing, too:
    /// only the sender's state tells whether those are still in use.
    pub(super) fn new_tokens(&self, tally: Tally, tokens: u32) -> Option<u32> {
        if tally.id.started <= self.horizon {
            return Some(tokens);
        }
        let known = self.get(tally.id).map_or(0, |known| known.taken);
        let unseen = tally.taken.saturating_sub(known);
        let unforgiven = tally.taken.saturating_sub(tally.refunded);
        (unseen <= tokens.into()).then_some(unseen.min(unforgiven) as u32)
    }

    /// Records that the bucket's state includes all usage of `other`.
    pub(super) fn merge(&mut self, other: &Self) {
        self.generation = self.generation.max(other.generation);
        self.raise_horizon(other.horizon);
        other.tallies.iter().for_each(|tally| self.record(*tally));
    }

    /// The tokens taken and refunded in each tally of `other` that this ledger lacks.
    fn unseen_in(&self, other: &Self) -> impl Iterator<Item = (u64, u64)> {
        other.tallies.iter().filter(|tally| tally.id.started > self.horizon).map(|tally| {
            let known = self.get(tally.id).unwrap_or_default();
            (tally.taken.saturating_sub(known.taken), tally.refunded.saturating_sub(known.refunded))
        })
    }

    pub(super) fn encode(&self) -> impl Iterator<Item = u64> {
        let tallies = self.tallies.iter().flat_map(|tally| tally.encode());
        [MAGIC, self.generation, self.horizon].into_iter().chain(tallies)
    }

    pub(super) fn decode(numbers: &[u64]) -> Option<Self> {
        let (&[MAGIC, generation, horizon], tallies) = numbers.split_first_chunk::<3>()? else {
            return None;
        };
        let mut ledger = Self { generation, horizon, ..Self::default() };
        tallies.as_chunks::<4>().0.iter().for_each(|tally| ledger.record(Tally::decode(*tally)));
        Some(ledger)
    }
}

/// One node's view of a bucket: the tokens in use, and whose usage they include.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) used: u64,
    pub(super) ledger: &'a Ledger,
}

impl View<'_> {
    /// The tokens in use according to both views together.
    ///
    /// Tokens that one view has missed may have been refilled since. Adding them therefore gives an
    /// upper bound, and the lowest such bound counts.
    pub(super) fn sum(self, other: Self) -> u64 {
        self.sum_within(other, 0)
    }

    /// Like [`Self::sum`], if `other` may count up to `excess` tokens too many.
    pub(super) fn sum_within(self, other: Self, excess: u64) -> u64 {
        match self.ledger.generation.cmp(&other.ledger.generation) {
            Ordering::Greater => return self.sum_after_reset(other),
            Ordering::Less => return other.sum_after_reset(self),
            Ordering::Equal => {}
        }
        let (ours, theirs) = (self.bounds(other), other.bounds(self));
        // A view cannot tell how much it has missed of the tallies that the other has dropped.
        let upper = match self.ledger.horizon.cmp(&other.ledger.horizon) {
            Ordering::Greater => ours.1,
            Ordering::Less => theirs.1,
            Ordering::Equal => ours.1.min(theirs.1),
        };
        upper
            .min(self.used.saturating_add(other.used))
            .max(ours.0)
            .max(theirs.0.saturating_sub(excess))
    }

    /// The tokens in use after the refunds that only `other` knows, without and with the tokens
    /// that only `other` knows.
    fn bounds(self, other: Self) -> (u64, u64) {
        let add = |a: (u64, u64), b: (u64, u64)| (a.0.saturating_add(b.0), a.1.saturating_add(b.1));
        let (taken, refunded) = self.ledger.unseen_in(other.ledger).fold((0, 0), add);
        (
            self.used.saturating_sub(refunded),
            self.used.saturating_add(taken).saturating_sub(refunded),
        )
    }

    /// Like [`Self::sum`], if `other` has missed a reset. Only its usage that the reset has not seen
    /// stays.
    fn sum_after_reset(self, other: Self) -> u64 {
        let unseen = self.ledger.unseen_in(other.ledger).map(|it| it.0.saturating_sub(it.1));
        let sum = self.used.saturating_add(unseen.fold(0, u64::saturating_add).min(other.used));
        // Both views may include the tallies that only `other` has dropped.
        if other.ledger.horizon > self.ledger.horizon { sum.max(other.used) } else { sum }
    }
}

//! Load balancing and endpoint health: least load, round robin, consistent hashing, passive
//! ejection, slow start and health check verdicts.
//!
//! Endpoints are plain indices. The caller supplies the time and random numbers.
//!
//! ```text
//!            FAILURES in a row               ejection expires
//! serving --------------------> ejected ----------------------> serving, on probation:
//!    ^                             |                                the next failure ejects
//!    |------------- success of a request that started since --------|
//! ```
//! An ejected endpoint still gets requests if no other one is healthy.
//!
//! Least load picks the less loaded of two random endpoints (Mitzenmacher, "The Power of Two
//! Choices in Randomized Load Balancing", 2001).

#![forbid(unsafe_code)]

mod maglev;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use base::time::Nanos;

pub use maglev::Maglev;

/// Number of consecutive failures that eject an endpoint. Envoy's `consecutive_gateway_failure` has
/// the same default.
pub const FAILURES: u32 = 5;
/// Duration of the first ejection. The n-th consecutive one lasts n times as long.
pub const EJECTION: Nanos = Nanos(10_000_000_000);
/// Maximum duration of an ejection.
pub const MAX_EJECTION_TIME: Nanos = Nanos(300_000_000_000);
/// Decay time constant of an endpoint's peak EWMA response time estimate.
const MEMORY: Nanos = Nanos(10_000_000_000);
/// Minimum fraction of its normal traffic that an endpoint gets during slow start, in units of
/// 1/1024.
const MIN_SLOW_START_SHARE: u64 = 102;

/// How requests are spread over a backend's endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy<'a> {
    /// Picks the less loaded of two random endpoints (power of two choices).
    LeastLoad,
    /// Picks the endpoints in round-robin order.
    RoundRobin,
    /// Consistent hashing. The caller passes the hash of the request's key instead of a random
    /// number.
    Key(&'a Maglev),
}

/// Node-wide health of one endpoint. Shards write it only on a failure or a recovery.
#[derive(Debug, Default)]
pub struct Health {
    /// The endpoint's failures since its last success.
    failures: AtomicU32,
    /// The number of times that the endpoint has been ejected since its last success.
    ejections: AtomicU32,
    /// Start of the ejection on the monotonic clock. 0 if the endpoint was never ejected.
    ejected_at: AtomicU64,
    /// End of the ejection on the monotonic clock. 0 if the endpoint was never ejected.
    ejected_until: AtomicU64,
    /// Whether health checks mark the endpoint as down. Written only by the shard that checks it.
    is_down: AtomicBool,
    /// Whether the endpoint has not completed its first health check yet.
    is_unchecked: AtomicBool,
    /// Start of the endpoint's slow start. 0 if it has served from the beginning.
    since: AtomicU64,
}

impl Health {
    /// Creates the health state of a new endpoint, which must pass a health check before it gets
    /// traffic.
    pub fn unchecked() -> Self {
        Self { is_unchecked: true.into(), ..Self::default() }
    }

    /// Whether the endpoint has not completed its first health check yet.
    pub fn is_unchecked(&self) -> bool {
        self.is_unchecked.load(Ordering::Relaxed)
    }
    /// Begins the endpoint's slow start at `now`.
    pub fn begins(&self, now: Nanos) {
        self.since.store(now.0, Ordering::Relaxed);
    }

    /// Whether slow start skips the endpoint for this request. The probability of a skip falls
    /// linearly over the slow-start duration `span`.
    pub fn is_skipped(&self, span: Nanos, now: Nanos, random: u64) -> bool {
        let age = now.0.saturating_sub(self.since.load(Ordering::Relaxed));
        if age >= span.0 {
            return false;
        }
        let share = (u128::from(age) * 1_024 / u128::from(span.0)) as u64;
        random.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 54 >= share.max(MIN_SLOW_START_SHARE)
    }

    /// Whether the endpoint is ejected by outlier detection, or marked as down by health checks.
    pub fn is_out(&self, now: Nanos) -> bool {
        self.is_down() || self.is_ejected(now)
    }

    fn is_ejected(&self, now: Nanos) -> bool {
        self.ejected_until.load(Ordering::Relaxed) > now.0
    }

    /// Whether health checks mark the endpoint as down.
    pub fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    /// Lets the endpoint serve before its first health check. Keeps the result of a check that has
    /// already completed.
    pub fn presume_healthy(&self) {
        self.is_unchecked.store(false, Ordering::Relaxed);
    }

    /// Publishes the verdict of the health checks.
    pub fn set_down(&self, is_down: bool) {
        self.is_down.store(is_down, Ordering::Relaxed);
        self.is_unchecked.store(false, Ordering::Relaxed);
    }

    /// Number of the endpoint's failures since its last success.
    pub fn failures(&self) -> u32 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Records the success of a request that started at the given time. Ends an ejection that began
    /// before it.
    pub fn succeeded(&self, sent_at: Nanos) {
        // Load first, so that the cache line stays shared while the endpoint is healthy.
        if self.failures() == 0 || sent_at.0 < self.ejected_at.load(Ordering::Relaxed) {
            return; // ignore requests that started before the ejection
        }
        self.failures.store(0, Ordering::Relaxed);
        self.ejections.store(0, Ordering::Relaxed);
        if self.is_ejected(sent_at) {
            self.ejected_until.store(0, Ordering::Relaxed);
            self.begins(sent_at);
        }
    }

    /// Records a failure: a connect error, reset, timeout or gateway error status. Returns whether
    /// it ejects the endpoint.
    pub fn failed(&self, now: Nanos) -> bool {
        let failures = self.failures.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        if failures < FAILURES || self.is_ejected(now) {
            return false; // failures during an ejection do not extend it
        }
        let ejections = u64::from(self.ejections.fetch_add(1, Ordering::Relaxed)) + 1;
        let span = EJECTION.0.saturating_mul(ejections).min(MAX_EJECTION_TIME.0);
        let until = Nanos(now.0.saturating_add(span));
        self.ejected_at.store(now.0, Ordering::Relaxed);
        self.ejected_until.store(until.0, Ordering::Relaxed);
        self.begins(until);
        true
    }
}

/// One shard's estimate of an endpoint's response time. A slow response counts immediately and
/// decays over ten seconds ("peak EWMA", as in Finagle).
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseTimeEstimate {
    /// The estimated response time in nanoseconds. 0 before the first response.
    nanos: u64,
    at: Nanos,
}

impl ResponseTimeEstimate {
    /// The estimate, decayed to `now`.
    fn at(&self, now: Nanos) -> u64 {
        let (memory, age) = (u128::from(MEMORY.0), u128::from(now.since(self.at).0));
        (u128::from(self.nanos) * memory / (memory + age)) as u64
    }

    /// Records a response time.
    pub fn note(&mut self, span: Nanos, now: Nanos) {
        let kept = self.at(now);
        let forgotten = self.nanos - kept;
        // The new sample gets the weight that has decayed.
        let part = u128::from(span.0) * u128::from(forgotten) / u128::from(self.nanos.max(1));
        self.nanos = span.0.max(kept + part as u64).max(1);
        self.at = now;
    }

    /// Estimated latency of one more request, given the number in flight. An endpoint without
    /// samples gets one request at a time.
    pub fn load(&self, in_flight: u32, now: Nanos) -> u64 {
        match (self.nanos, in_flight) {
            (0, 0) => 0,
            (0, _) => u64::MAX,
            _ => self.at(now).max(1).saturating_mul(u64::from(in_flight) + 1),
        }
    }
}

/// Consecutive 5xx responses of an endpoint, as one shard sees them.
///
/// An endpoint that fails fast has few open requests and a low latency, so that balancing by load
/// would prefer it. The penalty makes it lose such comparisons, except for one probe per second.
#[derive(Clone, Copy, Debug, Default)]
pub struct ErrorStreak {
    count: u32,
    latest: Nanos,
}

impl ErrorStreak {
    const THRESHOLD: u32 = 3;
    const PENALTY_DURATION: Nanos = Nanos::SECOND;

    /// Records a response.
    #[inline]
    pub fn note(&mut self, is_error: bool, now: Nanos) {
        self.count = if is_error { self.count.saturating_add(1) } else { 0 };
        self.latest = now;
    }

    /// The load penalty for recent errors. It is added to the endpoint's load, which must be at
    /// most half of `u64::MAX`.
    pub fn penalty(&self, now: Nanos) -> u64 {
        let applies =
            self.count >= Self::THRESHOLD && now.since(self.latest) < Self::PENALTY_DURATION;
        if applies { 1 << 63 } else { 0 }
    }
}

/// Tracks consecutive health check results of an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckStreak {
    /// Whether the latest health check passed, and how many consecutive checks have had that
    /// result.
    last: Option<(bool, u32)>,
    is_down: bool,
}

/// A change of an endpoint's health check verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The endpoint has become unhealthy.
    Down,
    /// The endpoint has recovered.
    Up,
}

impl CheckStreak {
    /// Records the result of a health check. `failures` consecutive failures mark the endpoint
    /// down, and `passes` consecutive successes bring it back. The first check sets the state
    /// regardless of these thresholds.
    pub fn note(&mut self, passed: bool, failures: u32, passes: u32) -> Option<Outcome> {
        let (count, needed) = match self.last {
            None => (1, 1),
            Some((same, count)) if same == passed => {
                (count.saturating_add(1), if passed { passes } else { failures })
            }
            Some(_) => (1, if passed { passes } else { failures }),
        };
        self.last = Some((passed, count));
        if count < needed || self.is_down != passed {
            return None;
        }
        self.is_down = !passed;
        Some(if passed { Outcome::Up } else { Outcome::Down })
    }

    /// Whether the endpoint is marked as down.
    pub fn is_down(&self) -> bool {
        self.is_down
    }
}

/// Hashes an endpoint name or a request key for consistent hashing. The result is the same on every
/// node.
#[must_use]
pub fn hash(bytes: &[u8]) -> u64 {
    crate::config::hash_table::hash_exact(0, bytes)
}

/// The balancer's view of one backend's endpoints, indexed `0..len`.
pub trait EndpointSet {
    /// Number of endpoints.
    fn len(&self) -> usize;
    /// Whether endpoint `n` should be avoided.
    fn is_ejected(&self, n: usize) -> bool;
    /// The load of endpoint `n`: its in-flight requests or its estimated latency.
    fn load(&self, n: usize) -> u64;
    /// Preference among ejected endpoints when no other is left. The lowest rank wins.
    fn fallback_rank(&self, _n: usize) -> u8 {
        0
    }
    /// Whether slow start skips endpoint `n` for this request.
    fn is_skipped(&self, _n: usize) -> bool {
        false
    }
    /// Whether there are no endpoints.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Selects an endpoint. Returns `None` only for an empty set. `turn` is the round-robin counter and
/// `random` a fresh random number. An ejected endpoint, or the one that has just failed (`not`), is
/// only a last resort.
pub fn choose(
    policy: Policy<'_>,
    all: &impl EndpointSet,
    turn: u64,
    random: u64,
    not: Option<usize>,
) -> Option<usize> {
    let len = all.len();
    if len == 0 {
        return None;
    }
    let is_healthy = |n: usize| Some(n) != not && !all.is_ejected(n);
    let fits = |n: usize| is_healthy(n) && !all.is_skipped(n);
    let first = match policy {
        Policy::RoundRobin => in_turn(len, turn, fits),
        Policy::LeastLoad => of_two(all, random, fits),
        Policy::Key(table) => table.find(random, fits).min(len - 1),
    };
    // If the first choice is unsuitable, try its successors.
    let ring = || (0..len).map(|step| (first + step) % len);
    let sound = || ring().find(|n| is_healthy(*n));
    let fallback = || ring().min_by_key(|n| (Some(*n) == not, all.fallback_rank(*n)));
    ring().find(|n| fits(*n)).or_else(sound).or_else(fallback)
}

/// Picks an endpoint by round robin, using the counter `turn`. The share of endpoints that `fits`
/// rejects is spread evenly over the others.
fn in_turn(len: usize, turn: u64, fits: impl Fn(usize) -> bool) -> usize {
    let (round, own) = (turn / len as u64, (turn % len as u64) as usize);
    if fits(own) {
        return own;
    }
    let skipped_before = |end: usize| (0..end).filter(|n| !fits(*n)).count() as u64;
    let skipped = skipped_before(len);
    let skipped_turns = round.wrapping_mul(skipped).wrapping_add(skipped_before(own));
    let nth = skipped_turns.checked_rem(len as u64 - skipped);
    nth.and_then(|nth| (0..len).filter(|n| fits(*n)).nth(nth as usize)).unwrap_or(own)
}

fn of_two(all: &impl EndpointSet, random: u64, fits: impl Fn(usize) -> bool) -> usize {
    let len = all.len();
    let (low, high) = (random & 0xffff_ffff, random >> 32);
    let one = scaled(low, len);
    if len == 1 {
        return one;
    }
    // The second is another one: an offset of 1 to len - 1 from the first.
    let two = (one + 1 + scaled(high, len - 1)) % len;
    match (fits(one), fits(two)) {
        (true, false) => one,
        (false, true) => two,
        (false, false) if len > 2 => any_fitting(len, random, &fits).unwrap_or(one),
        _ if all.load(two) < all.load(one) => two,
        _ => one,
    }
}

/// Picks uniformly among the endpoints that `fits` accepts. Simply taking the next acceptable
/// endpoint would give it the whole share of the ejected endpoints before it.
#[cold]
fn any_fitting(len: usize, random: u64, fits: &impl Fn(usize) -> bool) -> Option<usize> {
    let fitting = || (0..len).filter(|n| fits(*n));
    let bits = random.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    fitting().nth(scaled(bits, fitting().count()))
}

/// Maps 32 random bits to a number below `len` (Lemire's multiplication).
fn scaled(bits: u64, len: usize) -> usize {
    ((bits * len as u64) >> 32) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    struct Table<'a> {
        out: &'a [bool],
        load: &'a [u32],
    }

    impl EndpointSet for Table<'_> {
        fn len(&self) -> usize {
            self.out.len()
        }
        fn is_ejected(&self, n: usize) -> bool {
            self.out[n]
        }
        fn load(&self, n: usize) -> u64 {
            self.load[n].into()
        }
    }

    fn random(seed: &mut u64) -> u64 {
        *seed =
            seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        *seed ^ *seed >> 29
    }

    #[test]
    fn round_robin_skips_ejected_endpoints() {
        let table = Table { out: &[false, true, false], load: &[9, 0, 0] };
        let chosen: Vec<_> =
            (0..6).map(|turn| choose(Policy::RoundRobin, &table, turn, 0, None).unwrap()).collect();
        assert_eq!(chosen, [0, 0, 2, 0, 2, 2]);
        assert_eq!(choose(Policy::RoundRobin, &table, 0, 0, Some(0)), Some(2), "not this one");
    }

    /// With 1,000 in-flight requests, each of ten endpoints gets within 4 % of its share.
    #[test]
    fn least_request_levels_the_load() {
        let mut load = [0u32; 10];
        let mut seed = 1;
        for _ in 0..1_000 {
            let table = Table { out: &[false; 10], load: &load };
            let n = choose(Policy::LeastLoad, &table, 0, random(&mut seed), None).unwrap();
            load[n] += 1;
        }
        assert!(load.iter().all(|n| (96..=104).contains(n)), "{load:?}");
    }

    #[test]
    fn the_share_of_ejected_neighbours_is_spread_evenly() {
        let table = Table { out: &[false, true, true, true, false, false], load: &[0; 6] };
        let (mut chosen, mut seed) = ([0; 6], 1);
        for _ in 0..9_000 {
            chosen[choose(Policy::LeastLoad, &table, 0, random(&mut seed), None).unwrap()] += 1;
        }
        assert!([0, 4, 5].iter().all(|n| (2_800..3_200).contains(&chosen[*n])), "{chosen:?}");
    }

    #[test]
    fn a_single_endpoint_is_chosen_even_when_it_has_failed() {
        for policy in [Policy::LeastLoad, Policy::RoundRobin] {
            let table = Table { out: &[true], load: &[0] };
            assert_eq!(choose(policy, &table, 7, u64::MAX, Some(0)), Some(0));
            let none = Table { out: &[], load: &[] };
            assert_eq!(choose(policy, &none, 7, 7, None), None);
        }
    }

    #[test]
    fn five_failures_in_a_row_eject_longer_each_time() {
        let (health, second) = (Health::default(), Nanos::SECOND.0);
        let at = |seconds: u64| Nanos(seconds * second);
        for _ in 0..FAILURES - 1 {
            assert!(!health.failed(at(1)));
        }
        health.succeeded(at(1));
        for n in 1..=FAILURES {
            assert_eq!(health.failed(at(2)), n == FAILURES, "a success resets the count");
        }
        assert!(health.is_ejected(at(11)) && !health.is_ejected(at(12)));
        assert!(!health.failed(at(3)), "it is out already");
        assert!(health.failed(at(12)), "on probation one failure is enough");
        assert!(health.is_ejected(at(31)) && !health.is_ejected(at(32)));
        health.succeeded(at(11));
        assert!(
            health.failures() > 0 && health.is_ejected(at(31)),
            "the request started before the ejection"
        );
        health.succeeded(at(13));
        assert!(!health.is_ejected(at(13)), "a later success ends the ejection");
        assert!(!health.failed(at(40)));
        health.set_down(true);
        assert!(health.is_out(at(99)));
        health.set_down(false);
        assert!(!health.is_out(at(99)));
    }

    #[test]
    fn slow_start_ramps_up_linearly() {
        let health = Health::default();
        health.begins(Nanos(1_000));
        let is_skipped = |now: u64| {
            let random = |n: u64| n.wrapping_mul(0xd6e8_feb8_6659_fd93);
            (0..1_000).filter(|n| health.is_skipped(Nanos(1_000), Nanos(now), random(*n))).count()
        };
        let seen = [1_000, 1_500, 1_900, 2_000].map(is_skipped);
        assert!(seen[0] > 850 && seen[0] < 950, "a tenth at first: {seen:?}");
        assert!((450..550).contains(&seen[1]) && (50..150).contains(&seen[2]), "{seen:?}");
        assert_eq!(seen[3], 0);
    }

    #[test]
    fn peak_ewma_rises_immediately_and_decays_slowly() {
        let (second, ms) = (Nanos::SECOND.0, Nanos::MILLISECOND.0);
        let mut time = ResponseTimeEstimate::default();
        assert_eq!((time.load(0, Nanos(0)), time.load(1, Nanos(0))), (0, u64::MAX));
        time.note(Nanos(ms), Nanos(second));
        assert_eq!(time.load(3, Nanos(second)), 4 * ms);
        time.note(Nanos(100 * ms), Nanos(second));
        assert_eq!(time.load(0, Nanos(second)), 100 * ms, "at once");
        time.note(Nanos(ms), Nanos(2 * second));
        assert!(
            time.load(0, Nanos(2 * second)) > 80 * ms,
            "one quick answer does not make up for it"
        );
        (2..60).for_each(|n| time.note(Nanos(ms), Nanos(n * second)));
        assert!(time.load(0, Nanos(60 * second)) < 5 * ms);
    }

    /// Health check verdicts change after three consecutive failures or two passes. In the test's
    /// notation, `+` is a passed check, `-` a failed one, and `d` and `u` mark changes to down and
    /// up.
    #[test]
    fn consecutive_checks_change_the_verdict() {
        for text in ["-d++u--+---d", "+--+---d-+-++u", "-d---++u", "++---d", "-d+-+-++u"] {
            let (mut streak, mut seen) = (CheckStreak::default(), String::new());
            for check in text.chars().filter(|c| "+-".contains(*c)) {
                seen.push(check);
                match streak.note(check == '+', 3, 2) {
                    Some(Outcome::Down) => seen.push('d'),
                    Some(Outcome::Up) => seen.push('u'),
                    None => {}
                }
            }
            assert_eq!(seen, text);
        }
    }

    proptest! {
        /// A healthy endpoint is chosen if there is one. The endpoint that has just failed is
        /// chosen only if it is the only one.
        #[test]
        #[ignore = "ci: slow"]
        fn a_healthy_endpoint_is_preferred(
            out in prop::collection::vec(any::<bool>(), 1..9), bits: u64, turn: u64, not in 0..9usize,
        ) {
            let load = vec![0; out.len()];
            let table = Table { out: &out, load: &load };
            let names: Vec<u64> = (1..=out.len() as u64).map(|n| n << 33 | n).collect();
            let keys = Maglev::of(&names);
            for policy in [Policy::LeastLoad, Policy::RoundRobin, Policy::Key(&keys)] {
                let n = choose(policy, &table, turn, bits, Some(not)).unwrap();
                let some_fit = (0..out.len()).any(|n| !out[n] && n != not);
                prop_assert!(n < out.len());
                prop_assert!(!some_fit || !out[n] && n != not);
                prop_assert!(n != not || out.len() == 1);
            }
        }
    }
}

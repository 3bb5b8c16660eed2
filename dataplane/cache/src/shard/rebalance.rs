//! The node-wide state of a key rebalance, which changes the number of key shards, in one atomic
//! word.
//!
//! ```text
//! Stable --begin--> Draining --all joined, nothing pending--> Switching --the same again--> Stable
//!    ^------ abort -----+
//! ```
//!
//! Each shard joins a phase once, and adds the changes of its pending work to a common sum: Redis
//! messages that it has sent, less those that it has received, plus one while it is busy. It reports
//! messages before they leave, so the sum is only 0 when the whole node is at rest.
//! `resp_server::rebalance` has a shard's side.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU32, AtomicU64, Ordering::SeqCst};

use shards::partition::MAX_SHARDS;
use shards::time::Nanos;

const SHARD_BITS: u32 = MAX_SHARDS.ilog2() + 1;
const ATTEMPT_BITS: u32 = 9;
/// Width in bits of the pending work counter in the atomic word that coordinates a key rebalance
/// between shards. The counter wraps at about a million, far more than the queues between shards
/// can hold.
const PENDING_BITS: u32 = u64::BITS - 2 - ATTEMPT_BITS - 3 * SHARD_BITS;

/// The phase of a key rebalance, which changes the number of shards that own keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// No rebalance is in progress, and commands run normally.
    Stable,
    /// New commands are delayed while earlier ones finish. The key rebalance can still be aborted.
    Draining,
    /// Keys and blocked commands are moving to their new shards.
    Switching,
}

/// A copy of the node's key rebalance state, read atomically from [`SharedRebalance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RebalanceState {
    pub(crate) phase: Phase,
    /// The sequence number of the rebalance attempt, so that late reports about an aborted attempt
    /// are ignored.
    pub(crate) attempt: u32,
    /// The number of shards that own keys, which determines the routing of new commands. 0 until
    /// the first rebalance.
    pub(crate) key_shards: u16,
    target: u16,
    joined: u16,
    pending: u32,
}

impl RebalanceState {
    /// The number of key shards of a node with `shards`. It starts with keys on all of them.
    pub(crate) fn key_shards_of(self, shards: u16) -> u16 {
        if self.key_shards == 0 { shards } else { self.key_shards }
    }

    #[inline]
    fn decode(mut word: u64) -> Self {
        let mut take = |bits: u32| {
            let field = word & ((1 << bits) - 1);
            word >>= bits;
            field as u32
        };
        Self {
            phase: match take(2) {
                0 => Phase::Stable,
                1 => Phase::Draining,
                _ => Phase::Switching,
            },
            attempt: take(ATTEMPT_BITS),
            key_shards: take(SHARD_BITS) as u16,
            target: take(SHARD_BITS) as u16,
            joined: take(SHARD_BITS) as u16,
            pending: take(PENDING_BITS),
        }
    }

    fn encode(self) -> u64 {
        let fields = [
            (self.pending, PENDING_BITS),
            (self.joined.into(), SHARD_BITS),
            (self.target.into(), SHARD_BITS),
            (self.key_shards.into(), SHARD_BITS),
            (self.attempt, ATTEMPT_BITS),
            (self.phase as u32, 2),
        ];
        fields.iter().fold(0, |word, (field, bits)| word << bits | u64::from(field % (1 << bits)))
    }
}

/// A shard's progress report for the current rebalance phase.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) attempt: u32,
    /// Whether this is the shard's first progress report in the current phase of the key rebalance.
    pub(crate) joins: bool,
    /// The change in the shard's count of unfinished work since its last report in this key
    /// rebalance attempt, with wrapping arithmetic.
    pub(crate) pending: u32,
}

/// Coordinates key rebalances, which change the number of shards that own keys, between the threads
/// of a node.
#[derive(Debug, Default)]
#[repr(align(128))] // read in each turn, and rarely written
pub(crate) struct SharedRebalance {
    state: AtomicU64,
    drain_timeout_ns: AtomicU64,
    pins: AtomicU32,
    /// Number of live [`SpreadRequest`]s.
    spread_requests: AtomicU32,
    /// The number of key shards that the settings and the load of the clients ask for; 0 until it is known.
    wanted_key_shards: AtomicU16,
    /// Whether a client has recently accessed keys through a shard's own Redis Cluster port. Shard
    /// 0 clears the flag periodically, and keeps the keys spread over the shards while it is set
    /// again.
    pub(crate) are_ports_in_use: AtomicBool,
    port_fallback: AtomicU8,
}

/// How commands on the per-shard Redis Cluster ports are handled while the shards do not own the
/// hash slots that their ports advertise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PortFallback {
    /// Commands that access keys wait until a rebalance has moved the hash slots to the shards
    /// whose ports advertise them.
    #[default]
    Wait,
    /// Commands are forwarded to the shard that owns the slots of their port.
    Forward,
}

impl SharedRebalance {
    #[inline]
    pub(crate) fn state(&self) -> RebalanceState {
        RebalanceState::decode(self.state.load(SeqCst))
    }

    #[inline]
    pub(crate) fn port_fallback(&self) -> PortFallback {
        match self.port_fallback.load(SeqCst) {
            0 => PortFallback::Wait,
            _ => PortFallback::Forward,
        }
    }

    pub(super) fn set_port_fallback(&self, fallback: PortFallback) {
        self.port_fallback.store(fallback as u8, SeqCst);
    }

    /// The number of key shards that the settings and the load of the clients ask for, once it is known.
    pub(crate) fn wanted_key_shards(&self) -> Option<u16> {
        Some(self.wanted_key_shards.load(SeqCst)).filter(|count| *count > 0)
    }

    #[inline]
    pub(crate) fn set_wanted_key_shards(&self, count: u16) {
        if self.wanted_key_shards.load(SeqCst) != count {
            self.wanted_key_shards.store(count, SeqCst);
        }
    }

    /// Applies `change` atomically. Returns whether the phase has changed.
    fn update(&self, change: impl Fn(RebalanceState) -> Option<RebalanceState>) -> bool {
        let mut phase = Phase::Stable;
        let before = self.state.try_update(SeqCst, SeqCst, |word| {
            change(RebalanceState::decode(word))
                .inspect(|new| phase = new.phase)
                .map(RebalanceState::encode)
        });
        before.is_ok_and(|word| RebalanceState::decode(word).phase != phase)
    }

    /// Begins to rebalance keys over `target` shards, unless a rebalance is in progress. The caller
    /// must wake all shards.
    pub(crate) fn begin(&self, target: u16, drain_timeout: Nanos) {
        self.drain_timeout_ns.store(drain_timeout.0, SeqCst);
        self.update(|state| {
            let (phase, attempt) = (Phase::Draining, state.attempt + 1);
            let draining =
                RebalanceState { phase, attempt, target, joined: 0, pending: 0, ..state };
            (state.phase == Phase::Stable).then_some(draining)
        });
    }

    /// How long a shard delays new commands, while earlier ones finish, before it aborts the key
    /// rebalance.
    pub(crate) fn drain_timeout(&self) -> Nanos {
        Nanos(self.drain_timeout_ns.load(SeqCst))
    }

    /// Aborts the key rebalance `attempt` if no keys have started to move. If so, returns `true`
    /// and the caller must wake all shards.
    pub(crate) fn abort(&self, attempt: u32) -> bool {
        self.update(|state| {
            let is_draining = (state.phase, state.attempt) == (Phase::Draining, attempt);
            is_draining.then_some(RebalanceState { phase: Phase::Stable, ..state })
        })
    }

    /// Adds one shard's progress report for a key rebalance among `shards` shards. If that ends the
    /// current phase, returns `true` and the caller must wake all shards.
    pub(crate) fn report(&self, progress: Progress, shards: u16) -> bool {
        self.update(|mut state| {
            if state.attempt != progress.attempt || state.phase == Phase::Stable {
                return None;
            }
            state.joined += u16::from(progress.joins);
            state.pending = state.pending.wrapping_add(progress.pending) % (1 << PENDING_BITS);
            if state.joined == shards && state.pending == 0 {
                (state.key_shards, state.joined) = (state.target, 0);
                state.phase = match state.phase {
                    Phase::Draining => Phase::Switching,
                    _ => Phase::Stable,
                };
            }
            Some(state)
        })
    }

    /// Whether a [`KeyShardPin`] currently fixes the number of shards that own keys. If so, a
    /// rebalance that has not started to move keys is aborted.
    pub(crate) fn is_pinned(&self) -> bool {
        self.pins.load(SeqCst) > 0
    }

    /// Returns a guard that fixes the number of shards that own keys, without waiting. A rebalance
    /// that is still draining commands is aborted; for one that is already moving keys, the new
    /// number applies.
    pub(crate) fn pin(self: &Arc<Self>) -> KeyShardPin {
        self.pins.fetch_add(1, SeqCst);
        // Shards notice the abort when they are woken for the pinned work, or at their deadline.
        self.abort(self.state().attempt);
        KeyShardPin { key_shards: self.state().key_shards, shared: self.clone() }
    }

    /// Returns a guard that makes all shards own keys. The caller must wake the first shard.
    pub(crate) fn request_spread(self: &Arc<Self>) -> SpreadRequest {
        self.spread_requests.fetch_add(1, SeqCst);
        SpreadRequest { shared: self.clone() }
    }

    /// Whether a [`SpreadRequest`] lives.
    #[inline]
    pub(crate) fn is_spread_requested(&self) -> bool {
        self.spread_requests.load(SeqCst) > 0
    }
}

/// Asks a fenced node to spread its keys over all shards, before it follows another node.
#[derive(Debug)]
pub(crate) struct SpreadRequest {
    shared: Arc<SharedRebalance>,
}

impl Drop for SpreadRequest {
    fn drop(&mut self) {
        self.shared.spread_requests.fetch_sub(1, SeqCst);
    }
}

/// Keeps the number of shards that own keys constant while another thread has work for specific
/// shards.
#[derive(Debug)]
pub(crate) struct KeyShardPin {
    /// The number of shards that own keys while this guard lives; see
    /// [`RebalanceState::key_shards`].
    pub(crate) key_shards: u16,
    shared: Arc<SharedRebalance>,
}

impl Drop for KeyShardPin {
    fn drop(&mut self) {
        self.shared.pins.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(shared: &SharedRebalance, joins: bool, pending: i32) -> Phase {
        let progress = Progress { attempt: shared.state().attempt, joins, pending: pending as u32 };
        let before = shared.state().phase;
        assert_eq!(shared.report(progress, 2), shared.state().phase != before);
        shared.state().phase
    }

    fn draining(target: u16) -> Arc<SharedRebalance> {
        let shared = Arc::<SharedRebalance>::default();
        shared.begin(target, Nanos::MILLISECOND);
        shared
    }

    #[test]
    fn a_phase_ends_when_all_have_joined_and_nothing_is_pending() {
        let shared = draining(MAX_SHARDS);
        assert_eq!(report(&shared, true, -7), Phase::Draining);
        assert_eq!(report(&shared, true, 9), Phase::Draining, "two messages are in flight");
        assert_eq!(shared.state().key_shards, 0);
        assert_eq!(report(&shared, false, -2), Phase::Switching);
        assert_eq!(report(&shared, true, 0), Phase::Switching, "one shard has not switched");
        assert_eq!(report(&shared, true, 1), Phase::Switching);
        assert_eq!(report(&shared, false, -1), Phase::Stable);
        assert_eq!(shared.state().key_shards, MAX_SHARDS);
    }

    #[test]
    fn reports_about_an_aborted_attempt_are_ignored() {
        let shared = draining(2);
        for _ in 0..1_000 {
            let attempt = shared.state().attempt;
            report(&shared, true, 0);
            assert!(shared.abort(attempt));
            shared.begin(2, Nanos::MILLISECOND);
            assert!(!shared.report(Progress { attempt, joins: true, pending: 0 }, 1));
            assert!(!shared.abort(attempt));
        }
    }

    #[test]
    fn a_pin_aborts_a_drain_and_adopts_a_switch() {
        let shared = draining(2);
        assert_eq!((shared.pin().key_shards, shared.state().phase), (0, Phase::Stable));
        assert!(!shared.is_pinned());
        shared.begin(2, Nanos::MILLISECOND);
        report(&shared, true, 0);
        report(&shared, true, 0);
        let pin = shared.pin();
        assert_eq!((pin.key_shards, shared.state().phase), (2, Phase::Switching));
        assert!(shared.is_pinned());
    }
}

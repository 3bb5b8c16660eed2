//! Groups of state that the parts of the HTTP proxy share.

use std::sync::Arc;

use base::time::Nanos;
use base::timer_wheel::TimerWheel;
use driver::conn::SendList;
use driver::telemetry::{Latency, ProxyStats};
use driver::{ConnKey, RecvBuffer};
use http_codec::h2::HeadText;
use http_codec::{Fields, HeadLimits};
use store::tap::Taps;

use super::backend::handshakes::Handshakes;
use super::backend::health_checks::HealthChecks;
use super::backend::private_pool::PrivatePool;
use super::backend::scarcity::Scarcity;
use super::backend::share::PendingShares;
use super::backend::upstream_pool::UpstreamPool;
use super::buffers::Buffers;
use super::error::ErrorCounts;
use super::observe::access_log::AccessLog;
use super::observe::traces::Traces;
use super::profile::ReadAhead;

/// Number of buffered bytes that counts as a burst, after which memory is returned to the system.
const BURST_BYTES: usize = 16 << 20;
/// Bytes of buffers that a full pool may free before the heap is trimmed. They stay resident until
/// then, in addition to the pool.
const MAX_UNTRIMMED_BYTES: usize = 2 << 20;
/// After a burst of buffered output, pooled buffers are freed each time the unsent bytes have
/// shrunk by this factor, down to [`BURST_LOW_BYTES`]. Freeing only once would miss the buffers
/// that are still in use and return to the pool later.
const BURST_SHRINK_FACTOR: usize = 8;
const BURST_LOW_BYTES: usize = 32 << 10;
const _: () = assert!(
    BURST_BYTES / BURST_SHRINK_FACTOR.pow(3) == BURST_LOW_BYTES,
    "2 MiB, 256 and 32 KiB, as the metric says"
);

/// The buffers, send list and timers that all connections share.
pub(super) struct Io {
    pub(super) buffers: Buffers,
    /// Data and EOFs received from clients, deferred until all backend events have been handled.
    pub(super) arrivals: Vec<(ConnKey, Option<RecvBuffer>)>,
    /// Connections with something to send.
    pub(super) dirty: SendList,
    pub(super) wheel: TimerWheel<ConnKey>,
    pub(super) due: Vec<ConnKey>,
    /// Unsent bytes of all connections.
    pub(super) pending: usize,
    pub(super) read_ahead: ReadAhead,
    /// The number of unsent bytes below which pooled buffers are next freed after a burst of
    /// output. 0 outside a burst.
    next_burst_mark: usize,
}

impl Io {
    pub(super) fn new(now: Nanos) -> Self {
        Self {
            buffers: Buffers::default(),
            arrivals: Vec::new(),
            dirty: SendList::default(),
            wheel: TimerWheel::new(now.0),
            due: Vec::new(),
            pending: 0,
            read_ahead: ReadAhead::GATEWAY,
            next_burst_mark: 0,
        }
    }

    /// The bytes that one request may buffer between HTTP/1 connections.
    #[inline]
    pub(super) fn credit(&self) -> usize {
        self.read_ahead.credit(self.pending)
    }

    /// The bytes that one HTTP/2 stream may queue before its sender gets no more window.
    #[inline]
    pub(super) fn stream_credit(&self) -> usize {
        self.credit().min(super::h2::MAX_STREAM_BACKLOG)
    }

    /// See [`ReadAhead::is_congested`].
    #[inline]
    pub(super) fn is_congested(&self) -> bool {
        self.read_ahead.is_congested(self.pending)
    }

    /// Frees pooled buffers as the unsent output shrinks after a burst.
    pub(super) fn track_burst(&mut self, stats: &ProxyStats) {
        stats.pending.set(self.pending as u64);
        if self.pending > BURST_BYTES {
            self.next_burst_mark = BURST_BYTES / BURST_SHRINK_FACTOR;
        }
        if self.buffers.take_dropped(MAX_UNTRIMMED_BYTES) {
            stats.bursts.add(1);
        }
        if self.pending < self.next_burst_mark {
            let next = self.next_burst_mark / BURST_SHRINK_FACTOR;
            self.next_burst_mark = if next >= BURST_LOW_BYTES { next } else { 0 };
            self.buffers.release();
            stats.bursts.add(1);
        }
    }
}

/// One shard's state for backend endpoints: the connection pool, round-robin counters and health
/// checks.
pub(super) struct Backends {
    pub(super) pool: UpstreamPool,
    pub(super) private: PrivatePool,
    /// The round-robin position of each backend.
    pub(super) turns: Vec<u64>,
    /// Node-wide numbers (slots) of endpoints that have left the configuration and may still have
    /// idle connections.
    pub(super) removed: Vec<u32>,
    pub(super) checks: HealthChecks,
    /// Those of HTTP/1 connections. HTTP/2 needs few.
    pub(super) handshakes: Handshakes,
    pub(super) shares: PendingShares,
    pub(super) scarcity: Scarcity,
}

impl Backends {
    pub(super) fn new(now: Nanos) -> Self {
        let (pool, turns, removed, shares) = Default::default();
        let private = PrivatePool::default();
        let checks = HealthChecks::new(now);
        let handshakes = Handshakes::default();
        let scarcity = Scarcity::default();
        Self { pool, private, turns, removed, checks, handshakes, shares, scarcity }
    }

    /// Whether removed endpoints or the results of health checks wait for a turn.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.removed.is_empty() || self.checks.has_results()
    }
}

/// Scratch buffers that are reused for each HTTP message.
pub(super) struct Scratch {
    /// The headers of the head that was parsed last.
    pub(super) fields: Fields,
    /// Scratch buffer for the normalized request path, if it differs from the received one.
    pub(super) path: Vec<u8>,
    /// Scratch buffer for short-lived text. Empty between uses.
    pub(super) text: Vec<u8>,
    /// Scratch buffer for a head or trailers to be sent on an HTTP/2 connection.
    pub(super) outgoing: Vec<u8>,
    /// Scratch buffer for a head or trailers received on an HTTP/2 connection.
    pub(super) incoming: HeadText,
}

impl Scratch {
    pub(super) fn new(limits: &HeadLimits) -> Self {
        let (path, text, outgoing, incoming) = Default::default();
        Self { fields: Fields::new(limits), path, text, outgoing, incoming }
    }
}

/// The metrics, access log and traces that finished requests are reported to.
pub(super) struct Observers {
    pub(super) errors: Arc<ErrorCounts>,
    pub(super) latency: Latency,
    pub(super) log: AccessLog,
    pub(super) traces: Traces,
    pub(super) taps: Taps,
    /// The earliest time at which another warning about an invalid backend response may be logged.
    next_warning: Nanos,
}

impl Observers {
    pub(super) fn new(errors: Arc<ErrorCounts>, log: AccessLog, traces: Traces) -> Self {
        let (latency, taps) = Default::default();
        Self { errors, latency, log, traces, taps, next_warning: Nanos(0) }
    }

    /// Allows one warning per second, so that a broken backend cannot fill the log.
    pub(super) fn may_warn(&mut self, now: Nanos) -> bool {
        let is_allowed = now >= self.next_warning;
        if is_allowed {
            self.next_warning = now.after(Nanos::SECOND);
        }
        is_allowed
    }
}

//! Every limit and timeout that differs between a gateway and a sidecar.
//!
//! A gateway defends itself against strangers. Between two programs of a mesh the same defences
//! would break what works over a direct connection, so a sidecar lifts them for its *members*: its
//! own program, and callers with an identity. Flow control bounds their memory, and `dead_peers`
//! finds those that vanish.
//!
//! The types have no defaults, so that a new limit forces a decision for sidecars.

#![forbid(unsafe_code)]

use base::time::Nanos;
use http_codec::HeadLimits;
use http_codec::terms::{ConnectionTerms, StreamLimits};
use routing::config::{ProxySettings, SidecarSettings};

use crate::backend::target::Target;
use crate::exchange::FOREVER;
use crate::input::SPLICE_FROM_BYTES;
use crate::peer::Peer;
use crate::{MAX_IN_FLIGHT_BYTES, SEND_CREDIT_BYTES, SMALL_SEND_CREDIT_BYTES};

const MINUTE: Nanos = Nanos(60 * Nanos::SECOND.0);
const DAY: Nanos = Nanos(86_400 * Nanos::SECOND.0);
/// Enough that short messages never pause their sender.
const CONGESTED_CREDIT_BYTES: usize = 4 << 10;
/// About as much as io_uring delivers of a fast response before a pause takes effect.
const FIRST_RECEIVE_BYTES: usize = 512 << 10;
const DEFAULT_MEMBER_STREAMS: u32 = 10_000;
const DEFAULT_MEMBER_HEADERS: u32 = 1_000;

/// The limits and timeouts of one kind of client. [`ProxySettings`] describes those of the same name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Profile {
    pub(crate) head_timeout: Nanos,
    pub(crate) body_timeout: Option<Nanos>,
    pub(crate) idle_timeout: Nanos,
    pub(crate) send_timeout: Nanos,
    pub(crate) tunnel_timeout: Nanos,
    /// How long a backend may be silent once a sidecar has forwarded a half-close, or holds it back.
    pub(crate) half_closed_timeout: Nanos,
    /// How long a half-closed client is kept otherwise, while nothing is sent to it. It looks like a
    /// client that has left, so this also delays each cancellation.
    pub(crate) half_close_grace: Nanos,
    pub(crate) head: HeadLimits,
    pub(crate) http2: StreamLimits,
    /// Unsent bytes at which an HTTP/2 peer that does not read is disconnected. Only headers and
    /// acknowledgements can reach this limit, since the codec queues DATA separately.
    pub(crate) max_unsent_bytes: usize,
    /// Whether too many stream resets or control frames end an HTTP/2 connection.
    pub(crate) limits_floods: bool,
}

/// How much a shard buffers for receivers that are slow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadAhead {
    /// Unsent bytes of the shard above which each stream buffers as little as it can.
    congested_from_bytes: usize,
    /// Number of open streams above which bulk data is received one buffer at a time.
    paced_from_streams: usize,
    /// Number of open streams above which the node's memory is too short for all of them to stall.
    affordable_streams: usize,
    /// Whether the shard has more unsent bytes than the node's memory allows.
    pub(crate) exceeds_unsent_limit: bool,
}

/// The profiles of a configuration. In a gateway both are the same.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Profiles {
    pub(crate) strangers: Profile,
    /// Also applies to backends, whose connections all clients share.
    pub(crate) members: Profile,
    pub(crate) read_ahead: ReadAhead,
}

/// The settings of a sidecar's proxy under the cluster's `configured` ProxySettings. They apply to
/// callers without an identity, and to backends.
pub fn sidecar_settings(configured: &ProxySettings) -> ProxySettings {
    let gateway = ProxySettings::default();
    let sidecars = configured.sidecars;

    ProxySettings {
        head_timeout: gateway.head_timeout,
        body_timeout: Some(FOREVER),
        idle_timeout: gateway.idle_timeout,
        send_timeout: gateway.send_timeout,
        connect_timeout: sidecars.connect_timeout.unwrap_or(gateway.connect_timeout),
        response_timeout: sidecars.response_timeout.unwrap_or(FOREVER),
        server_idle_timeout: sidecars.server_idle_timeout.unwrap_or(gateway.server_idle_timeout),
        tunnel_timeout: DAY,
        max_head_bytes: configured.max_head_bytes,
        max_body_bytes: u64::MAX,
        server_timing: false,
        http3: false,
        sidecars,
    }
}

/// The time for connecting to `target`. Callers wait for a sidecar's busy program, as they would
/// without the sidecar.
pub(crate) fn connect_timeout(settings: &ProxySettings, target: &Target) -> Nanos {
    match target.is_program {
        true => settings.sidecars.connect_timeout.unwrap_or(FOREVER),
        false => settings.connect_timeout,
    }
}

impl Profile {
    fn for_strangers(settings: &ProxySettings, is_sidecar: bool) -> Self {
        let head = HeadLimits::of(settings.max_head_bytes as usize);

        Self {
            head_timeout: settings.head_timeout,
            body_timeout: settings.body_timeout,
            idle_timeout: settings.idle_timeout,
            send_timeout: settings.send_timeout,
            tunnel_timeout: settings.tunnel_timeout,
            half_closed_timeout: MINUTE,
            half_close_grace: Nanos::SECOND,
            head: HeadLimits { is_lenient: is_sidecar, ..head },
            http2: ConnectionTerms::GATEWAY.http2,
            max_unsent_bytes: 4 << 20,
            limits_floods: true,
        }
    }

    fn for_members(settings: &ProxySettings) -> Self {
        let set = &settings.sidecars;
        let head_bytes = settings.max_head_bytes as usize;
        let streams = set.max_streams.unwrap_or(DEFAULT_MEMBER_STREAMS);

        Self {
            head_timeout: set.head_timeout.unwrap_or(FOREVER),
            body_timeout: Some(set.body_timeout.unwrap_or(FOREVER)),
            idle_timeout: set.idle_timeout.unwrap_or(FOREVER),
            send_timeout: set.send_timeout.unwrap_or(FOREVER),
            tunnel_timeout: set.tunnel_timeout.unwrap_or(FOREVER),
            half_closed_timeout: set.half_closed_timeout.unwrap_or(FOREVER),
            half_close_grace: Nanos::SECOND,
            head: HeadLimits {
                head_bytes,
                line_bytes: head_bytes,
                fields: set.max_headers.unwrap_or(DEFAULT_MEMBER_HEADERS) as usize,
                is_lenient: true,
            },
            http2: (ConnectionTerms::GATEWAY.http2)
                .with_streams(streams.min(SidecarSettings::MAX_STREAMS)),
            max_unsent_bytes: 64 << 20,
            limits_floods: false,
        }
    }
}

impl ReadAhead {
    /// A gateway's `sendTimeout` ends streams that stall.
    pub(crate) const GATEWAY: Self = Self {
        congested_from_bytes: usize::MAX,
        paced_from_streams: usize::MAX,
        affordable_streams: usize::MAX,
        exceeds_unsent_limit: false,
    };
    /// A sidecar keeps streams that stall, so each must cost little.
    const SIDECAR: Self =
        Self { congested_from_bytes: 8 << 20, paced_from_streams: 32, ..Self::GATEWAY };

    /// Tightens the limits for a shard that has `pending` unsent bytes, and memory for only
    /// `max_unsent_bytes`; 0 is no such limit.
    #[inline]
    pub(crate) fn within(self, max_unsent_bytes: usize, pending: usize) -> Self {
        if max_unsent_bytes == 0 {
            return self;
        }

        // Open streams may be idle, so a few of them are paced only once they hold the memory.
        let mut max_streams = max_unsent_bytes / SEND_CREDIT_BYTES;
        if pending <= max_unsent_bytes {
            max_streams = max_streams.max(Self::SIDECAR.paced_from_streams);
        }

        Self {
            congested_from_bytes: self.congested_from_bytes.min(max_unsent_bytes),
            paced_from_streams: self.paced_from_streams.min(max_streams),
            affordable_streams: max_unsent_bytes / FIRST_RECEIVE_BYTES,
            exceeds_unsent_limit: pending > max_unsent_bytes,
        }
    }

    /// Whether the shard, with `pending` unsent bytes, must buffer as little as it can.
    #[inline]
    pub(crate) fn is_congested(self, pending: usize) -> bool {
        pending > self.congested_from_bytes
    }

    /// The bytes that one request or relay may buffer while the shard has `pending` unsent bytes.
    #[inline]
    pub(crate) fn credit(self, pending: usize) -> usize {
        if self.is_congested(pending) {
            CONGESTED_CREDIT_BYTES
        } else if pending > MAX_IN_FLIGHT_BYTES {
            SMALL_SEND_CREDIT_BYTES
        } else {
            SEND_CREDIT_BYTES
        }
    }

    /// Whether the node has the memory to read ahead for each of `streams` open streams.
    #[inline]
    pub(crate) fn can_afford(self, streams: usize) -> bool {
        streams <= self.affordable_streams
    }

    /// Whether to pace a connection that has received `len` bytes while `streams` are open.
    #[inline]
    pub(crate) fn must_pace(self, len: usize, streams: usize) -> bool {
        self.is_pacing(streams) && len >= SPLICE_FROM_BYTES
    }

    /// Whether bulk data is paced while `streams` are open.
    #[inline]
    pub(crate) fn is_pacing(self, streams: usize) -> bool {
        streams > self.paced_from_streams
    }
}

impl Profiles {
    pub(crate) fn new(settings: &ProxySettings, is_sidecar: bool) -> Self {
        let strangers = Profile::for_strangers(settings, is_sidecar);

        if is_sidecar {
            let members = Profile::for_members(settings);
            Self { strangers, members, read_ahead: ReadAhead::SIDECAR }
        } else {
            Self { strangers, members: strangers, read_ahead: ReadAhead::GATEWAY }
        }
    }

    #[inline]
    pub(crate) fn select(&self, is_member: bool) -> &Profile {
        if is_member { &self.members } else { &self.strangers }
    }

    #[inline]
    pub(crate) fn of(&self, peer: &Peer) -> &Profile {
        self.select(peer.is_member())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_reads_less_ahead_only_when_its_memory_is_short() {
        let ample = ReadAhead::GATEWAY.within(0, 2 << 20);
        assert_eq!(ample.credit(2 << 20), SEND_CREDIT_BYTES);
        assert!(!ample.must_pace(SPLICE_FROM_BYTES, 1_000));

        let short = ReadAhead::GATEWAY.within(1 << 20, 2 << 20);
        assert_eq!(short.credit(1 << 20), SEND_CREDIT_BYTES);
        assert_eq!(short.credit(2 << 20), CONGESTED_CREDIT_BYTES);
        assert!(short.must_pace(SPLICE_FROM_BYTES, 5));
        assert!(
            short.exceeds_unsent_limit
                && !ReadAhead::SIDECAR.within(0, 9 << 20).exceeds_unsent_limit
        );
    }

    #[test]
    fn a_few_streams_without_unsent_bytes_are_not_paced() {
        let short = ReadAhead::GATEWAY.within(1 << 20, 0);

        assert!(!short.must_pace(SPLICE_FROM_BYTES, 32));
        assert!(short.must_pace(SPLICE_FROM_BYTES, 33));
    }
}

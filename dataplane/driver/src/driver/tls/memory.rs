//! Bounds the buffers of TLS records while the node is short of room.
//!
//! A stalled connection holds the records of one encryption step, and one incomplete received record.
//! No protocol can see either of them.

#![forbid(unsafe_code)]

use std::io;

use base::room::{self, Need};
use base::time::Nanos;

use super::Tls;
use super::session::SEAL_BYTES;
use crate::conn::NEW_BUFFER_BYTES;
use crate::driver::{ConnKey, Driver, Event};

/// The size of rustls's buffer of received records after it has shrunk.
pub(super) const IDLE_BUFFER_BYTES: usize = 4 << 10;
/// Plaintext bytes whose record fits into a new buffer of the pool.
const SHORT_SEAL_BYTES: usize = NEW_BUFFER_BYTES - 128;
/// The records of this many sessions fit into the reserve, so that none of them is reset.
pub(super) const MAX_SPARED_SESSIONS: usize = 32;

/// The size of a connection's next encryption steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SealStep {
    Long,
    /// Without room, each record is offered to the socket before the next one is encrypted.
    Short,
}

impl SealStep {
    /// Chooses the step for a payload of which `unsealed` bytes are left.
    #[inline]
    pub(super) fn choose(unsealed: usize) -> Self {
        if unsealed <= SHORT_SEAL_BYTES || room::has(Need::Buffer, SEAL_BYTES) {
            Self::Long
        } else {
            Self::Short
        }
    }

    /// Maximum plaintext bytes of one step.
    pub(super) fn bytes(self) -> usize {
        match self {
            Self::Long => SEAL_BYTES,
            Self::Short => SHORT_SEAL_BYTES,
        }
    }

    /// Maximum steps per call, while sends complete synchronously.
    pub(super) fn per_call(self) -> usize {
        match self {
            Self::Long => 4,
            Self::Short => SEAL_BYTES / SHORT_SEAL_BYTES,
        }
    }

    /// Minimum bytes of records that get a system call of their own. Copying is cheaper for less.
    pub(super) fn min_direct_bytes(self) -> usize {
        match self {
            Self::Long => 8 << 10,
            Self::Short => SHORT_SEAL_BYTES,
        }
    }
}

impl<D: Driver> Tls<D> {
    /// If room is short, shrinks the buffer of a session that may have received a long record. An
    /// incomplete record can neither be freed nor refused, so it resets its connection once the reserve
    /// is in use.
    #[inline(never)]
    pub(super) fn limit_received_records(&mut self, key: ConnKey, events: &mut Vec<Event>) {
        if !room::is_short() {
            return;
        }
        let Some(session) = self.sessions.get(key).filter(|session| session.is_receiving()) else {
            return;
        };

        // The node's own links carry replication and the replies of many clients.
        let must_reset = session.has_partial_record
            && !session.is_client()
            && self.count > MAX_SPARED_SESSIONS
            && room::with_reserve(room::is_exhausted);
        if !must_reset {
            return session.shrink_received();
        }

        session.is_broken = true;
        events.push(Event::Reset(key, io::ErrorKind::OutOfMemory.into()));

        let now = self.inner.monotonic();
        if now.since(self.warned) >= Nanos::SECOND {
            self.warned = now;
            tracing::warn!("resetting TLS connections with incomplete records for lack of memory");
        }
    }
}

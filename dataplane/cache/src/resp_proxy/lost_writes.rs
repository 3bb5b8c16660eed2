//! Keeps a client's order after a write of unknown outcome. No I/O.
//!
//! Such a write may still be in the network, or wait in its primary behind a script. It can take
//! effect until that primary has been replaced, so the client's later commands wait for a failover.
//! Without one, the connection is closed.

use shards::time::Nanos;

use super::round::RETRY_TIMEOUT;
use super::routes::Node;

/// Whether a client's commands may continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteFence {
    /// No lost write can take effect any more.
    Open,
    /// A lost write can still take effect.
    Closed,
    /// The primary of a lost write was not replaced in time. The client must send nothing more.
    TimedOut,
}

/// A client's writes of unknown outcome that can still take effect.
#[derive(Debug, Default)]
pub(super) struct LostWrites {
    /// The nodes that the writes were sent to.
    primaries: Vec<Node>,
    deadline: Option<Nanos>,
}

impl LostWrites {
    pub(super) fn add(&mut self, primary: Node) {
        if !self.primaries.contains(&primary) {
            self.primaries.push(primary);
        }
    }

    #[inline]
    pub(super) fn check(&mut self, is_replaced: impl Fn(Node) -> bool, now: Nanos) -> WriteFence {
        self.primaries.retain(|primary| !is_replaced(*primary));
        if self.primaries.is_empty() {
            self.deadline = None;
            WriteFence::Open
        } else if now < *self.deadline.get_or_insert(now.after(RETRY_TIMEOUT)) {
            WriteFence::Closed
        } else {
            *self = Self::default();
            WriteFence::TimedOut
        }
    }
}

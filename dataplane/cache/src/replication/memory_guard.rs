//! Takes a replica out of replication before the primary's keys exhaust its node's memory.
//!
//! A replica cannot refuse single writes. So it drops its copy, which leaves the memory to the node's
//! other systems, and reports a fault until the keys fit.

use shards::time::Nanos;

use super::session::Session;
use crate::shard::MemoryPressure;

/// The problem that a replica reports after it has dropped its copy.
pub const LACKS_MEMORY: &str = "it has too little memory for a copy of the keys";
/// Time before another resync of as many keys as did not fit, although the estimate says they do.
const RETRY_DELAY: Nanos = Nanos(60 * Nanos::SECOND.0);

#[derive(Debug, Default)]
pub(super) struct MemoryGuard {
    dropped: Option<DroppedCopy>,
}

#[derive(Clone, Copy, Debug)]
struct DroppedCopy {
    at: Nanos,
    /// The memory of the primary's keys at that time.
    primary_bytes: u64,
}

impl DroppedCopy {
    fn may_resync(self, primary_bytes: u64, capacity: u64, now: Nanos) -> bool {
        let has_shrunk = primary_bytes < self.primary_bytes - self.primary_bytes / 16;
        primary_bytes <= capacity && (has_shrunk || now.since(self.at) >= RETRY_DELAY)
    }
}

impl MemoryGuard {
    pub(super) fn check(&mut self, session: &mut Session, pressure: &MemoryPressure, now: Nanos) {
        if self.dropped.is_none() && !pressure.is_replica_full() {
            return;
        }
        let Some(primary_bytes) = session.replicator.primary_bytes() else { return };
        let capacity = pressure.key_capacity().unwrap_or(u64::MAX);

        match self.dropped {
            Some(dropped) if dropped.may_resync(primary_bytes, capacity, now) => {
                self.dropped = None;
                return;
            }
            Some(_) => {}
            None if session.replicator.drop_copy() => {
                tracing::warn!("this replica's memory is used up; it drops its copy of the keys");
                self.dropped = Some(DroppedCopy { at: now, primary_bytes });
            }
            None => return,
        }

        session.report_fault(LACKS_MEMORY.into(), now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resync_waits_until_the_keys_fit() {
        let dropped = DroppedCopy { at: Nanos(0), primary_bytes: 160 };

        assert!(!dropped.may_resync(140, 130, RETRY_DELAY));
        assert!(dropped.may_resync(120, 130, Nanos(0)));
        assert!(!dropped.may_resync(160, 170, Nanos(0)), "the estimate was wrong before");
        assert!(dropped.may_resync(160, 170, RETRY_DELAY));
    }
}

//! Applies the source's batches on the primary of a standby cluster, which serves reads meanwhile.
//!
//! Unlike a replica, the shard runs reads of several steps. A batch therefore waits for their locks.

#![forbid(unsafe_code)]

use shards::journal::Batches;

use super::{Context, EventLoop};
use crate::driver::Driver;

impl<D: Driver> EventLoop<D> {
    /// Applies `batches` now, or once all slots are free. Later commands of the replication thread wait.
    pub(super) fn apply_as_standby(&mut self, batches: Batches) {
        if let Some(member) = &mut self.commit.member {
            member.deferred = Some(batches);
        }
        let (mut cx, protocols, _) = self.split();
        if !protocols.wait_for_all_slots() {
            cx.apply_deferred();
        }
    }
}

impl<D: Driver> Context<'_, D> {
    /// Applies the batches that have waited for all slots of the shard.
    pub(crate) fn apply_deferred(&mut self) {
        let Some(member) = &mut self.commit.member else { return };
        let Some(batches) = member.deferred.take() else { return };
        member.apply(&batches, self.shard, self.now);
        member.report_applied(&batches, self.shard.partition.shards());
        self.shard.publish_memory_usage();
    }
}

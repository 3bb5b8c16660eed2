//! Applies the source's batches on the primary of a standby cluster, which serves reads meanwhile.
//!
//! Unlike a replica, the shard runs reads over several shards. Each of them must see all of a batch
//! or nothing. So all shards apply it at one entry of the operation log, behind earlier locks.
//!
//! ```text
//! each shard defers the batch --> the last one appends an entry --> each shard applies it there
//! ```

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicUsize, Ordering};

use driver::Driver;
use shards::ids::ShardId;
use shards::multi_shard::Part;

use super::{CacheServer, Context};
use crate::channel::log::Intent;
use crate::replication::BatchIndex;

/// Batches that wait for their entry in the operation log, or for locked slots.
///
/// They need no `KeyShardPin`, since the key shards are frozen in `Mode::Standby`. Once a shard has
/// ended, the entry never comes. The others then end, too, and the journal has the batches.
pub(super) struct DeferredBatches {
    batches: BatchIndex,
    /// Whether this shard has yet to append the entry, because it has received the batches last.
    pub(super) owes_entry: bool,
}

impl CacheServer {
    /// Applies `batches` as soon as no read can see a part of them. Later commands of the
    /// replication thread wait. `pending_shards` is `None` if one shard has all keys.
    pub(super) fn apply_as_standby(
        &mut self,
        driver: &mut impl Driver,
        batches: BatchIndex,
        pending_shards: Option<&AtomicUsize>,
    ) {
        let owes_entry = pending_shards.is_some_and(|it| it.fetch_sub(1, Ordering::AcqRel) == 1);
        if let Some(member) = &mut self.commit.member {
            member.deferred = Some(DeferredBatches { batches, owes_entry });
        }
        let (mut cx, protocols) = self.split(driver);
        if pending_shards.is_none() && !protocols.wait_for_all_slots() {
            cx.apply_deferred();
        }
    }

    /// Appends the entry for the deferred batches, if this shard owes it and the log has room.
    pub(super) fn append_standby_entry(&mut self, driver: &impl Driver) {
        let deferred = self.commit.member.as_mut().and_then(|member| member.deferred.as_mut());
        let Some((deferred, mesh)) = deferred.zip(self.mesh.as_mut()) else { return };
        if deferred.owes_entry && mesh.log.has_room() {
            deferred.owes_entry = false;
            let parts = (0..self.shard.partition.shards()).map(|shard| {
                let mut part = Box::<Part>::default();
                part.applies_standby_batches = true;
                (ShardId(shard), part)
            });
            mesh.log.append(Intent::Plain, parts, || driver.now());
            mesh.stats.entries.add(1);
        }
    }
}

impl<D: Driver> Context<'_, D> {
    /// Applies the deferred batches. No slot of the shard may be locked by a command.
    pub(crate) fn apply_deferred(&mut self) {
        let Some(member) = &mut self.commit.member else { return };
        let Some(DeferredBatches { batches, .. }) = member.deferred.take() else { return };
        member.apply(&batches, self.shard, self.now);
        member.report_applied(&batches, self.shard.partition.shards());
        self.shard.publish_memory_usage();
    }
}

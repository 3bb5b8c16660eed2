//! The target of a slot move: the primary that receives the slots.

use base::link::MemberId;
use base::replica_map::MapChange;
use base::slot_map::Move;
use base::time::Nanos;
use store::journal::Record;

use super::{SlotPlan, changes_database, is_replicated};
use crate::context::{Action, Context};
use crate::log::{Block, Offset};
use crate::message::{Body, MoveAck, MoveData, MoveStage};
use crate::primary::Primary;
use crate::{Mutant, millis};

/// How often a slot move's target repeats its acknowledgement, since the source may learn of the
/// move later than the target.
const ACK_INTERVAL: Nanos = millis(10);

#[derive(Debug)]
pub(super) struct Target {
    pub(super) moving: Move,
    /// The primary of the source replica set.
    peer: MemberId,
    /// The stage of the slot move that the source has reported; `None` until the target has emptied
    /// the slots.
    stage: Option<MoveStage>,
    received: u64,
    /// The log offset that the target's replicas must reach before the move's current stage is
    /// acknowledged.
    barrier: Option<Offset>,
    ack: MoveAck,
    /// The last acknowledgement that was sent, and when.
    sent: Option<(MoveAck, Nanos)>,
    is_aborted: bool,
}

impl Target {
    pub(super) fn new(cx: &Context, moving: Move) -> Self {
        Self {
            moving,
            peer: cx.view.map.sets[moving.transfer.from].primary,
            stage: None,
            received: 0,
            barrier: None,
            ack: MoveAck { id: moving.id, received: 0, stage: MoveStage::Copying, is_full: false },
            sent: None,
            is_aborted: false,
        }
    }

    /// Adds the incoming hash slots to `plan`, the shards' slot assignment. Imported keys are kept,
    /// even after an abort, until Raft has decided whether the migration succeeded.
    pub(super) fn adjust(&self, plan: &mut SlotPlan) {
        plan.move_id = self.moving.id;
        let Some(stage) = self.stage else { return };
        plan.discarded = plan.discarded - self.moving.transfer.stripes;
        plan.needs_sync = stage == MoveStage::Copied && self.ack.stage < stage;
        if stage == MoveStage::Sealed {
            plan.held = self.moving.transfer.stripes;
        }
    }

    /// Records that the shards could not store migrating keys; `is_full` if they lacked memory.
    /// Ignored until the target has emptied the slots, because the failure then stems from an
    /// earlier attempt.
    pub(super) fn import_failed(&mut self, is_full: bool) {
        if self.stage.is_some() {
            self.ack.is_full |= is_full;
            self.is_aborted |= !is_full;
        }
    }

    /// Aborts the migration if `block` has a FLUSHDB or SWAPDB that affects the imported keys.
    pub(super) fn observe(&mut self, block: &Block) {
        for mut rest in block.batches().filter(|_| self.stage.is_some()) {
            while let Ok(Some(record)) = Record::next(&mut rest) {
                self.is_aborted |= changes_database(&record);
            }
        }
    }

    pub(super) fn receive(&mut self, cx: &mut Context, data: MoveData) {
        let is_open = self.stage.is_some_and(|stage| stage < MoveStage::Sealed);
        self.is_aborted |= !is_open || data.offset != self.received;
        if self.is_aborted || self.ack.is_full {
            return;
        }
        self.received += data.records.len() as u64;
        if self.stage.replace(data.stage) != Some(data.stage) {
            self.barrier = None;
        }
        if !data.records.is_empty() {
            cx.actions.push(Action::Import(data.records));
        }
    }

    /// Advances the target's side of a slot migration. Returns a change, if any, that the caller
    /// must keep proposing to Raft until the migration has ended there.
    pub(super) fn tick(
        &mut self,
        cx: &mut Context,
        primary: &Primary,
        is_reached: bool,
    ) -> Option<MapChange> {
        if self.is_aborted || !cx.health().can_replicate() {
            self.is_aborted = true;
            return Some(MapChange::CancelMove(self.moving.id));
        }
        let Some(stage) = self.stage else {
            self.stage = (is_reached && cx.local.is_clean).then_some(MoveStage::Copying);
            return None;
        };
        if self.ack.stage < MoveStage::Sealed {
            self.ack.is_full |= self.received > 0 && cx.local.capacity.free() == 0;
        }
        if self.ack.stage < stage && !self.ack.is_full {
            let is_safe = is_replicated(cx, primary, is_reached, &mut self.barrier);
            if Mutant::ConfirmsMoveUnreplicated.replace(is_safe, true) {
                self.ack.stage = stage;
            }
        }
        if !cx.local.is_congested && !primary.gate(cx).is_behind {
            self.ack.received = self.received;
        }
        let is_due =
            |(ack, at): (MoveAck, Nanos)| ack != self.ack || cx.now.since(at) >= ACK_INTERVAL;
        if self.sent.is_none_or(is_due) {
            self.sent = Some((self.ack, cx.now));
            cx.send(self.peer, Body::MoveAck(self.ack));
        }
        None
    }
}

//! The source of a slot move: the primary that sends the slots.

use std::collections::VecDeque;

use base::ids::SLOTS;
use base::link::MemberId;
use base::replica_map::MapChange;
use base::slot_map::Move;
use base::time::Nanos;
use store::ScanCursor;
use store::journal::Record;

use super::{CancelReason, MoveProgress, SlotPlan, changes_database};
use crate::context::{Action, Context};
use crate::feed::WINDOW_BYTES;
use crate::log::Block;
use crate::message::{Body, MoveAck, MoveData, MoveStage, ResyncChunk};
use crate::primary::Primary;
use crate::resync::IncomingResync;
use crate::{Mutant, millis};

#[cfg(test)]
mod tests;

/// Maximum bytes in one message of a slot move, unless a single record is longer. A shard applies a
/// message in one step.
const PIECE_BYTES: usize = WINDOW_BYTES as usize / 128;
/// Maximum bytes in flight to the target of a move.
const MOVE_WINDOW_BYTES: u64 = WINDOW_BYTES / 4;
/// Bytes of queued changes above which writers are throttled, so that the target catches up.
const MAX_QUEUED_BYTES: u64 = WINDOW_BYTES;
/// Time without progress after which a move is cancelled.
const PROGRESS_TIMEOUT: Nanos = millis(30_000);
/// How long a slot migration's target may lag behind the latest changes after it has all keys,
/// before clients that write are throttled.
const CATCH_UP_TIME: Nanos = millis(1_000);
/// Time for which a hash slot migration may pause client commands before it is aborted. If its
/// completion has already been proposed to Raft, the pause lasts until Raft decides.
const HOLD_TIMEOUT: Nanos = millis(2_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The source waits until the target has emptied the slots.
    Starting,
    /// The source scans the keys and sends them.
    Copying,
    /// The source has sent all migrating keys, and waits for the target to store them.
    CatchingUp,
    /// New commands on the migrating slots wait, while earlier ones finish.
    Holding,
    /// The source's shards are hiding the migrating keys from commands, expiry and eviction, so
    /// that the keys no longer change.
    Sealing,
    /// All data of the migrating slots is queued for the target, and the source is revoking its
    /// replicas' permission to serve reads of those slots.
    Sealed,
    /// The source has proposed to Raft that the target owns the slots (`FinishMove`). It cannot
    /// abort on its own now, and waits for Raft's decision.
    Finishing { wants_cancel: bool },
    /// The migration has been given up before its completion was proposed to Raft, so the source
    /// serves the slots again.
    Aborted,
}

/// Where queued records come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Scan,
    /// A client's write, which the target needs only if it already has the whole key.
    Change,
}

#[derive(Debug)]
pub(super) struct Source {
    pub(super) moving: Move,
    /// The primary of the target replica set.
    pub(super) peer: MemberId,
    /// Bytes of memory that the moving keys need, if the target has run out of memory.
    pub(super) needed_bytes: Option<u64>,
    /// Why this side has given up.
    pub(super) cancel_reason: Option<CancelReason>,
    phase: Phase,
    /// Start time of the move's current phase. All phases that pause client commands count from the
    /// start of the first of them.
    since: Nanos,
    is_walking: bool,
    /// Tracks which keys the migration's scan has already sent.
    walked: IncomingResync,
    stream: Stream,
    ack: Option<MoveAck>,
    progress_at: Nanos,
    /// The target's free memory when the move started.
    free_bytes: u64,
    is_throttling: bool,
}

/// The stream of records that a slot move sends to its target.
#[derive(Debug, Default)]
struct Stream {
    queue: VecDeque<Vec<u8>>,
    queued_bytes: u64,
    sent_bytes: u64,
    /// The offset behind the last scanned key.
    copy_end: u64,
    sent_stage: Option<MoveStage>,
}

impl Stream {
    fn push(&mut self, record: &[u8]) {
        self.queued_bytes += record.len() as u64;
        match self.queue.back_mut() {
            Some(piece) if piece.len() + record.len() <= PIECE_BYTES => {
                piece.extend_from_slice(record)
            }
            _ => self.queue.push_back(record.to_vec()),
        }
    }
}

impl Source {
    pub(super) fn new(cx: &Context, moving: Move) -> Self {
        let peer = cx.view.map.sets[moving.transfer.to].primary;
        Self {
            moving,
            peer,
            needed_bytes: None,
            cancel_reason: None,
            phase: Phase::Starting,
            since: cx.now,
            is_walking: false,
            walked: IncomingResync::new(cx.seed),
            stream: Stream::default(),
            ack: None,
            progress_at: cx.now,
            free_bytes: cx.peers.status(peer, cx.now).map_or(0, |status| status.capacity.free()),
            is_throttling: false,
        }
    }

    pub(super) fn adjust(&self, plan: &mut SlotPlan) {
        let stripes = self.moving.transfer.stripes;
        if self.holds() {
            (plan.held, plan.move_id) = (stripes, self.moving.id);
        }
        if self.holds() && self.phase != Phase::Holding {
            plan.executed = plan.executed - stripes;
        }
    }

    /// The ID of the move's key scan, which differs from the IDs of full resyncs.
    pub(super) fn walk_id(&self) -> u64 {
        !self.moving.id
    }

    fn holds(&self) -> bool {
        match self.phase {
            Phase::Holding | Phase::Sealing | Phase::Sealed => true,
            Phase::Finishing { .. } => Mutant::ServesAfterProposingMove.replace(true, false),
            _ => false,
        }
    }

    pub(super) fn abort(&mut self, reason: CancelReason) {
        self.cancel_reason.get_or_insert(reason);
        self.phase = match self.phase {
            Phase::Finishing { .. } => Phase::Finishing { wants_cancel: true },
            _ => Phase::Aborted,
        };
        self.stream = Stream::default();
    }

    /// Stops the move's key scan, unless a full resync has already replaced it.
    pub(super) fn stop_walk(&mut self, cx: &mut Context, primary: &Primary) {
        if std::mem::take(&mut self.is_walking) && !primary.is_resyncing() {
            cx.actions.push(Action::Walk(None));
        }
    }

    /// Queues the changes in `block` to keys that the migration's scan has already sent. Other keys
    /// are sent later with their changes included.
    pub(super) fn observe(&mut self, block: &Block) {
        if !matches!(self.phase, Phase::Starting | Phase::Aborted) {
            block.batches().for_each(|records| self.queue(records, Origin::Change));
        }
    }

    pub(super) fn add_chunk(&mut self, chunk: ResyncChunk, now: Nanos) {
        if self.phase == Phase::Copying {
            let records = self.walked.chunk(chunk);
            self.queue(&records, Origin::Scan);

            self.stream.copy_end = self.stream.sent_bytes + self.stream.queued_bytes;
            self.progress_at = now; // the scan may find nothing for the target
        }
    }

    /// Queues journal records for the slot move's target. Records without a key, such as those of
    /// ACL users and functions, are not sent.
    fn queue(&mut self, mut rest: &[u8], origin: Origin) {
        while !rest.is_empty() && self.phase != Phase::Aborted {
            let before = rest;
            let Ok(Some(record)) = Record::next(&mut rest) else {
                return self.abort(CancelReason::Interrupted);
            };
            let moves = record.key().is_some_and(|(_, slot, key)| {
                self.moving.transfer.stripes.contains(slot)
                    && (origin == Origin::Scan || self.walked.is_loaded(key))
            });
            if changes_database(&record) {
                self.abort(CancelReason::Flush);
            } else if moves {
                self.stream.push(&before[..before.len() - rest.len()]);
            }
        }
    }

    pub(super) fn wants_chunks(&self) -> bool {
        self.phase == Phase::Copying && self.stream.queued_bytes < MOVE_WINDOW_BYTES / 2
    }

    pub(super) fn is_behind(&self) -> bool {
        let limit = if self.is_throttling { 0 } else { MAX_QUEUED_BYTES };
        self.stream.queued_bytes > limit
    }

    pub(super) fn receive(&mut self, cx: &Context, ack: MoveAck) {
        if self.ack.replace(ack) != Some(ack) {
            self.progress_at = cx.now;
        }
        if ack.is_full && self.needed_bytes.is_none() {
            let estimate = self.free_bytes.saturating_mul(100) / u64::from(self.percent().max(1));
            let sent = self.stream.sent_bytes + self.stream.queued_bytes;
            self.needed_bytes = Some(estimate.saturating_add(estimate / 8).max(sent));
            self.abort(CancelReason::Memory);
        }
    }

    #[cfg(test)]
    pub(super) fn step(&self) -> String {
        format!("{:?}", self.phase)
    }

    fn percent(&self) -> u8 {
        let slots = self.moving.transfer.stripes.slot_count() as u64;
        (self.walked.loaded_width() * 100 / (ScanCursor::END.0 / u64::from(SLOTS) * slots)) as u8
    }

    pub(super) fn progress(&self) -> MoveProgress {
        let slots = self.moving.transfer.stripes.slot_count();
        MoveProgress { to: self.peer, slots, state: Ok(self.percent()) }
    }

    /// Advances the source's side of a slot migration. Returns a change, if any, that the caller
    /// must keep proposing to Raft until the migration has ended there.
    pub(super) fn tick(
        &mut self,
        cx: &mut Context,
        primary: &Primary,
        is_reached: bool,
    ) -> Option<MapChange> {
        let has_lost_walk =
            matches!(self.phase, Phase::Starting | Phase::Copying) && primary.is_resyncing();
        if has_lost_walk || !primary.is_active(cx) {
            self.abort(CancelReason::Interrupted);
        } else if self.holds() && cx.now.since(self.since) > HOLD_TIMEOUT {
            self.abort(CancelReason::HoldTimeout);
        } else if cx.now.since(self.progress_at) > PROGRESS_TIMEOUT {
            self.abort(CancelReason::NoProgress);
        }

        self.advance(cx, primary, is_reached);
        if self.phase != Phase::Copying {
            self.stop_walk(cx, primary);
        }
        self.send(cx);
        match self.phase {
            Phase::Aborted | Phase::Finishing { wants_cancel: true } => {
                Some(MapChange::CancelMove(self.moving.id))
            }
            Phase::Finishing { .. } => Some(MapChange::FinishMove(self.moving.id)),
            _ => None,
        }
    }

    fn advance(&mut self, cx: &mut Context, primary: &Primary, is_reached: bool) {
        let Some(ack) = self.ack else { return };
        let outstanding =
            self.stream.queued_bytes + self.stream.sent_bytes.saturating_sub(ack.received);
        let is_stored = self.phase == Phase::CatchingUp && ack.stage == MoveStage::Copied;
        self.is_throttling = is_stored && cx.now.since(self.since) > CATCH_UP_TIME;
        let is_leased = !(primary.leased_stripes(cx.now) & self.moving.transfer.stripes).is_empty();
        let is_leased = Mutant::MovesLeasedSlots.replace(is_leased, false);
        self.phase = match self.phase {
            Phase::Starting => {
                self.is_walking = true;
                cx.actions.push(Action::Walk(Some((self.walk_id(), self.moving.transfer.stripes))));
                Phase::Copying
            }
            // The target confirms `Copied` once it has stored what came before the first such
            // message. Any keys after that would have to be stored while commands are held.
            Phase::Copying
                if self.percent() == 100 && self.stream.sent_bytes >= self.stream.copy_end =>
            {
                self.since = cx.now;
                Phase::CatchingUp
            }
            Phase::CatchingUp if cx.local.capacity.is_exporting => {
                self.progress_at = cx.now;
                Phase::CatchingUp
            }
            Phase::CatchingUp
                if is_stored
                    && (outstanding < MOVE_WINDOW_BYTES / 4
                        || self.is_throttling && self.stream.queue.is_empty()) =>
            {
                self.since = cx.now;
                Mutant::FinishesBeforeSeal.replace(Phase::Holding, Phase::Sealed)
            }
            Phase::Holding if is_reached => Phase::Sealing,
            Phase::Sealing if is_reached => Phase::Sealed,
            Phase::Sealed if ack.stage == MoveStage::Sealed && !is_leased => {
                Phase::Finishing { wants_cancel: false }
            }
            phase => phase,
        };
    }

    fn send(&mut self, cx: &mut Context) {
        let stage = match self.phase {
            Phase::Starting | Phase::Finishing { .. } | Phase::Aborted => return,
            Phase::Copying => MoveStage::Copying,
            Phase::CatchingUp | Phase::Holding | Phase::Sealing => MoveStage::Copied,
            Phase::Sealed => MoveStage::Sealed,
        };
        let (stream, received) = (&mut self.stream, self.ack.map_or(0, |ack| ack.received));
        let mut send = |stream: &mut Stream, stage, records: Vec<u8>| {
            let offset = stream.sent_bytes;
            (stream.sent_bytes, stream.sent_stage) = (offset + records.len() as u64, Some(stage));
            cx.send(
                self.peer,
                Body::MoveData(MoveData { id: self.moving.id, offset, stage, records }),
            );
        };
        while stream.sent_bytes.saturating_sub(received) < MOVE_WINDOW_BYTES
            && let Some(records) = stream.queue.pop_front()
        {
            stream.queued_bytes -= records.len() as u64;
            // Under constant writes the queue may never be empty, and `Copied` promises no order.
            send(stream, stage.min(MoveStage::Copied), records);
        }
        if stream.queue.is_empty() && stream.sent_stage != Some(stage) {
            send(stream, stage, Vec::new());
        }
    }
}

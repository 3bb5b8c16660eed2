//! The primary's record of one follower: its lease, its progress, and the data sent to it.

use std::collections::VecDeque;

use base::link::MemberId;
use base::time::Nanos;
use store::ScanCursor;
use store::journal::LONGEST_ELEMENT;

use super::context::Context;
use super::log::{LogPosition, Offset};
use super::message::{Ack, Body, ResyncChunk, ResyncProgress, ResyncStart};
use super::read_lease::GrantedLease;
use super::unconfirmed::UnconfirmedBlocks;
use super::{LEASE, Mutant, millis};

/// Maximum unconfirmed bytes in flight to one follower.
pub(super) const WINDOW_BYTES: u64 = if cfg!(test) { 8 << 10 } else { 8 << 20 };
/// Maximum bytes of full resync data that may be queued for a replica while its flow control window
/// is full. Beyond this, the shards pause their key scans.
const QUEUED_CHUNK_BYTES: u64 = WINDOW_BYTES / 8;
/// How long a replica may be silent before the primary stops counting it as in sync. Shorter than
/// the failover timeout, so that if only the link between the two is broken, the primary usually
/// drops the replica before the replica takes over.
const SILENCE_TIMEOUT: Nanos = millis(900);
/// Time without progress after which the primary considers a replica stuck.
const PROGRESS_TIMEOUT: Nanos = millis(3_000);
/// Time added to a replica's progress timeout per unconfirmed byte, which assumes 16 MB/s. Needed
/// because a large value is confirmed only as a whole.
const NANOS_PER_BYTE: u64 = 60;
/// Time without progress after which a full resync counts as stuck. It is long because the key scan
/// may have to wait for a long-running script.
const RESYNC_TIMEOUT: Nanos = millis(30_000);

#[derive(Debug)]
struct OutgoingResync {
    id: u64,
    /// Queued full resync chunks, each with the replication offset at which its keys were read.
    queue: VecDeque<(Offset, ResyncChunk)>,
    queued_bytes: u64,
    sent_bytes: u64,
    sent_width: u64,
}

#[derive(Debug)]
pub(super) struct Feed {
    pub(super) ack: Ack,
    last_contact: Nanos,
    /// Whether the follower's last acknowledgement arrived over the current link.
    is_fresh: bool,
    /// The replication offset up to which the follower has acknowledged the primary's log.
    pub(super) confirmed: Option<Offset>,
    progress_at: Nanos,
    /// The offset of the last batch sent to the follower; `None` while nothing is being sent.
    sent: Option<Offset>,
    unconfirmed: UnconfirmedBlocks,
    resync: Option<OutgoingResync>,
    /// While a follower is becoming in sync: the offset of the log's end when client replies began
    /// to wait for its acknowledgements. Earlier replies did not wait for it, so it must reach this
    /// offset before it counts as in sync.
    pub(super) joining_at: Option<Offset>,
    pub(super) read_lease: GrantedLease,
}

impl Feed {
    pub(super) fn new(ack: Ack, now: Nanos) -> Self {
        Self {
            ack,
            last_contact: now,
            is_fresh: true,
            confirmed: None,
            progress_at: now,
            sent: None,
            unconfirmed: UnconfirmedBlocks::default(),
            resync: None,
            joining_at: None,
            read_lease: GrantedLease::default(),
        }
    }

    pub(super) fn receive(&mut self, cx: &Context, ack: Ack) {
        let is_resyncing = self.resync.as_ref().is_some_and(|resync| resync.id == ack.resync.id);
        if ack.incarnation != self.ack.incarnation {
            let expected = is_resyncing && self.ack.resync.id != ack.resync.id;
            (self.confirmed, self.joining_at) = (None, None);
            if !expected {
                self.stop();
            }
        }
        let confirmed = ack.confirmed.filter(|_| self.prefix(cx, ack.position).is_some());
        if confirmed > self.confirmed || is_resyncing && ack.resync != self.ack.resync {
            self.progress_at = cx.now;
        }
        if is_resyncing && ack.position.is_some() {
            self.resync = None;
        }
        self.confirmed = self.confirmed.max(confirmed);
        self.unconfirmed.confirm(self.confirmed.unwrap_or(0));
        (self.ack, self.last_contact, self.is_fresh) = (ack, cx.now, true);
    }

    /// The follower's replication log `position`, if its log is a prefix of the primary's;
    /// otherwise `None`.
    fn prefix(&self, cx: &Context, position: Option<LogPosition>) -> Option<LogPosition> {
        let prefix = position.filter(|at| cx.log.contains(*at));
        Mutant::ResumesDivergedLog.replace(prefix, position)
    }

    /// Stops streaming to the follower. The next position that it reports decides how streaming
    /// resumes.
    pub(super) fn stop(&mut self) {
        (self.sent, self.resync, self.is_fresh) = (None, None, false);
    }

    /// Extends the timeouts that the primary applies to this follower by `pause`, the time for
    /// which the primary's own process was stalled. The primary's leader lease is not extended.
    pub(super) fn discount_pause(&mut self, pause: Nanos, now: Nanos) {
        self.last_contact = self.last_contact.after(pause).min(now);
        self.progress_at = self.progress_at.after(pause).min(now);
    }

    pub(super) fn lease_until(&self) -> Nanos {
        self.ack.heartbeat.after(LEASE)
    }

    /// Whether the follower may still hold a read lease, in which case no write may be acknowledged
    /// to a client until this follower has it.
    pub(super) fn may_serve_reads(&self, now: Nanos) -> bool {
        !self.read_lease.stripes(now).is_empty()
    }

    pub(super) fn is_silent(&self, now: Nanos) -> bool {
        now.since(self.last_contact) >= SILENCE_TIMEOUT
    }

    fn is_stuck(&self, cx: &Context) -> bool {
        let outstanding = cx.log.bytes_after(self.confirmed.unwrap_or(0));
        let timeout = if self.resync.is_some() { RESYNC_TIMEOUT } else { PROGRESS_TIMEOUT };
        cx.now.since(self.progress_at) >= timeout.after(Nanos(outstanding * NANOS_PER_BYTE))
    }

    /// Whether the follower sends acknowledgements, and reports no failure in them.
    pub(super) fn is_responsive(&self, now: Nanos) -> bool {
        self.ack.health.can_replicate() && !self.is_silent(now)
    }

    /// Whether the follower is still sending acknowledgements and its replication is making
    /// progress.
    pub(super) fn is_working(&self, cx: &Context) -> bool {
        self.is_responsive(cx.now) && !self.is_stuck(cx)
    }

    /// Whether the follower is so close to the log's end that waiting for its acknowledgements
    /// would delay clients only briefly.
    pub(super) fn has_caught_up(&self, cx: &Context, epoch_start: Offset) -> bool {
        let is_near = |offset: Offset| {
            offset >= epoch_start
                && cx.log.can_resume(offset)
                && cx.log.bytes_after(offset) <= WINDOW_BYTES
        };
        self.is_streaming() && self.is_working(cx) && self.confirmed.is_some_and(is_near)
    }

    /// The offset of the last batch sent, while the follower keeps making progress.
    pub(super) fn sent_while_advancing(&self, now: Nanos) -> Option<Offset> {
        self.sent
            .filter(|_| self.is_responsive(now) && now.since(self.progress_at) < PROGRESS_TIMEOUT)
    }

    pub(super) fn is_streaming(&self) -> bool {
        self.sent.is_some() && self.resync.is_none()
    }

    pub(super) fn resync_id(&self) -> Option<u64> {
        self.resync.as_ref().map(|resync| resync.id)
    }

    /// Starts streaming to the follower from the backlog, if possible. Returns `true` if it needs a
    /// full resync instead.
    pub(super) fn start(&mut self, cx: &mut Context) -> bool {
        if self.sent.is_some() || !self.is_fresh || self.is_silent(cx.now) {
            return false;
        }
        let position = self.prefix(cx, self.ack.position);
        let Some(position) = position.filter(|at| cx.log.can_resume(at.offset)) else {
            return self.ack.health.can_replicate();
        };
        self.sent = Some(position.offset);
        self.unconfirmed.truncate(position.offset);
        cx.counters.partial_resyncs += 1;
        false
    }

    pub(super) fn start_resync(&mut self, cx: &mut Context, to: MemberId, id: u64) {
        let position = cx.log.tail();
        cx.send(to, Body::Resync(ResyncStart { id, seed: cx.seed, position }));
        cx.counters.full_resyncs += 1;
        self.unconfirmed = UnconfirmedBlocks::default();
        let queue = VecDeque::new();
        self.resync =
            Some(OutgoingResync { id, queue, queued_bytes: 0, sent_bytes: 0, sent_width: 0 });
        (self.sent, self.progress_at) = (Some(position.offset), cx.now);
    }

    pub(super) fn wants_chunks(&self) -> bool {
        self.resync.as_ref().is_some_and(|resync| {
            // Without room for two long elements, the next one waits until the replica has the last.
            let is_tight = LONGEST_ELEMENT.affordable(2) < 2;
            let in_flight = if is_tight { self.resync_in_flight(resync) } else { 0 };

            resync.queued_bytes + in_flight < QUEUED_CHUNK_BYTES
                && resync.sent_width < ScanCursor::END.0
        })
    }

    /// Queues a full resync chunk that was read from the stores after the batch at offset `after`.
    pub(super) fn add_chunk(&mut self, after: Offset, chunk: ResyncChunk) {
        if let Some(resync) = &mut self.resync {
            resync.queued_bytes += chunk.memory();
            resync.queue.push_back((after, chunk));
        }
    }

    /// Sends the follower as much pending data as the flow control window allows.
    pub(super) fn send(&mut self, cx: &mut Context, to: MemberId) {
        if self.resync.is_none() && self.confirmed == Some(cx.log.end()) {
            self.progress_at = cx.now;
        }
        let Some(mut sent) = self.sent else { return };
        if !cx.log.can_resume(sent) || self.resync.is_some() && self.is_stuck(cx) {
            return self.stop();
        }

        // The data in flight takes memory on both nodes.
        let rooms = cx.local.room.into_iter().chain(cx.room_of(to));
        let window = rooms.fold(WINDOW_BYTES, |window, room| window.min(room.free / 8));
        while self.in_flight(cx, sent) < window.max(WINDOW_BYTES / 16) {
            if let Some(resync) = &mut self.resync
                && resync.queue.front().is_some_and(|(after, _)| *after <= sent)
                && let Some((_, chunk)) = resync.queue.pop_front()
            {
                resync.queued_bytes -= chunk.memory();
                resync.sent_bytes += chunk.memory();
                resync.sent_width += chunk.width();
                cx.send(to, Body::Chunk(chunk));
                continue;
            }
            let Some((previous, block)) = cx.log.block_after(sent) else { break };
            match &mut self.resync {
                Some(resync) => resync.sent_bytes += block.memory(),
                None => self.unconfirmed.push(&block),
            }
            sent = block.last();
            cx.send(to, Body::Batches(previous, block));
        }
        self.sent = Some(sent);
    }

    fn resync_in_flight(&self, resync: &OutgoingResync) -> u64 {
        let ResyncProgress { id, bytes: processed } = self.ack.resync;

        resync.sent_bytes.saturating_sub(if id == resync.id { processed } else { 0 })
    }

    fn in_flight(&self, cx: &Context, sent: Offset) -> u64 {
        match (&self.resync, self.confirmed) {
            (Some(resync), _) => self.resync_in_flight(resync),
            (None, Some(confirmed)) => {
                // An earlier primary may have sent some of them.
                let in_backlog =
                    cx.log.bytes_after(confirmed).saturating_sub(cx.log.bytes_after(sent));

                in_backlog.max(self.unconfirmed.bytes())
            }
            (None, None) => WINDOW_BYTES,
        }
    }
}

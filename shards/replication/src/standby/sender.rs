//! The source's primary: it decides how a session begins, and responds to the standby's requests.

use base::pairing::{PairRole, Pairing};
use base::time::Nanos;

use super::outgoing::OutgoingStream;
use super::wire::{Pull, Response, SourceState};
use super::{StandbyAction, Tick};
use crate::log::Offset;
use crate::message::ResyncChunk;
use crate::millis;

/// How long a request waits for new batches.
const IDLE_INTERVAL: Nanos = millis(100);
/// Minimum time between two responses that are not full, so that a near standby costs few calls.
const GATHER_TIME: Nanos = millis(10);
/// How long a request waits for a primary that does not serve. The standby then tries another node.
const UNAVAILABLE_TIMEOUT: Nanos = millis(1_000);
/// Time without a request after which a source that stops no longer waits for its standby.
const FOLLOWING_TIMEOUT: Nanos = millis(1_000);
/// How long after it has last caught up a standby can delay the writers of a source that lacks room.
const CATCH_UP_TIMEOUT: Nanos = millis(1_000);
/// Size limit of the response that begins the full resync of a standby without room.
const RESYNC_START_BYTES: u64 = 256;
/// Time without a request after which a session and its full resync end.
const SESSION_TIMEOUT: Nanos = millis(30_000);

#[derive(Clone, Copy, Debug)]
struct Request {
    call: u64,
    pull: Pull,
    arrived: Nanos,
}

#[derive(Debug, Default)]
pub(super) struct Sender {
    waiting: Option<Request>,
    stream: Option<OutgoingStream>,
    /// The ID of the key walk that was last requested from the shards.
    walk: Option<u64>,
    responded_at: Nanos,
    /// The latest request of the paired standby.
    last: Option<Request>,
    /// When a stream last had all committed batches.
    caught_up_at: Option<Nanos>,
}

impl Sender {
    /// Queues a request. Returns the call that it replaces, which gets no response.
    pub(super) fn receive(&mut self, call: u64, pull: Pull, now: Nanos) -> Option<u64> {
        self.waiting.replace(Request { call, pull, arrived: now }).map(|old| old.call)
    }

    pub(super) fn wants_chunks(&self, window: u64) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.wants_chunks(window))
    }

    pub(super) fn add_chunk(&mut self, after: Offset, chunk: ResyncChunk) -> Option<ResyncChunk> {
        let Some(stream) = self.stream.as_mut().filter(|it| it.walk() == Some(chunk.resync)) else {
            return Some(chunk);
        };
        stream.add_chunk(after, chunk);
        None
    }

    /// When the standby last asked, and its lag at that time.
    pub(super) fn last_contact(&self) -> Option<(Nanos, Nanos)> {
        self.last.map(|request| (request.arrived, request.pull.lag))
    }

    /// Whether the standby has a complete copy and follows, but has not confirmed the batch `end`.
    pub(super) fn is_standby_behind(&self, end: Offset, now: Nanos) -> bool {
        self.last.filter(|_| self.stream.is_some()).is_some_and(|last| {
            now.since(last.arrived) < FOLLOWING_TIMEOUT
                && last.pull.position.is_some_and(|position| position.offset < end)
        })
    }

    /// The last batch in the stream of a standby that keeps up with the writers.
    pub(super) fn sent(&self, now: Nanos) -> Option<Offset> {
        self.caught_up_at.filter(|at| now.since(*at) < CATCH_UP_TIMEOUT)?;
        Some(self.stream.as_ref()?.sent)
    }

    /// Ends the role. The node is no longer an active primary, so no replica needs the shards' walk.
    pub(super) fn stop(&mut self, actions: &mut Vec<StandbyAction>) {
        let Self { waiting, walk, .. } = std::mem::take(self);
        actions.extend(walk.map(|_| StandbyAction::Walk(None)));
        actions.extend(waiting.map(|request| StandbyAction::Respond(request.call, None)));
    }

    pub(super) fn tick(&mut self, cx: &mut Tick<'_>, pairing: Option<&Pairing>) {
        let source = pairing.filter(|pairing| pairing.role.is_source());
        let is_current = |last: Request| {
            source.map(super::term_of) == Some(last.pull.term)
                && cx.now.mono.since(last.arrived) < SESSION_TIMEOUT
        };
        self.stream.take_if(|it| !it.is_intact(cx.view) || !self.last.is_some_and(is_current));
        if let Some(request) = self.waiting {
            let response = self.respond(cx, source, request);
            if response.is_some() || cx.now.mono.since(request.arrived) >= UNAVAILABLE_TIMEOUT {
                cx.actions.push(StandbyAction::Respond(request.call, response));
                (self.waiting, self.responded_at) = (None, cx.now.mono);
            }
        }
        let walk = self.stream.as_ref().and_then(OutgoingStream::walk);
        if std::mem::replace(&mut self.walk, walk) != walk && !cx.view.is_resyncing {
            cx.actions.push(StandbyAction::Walk(walk));
        }
    }

    /// The response to a request, or `None` while it has to wait.
    fn respond(
        &mut self,
        cx: &mut Tick<'_>,
        source: Option<&Pairing>,
        request: Request,
    ) -> Option<Vec<u8>> {
        let (pull, view) = (request.pull, cx.view);
        let end = view.committed.filter(|_| view.has_lease)?;
        let Some(source) = source.filter(|it| super::term_of(it) == pull.term) else {
            return Some(Response::OtherTerm.encode());
        };

        // A position of a later epoch shows that this primary has been replaced. If Raft knows no
        // successor, the cluster has returned from a disk snapshot instead, and the copy has diverged.
        let is_replaced = !view.has_leader && pull.position.is_some_and(|at| at.epoch > view.epoch);
        if source.lineage.last != view.epoch || is_replaced {
            return None;
        }
        self.last = Some(request);
        let held = cx.now.mono.since(request.arrived);
        if self.stream.as_ref().is_none_or(|stream| stream.session != pull.session) {
            self.stream = None;
            match begin(cx, source, pull) {
                Ok(stream) => self.stream = Some(stream),
                Err(rejection) => return Some(rejection.encode()),
            }
        }
        let stream = self.stream.as_mut()?;
        if !stream.confirm(pull.received) {
            return Some(Response::UnknownSession.encode());
        }

        let max_bytes = pull.capacity.map_or(pull.max_bytes, |_| RESYNC_START_BYTES);
        let max_bytes = max_bytes.min(cx.keys.window);
        let bytes = stream.fill(view, pull.received, max_bytes);

        // Each full resync begins at the end of the log, however slow the standby is.
        if stream.sent >= end && (pull.received > 0 || pull.position.is_some()) {
            self.caught_up_at = Some(cx.now.mono);
        }

        let has_gathered = bytes > 0 && cx.now.mono.since(self.responded_at) >= GATHER_TIME;
        if bytes < max_bytes && !has_gathered && held < IDLE_INTERVAL {
            return None;
        }
        let sealed_for = match source.role {
            PairRole::Sealed(attempt) if cx.is_final() => Some(attempt),
            _ => None,
        };
        let mut response = Response::Stream(SourceState { end, sealed_for, held }).encode();
        stream.read(pull.received, max_bytes, &mut response);
        Some(response)
    }
}

/// Begins the stream of a new session.
fn begin(cx: &mut Tick<'_>, source: &Pairing, pull: Pull) -> Result<OutgoingStream, Response> {
    let log = cx.view.log;

    // A source that has returned from a snapshot may begin its lineage below the standby's epoch.
    let lineage = source.lineage;
    let is_new = lineage.is_replacement || lineage.first == cx.view.epoch;
    let is_before_lineage = |epoch| epoch < lineage.first || (is_new && log.excludes_epoch(epoch));
    let has_lost_keys = pull.source_epoch.is_some_and(is_before_lineage);

    match pull.position {
        _ if pull.received > 0 => Err(Response::UnknownSession),
        Some(at) if pull.capacity.is_none() && log.contains(at) && log.can_resume(at.offset) => {
            Ok(OutgoingStream::resume(pull.session, at.offset))
        }
        _ if has_lost_keys => Err(Response::LostKeys),
        _ if pull.capacity.is_some_and(|bytes| bytes < cx.keys.key_bytes) => {
            Err(Response::TooLarge)
        }
        _ if pull.may_resync && !cx.view.is_resyncing => {
            Ok(OutgoingStream::resync(pull.session, cx.next_id(), cx.view))
        }
        Some(at) if !log.contains(at) => Err(Response::Diverged),
        _ => Err(Response::NeedsResync),
    }
}

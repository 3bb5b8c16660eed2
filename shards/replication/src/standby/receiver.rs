//! The standby's primary: it finds out what its keys are, saves them before a full resync, and pulls
//! the source's stream.

use base::pairing::Pairing;
use base::replica_map::Epoch;
use base::time::{Nanos, Now};

use super::cursor::{Cursor, LocalCatalog};
use super::incoming::{BatchWriter, IncomingStream, StreamError};
use super::lag::LagMeter;
use super::peers::PullResult;
use super::status::PairProblem;
use super::wire::{Pull, Response, SourceState, Term};
use super::{SavedKeys, StandbyAction, Tick, term_of};
use crate::log::LogPosition;
use crate::millis;

/// Size limit of the first response of a connection. It doubles with each response, so that a slow
/// link is not asked for more than it delivers within the call's timeout.
const FIRST_RESPONSE_BYTES: u64 = if cfg!(test) { 512 } else { 256 << 10 };
/// Duration of a call above which the size limit halves.
const SLOW_CALL: Nanos = millis(1_000);
const RETRY_DELAY: Nanos = millis(50);
/// Delay after a rejection that only an operator or a long resync can end.
const BLOCKED_DELAY: Nanos = millis(500);
/// Delay after a failure to save the keys or to read the stream.
const ERROR_DELAY: Nanos = millis(10_000);
/// How long a standby waits for room, before it asks whether a new copy would fit.
const ROOM_TIMEOUT: Nanos = millis(5_000);

/// What the keys of a standby are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyState {
    /// The catalog has not been read yet.
    Unknown,
    /// Keys from before this term.
    Own,
    /// An unfinished full resync from this epoch of the source.
    Partial(Epoch),
    /// A complete copy up to this position of the source's log.
    Copy(LogPosition),
}

impl CopyState {
    fn of(cursor: &Cursor) -> Self {
        cursor.position.map_or(Self::Partial(cursor.source_epoch), Self::Copy)
    }

    pub(super) fn is_partial(self) -> bool {
        matches!(self, Self::Partial(_))
    }

    fn source_epoch(self) -> Option<Epoch> {
        match self {
            Self::Unknown | Self::Own => None,
            Self::Partial(epoch) => Some(epoch),
            Self::Copy(position) => Some(position.epoch),
        }
    }
}

#[derive(Debug)]
enum Activity {
    IdleUntil(Nanos),
    ReadingCatalog,
    Saving,
    /// A call with this ID is in flight since the given time.
    Pulling(u64, Nanos),
    /// The response to a call that began at the given time.
    Received(Vec<u8>, Nanos),
}

#[derive(Debug)]
pub(super) struct Receiver {
    pub(super) term: Term,
    pub(super) contents: CopyState,
    pub(super) lag: LagMeter,
    pub(super) problem: Option<PairProblem>,
    /// The switchover attempt for which the copy has the source's last write.
    pub(super) drained_for: Option<u64>,
    /// The records of this cluster's stored settings.
    settings: Vec<u8>,
    /// Whether the keys have been saved, and have not changed since.
    is_saved: bool,
    activity: Activity,
    stream: Option<IncomingStream>,
    max_bytes: u64,
    /// Since when the next response has not fitted.
    full_since: Option<Nanos>,
    /// The room that the standby has lacked for too long. Until that returns, it asks for a full
    /// resync, since the deletions that would make room follow the writes that do not fit.
    lacked_bytes: Option<u64>,
}

impl Receiver {
    pub(super) fn new(pairing: &Pairing, now: Now) -> Self {
        Self {
            term: term_of(pairing),
            contents: CopyState::Unknown,
            lag: LagMeter::new(None, now),
            problem: None,
            drained_for: None,
            settings: Vec::new(),
            is_saved: false,
            activity: Activity::IdleUntil(now.mono),
            stream: None,
            max_bytes: FIRST_RESPONSE_BYTES,
            full_since: None,
            lacked_bytes: None,
        }
    }

    pub(super) fn position(&self) -> Option<LogPosition> {
        if let CopyState::Copy(position) = self.contents { Some(position) } else { None }
    }

    pub(super) fn resync_percent(&self) -> Option<u8> {
        self.stream.as_ref()?.resync_percent()
    }

    /// Decides from the stored cursor what the keys are.
    pub(super) fn set_catalog(&mut self, cx: &Tick<'_>, pairing: &Pairing, catalog: LocalCatalog) {
        if !matches!(self.activity, Activity::ReadingCatalog) {
            return;
        }
        let position = |(epoch, offset)| LogPosition { epoch, offset };
        let handover = pairing.handover.filter(|it| cx.view.log.contains(position(it.from)));
        let cursor = catalog.cursor.filter(|cursor| cursor.term == self.term);
        self.contents = match cursor {
            // The keys have outlived their log, so a batch may be missing.
            Some(cursor) if cursor.epoch < pairing.lineage.first => CopyState::Own,
            Some(cursor) => CopyState::of(&cursor),
            None => handover.map_or(CopyState::Own, |it| CopyState::Copy(position(it.to))),
        };
        self.lag = LagMeter::new(cursor.map(|cursor| cursor.current_at), cx.now);
        (self.settings, self.activity) = (catalog.settings, Activity::IdleUntil(cx.now.mono));
    }

    pub(super) fn set_saved(&mut self, result: Result<(), PairProblem>, now: Nanos) {
        if matches!(self.activity, Activity::Saving) {
            self.is_saved = result.is_ok();
            self.problem = result.err();
            self.pause(if self.is_saved { Nanos(0) } else { ERROR_DELAY }, now);
        }
    }

    pub(super) fn set_response(&mut self, call: u64, result: PullResult, now: Nanos) {
        match (&self.activity, result) {
            (Activity::Pulling(pending, _), _) if *pending != call => {}
            (Activity::Pulling(_, sent), Ok(response)) => {
                self.activity = Activity::Received(response, *sent);
            }
            (Activity::Pulling(..), Err(error)) => {
                self.problem = Some(PairProblem::Unreachable(error));
                self.max_bytes = FIRST_RESPONSE_BYTES;
                self.pause(RETRY_DELAY, now);
            }
            _ => {}
        }
    }

    fn pause(&mut self, delay: Nanos, now: Nanos) {
        self.activity = Activity::IdleUntil(now.after(delay));
    }

    /// Call this only while the shards are read-only, and no promotion may commit.
    pub(super) fn tick(&mut self, cx: &mut Tick<'_>) {
        if let Activity::Received(response, sent) = &mut self.activity {
            let (response, sent) = (std::mem::take(response), *sent);
            self.handle(cx, &response, sent);
        }
        if !matches!(self.activity, Activity::IdleUntil(until) if cx.now.mono >= until) {
            return;
        }
        if self.contents == CopyState::Unknown {
            self.activity = Activity::ReadingCatalog;
            cx.actions.push(StandbyAction::ReadCatalog);
        } else if !cx.keys.is_congested && !cx.view.is_behind {
            self.pull_within_room(cx);
        }
    }

    /// Pulls if the response fits. A standby cannot refuse a write, so it falls behind instead.
    fn pull_within_room(&mut self, cx: &mut Tick<'_>) {
        let now = cx.now.mono;
        let fits = |bytes: u64| cx.keys.room.is_none_or(|room| room > bytes);
        self.lacked_bytes.take_if(|bytes| fits(*bytes));

        let has_room = fits(self.needed_bytes());
        self.full_since = (!has_room).then(|| self.full_since.unwrap_or(now));

        if self.full_since.take_if(|since| now.since(*since) >= ROOM_TIMEOUT).is_some() {
            // The received part of the message is freed with the stream, and would be needed again.
            let peak_bytes = self.stream.take().map_or(0, |stream| stream.peak_bytes() as u64);
            self.lacked_bytes = self.lacked_bytes.max(Some(peak_bytes));
            self.lag.end_session();
        }
        if has_room || self.wants_new_copy() {
            self.pull(cx);
        }
    }

    fn wants_new_copy(&self) -> bool {
        self.lacked_bytes.is_some()
    }

    /// The further memory that the message which is arriving will take.
    pub(super) fn needed_bytes(&self) -> u64 {
        self.stream.as_ref().map_or(0, IncomingStream::needed_bytes) as u64
    }

    fn pull(&mut self, cx: &mut Tick<'_>) {
        let (call, position) = (cx.next_id(), self.position());
        let may_resync = self.is_saved || self.contents.is_partial();
        let wants_new_copy = self.wants_new_copy();
        // A late repeat of a session's first request could begin a different stream under its ID.
        self.stream.take_if(|stream| stream.received == 0);
        let stream =
            self.stream.get_or_insert_with(|| IncomingStream::new(call, position, may_resync));
        self.max_bytes = self.max_bytes.min(cx.keys.window);
        let pull = Pull {
            term: self.term,
            session: stream.session,
            received: stream.received,
            // A source of an older release would continue the copy.
            max_bytes: if wants_new_copy { 0 } else { self.max_bytes },
            position,
            source_epoch: self.contents.source_epoch(),
            may_resync: stream.may_resync,
            lag: self.lag.lag(cx.now.mono),
            capacity: wants_new_copy.then_some(cx.keys.key_capacity),
        };
        self.activity = Activity::Pulling(call, cx.now.mono);
        cx.actions.push(StandbyAction::Pull(call, pull.encode()));
    }

    fn handle(&mut self, cx: &mut Tick<'_>, response: &[u8], sent: Nanos) {
        let unreadable = |error| (Some(PairProblem::Unreadable(error)), ERROR_DELAY);
        let response = Response::decode(response);
        if matches!(response, Some((Response::Stream(_) | Response::TooLarge, _))) {
            self.lacked_bytes = None;
            self.full_since = None;
        }

        let (problem, delay) = match response {
            Some((Response::Stream(state), bytes)) => match self.store(cx, bytes) {
                Ok(()) => return self.record_progress(state, sent, cx.now.mono),
                Err(error) => unreadable(error),
            },
            Some((Response::UnknownSession, _)) => (None, Nanos(0)),
            Some((Response::NeedsResync | Response::Diverged, _))
                if self.is_saved || self.contents.is_partial() =>
            {
                (None, BLOCKED_DELAY)
            }
            Some((reason @ (Response::NeedsResync | Response::Diverged), _)) => {
                let is_own = self.contents == CopyState::Own || reason == Response::Diverged;
                let keys = if is_own { SavedKeys::Own } else { SavedKeys::Copy };
                (self.stream, self.activity) = (None, Activity::Saving);
                self.lag.end_session();
                return cx.actions.push(StandbyAction::Save(keys));
            }
            Some((Response::LostKeys, _)) => (Some(PairProblem::SourceLostKeys), BLOCKED_DELAY),
            Some((Response::TooLarge, _)) => (Some(PairProblem::TooLarge), BLOCKED_DELAY),
            Some((Response::OtherTerm, _)) => (Some(PairProblem::NotAccepted), BLOCKED_DELAY),
            None => unreadable(StreamError::Message),
        };
        (self.problem, self.stream) = (problem, None);
        self.lag.end_session();
        self.pause(delay, cx.now.mono);
    }

    /// Writes the batches that `bytes` complete.
    fn store(&mut self, cx: &mut Tick<'_>, bytes: &[u8]) -> Result<(), StreamError> {
        let (term, epoch, position) = (self.term, cx.view.epoch, self.position());
        let mut writer = BatchWriter {
            cursor: Cursor {
                term,
                epoch,
                position,
                source_epoch: 0,
                current_at: self.lag.current_at(cx.now),
            },
            settings: &self.settings,
            databases: cx.view.databases,
            batches: Vec::new(),
        };
        let result = self.stream.as_mut().ok_or(StreamError::Message)?.receive(bytes, &mut writer);
        if !writer.batches.is_empty() {
            self.contents = CopyState::of(&writer.cursor);
            (self.is_saved, self.drained_for) = (false, None);
            cx.has_written = true;
        }
        cx.actions.extend(writer.batches.into_iter().map(StandbyAction::Write));
        result
    }

    fn record_progress(&mut self, source: SourceState, sent: Nanos, now: Nanos) {
        let (elapsed, reached) = (now.since(sent), self.position().map(|at| at.offset));
        // The request was short, so the response has taken most of the time in transit.
        let sampled_at = sent.after(source.held.min(elapsed));
        let return_trip = Nanos(now.since(sampled_at).0 / 2).min(millis(100));
        self.lag.record(source.end, sampled_at.after(return_trip), reached);
        self.drained_for = source.sealed_for.filter(|_| reached == Some(source.end));
        let max_bytes = if elapsed > SLOW_CALL { self.max_bytes / 2 } else { self.max_bytes * 2 };
        self.max_bytes = max_bytes.max(FIRST_RESPONSE_BYTES);

        // The start of a message that does not fit ends no shortage.
        let is_amid_message = self.needed_bytes() > 0;
        self.problem.take_if(|problem| *problem != PairProblem::TooLarge || !is_amid_message);
        self.pause(Nanos(0), now);
    }
}

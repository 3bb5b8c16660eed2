//! The commands that one client has in progress. No I/O.
//!
//! A *round* is a run of pipelined commands, each with one or more requests to primaries. The
//! requests leave in *waves*. A wave is routed by one snapshot of the slots, and the next one
//! begins only when every request has its outcome. Requests for one slot therefore travel in order
//! on one link, and a retry cannot be overtaken.

use std::collections::VecDeque;
use std::ops::Range;

use driver::ConnKey;
use replication::millis;
use shards::command::script_redirect;
use shards::reply::{Protocol, Reply};
use shards::room::{self, Need, STEP_BYTES};
use shards::stripes::{STRIPES, stripe_of};
use shards::time::Nanos;

use super::frames::is_error;
use super::link::RequestFailure;
use super::lost_writes::{LostWrites, WriteFence};
use super::merge::Merge;
use super::routes::{Node, Target};
use crate::relay::send_buffer::recycle;

const MAX_COMMANDS: usize = 1_024;
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// Initial limit on the number of requests that a proxy client may have in flight to the primaries.
/// The limit doubles while replies are small.
const INITIAL_WINDOW: usize = 32;
const MAX_WINDOW: usize = 1_024;
/// Maximum number of a client's reads that may precede a write among the requests sent to the
/// primaries together. Replies to those reads must be buffered, since repeating them after the
/// write could give other results.
const MAX_READS_BEFORE_WRITE: usize = 64;
/// Target total size of the replies to the requests that a client has in flight at once. The limit
/// on in-flight requests shrinks when it is exceeded.
const WAVE_BYTES: usize = 1 << 20;
/// Like [`WAVE_BYTES`], for pops. Their replies can be neither refused nor fetched again, so their own
/// window starts at one request.
const POP_WAVE_BYTES: usize = 128 << 10;
/// Factor by which the window of pops grows after a wave has filled it.
const POP_WINDOW_GROWTH: usize = 4;
/// Length from which a reply asks for room.
const MIN_ASKING_BYTES: usize = 4 << 10;
/// Size of a client's buffered replies above which further replies to reads are dropped, and the
/// reads are repeated later. This replaces backpressure, since a shared connection to a primary
/// cannot be paused for one client.
const REREAD_BYTES: usize = 4 << 20;
/// Size of the primaries' replies buffered for one proxy client above which a further reply closes
/// that client.
const MAX_REPLY_BYTES: usize = 128 << 20;

pub(super) const RETRY_INTERVAL: Nanos = millis(25);
/// How long the Redis proxy retries a request whose primary is unavailable before it replies with
/// CLUSTERDOWN.
pub(super) const RETRY_TIMEOUT: Nanos = millis(5_000);
/// Time after which a redirect shows that a blocking command has been waiting on a primary, so that
/// earlier retries no longer count towards [`RETRY_TIMEOUT`].
const BLOCKED_TIME: Nanos = millis(250);
/// How long the Redis proxy retries while a primary rejects a client's credentials, since a newly
/// created ACL user may not have reached that primary yet.
const DENIED_TIMEOUT: Nanos = millis(1_000);

const NO_PRIMARY: &[u8] = b"-CLUSTERDOWN The slot has no primary; `corelane status` shows why\r\n";
const NO_ROOM: &[u8] = b"-OOM the node has no memory left for this reply\r\n";
const POP_REFUSED: &[u8] = b"-OOM the node has no memory left for this command\r\n";
const REPLY_DROPPED: &[u8] =
    b"-ERR The command was executed, but the node has no memory left for its reply\r\n";
pub(super) const OUTCOME_UNKNOWN: &[u8] =
    b"-ERR The connection to the primary was lost; the command may or may not have been executed\r\n";
const OVERTAKEN: &[u8] =
    b"-TRYAGAIN The command was not executed, because its slot was changing its primary\r\n";

/// The kind of connection to a primary over which a proxied request must be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkKind {
    Shared,
    /// A connection dedicated to the client, for commands that block or that leave state on the
    /// connection, such as WATCH.
    Private,
    /// The client's dedicated connection on which its WATCH commands ran. The request is never
    /// retried, since another connection would lack the watches.
    Watched(ConnKey),
    Subscriptions,
    /// A subscriber's connection to a further replica set, of which it only needs the key events.
    KeyEvents,
    Logins,
}

/// How the Redis proxy sends a request: to which primary, over which kind of connection, and
/// whether it may be repeated.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dispatch {
    pub(super) target: Target,
    pub(super) lane: LinkKind,
    /// Number of replies that the primary sends to this request, which may consist of several
    /// commands. The request's result is the first error among them, or else the last reply.
    pub(super) replies: usize,
    /// Whether the request may be executed twice.
    pub(super) is_repeatable: bool,
    /// Whether the request is a script, which can return an error that looks like a redirect.
    pub(super) is_script: bool,
    /// Whether the reply may be the only copy of data that the request has removed.
    pub(super) is_pop: bool,
}

impl Dispatch {
    /// The default settings for a request to `target`: a single command, sent on a shared
    /// connection, that must not be executed twice.
    pub(super) fn to(target: Target) -> Self {
        Self {
            target,
            lane: LinkKind::Shared,
            replies: 1,
            is_repeatable: false,
            is_script: false,
            is_pop: false,
        }
    }

    /// Returns `reply` if the node has room for it, and otherwise an error. A write has taken effect, so it
    /// may use more of the reserve, and never gets `-OOM`.
    #[inline]
    fn fitting_reply<'a>(&self, reply: &'a [u8], wave: &mut Wave) -> &'a [u8] {
        // INFO and SCAN must work without room.
        let is_exempt = || {
            self.is_repeatable
                && reply.len() <= STEP_BYTES
                && !matches!(self.target, Target::Slot(_))
        };

        if reply.len() < MIN_ASKING_BYTES || is_exempt() || has_room_for_reply(reply.len()) {
            reply
        } else if self.is_repeatable {
            NO_ROOM
        } else if wave.has_room_to_complete(reply.len()) {
            reply
        } else {
            REPLY_DROPPED
        }
    }

    /// The request's ordering group, derived from its hash slot or replica set. Requests of one
    /// group must take effect in the order in which the client sent them.
    fn order_index(&self) -> usize {
        match self.target {
            Target::Slot(slot) => stripe_of(slot).into(),
            Target::Set(set) => set % STRIPES,
            Target::AnyPrimary => 0,
        }
    }

    /// Whether a reply (MOVED or CLUSTERDOWN) says that the request was not executed because the
    /// node does not serve its hash slot.
    fn is_redirected_by(&self, reply: &[u8]) -> bool {
        let Target::Slot(slot) = self.target else { return false };
        if self.is_script {
            return script_redirect(reply).is_some();
        }
        is_error(reply)
            && (reply == NO_PRIMARY
                || reply.starts_with(format!("-MOVED {} ", slot.get()).as_bytes()))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RequestState {
    Unsent,
    InFlight,
    /// The latest attempt to send the request had no effect, for example because it was redirected.
    /// It will be retried or failed.
    Bounced,
    /// The request is complete. Holds the byte range of its reply in `Round::replies`.
    Done(Range<usize>),
}

#[derive(Debug)]
struct Request {
    dispatch: Dispatch,
    bytes: Range<usize>,
    state: RequestState,
}

/// Iterator over the primaries' replies to the requests into which one client command was split.
#[derive(Clone)]
pub(super) struct Replies<'a> {
    requests: std::slice::Iter<'a, Request>,
    bytes: &'a [u8],
}

impl<'a> Iterator for Replies<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        match &self.requests.next()?.state {
            RequestState::Done(range) => Some(&self.bytes[range.clone()]),
            _ => None,
        }
    }
}

/// Why a client must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RoundError {
    #[error("its replies exceed {} MiB", MAX_REPLY_BYTES >> 20)]
    RepliesTooLarge,
    #[error("a primary rejects its credentials")]
    Denied,
}

#[derive(Debug, Default)]
struct Wave {
    /// Indexes into `Round::requests` of the requests that were dispatched together in this attempt
    /// (wave).
    requests: Vec<usize>,
    in_flight: usize,
    /// One past the index of the last dispatched request that must not be executed twice. Only the
    /// reads from there on may be repeated.
    writes_end: usize,
    pops: usize,
    reply_bytes: usize,
    /// The part of `reply_bytes` that pops have returned.
    pop_bytes: usize,
    /// Whether reclaiming memory has not made room for a reply. It is too slow to repeat for each.
    has_reclaimed_in_vain: bool,
    is_denied: bool,
    /// Whether a primary has redirected a command that may have blocked.
    has_redirected_blocking: bool,
    has_overflowed: bool,
    /// Whether a reply has been dropped. The later reads are then repeated too, to keep their order.
    has_dropped_reply: bool,
    /// Whether the oldest open request has got its reply, which ends a series of failures.
    has_progress: bool,
}

impl Wave {
    /// Whether the reply of a write, which has `len` bytes, leaves the node its last unit of memory.
    fn has_room_to_complete(&mut self, len: usize) -> bool {
        if room::has(Need::Completion, len) {
            return true;
        }
        if self.has_reclaimed_in_vain {
            return false;
        }

        room::reclaim();
        self.has_reclaimed_in_vain = !room::has(Need::Completion, len);
        !self.has_reclaimed_in_vain
    }
}

#[derive(Debug)]
pub(super) struct Round {
    /// The commands that the client has no reply to yet, oldest first. Each has the rule for
    /// combining its replies, and the end index of its entries in `requests`.
    commands: VecDeque<(Merge, usize)>,
    requests: Vec<Request>,
    /// Index into `requests` of the first request of the oldest command that the client has no
    /// reply to yet.
    first: usize,
    /// Index into `requests` of the first request that has no final reply yet.
    first_open: usize,
    encoded: Reply,
    replies: Reply,
    wave: Wave,
    lost_writes: LostWrites,
    window: usize,
    /// Maximum number of pops in a wave.
    pop_window: usize,
    /// Whether a pop has been added since the client last had all its replies.
    pub(super) awaits_pop: bool,
    /// The times of the first and the latest failure in the current series of retries, used to
    /// enforce `RETRY_TIMEOUT`.
    failures: Option<(Nanos, Nanos)>,
    /// When the primaries began to reject the client's credentials, if they still do.
    denied_since: Option<Nanos>,
}

impl Default for Round {
    fn default() -> Self {
        Self {
            commands: VecDeque::new(),
            requests: Vec::new(),
            first: 0,
            first_open: 0,
            encoded: Reply::default(),
            replies: Reply::default(),
            wave: Wave::default(),
            lost_writes: LostWrites::default(),
            window: INITIAL_WINDOW,
            pop_window: 1,
            awaits_pop: false,
            failures: None,
            denied_since: None,
        }
    }
}

impl Round {
    /// Bytes of the requests under way, and of their replies so far.
    pub(super) fn memory(&self) -> usize {
        self.encoded.len() + self.replies.len()
    }

    /// Bytes of the replies that wait for earlier ones.
    pub(super) fn reply_bytes(&self) -> usize {
        self.replies.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.commands.len() >= MAX_COMMANDS
            || self.encoded.bytes.len() + self.replies.bytes.len() >= MAX_REQUEST_BYTES
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.wave.in_flight > 0
    }

    /// Whether the last request is for the keys of one slot.
    pub(super) fn ends_with_keys(&self) -> bool {
        self.requests.last().is_some_and(|it| matches!(it.dispatch.target, Target::Slot(_)))
    }

    /// Whether a request of an unfinished command has its reply, and so may have taken effect.
    pub(super) fn has_replies(&self) -> bool {
        self.requests.iter().any(|request| matches!(request.state, RequestState::Done(_)))
    }

    /// Whether the unfinished commands wait to be sent again, and none of them has had an effect.
    pub(super) fn awaits_only_retries(&self) -> bool {
        let mut unfinished = self.requests[self.first..].iter();

        self.failures.is_some() && unfinished.all(|request| request.state == RequestState::Unsent)
    }

    /// Forgets unfinished commands and lost writes, for use by another client.
    pub(super) fn reset(&mut self) {
        if self.is_empty() {
            self.lost_writes = LostWrites::default();
        } else {
            *self = Self::default();
        }
    }

    /// Adds a request for a primary, written by `encode`, to the command that is being built.
    /// [`Round::end_command`] completes that command.
    #[inline]
    pub(super) fn add_request(&mut self, dispatch: Dispatch, encode: impl FnOnce(&mut Reply)) {
        let start = self.encoded.bytes.len();
        encode(&mut self.encoded);
        let bytes = start..self.encoded.bytes.len();

        self.awaits_pop |= dispatch.is_pop;
        self.requests.push(Request { dispatch, bytes, state: RequestState::Unsent });
    }

    #[inline]
    pub(super) fn end_command(&mut self, merge: Merge) {
        self.commands.push_back((merge, self.requests.len()));
    }

    /// Adds a command that the proxy replies to by itself.
    pub(super) fn add_reply(&mut self, protocol: Protocol, encode: impl FnOnce(&mut Reply)) {
        let start = self.replies.bytes.len();
        self.replies.protocol = protocol;
        encode(&mut self.replies);
        let state = RequestState::Done(start..self.replies.bytes.len());
        self.requests.push(Request {
            dispatch: Dispatch::to(Target::AnyPrimary),
            bytes: 0..0,
            state,
        });
        self.end_command(Merge::First);
    }

    /// Dispatches the next group (wave) of unsent requests, calling `send` with the index, settings
    /// and bytes of each. `send` returns `false` if there is no connection to the request's
    /// primary.
    pub(super) fn send_wave(&mut self, mut send: impl FnMut(usize, &Dispatch, &[u8]) -> bool) {
        let (open, mut reads) = (self.requests.iter_mut().enumerate().skip(self.first_open), 0);
        for (index, request) in
            open.filter(|(_, it)| it.state == RequestState::Unsent).take(self.window)
        {
            reads += usize::from(request.dispatch.is_repeatable);
            if reads > MAX_READS_BEFORE_WRITE && !request.dispatch.is_repeatable {
                return;
            }
            if request.dispatch.is_pop {
                if self.wave.pops == self.pop_window {
                    return;
                }
                if self.wave.pops == 0 && room::with_reserve(room::is_exhausted) {
                    request.state = store(&mut self.replies, POP_REFUSED);
                    continue;
                }
                self.wave.pops += 1;
            }

            let is_sent =
                send(index, &request.dispatch, &self.encoded.bytes[request.bytes.clone()]);
            request.state = if is_sent { RequestState::InFlight } else { RequestState::Bounced };
            self.wave.in_flight += usize::from(is_sent);
            self.wave.requests.push(index);
            if !request.dispatch.is_repeatable {
                self.wave.writes_end = index + 1;
            }
        }
    }

    /// Completes the unsent requests for the key events of the replica sets that are down.
    pub(super) fn skip_key_events(&mut self, is_down: impl Fn(usize) -> bool) {
        for index in self.first_open..self.requests.len() {
            let Request { dispatch, state, .. } = &self.requests[index];
            if (dispatch.lane, state) == (LinkKind::KeyEvents, &RequestState::Unsent)
                && matches!(dispatch.target, Target::Set(set) if is_down(set))
            {
                self.requests[index].state = self.store(b"+OK\r\n");
            }
        }
    }

    /// Records the outcome of a request.
    #[inline]
    pub(super) fn complete(&mut self, index: usize, outcome: Result<&[u8], RequestFailure>) {
        self.wave.in_flight -= 1;
        self.wave.reply_bytes += outcome.map_or(0, <[u8]>::len);
        self.wave.is_denied |= outcome == Err(RequestFailure::Denied);
        let (dispatch, buffered) = (&self.requests[index].dispatch, self.replies.bytes.len());
        let may_reread = || {
            index >= self.wave.writes_end
                && self.commands.front().is_some_and(|(_, end)| index >= *end)
        };
        self.requests[index].state = match outcome {
            Ok(reply) if dispatch.is_redirected_by(reply) => {
                self.wave.has_redirected_blocking |= dispatch.lane == LinkKind::Private;
                RequestState::Bounced
            }
            Ok(_)
                if (self.wave.has_dropped_reply || is_too_much_to_buffer(buffered))
                    && may_reread() =>
            {
                self.wave.has_dropped_reply = true;
                RequestState::Unsent
            }
            Ok(_) if buffered > MAX_REPLY_BYTES => {
                self.wave.has_overflowed = true;
                RequestState::Unsent
            }
            Ok(reply) => {
                if dispatch.is_pop {
                    self.wave.pop_bytes += reply.len();
                }
                let reply = dispatch.fitting_reply(reply, &mut self.wave);

                self.wave.has_progress |= index == self.first_open;
                self.store(reply)
            }
            Err(RequestFailure::Lost(primary)) if !dispatch.is_repeatable => {
                self.lost_writes.add(primary);
                self.store(OUTCOME_UNKNOWN)
            }
            Err(_) => RequestState::Bounced,
        };
    }

    fn store(&mut self, reply: &[u8]) -> RequestState {
        store(&mut self.replies, reply)
    }

    /// Checks whether a write of unknown outcome can still take effect. Call this before
    /// [`Round::end_wave`]. At the timeout, all requests without a reply fail.
    #[inline]
    pub(super) fn check_lost_writes(
        &mut self,
        is_replaced: impl Fn(Node) -> bool,
        now: Nanos,
    ) -> WriteFence {
        let fence = self.lost_writes.check(is_replaced, now);
        if fence == WriteFence::TimedOut {
            for index in self.first_open..self.requests.len() {
                if !matches!(self.requests[index].state, RequestState::Done(_)) {
                    self.requests[index].state = self.store(NO_PRIMARY);
                }
            }
        }
        fence
    }

    /// Called once all dispatched requests have a reply or have failed. Adjusts the limit on
    /// in-flight requests, and returns when to retry if any must be sent again.
    pub(super) fn end_wave(
        &mut self,
        is_sharded: bool,
        now: Nanos,
    ) -> Result<Option<Nanos>, RoundError> {
        let mut wave = std::mem::take(&mut self.wave);
        if wave.has_overflowed {
            return Err(RoundError::RepliesTooLarge);
        }
        if wave.has_progress {
            self.failures = None;
        }
        self.resize_windows(&wave);

        let has_bounced =
            wave.requests.iter().any(|it| self.requests[*it].state == RequestState::Bounced);
        let must_retry = has_bounced && self.retry_bounced(&wave, is_sharded, now)?;
        wave.requests.clear();
        self.wave.requests = wave.requests;
        Ok(must_retry.then(|| now.after(RETRY_INTERVAL)))
    }

    fn resize_windows(&mut self, wave: &Wave) {
        let sent = wave.requests.len();
        if wave.reply_bytes > WAVE_BYTES {
            self.window = (sent * WAVE_BYTES / wave.reply_bytes).max(1);
        } else if sent == self.window {
            self.window = MAX_WINDOW.min(2 * sent);
        }

        if wave.pops > 0 {
            let fitting = wave.pops * POP_WAVE_BYTES / wave.pop_bytes.max(1);
            let grown = self.pop_window.max(POP_WINDOW_GROWTH * wave.pops);
            self.pop_window = fitting.min(grown).clamp(1, MAX_WINDOW);
        }
    }

    /// Requeues the requests that were redirected or could not be sent, or gives them an error
    /// reply if they have timed out or a retry would reorder them. Returns whether any was
    /// requeued.
    fn retry_bounced(
        &mut self,
        wave: &Wave,
        is_sharded: bool,
        now: Nanos,
    ) -> Result<bool, RoundError> {
        // A blocking command can be redirected again much later.
        let max_gap = if wave.has_redirected_blocking { BLOCKED_TIME } else { RETRY_TIMEOUT };
        let series = self.failures.filter(|(_, last)| now.since(*last) < max_gap);
        let since = series.map_or(now, |(first, _)| first);
        self.failures = Some((since, now));
        self.denied_since = wave.is_denied.then(|| self.denied_since.unwrap_or(now));
        if self.denied_since.is_some_and(|since| now.since(since) >= DENIED_TIMEOUT) {
            return Err(RoundError::Denied);
        }
        let (mut is_overtaken, mut must_retry) = ([false; STRIPES], false);
        for &index in wave.requests.iter().rev() {
            let Request { dispatch, state, .. } = &self.requests[index];
            // Without sharding, a command may have keys of any slot.
            let is_overtaken =
                &mut is_overtaken[if is_sharded { dispatch.order_index() } else { 0 }];
            *is_overtaken |= matches!(state, RequestState::Done(_));
            if *state != RequestState::Bounced {
                continue;
            }
            let error = match dispatch.lane {
                LinkKind::Watched(_) => Some(&b"*-1\r\n"[..]),
                _ if *is_overtaken => Some(OVERTAKEN),
                _ => (now.since(since) >= RETRY_TIMEOUT).then_some(NO_PRIMARY),
            };
            self.requests[index].state =
                error.map_or(RequestState::Unsent, |error| self.store(error));
            must_retry |= self.requests[index].state == RequestState::Unsent;
        }
        Ok(must_retry)
    }

    /// Passes the leading commands that have all their replies to `finish`, and removes them.
    pub(super) fn finish_commands(&mut self, mut finish: impl FnMut(Merge, Replies<'_>)) {
        let open = &self.requests[self.first_open..];
        self.first_open +=
            open.iter().take_while(|it| matches!(it.state, RequestState::Done(_))).count();
        let before = self.first;
        while self.commands.front().is_some_and(|(_, end)| *end <= self.first_open)
            && let Some((merge, end)) = self.commands.pop_front()
        {
            let requests = self.requests[self.first..end].iter();
            finish(merge, Replies { requests, bytes: &self.replies.bytes });
            self.first = end;
        }
        if self.commands.is_empty() {
            (self.first, self.first_open, self.failures, self.denied_since) = (0, 0, None, None);
            recycle(&mut self.requests);
            recycle(&mut self.encoded.bytes);
            recycle(&mut self.replies.bytes);
        } else if self.first > before && self.replies.bytes.len() > WAVE_BYTES {
            self.drop_finished_replies();
        }
    }

    fn drop_finished_replies(&mut self) {
        let old = std::mem::take(&mut self.replies.bytes);
        for index in self.first..self.requests.len() {
            if let RequestState::Done(range) = self.requests[index].state.clone() {
                self.requests[index].state = self.store(&old[range]);
            }
        }
    }
}

/// Whether a client with `buffered` bytes of replies should repeat its further reads later.
#[inline]
fn is_too_much_to_buffer(buffered: usize) -> bool {
    buffered > STEP_BYTES && (buffered > REREAD_BYTES || room::is_short())
}

/// Appends a request's `reply` to `replies`, and returns the request's new state.
#[inline]
fn store(replies: &mut Reply, reply: &[u8]) -> RequestState {
    let start = replies.bytes.len();

    replies.bytes.extend_from_slice(reply);
    RequestState::Done(start..start + reply.len())
}

/// Whether the node has room for a reply of `len` bytes, and for its copy in the client's send buffer.
fn has_room_for_reply(len: usize) -> bool {
    if len > STEP_BYTES {
        room::has(Need::Work, 2 * len)
    } else {
        room::with_reserve(|| room::take(2 * len))
    }
}

#[cfg(test)]
mod tests;

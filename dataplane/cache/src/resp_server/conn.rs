//! The state of one client connection: session, input, output and flow control.
//!
//! It holds no references to the event loop, so that it can move to another shard.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use driver::conn::{Keyed, SendState};
use driver::{ConnKey, Driver};
use shards::command::{Args, Flags, IncrementalOp};
use shards::ids::ShardId;
use shards::reply::Reply;
use shards::reply_queue::{ReplyQueue, Seq};
use shards::session::Session;
use shards::time::Nanos;
use shards::timer_wheel::TimerId;

use super::blocking::guard::{GuardObserver, WaitGuard};
use super::client_budget::PopState;
use super::cross_shard::in_flight::InFlight;
use super::cross_shard::pipeline_window::{PipelineWindow, Progress};
use super::cross_shard::queued::QueuedRequest;
use super::drain::ClientDrain;
use super::execute::batch::Fault;
use super::input::input_buffer::Input;
use super::migration::Mobility;
use super::output::OutputStall;
use super::output::export::Export;
use super::output::pubsub::TrailingMessages;

/// Approximate memory of an argument of a blocked command, without its bytes. Most are keys, each
/// with a place in a queue of blocked clients.
const BLOCKED_ARGUMENT_BYTES: usize = 128;

/// Whether a connection may parse further requests, or else what it is waiting for.
#[derive(Debug)]
pub(super) enum Gate {
    /// Parsing may continue.
    Open,
    /// Parsing waits for the last parsed request to execute, since that request may change the
    /// parser's limits, as AUTH does, or may take long.
    Barrier,
    /// Parsing waits for a long command that runs in steps over several event loop iterations.
    Long(Box<IncrementalOp>),
    /// Waits for other shards to reply to earlier requests.
    AfterRemote,
    /// Waits for the client's multi-shard operation.
    MultiShard,
    /// Parsing waits for a blocking command such as BLPOP, or for a long-running script.
    Blocked(Place),
    /// The connection is about to move to another shard, which will parse its input.
    Moving,
    /// No further request is parsed.
    Closed,
}

impl Gate {
    pub(super) fn is_open(&self) -> bool {
        matches!(self, Self::Open)
    }

    /// Whether a running command holds up all later requests.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self, Self::MultiShard | Self::Long(_) | Self::Blocked(_))
    }
}

/// Where a client's blocking command waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The command waits at the shard that owns its keys. `Seq` identifies the pending reply.
    Home(ShardId, Seq),
    /// The command waits at several shards, because its keys have different owners.
    Across,
}

/// The reason a Redis connection is closed. Each reason has its own counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Peer,
    Failed,
    Quit,
    Protocol,
    Query,
    Http,
    Output,
    Evicted,
    Idle,
    Killed,
    Memory,
    Drained,
    Failover,
}

/// A Redis client connection.
pub(super) struct Conn {
    pub(super) key: ConnKey,
    pub(super) session: Session,
    pub(super) input: Input,
    pub(super) reply: Reply,
    pub(super) gate: Gate,
    pub(super) mobility: Mobility,
    /// Keeps replies in request order while some are pending on other shards.
    pub(super) order: ReplyQueue,
    /// Client-tracking invalidation messages that must not be sent before the reply of the client's
    /// running multi-shard operation.
    pub(super) held_pushes: Option<Box<Reply>>,
    pub(super) in_flight: InFlight,
    pub(super) pipeline_window: PipelineWindow,
    /// Tells other shards whether the client still waits. Created for its first blocking command there.
    pub(super) wait_guard: Option<WaitGuard>,
    /// Memory of the client's last blocking command. It is held while the gate is `Blocked`.
    pub(super) blocked_bytes: usize,
    /// Requests that wait for earlier ones to complete.
    pub(super) queued: VecDeque<QueuedRequest>,
    /// Number of bytes at the start of the connection's buffered input whose requests are already
    /// queued for execution or executed.
    pub(super) consumed: usize,
    pub(super) send: SendState,
    /// Whether the payload in flight waits for the disk or the replicas, and not for the client.
    pub(super) has_held_reply: bool,
    /// Bytes of large values in the last send.
    pub(super) sent_large_values: usize,
    /// The keys that the unsent replies depend on.
    pub(super) reads: shards::change_table::ReadSet,
    /// Whether execution is suspended until the client reads some of its replies.
    pub(super) over_output_limit: bool,
    pub(super) stall: OutputStall,
    pub(super) pops: PopState,
    pub(super) messages: TrailingMessages,
    /// How long publishers have waited for this subscriber since it last caught up.
    pub(super) publisher_wait: Nanos,
    /// The connection's running SYNC or CL.EXPORT.
    pub(super) export: Option<Box<Export>>,
    /// Whether further commands wait because the client wrote while the journal's disk writes were
    /// lagging.
    pub(super) awaits_journal: bool,
    /// Whether the next command waits for the end of a CLIENT PAUSE.
    pub(super) postponed: bool,
    /// Whether the connection is listed in `RespServer::waiting`, to have its buffered input
    /// parsed.
    pub(super) waiting: bool,
    /// Whether the connection is listed in `CrossShard::runnable`, to have its queued requests
    /// executed.
    pub(super) runnable: bool,
    /// Whether the connection is listed in `CrossShard::needs_credit`, waiting because too many
    /// command batches to another shard are in flight.
    pub(super) needs_credit: bool,
    /// Whether the peer has closed its sending side.
    pub(super) ended: bool,
    /// Whether the connection was reset or a send has failed. Its received requests still run, and
    /// their replies are discarded.
    pub(super) has_failed: bool,
    /// Whether receiving is paused in the driver.
    pub(super) paused: bool,
    /// The reason for closing. Once set, no more commands execute, and the connection closes after
    /// its output is sent.
    pub(super) closing: Option<Reason>,
    /// Set once the connection has a planned end.
    pub(super) drain: Option<Box<ClientDrain>>,
    pub(super) timer: Option<TimerId>,
    pub(super) received: u64,
    pub(super) sent: u64,
}

impl Keyed for Conn {
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl Conn {
    pub(super) fn new(key: ConnKey, session: Session) -> Self {
        Self {
            key,
            session,
            input: Input::default(),
            reply: Reply::default(),
            gate: Gate::Open,
            mobility: Mobility::Fixed,
            order: ReplyQueue::default(),
            held_pushes: None,
            in_flight: InFlight::default(),
            pipeline_window: PipelineWindow::default(),
            wait_guard: None,
            blocked_bytes: 0,
            queued: VecDeque::new(),
            consumed: 0,
            send: SendState::default(),
            has_held_reply: false,
            sent_large_values: 0,
            reads: Default::default(),
            over_output_limit: false,
            stall: OutputStall::default(),
            pops: PopState::default(),
            messages: TrailingMessages::default(),
            publisher_wait: Nanos(0),
            export: None,
            awaits_journal: false,
            postponed: false,
            waiting: false,
            runnable: false,
            needs_credit: false,
            ended: false,
            has_failed: false,
            paused: false,
            closing: None,
            drain: None,
            timer: None,
            received: 0,
            sent: 0,
        }
    }

    /// Bytes of unsent replies. Large values count in full, since a reply may hold their last
    /// reference.
    #[inline]
    pub(super) fn pending_output(&self) -> usize {
        self.send.in_flight()
            + self.reply.len()
            + self.order.len()
            + self.held_pushes.as_ref().map_or(0, |held| held.len())
    }

    /// The part of [`Self::pending_output`] that consists of references to large values.
    pub(super) fn pending_large_values(&self) -> usize {
        self.sent_large_values.min(self.send.in_flight())
            + self.reply.large_value_bytes()
            + self.order.large_value_bytes()
            + self.held_pushes.as_ref().map_or(0, |held| held.large_value_bytes())
    }

    /// How many of `wanted` pipelined requests may join a group, if `maxmemory-clients` is `limit`.
    #[inline]
    pub(super) fn admit_to_group(&mut self, wanted: usize, limit: usize) -> usize {
        if limit == 0 {
            return wanted;
        }

        self.pipeline_window.admit(wanted, self.progress(), limit)
    }

    /// Whether a client that awaits a pop may forward a further request, if `maxmemory-clients` is `limit`.
    pub(super) fn admit_to_forward(&mut self, limit: usize) -> bool {
        if limit == 0 {
            return true;
        }
        if self.in_flight.is_empty() {
            self.pipeline_window.resize(self.progress(), limit);
            return true;
        }

        self.pipeline_window.admit_next(self.in_flight.count())
    }

    #[inline]
    fn progress(&self) -> Progress {
        let reply_bytes = self.sent + (self.reply.len() + self.order.len()) as u64;

        Progress { commands: self.session.commands as u32, reply_bytes: reply_bytes as u32 }
    }

    /// Begins the wait of a blocking command on another shard, which gets the returned observer.
    pub(super) fn begin_remote_wait(&mut self, driver: &impl Driver, now: Nanos) -> GuardObserver {
        let key = self.key;
        self.wait_guard.get_or_insert_with(|| WaitGuard::new(driver, key)).begin_wait(now)
    }

    /// Whether the remaining requests are useless without a client. An export has no receiver, and a
    /// postponed command may have been repeated elsewhere by the time that it could run.
    pub(super) fn needs_peer(&self) -> bool {
        self.export.is_some() || self.postponed
    }

    /// Closes the connection after EOF or a drain has ended a blocked command. As in Valkey, later
    /// requests are discarded.
    pub(super) fn close_while_blocked(&mut self) {
        self.closing = Some(self.drain.as_ref().map_or(Reason::Peer, |drain| drain.reason));
        self.gate = Gate::Closed;
        self.queued.clear();
    }

    /// Handles a fatal input error, after the connection's earlier requests have completed.
    pub(super) fn fail_in_order(&mut self, fault: &Fault) {
        if self.is_blocked() || !self.in_flight.is_empty() {
            self.queued.push_back(QueuedRequest::Fault(fault.clone()));
        } else {
            self.fail(fault);
        }
    }

    /// Replies with a fatal input error and starts closing the connection.
    pub(super) fn fail(&mut self, fault: &Fault) {
        fault.write(&mut self.reply);
        self.closing = Some(fault.reason());
    }

    /// Whether further requests may be parsed.
    #[inline]
    pub(super) fn is_open(&self) -> bool {
        self.gate.is_open() && !self.over_output_limit && !self.awaits_journal
    }

    /// Whether queued requests may be executed.
    #[inline]
    pub(super) fn can_continue(&self) -> bool {
        self.closing.is_none() && !self.over_output_limit
    }

    /// Adds the connection to `list`, at most once, to execute its queued requests.
    #[inline]
    pub(super) fn make_runnable(&mut self, list: &mut Vec<ConnKey>) {
        if !std::mem::replace(&mut self.runnable, true) {
            list.push(self.key);
        }
    }

    /// Whether a request has to wait for earlier ones of this connection.
    #[inline]
    pub(super) fn is_blocked(&self) -> bool {
        !self.queued.is_empty() || self.gate.is_busy()
    }

    /// Whether the connection still has cross-shard work pending, and so needs the shard's
    /// `CrossShard` state.
    #[inline]
    pub(super) fn needs_queue(&self) -> bool {
        let waits = matches!(
            self.gate,
            Gate::AfterRemote | Gate::MultiShard | Gate::Blocked(Place::Across)
        );
        waits || self.runnable || self.needs_credit || !self.queued.is_empty()
    }

    /// Suspends parsing while the blocking command with `args` waits at `place`.
    pub(super) fn block(&mut self, place: Place, args: Args<'_>) {
        self.gate = Gate::Blocked(place);
        self.blocked_bytes = args.from(0).map(|arg| arg.len() + BLOCKED_ARGUMENT_BYTES).sum();
    }

    /// Memory of the client's blocked command, in bytes; 0 if it has none.
    pub(super) fn blocked_memory(&self) -> usize {
        if self.is_blocked_on_key() { self.blocked_bytes } else { 0 }
    }

    /// Where the client's command is blocked, if it is.
    pub(super) fn waits_at(&self) -> Option<Place> {
        if let Gate::Blocked(place) = self.gate { Some(place) } else { None }
    }

    /// Whether the client is blocked in BLPOP or a similar command, as opposed to waiting for a
    /// long-running script.
    pub(super) fn is_blocked_on_key(&self) -> bool {
        self.waits_at().is_some()
            && self.session.last_command.is_some_and(|spec| spec.flags.has(Flags::BLOCKING))
    }

    /// Adds the connection to `list`, at most once, if it has input to parse.
    pub(super) fn parse_later(&mut self, list: &mut Vec<ConnKey>) {
        if !self.waiting && (self.input.buffered() > 0 || self.ended || self.paused) {
            self.waiting = true;
            list.push(self.key);
        }
    }

    /// Whether the connection has no pending input, output, command or transaction.
    pub(super) fn is_idle(&self) -> bool {
        self.is_open()
            && self.input.is_empty()
            && self.send.in_flight() == 0
            && self.reply.is_empty()
            && self.order.is_empty()
            && self.session.transaction.is_none()
    }
}

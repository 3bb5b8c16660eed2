//! One client's connection: session, input, output, and what it waits for.
//!
//! A value without references to the loop, so that it can move to another shard.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use shards::command::{Flags, IncrementalOp};
use shards::ids::ShardId;
use shards::reply::Reply;
use shards::reply_queue::{ReplyQueue, Seq};
use shards::session::Session;
use shards::timer_wheel::TimerId;

use super::export::Export;
use super::in_flight::{InFlight, QueuedRequest};
use super::input_buffer::Input;
use super::output::OutputStall;
use crate::conn::{Keyed, SendState};
use crate::driver::ConnKey;

/// Whether further requests of a connection may be parsed.
#[derive(Debug)]
pub(super) enum Gate {
    /// Yes.
    Open,
    /// After the request last parsed has been executed: it may change how the rest is
    /// read, or take long.
    Barrier,
    /// After this operation.
    Long(Box<IncrementalOp>),
    /// After earlier requests have been answered by other shards.
    AfterRemote,
    /// After this client's operation over several shards.
    MultiShard,
    /// After the command that waits for a key, or whose reply may take as long.
    Blocked(Place),
    /// Never again.
    Closed,
}

impl Gate {
    pub(super) fn is_open(&self) -> bool {
        matches!(self, Self::Open)
    }

    /// Whether a command keeps all others waiting.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self, Self::MultiShard | Self::Long(_) | Self::Blocked(_))
    }
}

/// Where a client's blocking command waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// At the home of its keys, for the reply of that number.
    Home(ShardId, Seq),
    /// At several homes.
    Across,
}

/// Why a connection ends; each has its counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Peer,
    Failed,
    Quit,
    Protocol,
    Query,
    Http,
    Output,
    Idle,
    Killed,
    Memory,
    Drained,
    Failover,
}

/// See the module's text.
pub(super) struct Conn {
    pub(super) key: ConnKey,
    pub(super) session: Session,
    pub(super) input: Input,
    pub(super) reply: Reply,
    pub(super) gate: Gate,
    /// Replies owed by other shards, and those behind them.
    pub(super) order: ReplyQueue,
    /// Invalidations that wait for the reply of a running operation.
    pub(super) held_pushes: Option<Box<Reply>>,
    pub(super) in_flight: InFlight,
    /// Requests that wait for them.
    pub(super) queued: VecDeque<QueuedRequest>,
    /// Bytes of `input.unread` that requests in the batch refer to or that are executed.
    pub(super) consumed: usize,
    /// How its replies leave.
    pub(super) send: SendState,
    /// Whether it has to take some of its replies before anything more is done for it.
    pub(super) over_output_limit: bool,
    pub(super) stall: OutputStall,
    /// The connection's running SYNC or CL.EXPORT.
    pub(super) export: Option<Box<Export>>,
    /// Whether it has written while the journal was behind: its next commands wait.
    pub(super) awaits_journal: bool,
    /// Whether its next command waits until a pause is over (CLIENT PAUSE).
    pub(super) postponed: bool,
    /// Whether it is in the list of connections with something to parse.
    pub(super) waiting: bool,
    /// Whether it is in the list of those that may go on with what waits behind their replies.
    pub(super) runnable: bool,
    /// Whether it is in the list of those that wait for a batch.
    pub(super) needs_credit: bool,
    /// Whether the peer has said that it will send no more.
    pub(super) ended: bool,
    /// Whether the driver has been told not to receive.
    pub(super) paused: bool,
    /// Set once no more is executed: it goes when its output is out.
    pub(super) closing: Option<Reason>,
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
            order: ReplyQueue::default(),
            held_pushes: None,
            in_flight: InFlight::default(),
            queued: VecDeque::new(),
            consumed: 0,
            send: SendState::default(),
            over_output_limit: false,
            stall: OutputStall::default(),
            export: None,
            awaits_journal: false,
            postponed: false,
            waiting: false,
            runnable: false,
            needs_credit: false,
            ended: false,
            paused: false,
            closing: None,
            timer: None,
            received: 0,
            sent: 0,
        }
    }

    /// Bytes of its replies that it has not taken. Long values count whole: the reply may be
    /// all that still holds them.
    pub(super) fn pending_output(&self) -> usize {
        self.send.in_flight()
            + self.reply.len()
            + self.order.len()
            + self.held_pushes.as_ref().map_or(0, |held| held.len())
    }

    /// Its peer has ended while a command waited for a key, as Valkey ends it then: what came behind
    /// that command is not executed.
    pub(super) fn end_amid_wait(&mut self) {
        self.closing = Some(Reason::Peer);
        self.gate = Gate::Closed;
        self.queued.clear();
    }

    /// Whether further requests may be parsed.
    pub(super) fn is_open(&self) -> bool {
        self.gate.is_open() && !self.over_output_limit && !self.awaits_journal
    }

    /// Whether requests that wait may be carried out.
    pub(super) fn may_go_on(&self) -> bool {
        self.closing.is_none() && !self.over_output_limit
    }

    /// It may go on with what waits behind its replies; `list` has it once.
    pub(super) fn make_runnable(&mut self, list: &mut Vec<ConnKey>) {
        if !std::mem::replace(&mut self.runnable, true) {
            list.push(self.key);
        }
    }

    /// Whether a request has to wait for earlier ones of this connection.
    pub(super) fn is_blocked(&self) -> bool {
        !self.queued.is_empty() || self.gate.is_busy()
    }

    /// Whether something of it waits, or is about to, as on a node of several shards.
    pub(super) fn needs_queue(&self) -> bool {
        let waits = matches!(
            self.gate,
            Gate::AfterRemote | Gate::MultiShard | Gate::Blocked(Place::Across)
        );
        waits || self.runnable || self.needs_credit || !self.queued.is_empty()
    }

    /// Where its blocking command waits, if it does.
    pub(super) fn waits_at(&self) -> Option<Place> {
        if let Gate::Blocked(place) = self.gate { Some(place) } else { None }
    }

    /// Whether BLPOP or a similar command waits, as opposed to a long script.
    pub(super) fn is_blocked_on_key(&self) -> bool {
        self.waits_at().is_some()
            && self.session.last_command.is_some_and(|spec| spec.flags.has(Flags::BLOCKING))
    }

    /// Puts it in line for parsing if it has unread bytes; `list` has it once.
    pub(super) fn parse_later(&mut self, list: &mut Vec<ConnKey>) {
        if !self.waiting && (self.input.buffered() > 0 || self.ended || self.paused) {
            self.waiting = true;
            list.push(self.key);
        }
    }

    /// Whether nothing at all is under way.
    pub(super) fn is_idle(&self) -> bool {
        self.is_open()
            && self.input.is_empty()
            && self.send.in_flight() == 0
            && self.reply.is_empty()
            && self.order.is_empty()
            && self.session.transaction.is_none()
    }
}

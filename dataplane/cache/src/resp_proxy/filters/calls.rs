//! The commands of Lua filters that have been issued, and whose outcomes have not been taken. No I/O.

use std::collections::VecDeque;

use driver::ConnKey;
use scripting::{CommandFailure, MAX_REPLY_BYTES, ScriptWaiter};
use shards::command::OwnedArgs;
use shards::reply::Reply;
use shards::time::Nanos;

use super::links::LinkFailure;
use crate::relay::send_buffer::recycle;
use crate::resp_proxy::round::{OUTCOME_UNKNOWN, Round};

/// Maximum memory that a free slot keeps for the next command.
const KEPT_COMMAND_BYTES: usize = 16 << 10;
/// The beginning of a blob error, which only a redirected function gives.
const BLOB_ERROR: &[u8] = b"!";
/// The beginnings of the replies which say that the cache cannot serve now.
const UNAVAILABLE: [&[u8]; 5] =
    [b"-CLUSTERDOWN", b"-TRYAGAIN", b"-LOADING", OUTCOME_UNKNOWN, BLOB_ERROR];

/// Generational index of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CallId {
    index: u32,
    generation: u32,
}

/// The recipient of a call's outcome.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Script(ScriptWaiter),
    /// The previous process of an upgrade, which knows the call by `number`.
    Predecessor {
        link: ConnKey,
        number: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    New,
    /// The call's round has its requests.
    Planned,
    /// The command was sent to the new process of an upgrade.
    Forwarded,
    /// The new process has reported this outcome.
    Answered(Result<(), CommandFailure>),
    /// The script has ended, so the command must not be sent any more.
    Cancelled,
    /// The script has yet to take this outcome.
    Ended(Result<(), CommandFailure>),
}

/// One command. Its buffers are reused.
pub(super) struct Call {
    pub(super) id: CallId,
    pub(super) origin: Origin,
    pub(super) stage: Stage,
    pub(super) user: Vec<u8>,
    pub(super) command: OwnedArgs,
    pub(super) deadline: Nanos,
    pub(super) round: Round,
    pub(super) retry_at: Option<Nanos>,
    /// The links that the call has taken from the pool. Some may have closed since.
    pub(super) links: Vec<ConnKey>,
    /// Why the latest of them has closed.
    pub(super) link_failure: Option<LinkFailure>,
    pub(super) reply: Reply,
    is_open: bool,
}

/// The inputs of a new call.
pub(super) struct NewCall<'a> {
    pub(super) origin: Origin,
    pub(super) user: &'a [u8],
    pub(super) deadline: Nanos,
}

#[derive(Default)]
pub(super) struct Calls {
    slots: Vec<Call>,
    free: Vec<u32>,
    /// The calls that can take a step.
    runnable: VecDeque<CallId>,
    /// The requests whose calls have ended.
    pub(super) waiters: VecDeque<ScriptWaiter>,
}

impl CallId {
    /// The number by which another process knows the call.
    pub(super) fn number(self) -> u64 {
        u64::from(self.index) << 32 | u64::from(self.generation)
    }

    pub(super) fn from_number(number: u64) -> Self {
        Self { index: (number >> 32) as u32, generation: number as u32 }
    }
}

impl Call {
    /// The outcome of a call whose reply is complete.
    pub(super) fn outcome(&self) -> Result<(), CommandFailure> {
        if UNAVAILABLE.iter().any(|start| self.reply.bytes.starts_with(start)) {
            Err(CommandFailure::Unavailable)
        } else if self.reply.len() > MAX_REPLY_BYTES {
            Err(CommandFailure::ReplyTooLarge)
        } else {
            Ok(())
        }
    }

    /// Sets the reply for a user that a primary does not accept.
    pub(super) fn deny(&mut self) {
        let user = self.user.escape_ascii();
        self.reply
            .error(format!("NOPERM the ACL user '{user}' does not exist or is off").as_bytes());
    }
}

impl Calls {
    pub(super) fn open<'w>(
        &mut self,
        new: NewCall<'_>,
        words: impl Iterator<Item = &'w [u8]>,
    ) -> CallId {
        let index = self.free.pop().unwrap_or_else(|| self.add_slot(new.origin));
        let call = &mut self.slots[index as usize];

        call.is_open = true;
        call.origin = new.origin;
        call.stage = Stage::New;
        call.deadline = new.deadline;
        new.user.clone_into(&mut call.user);
        words.for_each(|word| call.command.push(word));

        self.runnable.push_back(call.id);
        call.id
    }

    fn add_slot(&mut self, origin: Origin) -> u32 {
        let index = self.slots.len() as u32;
        self.slots.push(Call {
            id: CallId { index, generation: 0 },
            origin,
            stage: Stage::New,
            user: Vec::new(),
            command: OwnedArgs::of(&[]),
            deadline: Nanos(0),
            round: Round::default(),
            retry_at: None,
            links: Vec::new(),
            link_failure: None,
            reply: Reply::default(),
            is_open: false,
        });
        index
    }

    pub(super) fn get(&mut self, id: CallId) -> Option<&mut Call> {
        self.slots.get_mut(id.index as usize).filter(|call| call.is_open && call.id == id)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Call> {
        self.slots.iter_mut().filter(|call| call.is_open)
    }

    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.runnable.is_empty() || !self.waiters.is_empty()
    }

    pub(super) fn wake(&mut self, id: CallId) {
        self.runnable.push_back(id);
    }

    pub(super) fn wake_unfinished(&mut self) {
        self.runnable.extend(self.slots.iter().filter(|call| call.is_open).map(|call| call.id));
    }

    pub(super) fn next_runnable(&mut self) -> Option<CallId> {
        self.runnable.pop_front()
    }

    /// Ends a call that has no links any more, and schedules its script.
    pub(super) fn end(&mut self, id: CallId, outcome: Result<(), CommandFailure>) {
        let Some(call) = self.get(id) else { return };
        match call.origin {
            Origin::Script(waiter) if call.stage != Stage::Cancelled => {
                call.stage = Stage::Ended(outcome);
                self.waiters.push_back(waiter);
            }
            _ => self.close(id),
        }
    }

    /// Takes the outcome of a call that has ended, and swaps its reply into `reply`.
    pub(super) fn take(
        &mut self,
        id: CallId,
        reply: &mut Reply,
    ) -> Option<Result<(), CommandFailure>> {
        let call = self.get(id)?;
        let Stage::Ended(outcome) = call.stage else { return None };

        std::mem::swap(&mut call.reply, reply);
        self.close(id);
        Some(outcome)
    }

    /// Abandons a call whose script has ended.
    pub(super) fn cancel(&mut self, id: CallId) {
        let Some(call) = self.get(id) else { return };
        if let Stage::Ended(_) = call.stage {
            return self.close(id);
        }

        call.stage = Stage::Cancelled;
        self.wake(id);
    }

    fn close(&mut self, id: CallId) {
        let Some(call) = self.get(id) else { return };

        call.is_open = false;
        call.id.generation = id.generation.wrapping_add(1);
        call.retry_at = None;
        call.link_failure = None;
        recycle(&mut call.reply.bytes);
        call.round.reset();
        call.command.clear();
        if call.command.memory() > KEPT_COMMAND_BYTES {
            call.command = OwnedArgs::of(&[]);
        }

        self.free.push(id.index);
    }
}

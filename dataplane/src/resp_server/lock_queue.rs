//! Single commands that wait until no operation holds their slots.
//!
//! Owns their order. A client's commands wait in one line, as they came. The first of a line has
//! asked for its slots as an operation does (`shards::lock_table`), so that nobody who comes later
//! goes before it. It holds them only while it runs; those behind it that want no slot of
//! anybody else's run along.
//!
//! ```text
//! parked -> first of its line -> asks for its slots -> granted: runs -> released
//!                  ^                                      |
//!                  +------- next of the line <------------+
//! ```

#![forbid(unsafe_code)]

use std::collections::{HashMap, VecDeque};

use shards::command::{Args, CommandSpec, OwnedArgs, each_slot};
use shards::ids::{DbId, ShardId, SlotId};
use shards::lock_table::{OpId, SlotSet};
use shards::multi_shard::{Granted, Participant};
use shards::reply::Protocol;
use shards::session::{ServerMode, Session};
use shards::store::PinnedSlots;

use crate::driver::ConnKey;
use crate::shard::message::ReplyTo;

/// Whose commands wait: a connection, and the shard that serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct RemoteConn {
    pub(super) shard: ShardId,
    pub(super) conn: ConnKey,
}

/// A command that waits.
pub(super) struct WaitingCommand {
    pub(super) reply_to: ReplyTo,
    pub(super) spec: &'static CommandSpec,
    pub(super) args: OwnedArgs,
    pub(super) slots: Vec<SlotId>,
    pub(super) db: DbId,
    pub(super) protocol: Protocol,
    pub(super) no_touch: bool,
    pub(super) mode: ServerMode,
}

impl WaitingCommand {
    /// A request of the client that a session is, or stands for.
    pub(super) fn new(
        reply_to: ReplyTo,
        session: &Session,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> Self {
        let mut slots = Vec::new();
        each_slot(session, spec, args, &mut |slot| slots.push(slot));
        let Session { db, protocol, no_touch, mode, .. } = *session;
        Self { reply_to, spec, args: args.to_owned(), slots, db, protocol, no_touch, mode }
    }
}

/// See the module's text.
#[derive(Default)]
pub(super) struct LockQueue {
    lines: HashMap<RemoteConn, VecDeque<WaitingCommand>>,
    /// Whose first command has asked for its slots by this number.
    asked: HashMap<OpId, RemoteConn>,
    count: usize,
}

impl LockQueue {
    /// Commands that wait.
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Whether an earlier command of the client waits.
    pub(super) fn has(&self, client: RemoteConn) -> bool {
        self.count > 0 && self.lines.contains_key(&client)
    }

    /// A command waits from now on, by `op` if it is the first of its line.
    pub(super) fn wait(
        &mut self,
        home: &mut Participant,
        op: OpId,
        client: RemoteConn,
        waiting: WaitingCommand,
    ) {
        let line = self.lines.entry(client).or_default();
        line.push_back(waiting);
        self.count += 1;
        if line.len() == 1 {
            self.ask(home, op, client);
        }
    }

    /// The client's first command asks for its slots.
    pub(super) fn ask(&mut self, home: &mut Participant, op: OpId, client: RemoteConn) {
        let Some(first) = self.lines.get(&client).and_then(VecDeque::front) else { return };
        let slots = SlotSet::new(first.slots.clone());
        let slots = slots.expect("what wants no slot is never the first to wait");
        let granted = home.lock(op, slots);
        debug_assert!(!granted, "somebody holds one of its slots");
        self.asked.insert(op, client);
    }

    /// A client's turn has come: whose, and the slots that are its own now.
    pub(super) fn granted(&mut self, op: OpId) -> Option<(RemoteConn, Vec<SlotId>)> {
        let client = self.asked.remove(&op)?;
        Some((client, self.lines.get(&client)?.front()?.slots.clone()))
    }

    /// Takes the first command of a line away that wants a slot of these, and says what its end as
    /// one that waits lets run.
    pub(super) fn withdraw(
        &mut self,
        home: &mut Participant,
        wants: impl Fn(SlotId) -> bool,
    ) -> Option<(RemoteConn, WaitingCommand, Vec<Granted>)> {
        let mut lines = self.lines.iter();
        let first = |line: &VecDeque<WaitingCommand>| {
            line.front().is_some_and(|first| first.slots.iter().any(|slot| wants(*slot)))
        };
        let client = lines.find(|(_, line)| first(line)).map(|(client, _)| *client)?;
        let op = self.asked.iter().find(|(_, asked)| **asked == client).map(|(op, _)| *op)?;
        self.asked.remove(&op);
        let line = self.lines.get_mut(&client)?;
        let waiting = line.pop_front()?;
        self.count -= 1;
        if line.is_empty() {
            self.lines.remove(&client);
        }
        Some((client, waiting, home.release(op)))
    }

    /// The client's next command, if it wants nothing but the slots it has and free ones.
    pub(super) fn next(
        &mut self,
        home: &Participant,
        client: RemoteConn,
        own: &[SlotId],
        pins: &PinnedSlots,
    ) -> Option<WaitingCommand> {
        let line = self.lines.get_mut(&client)?;
        // An earlier command of the line may be a script that still runs, or have woken a blocked client.
        let is_usable = |slot: SlotId| !pins.contains(slot) && !home.is_reserved(slot);
        let free = |slot: &SlotId| own.contains(slot) && is_usable(*slot) || !home.is_locked(*slot);
        line.front().filter(|waiting| waiting.slots.iter().all(free))?;
        let waiting = line.pop_front()?;
        self.count -= 1;
        if line.is_empty() {
            self.lines.remove(&client);
        }
        Some(waiting)
    }
}

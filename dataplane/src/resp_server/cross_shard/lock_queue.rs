//! Single commands that wait for locked slots.
//!
//! Each client has a FIFO queue. Its first command requests its slots like an operation
//! (`shards::lock_table`), so that later arrivals cannot overtake it, and holds them only while it
//! runs. The following commands run under the same grant unless they need other locked slots.
//!
//! ```text
//! queued -> head of the queue -> requests its slots -> granted: runs -> released
//!                   ^                                     |
//!                   +----------- next command <-----------+
//! ```

#![forbid(unsafe_code)]

use std::collections::{HashMap, HashSet, VecDeque};

use shards::command::{Args, CommandSpec, OwnedArgs, each_slot};
use shards::ids::{DbId, ShardId, SlotId};
use shards::lock_table::{OpId, SlotSet};
use shards::multi_shard::{Granted, Participant};
use shards::reply::Protocol;
use shards::session::{ServerMode, Session};
use shards::store::PinnedSlots;

use crate::driver::ConnKey;
use crate::shard::message::ReplyTo;

/// Identifies a connection within the node: its shard and its key there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::resp_server) struct RemoteConn {
    pub(in crate::resp_server) shard: ShardId,
    pub(in crate::resp_server) conn: ConnKey,
}

/// A command that waits for a lock.
pub(in crate::resp_server) struct WaitingCommand {
    pub(in crate::resp_server) reply_to: ReplyTo,
    pub(in crate::resp_server) spec: &'static CommandSpec,
    pub(in crate::resp_server) args: OwnedArgs,
    pub(in crate::resp_server) slots: Vec<SlotId>,
    /// Whether the command is a script that may use any key, so that it waits for all slots.
    pub(in crate::resp_server) needs_all_slots: bool,
    pub(in crate::resp_server) db: DbId,
    pub(in crate::resp_server) protocol: Protocol,
    pub(in crate::resp_server) no_touch: bool,
    pub(in crate::resp_server) mode: ServerMode,
}

impl WaitingCommand {
    /// Copies a request together with the session state that it needs to run later.
    pub(in crate::resp_server) fn new(
        reply_to: ReplyTo,
        session: &Session,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> Self {
        let mut slots = Vec::new();
        each_slot(session, spec, args, &mut |slot| slots.push(slot));
        let Session { db, protocol, no_touch, mode, .. } = *session;
        Self {
            reply_to,
            spec,
            args: args.to_owned(),
            slots,
            needs_all_slots: false,
            db,
            protocol,
            no_touch,
            mode,
        }
    }
}

/// Per-client queues of commands that wait for locks.
#[derive(Default)]
pub(in crate::resp_server) struct LockQueue {
    lines: HashMap<RemoteConn, VecDeque<WaitingCommand>>,
    /// The client of each pending lock request.
    requested: HashMap<OpId, RemoteConn>,
    /// Clients whose script is suspended. Their later commands wait for it, and request no lock.
    suspended: HashSet<RemoteConn>,
    count: usize,
}

impl LockQueue {
    /// Number of queued commands.
    pub(in crate::resp_server) fn len(&self) -> usize {
        self.count
    }

    /// Whether `client` has a queued command or a suspended script.
    pub(in crate::resp_server) fn has(&self, client: RemoteConn) -> bool {
        self.count > 0 && self.lines.contains_key(&client) || self.suspended.contains(&client)
    }

    /// Keeps the client's later commands queued while its script is suspended.
    pub(in crate::resp_server) fn suspend(&mut self, client: RemoteConn) {
        self.suspended.insert(client);
    }

    /// Undoes [`Self::suspend`]. The caller must then run the client's queued commands.
    pub(in crate::resp_server) fn resume(&mut self, client: RemoteConn) {
        self.suspended.remove(&client);
    }

    /// Queues a command that waits for locks. If it is the client's only queued command, requests
    /// the locks of its hash slots under the ID `op`.
    pub(in crate::resp_server) fn wait(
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

    /// Requests the hash slot locks of the client's first queued command, under the lock request ID
    /// `op`.
    pub(in crate::resp_server) fn ask(
        &mut self,
        home: &mut Participant,
        op: OpId,
        client: RemoteConn,
    ) {
        if self.suspended.contains(&client) {
            return;
        }
        let Some(first) = self.lines.get(&client).and_then(VecDeque::front) else { return };
        let granted = if first.needs_all_slots {
            home.lock_all(op)
        } else {
            let slots = SlotSet::new(first.slots.clone());
            let slots = slots.expect("the first queued command has keys");
            home.lock(op, slots)
        };
        debug_assert!(!granted, "a slot is locked, or all are requested");
        self.requested.insert(op, client);
    }

    /// Returns the client and the slots of the granted lock request `op`.
    pub(in crate::resp_server) fn granted(
        &mut self,
        op: OpId,
    ) -> Option<(RemoteConn, Vec<SlotId>)> {
        let client = self.requested.remove(&op)?;
        Some((client, self.lines.get(&client)?.front()?.slots.clone()))
    }

    /// Removes one client's first queued command if it needs a hash slot for which `wants` is true,
    /// and cancels its lock request. Also returns the lock requests of others that are granted as a
    /// result.
    pub(in crate::resp_server) fn withdraw(
        &mut self,
        home: &mut Participant,
        wants: impl Fn(SlotId) -> bool,
    ) -> Option<(RemoteConn, WaitingCommand, Vec<Granted>)> {
        let mut lines = self.lines.iter().filter(|(client, _)| !self.suspended.contains(client));
        let first = |line: &VecDeque<WaitingCommand>| {
            line.front().is_some_and(|first| {
                first.needs_all_slots || first.slots.iter().any(|slot| wants(*slot))
            })
        };
        let client = lines.find(|(_, line)| first(line)).map(|(client, _)| *client)?;
        let op = self
            .requested
            .iter()
            .find(|(_, requested)| **requested == client)
            .map(|(op, _)| *op)?;
        self.requested.remove(&op);
        let line = self.lines.get_mut(&client)?;
        let waiting = line.pop_front()?;
        self.count -= 1;
        if line.is_empty() {
            self.lines.remove(&client);
        }
        Some((client, waiting, home.release(op)))
    }

    /// Pops the client's next queued command if each of its hash slots is unlocked or in `own`, the
    /// slots whose locks the caller holds.
    pub(in crate::resp_server) fn next(
        &mut self,
        home: &Participant,
        client: RemoteConn,
        own: &[SlotId],
        holder: Option<OpId>,
        pins: &PinnedSlots,
    ) -> Option<WaitingCommand> {
        if self.suspended.contains(&client) {
            return None;
        }
        let line = self.lines.get_mut(&client)?;
        // An earlier queued command may be a script that still runs, or have woken a blocked
        // client.
        let is_usable = |slot: SlotId| !pins.contains(slot) && !home.is_reserved(slot);
        let spec = line.front()?.spec;
        let free =
            |slot: &SlotId| own.contains(slot) && is_usable(*slot) || !home.must_wait(spec, *slot);
        let has_all_slots =
            || home.is_idle() || holder.is_some_and(|op| home.holds_all(op)) && pins.is_empty();
        line.front().filter(|waiting| match waiting.needs_all_slots {
            true => has_all_slots(),
            false => waiting.slots.iter().all(free),
        })?;
        let waiting = line.pop_front()?;
        self.count -= 1;
        if line.is_empty() {
            self.lines.remove(&client);
        }
        Some(waiting)
    }
}

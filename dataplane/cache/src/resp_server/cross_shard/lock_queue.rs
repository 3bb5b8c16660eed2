//! Single commands that wait for locked slots.
//!
//! Each client has a FIFO queue. Its first command requests its slots like an operation
//! (`store::lock_table`), so that later arrivals cannot overtake it, and holds them only while it
//! runs. The following commands run under the same grant unless they need other locked slots.
//! While a request from the log waits, that holds only for those that were queued before the request.
//!
//! ```text
//! queued -> head of the queue -> requests its slots -> granted: runs -> released
//!                   ^                                     |
//!                   +----------- next command <-----------+
//! ```

#![forbid(unsafe_code)]

use std::collections::{HashMap, HashSet, VecDeque};

use driver::ConnKey;
use shards::command::{Args, CommandSpec, OwnedArgs, RequestPolicy, each_slot};
use shards::ids::{DbId, ShardId, SlotId};
use shards::multi_shard::{Granted, Participant};
use shards::reply::Protocol;
use shards::session::{ServerMode, Session};
use shards::time::Now;
use store::PinnedSlots;
use store::lock_table::{OpId, SlotSet};

use crate::resp_server::GuardObserver;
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
    /// Set for a blocking command whose client is on another shard.
    pub(in crate::resp_server) guard: Option<GuardObserver>,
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
            guard: None,
        }
    }
}

/// The lock request of a client's first queued command.
struct LockRequest {
    client: RemoteConn,
    /// Number of commands that were queued at the request, and so precede all later requests.
    commands: usize,
    wall_us: u64,
}

/// The lock under which a client's queued commands run. The default is none.
#[derive(Default)]
pub(in crate::resp_server) struct Grant {
    pub(in crate::resp_server) holder: Option<OpId>,
    slots: Vec<SlotId>,
    /// Number of further commands that precede the requests behind this lock.
    commands: usize,
    requested_us: u64,
}

/// Per-client queues of commands that wait for locks.
#[derive(Default)]
pub(in crate::resp_server) struct LockQueue {
    lines: HashMap<RemoteConn, VecDeque<WaitingCommand>>,
    requested: HashMap<OpId, LockRequest>,
    /// Clients whose script is suspended, or that are held. Their commands wait, and request no lock.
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

    /// Whether `client` has a queued command, and is not suspended.
    pub(in crate::resp_server) fn has_next(&self, client: RemoteConn) -> bool {
        self.lines.contains_key(&client) && !self.suspended.contains(&client)
    }

    /// Whether a queued command is a script.
    pub(in crate::resp_server) fn has_script(&self) -> bool {
        self.lines.values().flatten().any(|it| it.spec.request_policy == RequestPolicy::Script)
    }

    /// Keeps the client's later commands queued while its script is suspended, or it is held.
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
        (op, now): (OpId, Now),
        client: RemoteConn,
        waiting: WaitingCommand,
    ) {
        let line = self.lines.entry(client).or_default();
        line.push_back(waiting);
        self.count += 1;
        if line.len() == 1 {
            self.ask(home, (op, now), client);
        }
    }

    /// Requests the hash slot locks of the client's first queued command, under the lock request ID
    /// `op`.
    pub(in crate::resp_server) fn ask(
        &mut self,
        home: &mut Participant,
        (op, now): (OpId, Now),
        client: RemoteConn,
    ) {
        if self.suspended.contains(&client) {
            return;
        }
        let Some(line) = self.lines.get(&client) else { return };
        let Some(first) = line.front() else { return };
        let granted = if first.needs_all_slots {
            home.lock_all(op)
        } else {
            let slots = SlotSet::new(first.slots.clone());
            let slots = slots.expect("the first queued command has keys");
            home.lock(op, slots)
        };
        debug_assert!(!granted, "a slot is locked, or all are requested");
        self.requested
            .insert(op, LockRequest { client, commands: line.len(), wall_us: now.wall_us });
    }

    /// Returns the client of the granted lock request `op`.
    pub(in crate::resp_server) fn granted(&mut self, op: OpId) -> Option<(RemoteConn, Grant)> {
        let LockRequest { client, commands, wall_us } = self.requested.remove(&op)?;
        let slots = self.lines.get(&client)?.front()?.slots.clone();
        Some((client, Grant { holder: Some(op), slots, commands, requested_us: wall_us }))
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
            .find(|(_, requested)| requested.client == client)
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

    /// Pops the client's next queued command if each of its hash slots is unlocked or covered by
    /// `grant`. Also returns the time that it must see, unless that is the current one.
    pub(in crate::resp_server) fn next(
        &mut self,
        home: &Participant,
        client: RemoteConn,
        grant: &mut Grant,
        pins: &PinnedSlots,
    ) -> Option<(WaitingCommand, Option<u64>)> {
        if self.suspended.contains(&client) {
            return None;
        }
        let line = self.lines.get_mut(&client)?;
        let WaitingCommand { spec, slots, needs_all_slots, .. } = line.front()?;
        // An earlier queued command may be a script that still runs, or have woken a blocked
        // client.
        let is_own = |slot: &SlotId| {
            grant.slots.contains(slot) && !pins.contains(*slot) && !home.is_reserved(*slot)
        };
        let may_run = match needs_all_slots {
            true => {
                home.is_idle()
                    || grant.holder.is_some_and(|op| home.holds_all(op)) && pins.is_empty()
            }
            false => slots.iter().all(|slot| is_own(slot) || !home.must_wait(spec, *slot)),
        };
        let passes_waiter = home.is_ordered()
            && (*needs_all_slots || !slots.iter().all(|it| home.is_uncontended(*it, grant.holder)));
        let is_ahead = grant.commands > 0 && (*needs_all_slots || slots.iter().all(is_own));
        if !may_run || passes_waiter && !is_ahead {
            return None;
        }
        let wall_us = home.time_of_grant(grant.requested_us).filter(|_| passes_waiter);
        let waiting = line.pop_front()?;
        // A command on other slots may see what follows the waiters, so its successors follow them, too.
        grant.commands = if is_ahead { grant.commands - 1 } else { 0 };
        self.count -= 1;
        if line.is_empty() {
            self.lines.remove(&client);
        }
        Some((waiting, wall_us))
    }
}

#[cfg(test)]
mod tests {
    use shards::command::lookup;
    use shards::multi_shard::{Destination, Group};
    use shards::partition::Partition;
    use shards::reply_queue::Seq;
    use shards::settings::Settings;
    use shards::slot::slot_of;

    use super::*;

    /// Queues GETs of `keys` behind a lock of `s`, and an MGET of `s` from the log behind them.
    /// Returns how many of the GETs run before the MGET.
    fn reads_ahead_of_a_part(keys: &[&[u8]]) -> usize {
        let (me, now) = (ShardId(0), Now::default());
        let op = |number| OpId { shard: me, number };
        let client = RemoteConn { shard: me, conn: ConnKey { index: 0, generation: 0 } };
        let (mut home, mut queue) = (Participant::default(), LockQueue::default());
        let (session, get) = (Session::remote(now), lookup(b"get").unwrap());
        assert!(home.lock(op(1), SlotSet::new(vec![slot_of(b"s")]).unwrap()));
        queue.suspend(client);
        for key in keys {
            let to = ReplyTo { conn: client.conn, seq: Seq::numbered(0), silent: false };
            let args = [b"get", *key];
            let command = WaitingCommand::new(to, &session, get, &OwnedArgs::of(&args).as_args());
            queue.wait(&mut home, (op(2), now), client, command);
        }
        queue.resume(client);
        queue.ask(&mut home, (op(2), now), client);

        let shard = shards::command::Shard::new(Settings::default(), 1, Default::default());
        let (mut group, args) = (Group::default(), OwnedArgs::of(&[b"mget", b"s"]));
        group.open(op(3), false, &shard);
        group.begin(&session, now.mono);
        let mget = (lookup(b"mget").unwrap(), &args.as_args());
        group.push((&shard, &session), Destination::EachKey, mget, None, false);
        group.depart(&shard, &shard.store.blobs());
        let part = group.take_parts().next().unwrap();
        assert!(home.admit_part(part, Partition::new(2).unwrap(), 0, false).is_none());

        home.release(op(1));
        let ((_, mut grant), pins) = (queue.granted(op(2)).unwrap(), PinnedSlots::default());
        std::iter::from_fn(|| queue.next(&home, client, &mut grant, &pins)).count()
    }

    #[test]
    fn a_command_on_other_slots_ends_the_lead_over_the_log() {
        assert_eq!(reads_ahead_of_a_part(&[b"s", b"s", b"t"]), 3);
        assert_eq!(reads_ahead_of_a_part(&[b"s", b"t", b"s"]), 2);
    }
}

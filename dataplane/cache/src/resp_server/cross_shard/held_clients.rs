//! Holds forwarded commands at their home while their replies would exceed `maxmemory-clients`.
//!
//! The shard of a client cannot hold what it has already forwarded. So the home queues these commands
//! as behind a lock, while many replies are in transit or the node holds its own clients.

#![forbid(unsafe_code)]

use std::collections::{HashSet, VecDeque};

use driver::{Driver, Wait};
use shards::command::{CommandSpec, Flags, Shard};
use shards::time::Nanos;

use super::lock_queue::{Grant, LockQueue, RemoteConn};
use crate::resp_server::RespServer;
use crate::resp_server::budget_hold::{Hold, NodeHolds};
use crate::resp_server::client_budget::LONG_REPLY_BYTES;
use crate::shard::Context;

/// Interval at which held clients are tried again. No message reports that replies have been read.
const RETRY_NS: u64 = 500_000;
/// Interval at which commands run despite the node's hold. The excess may be another client's, or
/// consist of messages that wait behind a held command's reply.
const MAX_HOLD: Nanos = Nanos::SECOND;

/// The hold from which the command `spec` waits, after the last ones of its client have built `reply_bytes`.
#[inline]
pub(super) fn held_from(spec: &CommandSpec, reply_bytes: usize) -> Hold {
    match reply_bytes {
        LONG_REPLY_BYTES.. => Hold::LongReplies,
        _ if spec.flags.has(Flags::POPS) => Hold::Pops,
        _ => Hold::All,
    }
}

/// The clients of other shards whose commands wait in this shard's [`LockQueue`] for the budget.
#[derive(Default)]
pub(in crate::resp_server) struct HeldClients {
    /// Each client in the order of arrival, with the hold from which it waits.
    queue: VecDeque<(RemoteConn, Hold)>,
    members: HashSet<RemoteConn>,
    overdue_at: Nanos,
    /// Set while clients resume after [`MAX_HOLD`], or for a planned change.
    ignores_node_hold: bool,
}

impl HeldClients {
    #[inline]
    pub(in crate::resp_server) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    #[inline]
    pub(super) fn contains(&self, client: RemoteConn) -> bool {
        !self.is_empty() && self.members.contains(&client)
    }

    #[inline]
    pub(super) fn limit_wait(&self, wait: Wait) -> Wait {
        if self.is_empty() { wait } else { wait.at_most(RETRY_NS) }
    }

    /// Whether the next command of a client that is held from `hold` must wait.
    #[inline]
    pub(super) fn must_hold(&self, shard: &Shard, node: &NodeHolds, hold: Hold) -> bool {
        shard.is_transit_full()
            || !node.is_empty() && !self.ignores_node_hold && node.strictest() >= hold
    }

    /// Keeps a client's commands queued. It must have no lock request and no suspended script.
    pub(super) fn hold(
        &mut self,
        client: RemoteConn,
        hold: Hold,
        commands: &mut LockQueue,
        now: Nanos,
    ) {
        if self.is_empty() {
            self.overdue_at = now.after(MAX_HOLD);
        }

        commands.suspend(client);
        self.members.insert(client);
        self.queue.push_back((client, hold));
    }
}

impl RespServer {
    /// Runs the commands of held clients, as far as the budget allows.
    #[cold]
    pub(in crate::resp_server) fn resume_held_clients<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
    ) {
        // A planned change waits for started commands, but never for readers.
        let is_draining = self.drain.is_active() || cx.is_handing_over();
        let Some(held) = self.cross.as_mut().map(|cross| &mut cross.held) else { return };

        let is_overdue = cx.now.mono >= held.overdue_at;
        if is_overdue {
            held.overdue_at = cx.now.mono.after(MAX_HOLD);
        }
        held.ignores_node_hold = is_overdue || is_draining;

        for turn in 0..held.queue.len() {
            // The replies in transit may wait for a stalled shard.
            let is_forced = is_overdue && turn == 0;
            if !is_forced && cx.shard.is_transit_full() {
                break;
            }

            let Some(cross) = &mut self.cross else { break };
            let Some((client, hold)) = cross.held.queue.pop_front() else { break };
            if !is_forced && cross.held.must_hold(cx.shard, &cx.node[0].budget_holds, hold) {
                cross.held.queue.push_back((client, hold));
                continue;
            }

            cross.held.members.remove(&client);
            cross.lock_queue.resume(client);
            self.catch_up(cx);
            self.run_lock_queue(cx, client, Grant::default());
            self.apply_effects(cx);
        }

        if let Some(cross) = &mut self.cross {
            cross.held.ignores_node_hold = false;
        }
    }
}

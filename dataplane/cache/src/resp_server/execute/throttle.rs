//! CL.THROTTLE commands that wait for a decision from the node's rate limit thread.

#![forbid(unsafe_code)]

use std::collections::HashMap;

use driver::Driver;
use limit::LimitResult;
use limit::managed::{Operation, Outcome, Waiter};
use shards::blocking::BlockedCommand;
use shards::command::{throttle_cost, throttle_reply};
use shards::reply::{Protocol, Reply};

use crate::resp_server::RespServer;
use crate::resp_server::cross_shard::lock_queue::RemoteConn;
use crate::shard::Context;
use crate::shard::message::ReplyTo;

/// A CL.THROTTLE that waits for the limit service.
struct PendingThrottle {
    client: RemoteConn,
    reply_to: ReplyTo,
    protocol: Protocol,
    cost: u32,
}

#[derive(Default)]
pub(in crate::resp_server) struct PendingThrottles {
    waiting: HashMap<u64, PendingThrottle>,
    last_id: u64,
}

impl RespServer {
    pub(in crate::resp_server) fn submit_throttle<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RemoteConn,
        reply_to: ReplyTo,
        command: &BlockedCommand,
    ) {
        let (pending, args) = (&mut self.pending_throttles, command.args.as_args());
        pending.last_id += 1;
        let (protocol, cost) = (command.protocol, throttle_cost(&args));
        pending
            .waiting
            .insert(pending.last_id, PendingThrottle { client, reply_to, protocol, cost });
        let take = Operation::Take { cost, lease: 0 };
        cx.shard.limiter.borrow().submit(args.at(1), take, Waiter::Resp(pending.last_id));
    }

    pub(crate) fn throttle_decided<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: u64,
        bucket: &[u8],
        outcome: &Outcome,
    ) {
        if let Some(pending) = self.pending_throttles.waiting.remove(&id) {
            let PendingThrottle { client, reply_to, protocol, cost } = pending;
            let result = LimitResult::of(outcome.verdict, outcome.is_dry_run_rejection);
            cx.shard.limiter.borrow().count_throttle(bucket, cost, cx.shard.id, result);
            let mut reply = Reply::new(protocol);
            throttle_reply(outcome, &mut reply);
            self.replies().answer_blocked(cx, client, reply_to, reply);
        }
    }
}

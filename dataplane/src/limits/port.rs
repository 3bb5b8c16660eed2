//! A shard's channels to the node's rate limit thread (the limit service) and to the admin API.

use std::collections::{HashMap, VecDeque};
use std::sync::mpsc::SyncSender;

use shards::command::Shard;
use shards::limit::LimitResult;
use shards::limit::managed::{Batch, Caller, Operation, Outcome, Waiter};

use crate::channel::ring::{Receiver, Sender};
use crate::driver::{Driver, Waker};
use crate::shard::Context;

/// Maximum number of batches of rate limit decisions that a shard takes from the rate limit thread
/// in one event loop iteration.
const BATCHES_PER_TURN: usize = 8;

/// The batch of rate limit operations that a shard sends to the rate limit thread at the end of an
/// event loop iteration.
pub(super) struct Requests {
    pub(super) batch: Batch<Caller>,
    /// Whether the limit service must reload the configuration before it processes this batch.
    pub(super) is_config_new: bool,
    pub(super) shard: Waker,
}

pub(super) type Responses = Batch<(Caller, Outcome)>;

/// A request of the admin API to a shard.
#[derive(Debug)]
pub enum Command {
    /// Applies an operation to the named rate limit bucket. No outcome is sent if the name matches
    /// no configured limit.
    Apply(Vec<u8>, Operation, SyncSender<Outcome>),
    /// Takes this many tokens from the named bucket, and counts the decision for its limit. Sidecars
    /// use [`Command::Apply`], because they count their decisions themselves.
    Check(Vec<u8>, u32, SyncSender<Outcome>),
    /// Lists up to this many of the shard's rate limit buckets that have rejected the most
    /// requests.
    Top(usize, SyncSender<Vec<(Vec<u8>, u64)>>),
}

/// One shard's end of the message rings to and from the [`LimitService`](super::LimitService).
pub struct LimitPort {
    pub(super) requests: Sender<Requests>,
    pub(super) responses: Receiver<Responses>,
    pub(super) commands: Receiver<Command>,
    pub(super) service: Waker,
    pub(super) state: PortState,
}

#[derive(Default)]
pub(super) struct PortState {
    /// Batches that wait because the ring was full.
    backlog: VecDeque<Box<Requests>>,
    is_config_new: bool,
    api_callers: HashMap<u64, ApiCaller>,
    last_api_call: u64,
}

/// A request of the admin API that waits for the outcome of its operation.
struct ApiCaller {
    reply: SyncSender<Outcome>,
    /// The tokens that a [`Command::Check`] asks for; 0 for other commands, which are not counted.
    cost: u32,
}

impl ApiCaller {
    /// Counts the decision of a check for its limit, and sends the outcome.
    fn respond(self, shard: &Shard, bucket: &[u8], outcome: Outcome) {
        let result = LimitResult::of(outcome.verdict, outcome.is_dry_run_rejection);
        shard.limiter.count_throttle(bucket, self.cost, shard.id, result);
        let _ = self.reply.try_send(outcome); // the caller may have timed out
    }
}

impl LimitPort {
    pub(crate) fn config_changed(&mut self) {
        self.state.is_config_new = true;
    }

    /// Executes admin API commands, and passes the limit service's outcomes to `deliver`.
    #[inline]
    pub(crate) fn receive<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut deliver: impl FnMut(&mut Context<'_, D>, &[u8], Caller, Outcome),
    ) {
        while let Some(command) = self.commands.pop() {
            self.execute(cx, *command);
        }
        for _ in 0..BATCHES_PER_TURN {
            let Some(responses) = self.responses.pop() else { return };
            for (name, (caller, outcome)) in responses.iter() {
                let outcome = cx.shard.limiter.complete(name, caller, outcome, cx.now.mono);
                match caller.waiter {
                    Waiter::Nobody => {}
                    Waiter::Api(id) => {
                        if let Some(api_caller) = self.state.api_callers.remove(&id) {
                            api_caller.respond(cx.shard, name, outcome);
                        }
                    }
                    Waiter::Http(_) | Waiter::Resp(_) => deliver(cx, name, caller, outcome),
                }
            }
        }
        cx.driver.waker().wake(); // more may be waiting
    }

    #[cold]
    fn execute<D: Driver>(&mut self, cx: &mut Context<'_, D>, command: Command) {
        match command {
            Command::Top(count, reply) => {
                drop(reply.try_send(cx.shard.limiter.top_rejected(count, cx.now.mono)))
            }
            Command::Apply(name, operation, reply) => {
                self.apply(cx, &name, operation, ApiCaller { reply, cost: 0 })
            }
            Command::Check(name, cost, reply) => {
                self.apply(cx, &name, Operation::Take { cost, lease: 0 }, ApiCaller { reply, cost })
            }
        }
    }

    fn apply<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        name: &[u8],
        operation: Operation,
        caller: ApiCaller,
    ) {
        let (hasher, now) = (*cx.shard.hasher(), cx.now.mono);
        let limiter = &mut cx.shard.limiter;
        if !limiter.is_managed(name) {
            if let Some(outcome) = limiter.apply(name, hasher.hash(name), operation, now) {
                caller.respond(cx.shard, name, outcome);
            }
        } else if let Operation::Take { cost, .. } = operation
            && let Some(outcome) = limiter.decide_locally(name, cost, now)
        {
            caller.respond(cx.shard, name, outcome);
        } else {
            self.state.last_api_call += 1;
            self.state.api_callers.insert(self.state.last_api_call, caller);
            limiter.submit(name, operation, Waiter::Api(self.state.last_api_call));
        }
    }

    /// Sends the rate limit operations of this event loop iteration to the limit service.
    #[inline]
    pub(crate) fn flush<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if let Some(bucket) = cx.shard.limiter.take_dry_run_sample() {
            // The rest of the name can be a secret, such as an API key.
            let limit = bucket.split(|byte| *byte == b':').next().unwrap_or_default();
            tracing::info!(limit = %limit.escape_ascii(), "would be rate limited, but for dryRun");
        }
        let (batch, state) = (cx.shard.limiter.take_unsent(), &mut self.state);
        if batch.is_some() || state.is_config_new {
            let (batch, shard) = (batch.unwrap_or_default(), cx.driver.waker());
            let is_config_new = std::mem::take(&mut state.is_config_new);
            state.backlog.push_back(Box::new(Requests { batch, is_config_new, shard }));
        }
        if state.backlog.is_empty() {
            return;
        }
        while let Some(requests) = state.backlog.pop_front() {
            if let Err(requests) = self.requests.push(requests) {
                state.backlog.push_front(requests); // the service's responses start the next turn
                break;
            }
        }
        self.service.wake();
    }
}

//! Connects a shard's requests and the admin API to the shard's [`Engine`].

use std::collections::HashMap;
use std::sync::mpsc::{Sender, SyncSender};

use driver::{Driver, Wait, Waker};
use limit::LimitResult;
use limit::managed::{BackupScope, Caller, Coordinator, Operation, Outcome, Waiter};
use proxy::Context;
use shards::time::Nanos;

use super::backup::{self, ExportStep, SkippedBuckets};
use super::engine::Engine;
use crate::channel::ring::Receiver;

/// A request of the admin API, or of a sidecar's link to its node, to a shard.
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
    /// Exports some durable buckets, from this position of the shard's table.
    Export(u32, BackupScope, SyncSender<ExportStep>),
    /// Imports one of the [`import_steps`](super::import_steps) of a backup.
    Import(Vec<u8>, BackupScope, SyncSender<SkippedBuckets>),
    /// Returns [`Coordinator::unexpired_usage`] for each of these buckets and its unreported tokens.
    Unexpired(Vec<(Box<[u8]>, u32)>, SyncSender<Vec<Option<Vec<Operation>>>>),
}

/// One shard's buckets of managed limits, and its channels to the other shards and the
/// [`LimitService`](super::LimitService).
pub struct LimitPort {
    /// `None` only while the port is dropped.
    engine: Option<Box<Engine>>,
    commands: Receiver<Command>,
    /// The channel that passes the engine to the limit service when the shard stops, and the
    /// service's waker.
    successor: (Sender<Box<Engine>>, Waker),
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
    fn respond<D>(self, cx: &Context<'_, D>, bucket: &[u8], outcome: Outcome) {
        let result = LimitResult::of(outcome.verdict, outcome.is_dry_run_rejection);
        cx.limiter.count_throttle(bucket, self.cost, cx.shard, result);
        let _ = self.reply.try_send(outcome); // the caller may have timed out
    }
}

impl LimitPort {
    pub(super) fn new(
        engine: Engine,
        commands: Receiver<Command>,
        successor: (Sender<Box<Engine>>, Waker),
    ) -> Self {
        let engine = Some(Box::new(engine));
        Self { engine, commands, successor, api_callers: HashMap::new(), last_api_call: 0 }
    }

    /// Takes the mail for this event loop iteration. Call this before the configuration is
    /// refreshed: the shard then knows every limit that the senders knew.
    #[inline]
    pub(crate) fn collect(&mut self) {
        self.engine.iter_mut().for_each(|engine| engine.mailbox.collect());
    }

    /// Wakes the limit service, which would otherwise notice new members only at its next timer.
    pub(crate) fn members_changed(&mut self) {
        if let Some(engine) = self.engine.as_mut().filter(|it| it.coordinator.is_sharing()) {
            engine.coordinator.output.outbox.for_service();
        }
    }

    /// Executes admin API commands and the mail, and passes the outcomes of complete operations to
    /// `deliver`.
    #[inline]
    pub(crate) fn receive<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut deliver: impl FnMut(&[u8], Caller, Outcome),
    ) {
        while let Some(command) = self.commands.pop() {
            self.execute(cx, *command);
        }
        let Some(engine) = &mut self.engine else { return };
        engine.coordinator.set_policies(cx.limiter.policies(), cx.now.mono);
        engine.read_mail(cx.now);
        submit(engine, cx);
        let done = &mut engine.coordinator.output.done;
        for (name, (caller, outcome)) in done.iter() {
            let outcome = cx.limiter.complete(name, caller, outcome, cx.now.mono);
            match caller.waiter {
                Waiter::Nobody => {}
                Waiter::Api(id) => {
                    if let Some(api_caller) = self.api_callers.remove(&id) {
                        api_caller.respond(cx, name, outcome);
                    }
                }
                Waiter::Http(_) | Waiter::Resp(_) => deliver(name, caller, outcome),
            }
        }
        done.clear();
    }

    #[cold]
    fn execute<D: Driver>(&mut self, cx: &mut Context<'_, D>, command: Command) {
        match command {
            Command::Top(count, reply) => {
                drop(reply.try_send(cx.limiter.top_rejected(count, cx.now.mono)))
            }
            Command::Apply(name, operation, reply) => {
                self.apply(cx, &name, operation, ApiCaller { reply, cost: 0 })
            }
            Command::Check(name, cost, reply) => {
                self.apply(cx, &name, Operation::Take { cost, lease: 0 }, ApiCaller { reply, cost })
            }
            Command::Export(from, scope, reply) => {
                let Some(coordinator) = self.coordinator(cx) else { return };
                drop(reply.try_send(backup::export(coordinator, from, scope, cx.now)));
            }
            Command::Import(records, scope, reply) => {
                let Some(coordinator) = self.coordinator(cx) else { return };
                let _ = reply.try_send(backup::import(coordinator, &records, scope, cx.now));
            }
            Command::Unexpired(buckets, reply) => {
                let Some(coordinator) = self.coordinator(cx) else { return };
                let usage = (buckets.iter())
                    .map(|(name, tokens)| coordinator.unexpired_usage(name, *tokens, cx.now));
                drop(reply.try_send(usage.collect()));
            }
        }
    }

    /// The shard's coordinator, with the current limits.
    fn coordinator<D: Driver>(&mut self, cx: &Context<'_, D>) -> Option<&mut Coordinator<Caller>> {
        let coordinator = &mut self.engine.as_mut()?.coordinator;
        coordinator.set_policies(cx.limiter.policies(), cx.now.mono);
        Some(coordinator)
    }

    fn apply<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        name: &[u8],
        operation: Operation,
        caller: ApiCaller,
    ) {
        let (hasher, now) = (*cx.limiter.hasher(), cx.now.mono);
        let limiter = &mut *cx.limiter;
        if !limiter.is_managed(name) {
            if let Some(outcome) = limiter.apply(name, hasher.hash(name), operation, now) {
                caller.respond(cx, name, outcome);
            }
        } else if let Operation::Take { cost, .. } = operation
            && let Some(outcome) = limiter.decide_locally(name, cost, now)
        {
            caller.respond(cx, name, outcome);
        } else {
            self.last_api_call += 1;
            self.api_callers.insert(self.last_api_call, caller);
            limiter.submit(name, operation, Waiter::Api(self.last_api_call));
        }
    }

    /// Submits the remaining operations of this event loop iteration, and sends the mail.
    #[inline]
    pub(crate) fn flush<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if let Some(bucket) = cx.limiter.take_dry_run_sample() {
            // The rest of the name can be a secret, such as an API key.
            let limit = bucket.split(|byte| *byte == b':').next().unwrap_or_default();
            tracing::info!(limit = %limit.escape_ascii(), "would be rate limited, but for dryRun");
        }
        let Some(engine) = &mut self.engine else { return };
        submit(engine, cx);
        engine.flush(cx.now);
        engine.mailbox.park(|| cx.driver.waker());
    }

    /// Shortens `wait` to the time for which the shard may sleep.
    #[inline]
    pub(crate) fn wait(&self, wait: Wait, now: Nanos) -> Wait {
        match self.engine.as_ref().and_then(|engine| engine.deadline(now)) {
            Some(deadline) if deadline <= now => Wait::Poll,
            Some(deadline) => wait.at_most(deadline.since(now).0),
            None => wait,
        }
    }
}

#[inline]
fn submit<D: Driver>(engine: &mut Engine, cx: &mut Context<'_, D>) {
    if let Some(batch) = cx.limiter.take_unsent() {
        for (name, caller) in batch.iter() {
            engine.coordinator.submit(caller, name, caller.operation, cx.now);
        }
        cx.limiter.recycle(batch);
    }
}

impl Drop for LimitPort {
    fn drop(&mut self) {
        let (engines, service) = &self.successor;
        if self.engine.take().is_some_and(|engine| engines.send(engine).is_ok()) {
            service.wake();
        }
    }
}

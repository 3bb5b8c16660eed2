//! Translates a proxy client's pipelined commands into a batch (`Round`) of requests to primaries.
//! No I/O.

use shards::command::{
    Args, CommandSpec, Flags, Group, HelloError, ProxyRoute, RequestPolicy, lookup, resolve,
};
use shards::ids::SlotId;
use shards::reply::Reply;
use shards::slot::slot_of;
use store::number;

use super::merge::Merge;
use super::round::{Dispatch, LinkKind, Round};
use super::routes::{Routes, Target};
use super::scan::ScanCursor;
use super::session::Session;

/// Why the proxy rejects a command by itself.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("NOAUTH Authentication required.")]
    Unauthenticated,
    #[error("ERR unknown command '{0:.128}'")]
    UnknownCommand(String),
    #[error("ERR unknown subcommand '{0:.128}'. Try {1} HELP.")]
    UnknownSubcommand(String, String),
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(&'static str),
    #[error("CROSSSLOT Keys in request don't hash to the same slot")]
    CrossSlot,
    #[error("ERR '{0}' is not supported on the proxy port; use the Redis port of a node")]
    Unsupported(&'static str),
    #[error("ERR Command '{0}' not allowed inside a transaction")]
    InTransaction(&'static str),
    #[error(
        "ERR Can't execute '{0}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
         allowed in this context"
    )]
    Subscribed(&'static str),
    #[error(transparent)]
    Hello(HelloError),
    #[error("{0}")]
    Other(&'static str),
}

/// The class of a proxied command. Only commands of one class are forwarded together in a batch
/// (`Round`), so commands of different classes take effect in order, even on different primaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Concurrency {
    Keyed,
    Keyless,
    /// The command is forwarded alone: after all earlier commands have completed, and before any
    /// later one starts.
    Exclusive,
}

/// Whether a client's command was added to the batch that the Redis proxy is building.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlanOutcome {
    Added,
    /// The command must wait until the current batch of commands has completed.
    Deferred,
}

/// Builds a proxy client's next batch of commands (`Round`), deciding which primaries each command
/// goes to.
pub(super) struct Planner<'a> {
    pub(super) session: &'a mut Session,
    pub(super) round: &'a mut Round,
    pub(super) routes: &'a Routes,
    /// Maximum size in bytes of the commands that a client may queue between MULTI and EXEC.
    pub(super) max_queued_bytes: usize,
    /// The class of the commands in the batch so far, which further commands must match to join it.
    /// `None` until the batch has a request for a primary.
    pub(super) concurrency: Option<Concurrency>,
}

pub(super) fn put_args(out: &mut Reply, args: &Args<'_>) {
    out.array(args.len());
    args.from(0).for_each(|arg| out.bulk(arg));
}

impl Planner<'_> {
    pub(super) fn is_complete(&self) -> bool {
        self.concurrency == Some(Concurrency::Exclusive)
            || self.round.is_full()
            || self.session.is_closing
    }

    #[inline]
    pub(super) fn plan(&mut self, args: &Args<'_>) -> PlanOutcome {
        self.try_plan(args).unwrap_or_else(|rejection| {
            self.session.transaction.fail();
            self.reply(|out| out.error(rejection.to_string().as_bytes()))
        })
    }

    #[inline]
    fn try_plan(&mut self, args: &Args<'_>) -> Result<PlanOutcome, Rejection> {
        let spec = self.check(args)?;
        if self.session.transaction.is_open() && !spec.flags.has(Flags::IMMEDIATE) {
            return self.queue(spec, args);
        }
        match spec.proxy_route {
            ProxyRoute::Keys if has_keys(spec, args) => self.plan_keyed(spec, args),
            ProxyRoute::Keys | ProxyRoute::FirstSet => {
                let dispatch =
                    Dispatch { is_pop: spec.is_pop(args), ..Dispatch::to(Target::Set(0)) };
                Ok(self.forward(Concurrency::Keyless, dispatch, args))
            }
            ProxyRoute::AnyPrimary => {
                let dispatch = Dispatch { is_repeatable: true, ..Dispatch::to(Target::AnyPrimary) };
                Ok(self.forward(Concurrency::Keyless, dispatch, args))
            }
            ProxyRoute::All(how) => Ok(self.broadcast(spec, args, how.into(), LinkKind::Shared)),
            ProxyRoute::AllUnshared(how) => {
                Ok(self.broadcast(spec, args, how.into(), LinkKind::Private))
            }
            ProxyRoute::Scan => self.scan(args),
            ProxyRoute::Transaction => self.plan_transaction(spec, args),
            ProxyRoute::Subscription => self.plan_subscription(spec, args),
            ProxyRoute::Connection => self.plan_connection(spec, args),
            ProxyRoute::Unsupported if spec.group == Group::Cluster => {
                Err(Rejection::Other("ERR This instance has cluster support disabled"))
            }
            ProxyRoute::Unsupported => Err(Rejection::Unsupported(spec.name)),
        }
    }

    /// Finds the command, and checks that the client may send it now.
    #[inline]
    fn check(&self, args: &Args<'_>) -> Result<&'static CommandSpec, Rejection> {
        let text = |index| String::from_utf8_lossy(args.at(index)).into_owned();
        let spec = lookup(args.at(0)).map(|spec| resolve(spec, args));
        if !self.session.is_authenticated() && spec.is_none_or(|it| !it.flags.has(Flags::NO_AUTH)) {
            return Err(Rejection::Unauthenticated);
        }
        let spec = spec.ok_or_else(|| Rejection::UnknownCommand(text(0)))?;
        if spec.flags.has(Flags::CONTAINER) && args.len() > 1 {
            return Err(Rejection::UnknownSubcommand(text(1), spec.name.to_uppercase()));
        }
        if !spec.takes(args.len()) {
            return Err(Rejection::Arity(spec.name));
        }
        if self.session.is_resp2_subscriber()
            && !shards::command::is_confirmed(spec)
            && !matches!(spec.name, "ping" | "quit")
        {
            return Err(Rejection::Subscribed(spec.name));
        }
        Ok(spec)
    }

    /// Checks that a command of the class `concurrency` may join the current batch, whose class it
    /// sets if it is the first. Returns `false` if the command must wait for the next batch.
    #[inline]
    pub(super) fn join(&mut self, concurrency: Concurrency) -> bool {
        *self.concurrency.get_or_insert(concurrency) == concurrency
    }

    pub(super) fn reply(&mut self, encode: impl FnOnce(&mut Reply)) -> PlanOutcome {
        self.round.add_reply(self.session.identity.protocol(), encode);
        PlanOutcome::Added
    }

    /// Adds a command that is forwarded as a single request, written by `encode`, to the current
    /// batch. Defers it if its class differs from the batch's.
    #[inline]
    pub(super) fn request(
        &mut self,
        concurrency: Concurrency,
        dispatch: Dispatch,
        merge: Merge,
        encode: impl FnOnce(&mut Reply),
    ) -> PlanOutcome {
        if !self.join(concurrency) {
            return PlanOutcome::Deferred;
        }
        self.round.add_request(dispatch, encode);
        self.round.end_command(merge);
        PlanOutcome::Added
    }

    #[inline]
    fn forward(
        &mut self,
        concurrency: Concurrency,
        dispatch: Dispatch,
        args: &Args<'_>,
    ) -> PlanOutcome {
        self.request(concurrency, dispatch, Merge::First, |out| put_args(out, args))
    }

    /// Returns the hash slot of a command's keys. In a sharded cache, fails with CROSSSLOT unless
    /// all keys are in one slot, and in `earlier` (the transaction's slot so far) if that is set.
    #[inline]
    pub(super) fn common_slot(
        &self,
        spec: &CommandSpec,
        args: &Args<'_>,
        earlier: Option<SlotId>,
    ) -> Result<Option<SlotId>, Rejection> {
        let mut slots = spec.keys.of(args).map(|index| slot_of(args.at(index)));
        let slot = earlier.or_else(|| slots.next());
        match slots.any(|other| Some(other) != slot) && self.routes.is_sharded() {
            true => Err(Rejection::CrossSlot),
            false => Ok(slot),
        }
    }

    #[inline]
    fn plan_keyed(
        &mut self,
        spec: &CommandSpec,
        args: &Args<'_>,
    ) -> Result<PlanOutcome, Rejection> {
        let slot = match args.get(spec.keys.first as usize).filter(|_| spec.keys.is_single()) {
            Some(key) => Some(slot_of(key)),
            None => match self.common_slot(spec, args, None) {
                Ok(slot) => slot,
                Err(_) => return self.split(spec, args),
            },
        };
        let target = slot.map_or(Target::Set(0), Target::Slot);
        let is_repeatable = spec.flags.has(Flags::READONLY);
        let is_script = spec.request_policy == RequestPolicy::Script;
        let is_pop = spec.is_pop(args);
        let dispatch = Dispatch { is_repeatable, is_script, is_pop, ..Dispatch::to(target) };
        Ok(match may_block(spec, args) {
            true => {
                self.session.is_blocking = self.concurrency.is_none();
                let dispatch = Dispatch { lane: LinkKind::Private, ..dispatch };
                self.forward(Concurrency::Exclusive, dispatch, args)
            }
            false => self.forward(Concurrency::Keyed, dispatch, args),
        })
    }

    /// Sends a command with keys in several slots as one request per key.
    fn split(&mut self, spec: &CommandSpec, args: &Args<'_>) -> Result<PlanOutcome, Rejection> {
        let merge = match spec.name {
            "mget" => Merge::Concatenate,
            "mset" if args.len().is_multiple_of(2) => return Err(Rejection::Arity(spec.name)),
            "mset" => Merge::First,
            "del" | "unlink" | "exists" | "touch" => Merge::Sum,
            _ => return Err(Rejection::CrossSlot),
        };
        if !self.join(Concurrency::Keyed) {
            return Ok(PlanOutcome::Deferred);
        }
        let (step, is_repeatable) = (spec.keys.step as usize, spec.flags.has(Flags::READONLY));
        for index in spec.keys.of(args) {
            let dispatch = Dispatch::to(Target::Slot(slot_of(args.at(index))));
            self.round.add_request(Dispatch { is_repeatable, ..dispatch }, |out| {
                out.array(1 + step);
                out.bulk(args.at(0));
                args.from(index).take(step).for_each(|arg| out.bulk(arg));
            });
        }
        self.round.end_command(merge);
        Ok(PlanOutcome::Added)
    }

    fn broadcast(
        &mut self,
        spec: &CommandSpec,
        args: &Args<'_>,
        merge: Merge,
        lane: LinkKind,
    ) -> PlanOutcome {
        if !self.join(Concurrency::Exclusive) {
            return PlanOutcome::Deferred;
        }
        self.session.is_blocking = spec.name == "wait";
        // Clients send INFO when they connect, which must work while a set is down.
        let is_info = matches!(merge, Merge::Info);
        let is_repeatable = spec.flags.has(Flags::READONLY)
            || is_info
            || matches!(spec.name, "script|load" | "script|exists");
        let is_optional = is_info && (0..self.routes.sets()).any(|set| self.routes.can_serve(set));
        for set in 0..self.routes.sets() {
            if !is_optional || self.routes.can_serve(set) {
                let target = Target::Set(set);
                let dispatch = Dispatch { lane, is_repeatable, ..Dispatch::to(target) };
                self.round.add_request(dispatch, |out| put_args(out, args));
            }
        }
        self.round.end_command(merge);
        PlanOutcome::Added
    }

    fn scan(&mut self, args: &Args<'_>) -> Result<PlanOutcome, Rejection> {
        let cursor = number::unsigned(args.at(1)).ok_or(Rejection::Other("ERR invalid cursor"))?;
        let cursor = ScanCursor::decode(cursor, self.routes);
        let dispatch = Dispatch { is_repeatable: true, ..Dispatch::to(Target::Set(cursor.set)) };
        Ok(self.request(Concurrency::Exclusive, dispatch, Merge::Scan(cursor), |out| {
            out.array(args.len());
            out.bulk(b"SCAN");
            out.text(cursor.position);
            args.from(2).for_each(|arg| out.bulk(arg));
        }))
    }
}

/// Whether a call has keys. Those of a script, for example, are optional.
#[inline]
fn has_keys(spec: &CommandSpec, args: &Args<'_>) -> bool {
    spec.keys.is_single() || spec.keys.of(args).next().is_some()
}

#[inline]
fn may_block(spec: &CommandSpec, args: &Args<'_>) -> bool {
    spec.flags.has(Flags::BLOCKING)
        && (spec.group != Group::Stream || args.from(1).any(|it| it.eq_ignore_ascii_case(b"block")))
}

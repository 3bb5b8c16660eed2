//! MULTI, EXEC and WATCH of a Redis proxy client. No I/O.
//!
//! The proxy queues the commands itself, because their keys determine which primary must run the
//! transaction. EXEC sends the whole transaction as one request.

use driver::ConnKey;
use shards::command::{Args, CommandSpec, Flags, ProxyRoute};
use shards::ids::SlotId;
use shards::reply::Reply;

use super::frames::put_request;
use super::merge::Merge;
use super::plan::{Concurrency, PlanOutcome, Planner, Rejection, put_args};
use super::round::{Dispatch, LinkKind};
use super::routes::Target;
use super::session::SessionEffect;

#[derive(Default)]
struct QueuedCommands {
    commands: Reply,
    count: usize,
    slot: Option<SlotId>,
    has_failed: bool,
    has_pop: bool,
}

#[derive(Clone, Copy)]
struct Watches {
    slot: SlotId,
    /// The connection to the primary on which all of the client's WATCH commands ran. `None` if
    /// some watches were lost with an earlier connection, so that EXEC must fail.
    link: Option<ConnKey>,
}

#[derive(Default)]
pub(super) struct TransactionState {
    queue: Option<Box<QueuedCommands>>,
    watches: Option<Watches>,
    /// Whether a primary has confirmed that the client's ACL user may run MULTI. This is checked
    /// first, since a denied MULTI would let the transaction's commands run individually.
    is_permitted: bool,
}

impl TransactionState {
    pub(super) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Bytes of the queued commands.
    pub(super) fn memory(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.commands.len())
    }

    /// Makes EXEC fail, if a transaction is open.
    pub(super) fn fail(&mut self) {
        self.queue.iter_mut().for_each(|queue| queue.has_failed = true);
    }

    pub(super) fn forget_permission(&mut self) {
        self.is_permitted = false;
    }

    pub(super) fn begin(&mut self, out: &mut Reply) {
        let slot = self.watches.map(|watches| watches.slot);
        (self.queue, self.is_permitted) =
            (Some(Box::new(QueuedCommands { slot, ..QueuedCommands::default() })), true);
        out.ok();
    }

    /// Makes the next EXEC fail, because the primary has had no room for a WATCH.
    pub(super) fn lose_watches(&mut self, slot: SlotId) {
        self.watches = Some(Watches { slot, link: None });
    }

    pub(super) fn watch(&mut self, slot: SlotId, link: Option<ConnKey>, out: &mut Reply) {
        let is_intact = self.watches.is_none_or(|earlier| earlier.link == link);
        self.watches = Some(Watches { slot, link: link.filter(|_| is_intact) });
        out.ok();
    }
}

impl Planner<'_> {
    /// Queues a command between MULTI and EXEC.
    pub(super) fn queue(
        &mut self,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> Result<PlanOutcome, Rejection> {
        let is_allowed = match spec.proxy_route {
            ProxyRoute::Keys | ProxyRoute::FirstSet | ProxyRoute::AnyPrimary => {
                !spec.flags.has(Flags::NO_MULTI)
            }
            _ if spec.name == "select" => args.at(1) == b"0",
            _ => matches!(spec.name, "ping" | "echo" | "unwatch"),
        };
        if !is_allowed {
            return Err(Rejection::InTransaction(spec.name));
        }
        let earlier = self.session.transaction.queue.as_ref().and_then(|queue| queue.slot);
        let slot = self.common_slot(spec, args, earlier)?;
        if let Some(queue) = &mut self.session.transaction.queue {
            if queue.commands.bytes.len() > self.max_queued_bytes {
                return Err(Rejection::Other("ERR the transaction is too large"));
            }
            put_args(&mut queue.commands, args);
            queue.has_pop |= spec.is_pop(args);
            (queue.count, queue.slot) = (queue.count + 1, slot);
        }
        Ok(self.reply(|out| out.simple("QUEUED")))
    }

    pub(super) fn plan_transaction(
        &mut self,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> Result<PlanOutcome, Rejection> {
        let state = &mut self.session.transaction;
        match spec.name {
            "multi" if state.is_permitted => {
                self.round.add_reply(self.session.identity.protocol(), |out| state.begin(out));
                Ok(PlanOutcome::Added)
            }
            "multi" => {
                let dispatch = Dispatch::to(Target::AnyPrimary);
                let dispatch = Dispatch { replies: 2, is_repeatable: true, ..dispatch };
                let merge = Merge::Session(SessionEffect::Multi.into());
                Ok(self.request(Concurrency::Exclusive, dispatch, merge, |out| {
                    put_request(out, &[b"MULTI"]);
                    put_request(out, &[b"EXEC"]);
                }))
            }
            "exec" => self.exec(),
            "watch" => self.watch(spec, args),
            "discard" if !state.is_open() => Err(Rejection::Other("ERR DISCARD without MULTI")),
            _ => {
                (state.queue, state.watches) = (None, None);
                Ok(self.reply(Reply::ok))
            }
        }
    }

    fn watch(&mut self, spec: &CommandSpec, args: &Args<'_>) -> Result<PlanOutcome, Rejection> {
        let earlier = self.session.transaction.watches.map(|watches| watches.slot);
        let slot = self.common_slot(spec, args, earlier)?.ok_or(Rejection::Arity("watch"))?;
        // UNWATCH and DISCARD leave the watches on the link, so the next first WATCH removes them.
        let replies = 1 + usize::from(earlier.is_none());
        let (target, lane) = (Target::Slot(slot), LinkKind::Private);
        let dispatch = Dispatch { lane, replies, is_repeatable: true, ..Dispatch::to(target) };
        let merge = Merge::Session(SessionEffect::Watch(slot).into());
        Ok(self.request(Concurrency::Exclusive, dispatch, merge, |out| {
            if earlier.is_none() {
                put_request(out, &[b"UNWATCH"]);
            }
            put_args(out, args);
        }))
    }

    fn exec(&mut self) -> Result<PlanOutcome, Rejection> {
        let state = &self.session.transaction;
        let queue = state.queue.as_ref().ok_or(Rejection::Other("ERR EXEC without MULTI"))?;
        let concurrency = match (state.watches, queue.slot) {
            (Some(_), _) => Concurrency::Exclusive,
            (None, Some(_)) => Concurrency::Keyed,
            (None, None) => Concurrency::Keyless,
        };
        if !self.join(concurrency) {
            return Ok(PlanOutcome::Deferred);
        }
        let state = &mut self.session.transaction;
        let (queue, watches) = (state.queue.take().unwrap_or_default(), state.watches.take());
        if queue.has_failed {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return Err(Rejection::Other(text));
        }
        let lane = match watches.map(|watches| watches.link) {
            None => LinkKind::Shared,
            Some(Some(link)) => LinkKind::Watched(link),
            Some(None) => return Ok(self.reply(Reply::null_array)),
        };
        let target = queue.slot.map_or(Target::Set(0), Target::Slot);
        let dispatch = Dispatch {
            target,
            lane,
            replies: queue.count + 2,
            is_repeatable: false,
            is_script: false,
            is_pop: queue.has_pop,
        };
        Ok(self.request(concurrency, dispatch, Merge::Exec, |out| {
            put_request(out, &[b"MULTI"]);
            out.bytes.extend_from_slice(&queue.commands.bytes);
            put_request(out, &[b"EXEC"]);
        }))
    }
}

//! Reports multi-shard operations to `corelane tap`, with the commands of their transactions and
//! scripts.
//!
//! Participants execute only parts of commands, so the coordinator reports them. It times the
//! operation as a whole, and reports the commands within it without a duration.

#![forbid(unsafe_code)]

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;

use super::key_browser::MAX_KEY_BYTES;
use super::tapping::{FinishedCall, error_code, first_key};
use super::{Args, CommandSpec, Shard, resolve};
use crate::multi_shard::Outcome;
use crate::reply::{Mark, Reply};
use crate::session::Session;
use crate::time::{Nanos, Now};

/// Maximum number of unreported commands of an operation's scripts. They are reported at each step
/// of the operation, and a script pauses long before it has made this many calls. So the limit is
/// reached only after the last tap has ended.
const MAX_SCRIPT_CALLS: usize = 16_384;

/// The name and the start of the first key of a command.
#[derive(Debug)]
struct TappedCommand {
    spec: &'static CommandSpec,
    key: Option<Box<[u8]>>,
}

impl TappedCommand {
    fn of(spec: &'static CommandSpec, args: &Args<'_>) -> Self {
        let key = first_key(spec, args).map(|key| key[..key.len().min(MAX_KEY_BYTES)].into());
        Self { spec, key }
    }

    fn finished<'a>(
        &'a self,
        client: Option<SocketAddr>,
        error: Option<&'a [u8]>,
    ) -> FinishedCall<'a> {
        let (spec, key) = (self.spec, self.key.as_deref());
        FinishedCall { spec, key, client, queued: Nanos(0), took: Nanos(0), error }
    }
}

#[derive(Debug)]
struct ScriptCall {
    command: TappedCommand,
    error_code: Option<String>,
}

/// The finished commands of an operation's scripts that have not been reported to the taps yet.
#[derive(Clone, Debug, Default)]
pub struct ScriptCalls(Rc<RefCell<Vec<ScriptCall>>>);

impl ScriptCalls {
    /// Records a command that a script has called, and its reply.
    pub(crate) fn record(&self, spec: &'static CommandSpec, args: &Args<'_>, reply: &Reply) {
        let mut calls = self.0.borrow_mut();
        if calls.len() < MAX_SCRIPT_CALLS {
            let error_code = reply.error_since(Mark::START).map(error_code);
            calls.push(ScriptCall { command: TappedCommand::of(spec, args), error_code });
        }
    }
}

/// The commands of a multi-shard operation that began while a tap was active.
#[derive(Debug)]
pub struct OperationTap {
    command: TappedCommand,
    client: Option<SocketAddr>,
    began: Nanos,
    /// The commands of a transaction that a tap selects, each with its index in the transaction.
    transaction: Vec<(usize, TappedCommand)>,
    script_calls: ScriptCalls,
}

impl OperationTap {
    /// Records the command that starts an operation, and for EXEC the queued commands of
    /// `session`. Returns `None` if no tap is active.
    #[inline]
    pub fn start(
        shard: &Shard,
        session: &Session,
        (spec, args): (&'static CommandSpec, &Args<'_>),
        now: Now,
    ) -> Option<Box<Self>> {
        shard.taps.is_active().then(|| Self::new(shard, session, (spec, args), now))
    }

    #[cold]
    fn new(
        shard: &Shard,
        session: &Session,
        (spec, args): (&'static CommandSpec, &Args<'_>),
        now: Now,
    ) -> Box<Self> {
        let queue = session.transaction.iter().flat_map(|transaction| &transaction.queue);
        let selected = queue.enumerate().filter_map(|(index, (spec, args))| {
            let args = args.as_args();
            shard.is_tapped(spec, &args).then(|| (index, TappedCommand::of(spec, &args)))
        });
        Box::new(Self {
            command: TappedCommand::of(resolve(spec, args), args),
            client: session.peer,
            began: now.mono,
            transaction: selected.collect(),
            script_calls: ScriptCalls::default(),
        })
    }

    /// The list to which the operation's scripts add their commands.
    pub fn script_calls(&self) -> &ScriptCalls {
        &self.script_calls
    }

    /// Reports the commands that the operation's scripts have finished since the last report.
    pub fn report_script_calls(&self, shard: &mut Shard, now: Now) {
        for ScriptCall { command, error_code } in self.script_calls.0.take() {
            let error = error_code.as_ref().map(String::as_bytes);
            shard.tap_call(&command.finished(self.client, error), now);
        }
    }

    /// Reports the commands of a transaction that has run, and then the operation's own command.
    pub fn finish(&self, shard: &mut Shard, outcome: &Outcome, ended: Nanos, now: Now) {
        let Outcome { reply, broken, failed, .. } = outcome;
        let error = reply.error_since(Mark::START);
        if !broken && error.is_none() {
            for (index, command) in &self.transaction {
                let position = failed.binary_search_by_key(index, |(index, _)| *index).ok();
                let error = position.and_then(|position| reply.error_since(failed[position].1));
                shard.tap_call(&command.finished(self.client, error), now);
            }
        }
        let call = self.command.finished(self.client, error);
        shard.tap_call(&FinishedCall { took: ended.since(self.began), ..call }, now);
    }
}

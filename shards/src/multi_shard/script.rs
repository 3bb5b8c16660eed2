//! Runs a script that may touch keys of several shards.
//!
//! The script runs on its client's shard. Each command that it calls is split into per-shard
//! sub-commands, and the script resumes with the merged reply. The hash slots of the declared keys,
//! or all slots, stay locked throughout. So the script is atomic, and its changes form one journal
//! batch.

#![forbid(unsafe_code)]

use std::rc::Rc;
use std::sync::Arc;

use base::room::{Reservation, STEP_BYTES};
use store::journal::Records;

use crate::command::{
    Args, CommandError, CommandSpec, FEW_ARGS, OwnedArgs, ScriptCalls, select_of, unknown_script,
};
use crate::reply::{Protocol, Recipient, Reply};
use crate::script::{Caller, Limits, Pool, Script, ScriptRequest, ScriptRun};
use crate::slot::slot_of;
use crate::stripes::StripeSet;
use crate::time::Nanos;

use super::split::{Merge, OpCommand, Parts, Splitter};
use super::staged::StageOutcome;
use super::sub_command::{SubCommand, SubReply, Work, missing_reply};
use super::{ScriptContext, merge};

/// A call whose script is looked up just before it runs, because other commands of its transaction
/// may load, replace or remove that script.
#[derive(Debug)]
struct DeferredCall {
    spec: &'static CommandSpec,
    args: OwnedArgs,
    limits: Limits,
    started: Nanos,
    caller: Option<Caller>,
    pool: Rc<Pool>,
}

/// A script that runs as part of a multi-shard operation.
#[derive(Debug)]
pub(super) struct ScriptOp {
    run: Option<ScriptRun>,
    /// Stands in for `run` until the script has been looked up.
    deferred: Option<Box<DeferredCall>>,
    /// Splits the commands that the script calls into per-shard sub-commands.
    splitter: Splitter<'static>,
    /// The slots that this node serves.
    served: StripeSet,
    /// The command that the script has called and is waiting for.
    call: Option<OpCommand>,
    /// The room for the long arguments of `call`, until another shard has stored them.
    call_room: Reservation,
    /// Whether the script has ended.
    done: bool,
    /// The list of the script's commands for `corelane tap`, if a tap is active.
    tapped_calls: Option<ScriptCalls>,
}

impl ScriptOp {
    pub(super) fn new(
        mut run: ScriptRun,
        splitter: Splitter<'static>,
        context: &ScriptContext<'_>,
    ) -> Self {
        run.counts_errors = true;
        Self { run: Some(run), ..Self::without_script(splitter, context) }
    }

    /// Plans a [`DeferredCall`]. The operation must lock all slots.
    pub(super) fn deferred(
        (spec, args): (&'static CommandSpec, &Args<'_>),
        limits: Limits,
        splitter: Splitter<'static>,
        context: &ScriptContext<'_>,
    ) -> Self {
        let (caller, pool) = (context.caller.cloned(), context.scripts.pool.clone());
        let call = DeferredCall {
            spec,
            args: args.to_owned(),
            limits,
            started: context.started,
            caller,
            pool,
        };
        Self { deferred: Some(Box::new(call)), ..Self::without_script(splitter, context) }
    }

    fn without_script(splitter: Splitter<'static>, context: &ScriptContext<'_>) -> Self {
        let (served, tapped_calls) = (context.served, context.tapped_calls.cloned());
        Self {
            run: None,
            deferred: None,
            splitter,
            served,
            call: None,
            call_room: Reservation::default(),
            done: false,
            tapped_calls,
        }
    }

    /// Builds a no-op sub-command for this shard, whose completion resumes the script: in the next
    /// event loop iteration if `turn` is set, or else immediately.
    fn pause(&self, turn: bool) -> Parts {
        self.on_own_shard(Work::Pause(turn))
    }

    fn on_own_shard(&self, work: Work) -> Parts {
        vec![(self.splitter.subscriber.shard, SubCommand::new(self.splitter.db, work))]
    }

    pub(super) fn start(&mut self) -> Parts {
        if let Some(call) = &self.deferred {
            // The lookup needs a call of valid length, but no keys or arguments.
            return self
                .on_own_shard(Work::FindScript(call.spec, call.args.as_args().pick(&[0, 1, 2])));
        }
        self.go_on().unwrap_or_else(|| self.pause(false))
    }

    /// Accounts for the `records` that the script's operation has collected so far.
    pub(super) fn note_records(&mut self, records: &mut Records) {
        let Some(run) = &mut self.run else { return };

        run.growth.recorded_bytes = records.len();
        if run.is_replicated() {
            records.reserve_replica_copies();
        }
    }

    /// Passes the shards' replies to the command that the script is waiting for, and resumes the
    /// script once that command is complete.
    pub(super) fn resume(&mut self, mut replies: Vec<SubReply>, random: u64) -> StageOutcome {
        if self.run.is_none() {
            return match (self.deferred.take(), replies.pop()) {
                (Some(call), Some(SubReply::Script(script))) => self.start_deferred(*call, script),
                // The deferred call has run entirely on one shard.
                (_, Some(SubReply::Reply(reply))) => StageOutcome::Reply(reply),
                _ => StageOutcome::Reply(missing_reply(self.protocol())),
            };
        }
        if let Some(mut call) = self.call.take() {
            let protocol = self.protocol();
            let parts = call.resume(replies, protocol, random);
            if !parts.is_empty() {
                self.call = Some(call);
                return StageOutcome::Parts(self.speaking(parts));
            }
            self.call_room = Reservation::default();

            let spec = call.spec();
            let reply = match call {
                OpCommand::Done(_, reply) => reply,
                _ => missing_reply(protocol),
            };
            self.reply(reply);
            self.record_call(spec);
        }
        match self.go_on() {
            Some(parts) => StageOutcome::Parts(parts),
            None => StageOutcome::Reply(self.finish()),
        }
    }

    /// Starts a deferred call with the `script` that [`Work::FindScript`] has found.
    fn start_deferred(&mut self, call: DeferredCall, script: Option<Arc<Script>>) -> StageOutcome {
        let DeferredCall { spec, args, limits, started, caller, pool } = call;
        let script = match script.map_or_else(|| unknown_script(spec, &args.as_args()), Ok) {
            Ok(script) => script,
            Err(error) => return StageOutcome::Failed(error),
        };
        // Only this operation can apply the ACL rules of a `caller`.
        if caller.is_none()
            && let Some(home) = self.splitter.home_of_script(&script, spec, &args.as_args())
        {
            let mut part = SubCommand::new(limits.db, Work::Command(spec, args));
            part.protocol = limits.protocol;
            return StageOutcome::Parts(vec![(home, part)]);
        }
        match ScriptRun::new(&pool, script, &args.as_args(), limits, started) {
            Ok(mut run) => {
                (run.caller, run.counts_errors) = (caller, true);
                self.run = Some(run);
                StageOutcome::Parts(self.start())
            }
            Err(error) => StageOutcome::Failed(error),
        }
    }

    fn protocol(&mut self) -> Protocol {
        self.run.as_mut().map_or(Protocol::Resp2, ScriptRun::protocol)
    }

    /// Makes the script the recipient of the sub-commands `parts`. Its RESP version may differ from the
    /// client's.
    fn speaking(&mut self, mut parts: Parts) -> Parts {
        let protocol = self.protocol();
        let recipient = self.run.as_ref().map_or(Recipient::Script, ScriptRun::recipient);

        for (_, part) in &mut parts {
            part.protocol = protocol;
            part.recipient = recipient;
        }
        parts
    }

    fn reply(&mut self, mut reply: Reply) {
        if let Some(run) = &mut self.run {
            reply.recipient = run.recipient();
            reply.flatten_if_room();
            run.reply().append(reply);
        }
    }

    /// Records the script's pending command, whose reply is complete, for the statistics and for
    /// `corelane tap`.
    fn record_call(&mut self, spec: &'static CommandSpec) {
        let Some(run) = &mut self.run else { return };
        run.count_call(spec);

        if let Some(calls) = &self.tapped_calls {
            let (args, reply) = run.command();
            calls.record(spec, &args.as_args(), reply);
        }
    }

    fn finish(&mut self) -> Reply {
        let mut reply = Reply::default();
        if let Some(run) = self.run.take() {
            run.finish(&mut reply);
        }
        reply
    }

    /// Runs the script until it calls a command that must be sent to a shard, and returns the
    /// sub-commands. Returns `None` when the script has ended.
    fn go_on(&mut self) -> Option<Parts> {
        while !self.done {
            match self.run.as_mut()?.advance() {
                ScriptRequest::Done => self.done = true,
                ScriptRequest::Pause => return Some(self.pause(true)),
                ScriptRequest::Command(spec) => {
                    if let Some(parts) = self.begin(spec) {
                        return Some(self.speaking(parts));
                    }
                    self.record_call(spec);
                }
            }
        }
        None
    }

    /// Starts the command that the script has called. Returns `None` if it was answered
    /// immediately.
    fn begin(&mut self, spec: &'static CommandSpec) -> Option<Parts> {
        let args = self.run.as_mut()?.command().0.as_args().to_owned();
        let args = args.as_args();
        if let Some(db) = select_of(spec, &args, self.splitter.databases) {
            self.splitter.db = db;
            self.run.as_mut()?.db = db;
            self.run.as_mut()?.reply().ok();
            return None;
        }
        let (served, port) = (self.served, self.splitter.port);
        let is_local = |slot| served.contains(slot) && port.is_none_or(|port| port.contains(slot));
        if !spec.keys.of(&args).all(|n| is_local(slot_of(args.at(n)))) {
            let reason = "ERR Script attempted to access a non local key in a cluster node";
            self.run.as_mut()?.reply().error(CommandError::Text(reason).text().as_bytes());
            return None;
        }
        let mut call = match self.splitter.split(spec, &args) {
            // A keyless command can run on any shard, so it runs here.
            OpCommand::Local(spec, args) => {
                let here = self.splitter.subscriber.shard;
                let part = SubCommand::new(self.splitter.db, Work::Command(spec, args));
                OpCommand::Split(spec, vec![(here, part)], Merge::One)
            }
            call => call,
        };
        let parts = call.start();
        if parts.is_empty() {
            let reply = match call {
                OpCommand::Done(_, reply) => reply,
                _ => merge::all(Vec::new()),
            };
            self.reply(reply);
            return None;
        }

        // A command with more arguments asks for its room itself.
        if args.len() <= FEW_ARGS && args.inline_bytes() >= STEP_BYTES {
            self.call_room = Reservation::from_claim();
        }
        self.call = Some(call);
        Some(parts)
    }
}

//! One execution of a script, and the checks on the commands that it calls.
//!
//! The rules and error messages follow Valkey's (script.c). Executing those commands is left to the
//! caller.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use base::room;
use store::number;

use super::engine::{Engine, Event, NO_MEMORY, SLICE_NS};
use super::growth::ScriptGrowth;
use super::text::{Script, ScriptFlags};
use super::{Caller, Pool};
use crate::command::{
    Args, CommandError, CommandSpec, Flags, OwnedArgs, lookup, resolve, unknown_subcommand,
};
use crate::ids::DbId;
use crate::reply::{Protocol, Recipient, Reply};
use crate::session::ServerMode;
use crate::time::Nanos;

/// The client and server state that constrains a script run.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The client's protocol version.
    pub protocol: Protocol,
    /// The client's selected database.
    pub db: DbId,
    /// The server mode that the client sees: standalone or cluster.
    pub mode: ServerMode,
    /// Whether writes are forbidden (EVAL_RO).
    pub read_only: bool,
    /// Whether used memory exceeds `maxmemory`.
    pub no_room: bool,
    /// Whether a command such as LMOVE may run despite `no_room`.
    pub allows_moves: bool,
    /// The error reply for writes, while the node rejects them.
    pub no_writes: Option<&'static str>,
    /// Bytes that the script may allocate.
    pub max_memory: usize,
    /// Bytes that the roomiest replica has left for the script's writes, which it gets as one message.
    pub replica_room: usize,
    /// Whether the script's writes are copied for replicas.
    pub is_replicated: bool,
}

/// State of a running script that SCRIPT KILL and FUNCTION STATS access.
#[derive(Debug, Default)]
pub struct RunControl {
    /// Set at the script's first write, after which it cannot be killed.
    pub has_written: Cell<bool>,
    /// Set to abort the script when it next resumes.
    pub killed: Cell<bool>,
    /// For a function: the FCALL command and its start time.
    pub function: Option<(OwnedArgs, Nanos)>,
}

/// A request from a running script to the code that drives it.
#[derive(Clone, Copy, Debug)]
pub enum ScriptRequest {
    /// Execute [`ScriptRun::command`], and write the reply to the buffer that it returns.
    Command(&'static CommandSpec),
    /// Let other clients run, then call [`ScriptRun::advance`] again.
    Pause,
    /// The script has ended; call [`ScriptRun::finish`].
    Done,
}

impl PartialEq for ScriptRequest {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Command(one), Self::Command(other)) => std::ptr::eq(*one, *other),
            (Self::Pause, Self::Pause) | (Self::Done, Self::Done) => true,
            _ => false,
        }
    }
}

/// The arguments of a script call, held until the script starts running.
#[derive(Debug)]
struct Call {
    /// The script's `KEYS`, followed by its `ARGV`.
    args: OwnedArgs,
    keys: usize,
}

/// One execution of a script, driven by [`ScriptRun::advance`].
#[derive(Debug)]
pub struct ScriptRun {
    /// The script's invocation, kept until the first `advance` so that a script holds no Lua state
    /// while it waits for locks.
    unstarted: Option<Call>,
    /// The reply of a script for which no Lua state could be created.
    start_error: Option<CommandError>,
    /// The Lua state. Returned to the pool on drop.
    engine: Option<Engine>,
    pool: Rc<Pool>,
    control: Rc<RunControl>,
    flags: ScriptFlags,
    limits: Limits,
    script: Arc<Script>,
    /// The database that the script has selected.
    pub db: DbId,
    /// Whether the script has called a command and has not been resumed since.
    has_called: bool,
    /// Whether this run must count the errors of the script's commands for `INFO errorstats`
    /// itself, because the shards that execute those commands do not.
    pub(crate) counts_errors: bool,
    /// The script's client, if ACL rules restrict it or MONITOR or tracking observes its commands.
    pub(crate) caller: Option<Caller>,
    /// The memory that the script's writes have added.
    pub(crate) growth: ScriptGrowth,
    /// The number of write commands that the script has called.
    writes: u32,
}

const KILLED: &str = "Script killed by user with SCRIPT KILL.";
const FUNCTION_KILLED: &str = "Script killed by user with FUNCTION KILL.";

/// Parses and validates the `numkeys` argument of EVAL.
///
/// # Errors
/// Fails if it is not an integer, is negative, or exceeds the number of arguments.
pub fn check_key_count(args: &Args<'_>) -> Result<usize, CommandError> {
    let count = number::integer(args.at(2)).ok_or(CommandError::NotInteger)?;
    if count > args.len() as i64 - 3 {
        return Err(CommandError::Text("ERR Number of keys can't be greater than number of args"));
    }
    usize::try_from(count).map_err(|_| CommandError::Text("ERR Number of keys can't be negative"))
}

/// Parses and validates the `numkeys` argument of FCALL.
pub(crate) fn check_function_key_count(args: &Args<'_>) -> Result<usize, CommandError> {
    number::integer(args.at(2)).ok_or(CommandError::Text("ERR Bad number of keys provided"))?;
    check_key_count(args)
}

/// Checks that the script's declared flags allow it to start.
fn check(flags: ScriptFlags, limits: &Limits) -> Result<(), CommandError> {
    if !flags.declared {
        return Ok(());
    }
    if flags.no_cluster && limits.mode == ServerMode::Cluster {
        let reason = "ERR Can not run script on cluster, 'no-cluster' flag is set.";
        return Err(CommandError::Text(reason));
    }
    if flags.no_writes {
        return Ok(());
    }
    if let Some(reason) = limits.no_writes {
        return Err(CommandError::Text(reason));
    }
    if limits.read_only {
        let reason = "ERR Can not execute a script with write flag using *_ro command.";
        return Err(CommandError::Text(reason));
    }
    if limits.no_room && !flags.allow_oom {
        return Err(CommandError::Text(
            "OOM allow-oom flag is not set on the script, can not run it when used memory > \
             'maxmemory'",
        ));
    }
    Ok(())
}

impl ScriptRun {
    pub(crate) fn new(
        pool: &Rc<Pool>,
        script: Arc<Script>,
        args: &Args<'_>,
        limits: Limits,
        now: Nanos,
    ) -> Result<Self, CommandError> {
        let function = script.library.is_some().then(|| (args.to_owned(), now));
        let keys = if function.is_some() {
            check_function_key_count(args)?
        } else {
            check_key_count(args)?
        };
        check(script.flags, &limits)?;
        let flags = script.flags;
        let mut copy = pool.spare_args.take().unwrap_or_else(|| OwnedArgs::with_room_for(args, 3));
        args.from(3).for_each(|arg| copy.push(arg));
        let control = Rc::new(RunControl { function, ..RunControl::default() });
        let (pool, db) = (pool.clone(), limits.db);
        let (engine, has_called, counts_errors) = (None, false, false);
        Ok(Self {
            unstarted: Some(Call { args: copy, keys }),
            start_error: None,
            engine,
            pool,
            control,
            flags,
            limits,
            script,
            db,
            has_called,
            counts_errors,
            caller: None,
            growth: ScriptGrowth::default(),
            writes: 0,
        })
    }

    fn start(&mut self, Call { mut args, keys }: Call) -> Result<(), CommandError> {
        let engine = self.engine.insert(self.pool.take()?);
        engine.begin(self.script.clone(), (&mut args, keys), self.limits.protocol);
        engine.exchange().max_memory = self.limits.max_memory;
        args.clear();
        self.pool.spare_args.replace(Some(args));
        self.pool.running.borrow_mut().push(self.control.clone());
        Ok(())
    }

    /// The script or function that runs.
    pub(crate) fn script(&self) -> &Script {
        &self.script
    }

    fn is_read_only(&self) -> bool {
        self.limits.read_only || self.flags.no_writes
    }

    /// Whether the script's writes are copied for replicas.
    pub(crate) fn is_replicated(&self) -> bool {
        self.limits.is_replicated
    }

    /// Whether the script has called a write command.
    pub fn has_written(&self) -> bool {
        self.control.has_written.get()
    }

    /// The script as the reader of its commands' replies.
    pub(crate) fn recipient(&self) -> Recipient {
        if self.has_written() { Recipient::WritingScript } else { Recipient::Script }
    }

    /// Aborts the script when it next resumes, even if it has written.
    pub fn abort(&mut self, reason: &'static str) {
        if let Some(engine) = &mut self.engine {
            engine.exchange().killed = Some(reason);
        }
    }

    /// Runs the script until it calls a command, yields or ends. A command that the script may not
    /// call is answered with an error without returning to the caller.
    pub fn advance(&mut self) -> ScriptRequest {
        if let Some(call) = self.unstarted.take() {
            self.start_error = self.start(call).err();
        }
        if std::mem::take(&mut self.has_called)
            && let Some(engine) = &mut self.engine
            && engine.exchange().reply.bytes.starts_with(b"-")
        {
            self.handle_failed_call();
        }
        loop {
            let Some(engine) = &mut self.engine else { return ScriptRequest::Done };
            if self.control.killed.get() {
                engine.exchange().killed =
                    Some(if self.control.function.is_some() { FUNCTION_KILLED } else { KILLED });
            }
            match engine.resume() {
                Event::Pause => {
                    base::spend(SLICE_NS);
                    return ScriptRequest::Pause;
                }
                Event::Idle => return ScriptRequest::Done,
                Event::Check => {
                    let exchange = engine.exchange();
                    let (args, db) = (exchange.call.as_args(), self.db);
                    let spec = lookup(args.at(0)).map(|spec| resolve(spec, &args));
                    let denial = self
                        .caller
                        .as_ref()
                        .zip(spec)
                        .and_then(|(it, spec)| it.denial(spec, &args, db));
                    exchange.is_allowed = denial.is_none();
                }
                Event::Call => match self.permitted() {
                    Ok(spec) => {
                        self.prepare_answer();
                        self.has_called = true;
                        return ScriptRequest::Command(spec);
                    }
                    Err(reason) => {
                        self.prepare_answer();
                        self.reply().error(reason.as_bytes());
                        if let Some(engine) = &mut self.engine {
                            engine.exchange().note_error(reason.as_bytes());
                        }
                    }
                },
            }
        }
    }

    #[cold]
    fn handle_failed_call(&mut self) {
        let Some(engine) = &mut self.engine else { return };
        let exchange = engine.exchange();
        let text = exchange.reply.bytes[1..].trim_ascii_end().to_vec();

        // `-OOM` would tell the client that nothing has been written.
        if text == CommandError::NO_ROOM.as_bytes() {
            exchange.has_lacked_room = true;

            let call = exchange.call.as_args();
            let is_write = lookup(call.at(0)).is_some_and(|spec| spec.flags.has(Flags::WRITE));
            if self.writes > u32::from(is_write) {
                exchange.reply.clear();
                exchange.reply.error(format!("ERR {NO_MEMORY}").as_bytes());
            }
        }

        if self.counts_errors {
            exchange.note_error(&text);
        }
    }

    fn prepare_answer(&mut self) {
        let recipient = self.recipient();

        if let Some(engine) = &mut self.engine {
            let exchange = engine.exchange();
            exchange.reply.clear();
            exchange.reply.protocol = exchange.protocol;
            exchange.reply.recipient = recipient;
        }
    }

    /// Looks up the command that the script calls, and checks that it is allowed.
    fn permitted(&mut self) -> Result<&'static CommandSpec, String> {
        let read_only = self.is_read_only();
        let limits = self.limits;
        let recipient = self.recipient();
        let allow_oom = self.flags.declared && self.flags.allow_oom;
        let Some(engine) = &mut self.engine else { return Err("ERR no script runs".into()) };
        let args = engine.exchange().call.as_args();
        let spec = lookup(args.at(0)).map(|spec| resolve(spec, &args));
        let Some(spec) = spec else {
            // Clients compare this reply with Valkey's, so only the log names the command.
            self.pool.unknown_commands.borrow_mut().note(args.at(0));
            return Err("ERR Unknown command called from script".into());
        };
        if spec.flags.has(Flags::CONTAINER) && args.len() > 1 {
            return Err(unknown_subcommand(spec, args.at(1)));
        }
        if !spec.takes(args.len()) {
            return Err("ERR Wrong number of args calling command from script".into());
        }
        if spec.flags.has(Flags::NOSCRIPT) {
            return Err("ERR This Valkey command is not allowed from script".into());
        }
        if let Some((error, event)) =
            self.caller.as_ref().and_then(|it| it.denial(spec, &args, self.db))
        {
            self.pool.events.borrow_mut().push(event);
            return Err(error);
        }
        if let Some(error) = self.caller.as_ref().and_then(|it| it.partial_result_error(spec)) {
            return Err(error);
        }
        let writes = spec.flags.has(Flags::WRITE);
        if read_only && (writes || spec.name == "publish" || spec.name == "spublish") {
            return Err("ERR Write commands are not allowed from read-only scripts.".into());
        }
        // A script that has already written is not stopped halfway.
        if !self.control.has_written.get() {
            if let Some(reason) = limits.no_writes.filter(|_| writes) {
                return Err(reason.into());
            }
            let is_allowed_move = || limits.allows_moves && spec.flags.has(Flags::MOVES);
            if limits.no_room && !allow_oom && spec.flags.has(Flags::DENYOOM) && !is_allowed_move()
            {
                return Err(CommandError::OutOfMemory.text());
            }
            // Any first write, such as a pop, commits the node to the rest of the script.
            if limits.no_room && writes && room::is_exhausted() {
                engine.exchange().has_lacked_room = true;
                return Err(CommandError::NO_ROOM.into());
            }
        }
        if !self.growth.admit(spec, &args, recipient, &limits) {
            engine.exchange().has_lacked_room = true;
            return Err(format!("ERR {NO_MEMORY}"));
        }

        self.writes = self.writes.saturating_add(writes.into());
        self.control.has_written.set(self.control.has_written.get() || writes);
        if let Some(caller) = &self.caller {
            caller.observe(spec, &args, self.db, &mut self.pool.events.borrow_mut());
        }
        Ok(spec)
    }

    /// The command that the script is calling, and the buffer for its reply.
    pub fn command(&mut self) -> (&OwnedArgs, &mut Reply) {
        let exchange = self.engine.as_mut().expect("the script is running").exchange();
        (&exchange.call, &mut exchange.reply)
    }

    /// The buffer for the reply to the pending command.
    pub fn reply(&mut self) -> &mut Reply {
        self.command().1
    }

    /// Counts the pending command, whose reply is complete, if other shards have run it in pieces.
    pub(crate) fn count_call(&mut self, spec: &'static CommandSpec) {
        let has_failed = self.reply().bytes.starts_with(b"-");
        self.pool.count_call(spec, has_failed);
    }

    /// The protocol in which the script expects replies (`redis.setresp`).
    pub fn protocol(&mut self) -> Protocol {
        self.engine.as_mut().map_or(Protocol::Resp2, |engine| engine.exchange().protocol)
    }

    /// Takes the pending `redis.log` lines, as level and message.
    pub fn take_log(&mut self) -> Vec<(u8, Vec<u8>)> {
        self.engine
            .as_mut()
            .map(|engine| std::mem::take(&mut engine.exchange().log))
            .unwrap_or_default()
    }

    /// Appends the finished script's reply to `reply`.
    pub fn finish(mut self, reply: &mut Reply) {
        if let Some(engine) = &mut self.engine {
            let exchange = engine.exchange();
            reply.take_from(&mut exchange.reply);
            self.pool.errors.borrow_mut().append(&mut exchange.errors);
        } else if let Some(error) = &self.start_error {
            reply.error(error.text().as_bytes());
        }
    }
}

impl Drop for ScriptRun {
    fn drop(&mut self) {
        let mut running = self.pool.running.borrow_mut();
        running.retain(|control| !Rc::ptr_eq(control, &self.control));
        drop(running);
        if let Some(mut engine) = self.engine.take() {
            // Unwind an unfinished script before its Lua state is reused.
            engine.exchange().killed = Some("the script was aborted");
            while !engine.is_idle() {
                engine.resume();
            }
            self.pool.put(engine);
        }
    }
}

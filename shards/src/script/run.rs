//! One run of a script: what it asks, and whether it may.
//!
//! Owns the rules for the commands of scripts, in Valkey's words (script.c). Knows neither keys nor
//! shards.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use super::engine::{Engine, Event};
use super::text::{Script, ScriptFlags};
use super::{Caller, Pool, Sha};
use crate::command::{
    Args, CommandError, CommandSpec, Flags, OwnedArgs, lookup, resolve, unknown_subcommand,
};
use crate::ids::DbId;
use crate::number;
use crate::reply::{Protocol, Reply};
use crate::session::ServerMode;
use crate::time::Nanos;

/// What holds for a script that its text does not say.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The protocol of its client.
    pub protocol: Protocol,
    /// The database that its client has selected.
    pub db: DbId,
    /// As what the node answers its client.
    pub mode: ServerMode,
    /// Whether it may write nothing (EVAL_RO).
    pub read_only: bool,
    /// Whether memory is used up.
    pub no_room: bool,
    /// Why nothing may be written, if so.
    pub no_writes: Option<&'static str>,
    /// Bytes that the script may allocate.
    pub max_memory: usize,
}

/// What others may see and do of a script that runs.
#[derive(Debug, Default)]
pub struct RunControl {
    /// Whether it has written, so that it cannot be ended any more.
    pub has_written: Cell<bool>,
    /// Whether it is to end.
    pub killed: Cell<bool>,
    /// For a function: the call of FCALL, and when it began.
    pub function: Option<(OwnedArgs, Nanos)>,
}

/// What a script asks.
#[derive(Clone, Copy, Debug)]
pub enum Asked {
    /// To run [`ScriptRun::command`] and find its reply in [`ScriptRun::answer`].
    Command(&'static CommandSpec),
    /// To let others run: it goes on when it is asked again.
    Pause,
    /// Nothing more: [`ScriptRun::finish`].
    Done,
}

impl PartialEq for Asked {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Command(one), Self::Command(other)) => std::ptr::eq(*one, *other),
            (Self::Pause, Self::Pause) | (Self::Done, Self::Done) => true,
            _ => false,
        }
    }
}

/// See the module's text.
#[derive(Debug)]
pub struct ScriptRun {
    /// In which a state is while it runs.
    engine: Option<Engine>,
    pool: Rc<Pool>,
    control: Rc<RunControl>,
    flags: ScriptFlags,
    limits: Limits,
    sha: Sha,
    /// The database that it has selected.
    pub db: DbId,
    /// Whether it has called a command and not gone on since.
    has_called: bool,
    /// Whether nobody counts the errors of commands where they run.
    pub(crate) counts_errors: bool,
    /// The client, if its commands are checked or observed.
    pub(crate) caller: Option<Caller>,
}

const KILLED: &str = "Script killed by user with SCRIPT KILL.";
const FUNCTION_KILLED: &str = "Script killed by user with FUNCTION KILL.";

/// How many keys EVAL has been given; all of them are there.
///
/// # Errors
/// When the number is none, or there are fewer.
pub fn check_key_count(args: &Args<'_>) -> Result<usize, CommandError> {
    let count = number::integer(args.at(2)).ok_or(CommandError::NotInteger)?;
    if count > args.len() as i64 - 3 {
        return Err(CommandError::Text("ERR Number of keys can't be greater than number of args"));
    }
    usize::try_from(count).map_err(|_| CommandError::Text("ERR Number of keys can't be negative"))
}

/// The same for FCALL.
pub(crate) fn check_function_key_count(args: &Args<'_>) -> Result<usize, CommandError> {
    number::integer(args.at(2)).ok_or(CommandError::Text("ERR Bad number of keys provided"))?;
    check_key_count(args)
}

/// Why a script may not begin, as it says itself.
fn check(flags: ScriptFlags, limits: &Limits) -> Result<(), CommandError> {
    if !flags.declared {
        return Ok(());
    }
    if flags.no_cluster && limits.mode == ServerMode::Cluster {
        let why = "ERR Can not run script on cluster, 'no-cluster' flag is set.";
        return Err(CommandError::Text(why));
    }
    if flags.no_writes {
        return Ok(());
    }
    if let Some(why) = limits.no_writes {
        return Err(CommandError::Text(why));
    }
    if limits.read_only {
        let why = "ERR Can not execute a script with write flag using *_ro command.";
        return Err(CommandError::Text(why));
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
    pub(super) fn new(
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
        let mut engine = pool.take()?;
        let (flags, sha) = (script.flags, script.sha);
        engine.begin(script, (args, 3, keys), limits.protocol);
        engine.exchange().max_memory = limits.max_memory;
        let control = Rc::new(RunControl { function, ..RunControl::default() });
        pool.running.borrow_mut().push(control.clone());
        let (pool, db) = (pool.clone(), limits.db);
        let (engine, has_called, counts_errors) = (Some(engine), false, false);
        Ok(Self {
            engine,
            pool,
            control,
            flags,
            limits,
            sha,
            db,
            has_called,
            counts_errors,
            caller: None,
        })
    }

    /// Its script's name.
    pub fn sha(&self) -> &Sha {
        &self.sha
    }

    /// Whether it may write nothing.
    fn is_read_only(&self) -> bool {
        self.limits.read_only || self.flags.no_writes
    }

    /// Whether it has written.
    pub fn has_written(&self) -> bool {
        self.control.has_written.get()
    }

    /// Ends it the next time that it runs, whatever it has done.
    pub fn abort(&mut self, why: &'static str) {
        if let Some(engine) = &mut self.engine {
            engine.exchange().killed = Some(why);
        }
    }

    /// Lets it run up to what it asks next. What it may not do it is told itself.
    pub fn advance(&mut self) -> Asked {
        if std::mem::take(&mut self.has_called)
            && self.counts_errors
            && let Some(engine) = &mut self.engine
        {
            let exchange = engine.exchange();
            if let Some(text) = exchange.reply.bytes.strip_prefix(b"-") {
                let text = text.trim_ascii_end().to_vec();
                exchange.note_error(text);
            }
        }
        loop {
            let Some(engine) = &mut self.engine else { return Asked::Done };
            if self.control.killed.get() {
                engine.exchange().killed =
                    Some(if self.control.function.is_some() { FUNCTION_KILLED } else { KILLED });
            }
            match engine.resume() {
                Event::Pause => return Asked::Pause,
                Event::Idle => return Asked::Done,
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
                        return Asked::Command(spec);
                    }
                    Err(why) => {
                        self.prepare_answer();
                        self.answer().error(why.as_bytes());
                        if let Some(engine) = &mut self.engine {
                            engine.exchange().note_error(why.into_bytes());
                        }
                    }
                },
            }
        }
    }

    fn prepare_answer(&mut self) {
        if let Some(engine) = &mut self.engine {
            let exchange = engine.exchange();
            exchange.reply.clear();
            exchange.reply.protocol = exchange.protocol;
        }
    }

    /// The command that it calls, if it may.
    fn permitted(&mut self) -> Result<&'static CommandSpec, String> {
        let read_only = self.is_read_only();
        let limits = self.limits;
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
        let writes = spec.flags.has(Flags::WRITE);
        if read_only && (writes || spec.name == "publish" || spec.name == "spublish") {
            return Err("ERR Write commands are not allowed from read-only scripts.".into());
        }
        // What has begun to write is not stopped in the middle.
        if !self.control.has_written.get() {
            if let Some(why) = limits.no_writes.filter(|_| writes) {
                return Err(why.into());
            }
            if limits.no_room && !allow_oom && spec.flags.has(Flags::DENYOOM) {
                return Err(CommandError::OutOfMemory.text());
            }
        }
        self.control.has_written.set(self.control.has_written.get() || writes);
        if let Some(caller) = &self.caller {
            caller.observe(spec, &args, self.db, &mut self.pool.events.borrow_mut());
        }
        Ok(spec)
    }

    /// The command that it calls, and where its reply goes.
    pub fn command(&mut self) -> (&OwnedArgs, &mut Reply) {
        let exchange = self.engine.as_mut().expect("it runs").exchange();
        (&exchange.call, &mut exchange.reply)
    }

    /// Where the reply goes that it waits for.
    pub fn answer(&mut self) -> &mut Reply {
        self.command().1
    }

    /// The protocol in which it wants replies.
    pub fn protocol(&mut self) -> Protocol {
        self.engine.as_mut().map_or(Protocol::Resp2, |engine| engine.exchange().protocol)
    }

    /// What it has to say to the operator since the last time.
    pub fn take_log(&mut self) -> Vec<(u8, Vec<u8>)> {
        self.engine
            .as_mut()
            .map(|engine| std::mem::take(&mut engine.exchange().log))
            .unwrap_or_default()
    }

    /// Its reply, once it is done.
    pub fn finish(mut self, reply: &mut Reply) {
        if let Some(engine) = &mut self.engine {
            let exchange = engine.exchange();
            reply.append_copy(&exchange.reply);
            self.pool.errors.borrow_mut().append(&mut exchange.errors);
        }
    }
}

impl Drop for ScriptRun {
    fn drop(&mut self) {
        let mut running = self.pool.running.borrow_mut();
        running.retain(|control| !Rc::ptr_eq(control, &self.control));
        drop(running);
        if let Some(mut engine) = self.engine.take() {
            // One that is dropped in the middle comes to its end first.
            engine.exchange().killed = Some("the script was given up");
            while !engine.is_idle() {
                engine.resume();
            }
            self.pool.put(engine);
        }
    }
}

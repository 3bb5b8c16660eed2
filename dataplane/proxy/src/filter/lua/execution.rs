//! Drives one run of a script in time slices, within its limits of CPU time and commands.

use std::rc::Rc;

use base::time::Nanos;
use driver::clock;

use super::calls::{Arguments, Host, Returned};
use super::runtime::Pool;
use crate::error::ProxyError;
use crate::scripting::{
    CommandFailure, CommandSender, Interpreter, ScriptDigest, ScriptEvent, ScriptFailure,
    ScriptSource, ScriptValue,
};

const MAX_COMMANDS: u32 = 64;
/// How long a request script runs before other work of the shard does.
const TIME_SLICE: Nanos = Nanos(100_000);
/// Number of time slices that a script which cannot pause has in any case. The CPU clock also counts
/// interrupts, and one of those must not end a short script.
const MIN_UNPAUSED_SLICES: u32 = 3;

/// Why a run has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum RunError {
    /// The script has raised an error, or has run out of memory.
    #[error("{}", .0.message)]
    Script(ScriptFailure),
    #[error("the script has used up its CPU time")]
    CpuTime,
    #[error("the script has called more than {MAX_COMMANDS} commands")]
    TooManyCommands,
    #[error("the script has not ended within its timeout")]
    Timeout,
    #[error("a reload has replaced the request's scripts after one had called a command")]
    Reloaded,
    #[error("there is no memory for a Lua state")]
    NoInterpreter,
    #[error("the script has called a command that its first run has not recorded")]
    NotRecorded,
    #[error(transparent)]
    Command(#[from] CommandFailure),
}

/// Why a script may call no command. The script gets it as an error reply.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum CommandDenial {
    #[error("ERR the Lua filter needs a user for redis.call")]
    NoUser,
    #[error("ERR a response script cannot wait for redis.call")]
    CannotWait,
    /// The script gets the recorded reply instead. Without one the run ends, since the script could
    /// catch an error and let the request pass.
    #[error("ERR a trial run cannot call commands")]
    Trial,
}

/// What a script may do in one call of [`Execution::resume`].
#[derive(Clone, Copy)]
pub(super) struct Allowance<'a> {
    pub(super) max_cpu_time: Nanos,
    /// Whether the script can be continued in a later turn.
    pub(super) may_pause: bool,
    /// The sender of commands, or else the error for a script that calls one.
    pub(super) commands: Result<CommandSender<'a>, CommandDenial>,
}

/// Why [`Execution::resume`] has returned without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    AwaitsReply,
    Paused,
}

/// A script that has begun. Dropping it ends the script, and returns its interpreter to the pool.
pub(super) struct Execution {
    /// `None` only while it is being dropped.
    interpreter: Option<Box<dyn Interpreter>>,
    pool: Rc<Pool>,
    digest: ScriptDigest,
    cpu: CpuMeter,
    commands: u32,
    awaits_reply: bool,
    has_ended: bool,
}

/// Measures the CPU time of a run.
///
/// The monotonic clock would blame a script for the time in which its thread was preempted, and the
/// thread's CPU clock is a system call. So the latter is read only from the script's first pause on,
/// which most scripts never reach.
#[derive(Default)]
struct CpuMeter {
    /// The CPU time in earlier slices, from the first pause on. `None` before that pause.
    used: Option<Nanos>,
    /// The thread's CPU time at the start of the measurement in this slice.
    measured_from: Option<Nanos>,
    slice_start: Nanos,
    /// The time of this slice before its measurement.
    unmeasured: Nanos,
}

impl RunError {
    pub(super) fn cause(&self) -> ProxyError {
        match self {
            Self::Timeout
            | Self::Reloaded
            | Self::NoInterpreter
            | Self::Command(CommandFailure::Unavailable) => ProxyError::LuaUnavailable,
            _ => ProxyError::LuaError,
        }
    }
}

impl CpuMeter {
    fn begin_slice(&mut self) {
        self.slice_start = clock::monotonic();
        self.measured_from = self.used.map(|_| clock::thread_cpu_time());
        self.unmeasured = Nanos(0);
    }

    /// Starts measuring, unless that has happened. `now` is the monotonic time.
    fn note_pause(&mut self, now: Nanos) {
        if self.measured_from.is_none() {
            self.measured_from = Some(clock::thread_cpu_time());
            self.unmeasured = now.since(self.slice_start);
        }
    }

    fn measured_in_slice(&self) -> Option<Nanos> {
        self.measured_from.map(|start| clock::thread_cpu_time().since(start))
    }

    fn total(&self) -> Nanos {
        self.used.unwrap_or_default().after(self.measured_in_slice().unwrap_or_default())
    }

    /// Returns the time of the slice, for the metrics.
    fn end_slice(&mut self) -> Nanos {
        let Some(measured) = self.measured_in_slice() else {
            return clock::monotonic().since(self.slice_start);
        };

        self.used = Some(self.used.unwrap_or_default().after(measured));
        self.unmeasured.after(measured)
    }
}

impl Execution {
    pub(super) fn begin(
        pool: &Rc<Pool>,
        source: &ScriptSource,
        seed: u64,
    ) -> Result<Self, RunError> {
        let mut interpreter = pool.take(source.digest).ok_or(RunError::NoInterpreter)?;
        interpreter.begin(source, seed);

        Ok(Self {
            interpreter: Some(interpreter),
            pool: pool.clone(),
            digest: source.digest,
            cpu: CpuMeter::default(),
            commands: 0,
            awaits_reply: false,
            has_ended: false,
        })
    }

    /// Runs the script until it ends, waits for a reply, or has used up a time slice. `text` is a
    /// scratch buffer.
    pub(super) fn resume(
        &mut self,
        host: &mut impl Host,
        allowance: Allowance<'_>,
        text: &mut Vec<u8>,
    ) -> Result<Step, RunError> {
        if self.awaits_reply {
            let reply = self.interpreter.as_mut().and_then(|it| it.take_reply());
            let Some(reply) = reply else { return Ok(Step::AwaitsReply) };
            self.awaits_reply = false;
            reply?;

            if let Some(log) = host.recording()
                && let Some(interpreter) = &mut self.interpreter
            {
                log.record_reply(interpreter.encoded_reply());
            }
        }

        self.cpu.begin_slice();
        let step = self.run_slice(host, allowance, text);
        self.pool.stats.lua_cpu_ns.add(self.cpu.end_slice().0);
        step
    }

    fn run_slice(
        &mut self,
        host: &mut impl Host,
        allowance: Allowance<'_>,
        text: &mut Vec<u8>,
    ) -> Result<Step, RunError> {
        let interpreter = self.interpreter.as_deref_mut().ok_or(RunError::NoInterpreter)?;
        let mut slice_end = self.cpu.slice_start.after(TIME_SLICE);
        let mut ended_slices = 0;

        loop {
            match interpreter.resume() {
                ScriptEvent::Function(function) => {
                    text.clear();
                    match host.call(function, Arguments(&*interpreter), text) {
                        Ok(Returned::Exit) => return Ok(Step::Done),
                        Ok(Returned::Nil) => interpreter.set_result(ScriptValue::Nil),
                        Ok(Returned::Integer(n)) => interpreter.set_result(ScriptValue::Integer(n)),
                        Ok(Returned::Text) => interpreter.set_result(ScriptValue::Text(text)),
                        Err(error) => {
                            let message = format!("{}: {error}", function.name());
                            interpreter.set_result(ScriptValue::Error(&message));
                        }
                    }
                }
                ScriptEvent::Command => match allowance.commands {
                    Ok(_) if self.commands == MAX_COMMANDS => {
                        return Err(RunError::TooManyCommands);
                    }
                    Ok(sender) => {
                        if let Some(log) = host.recording() {
                            log.record_command(Arguments(&*interpreter));
                        }

                        interpreter.send_command(sender);
                        self.commands += 1;
                        self.awaits_reply = true;
                        return Ok(Step::AwaitsReply);
                    }
                    Err(CommandDenial::Trial) => {
                        let reply = host.replay(Arguments(&*interpreter));
                        interpreter
                            .set_result(ScriptValue::Encoded(reply.ok_or(RunError::NotRecorded)?));
                    }
                    Err(denial) => interpreter.set_result(ScriptValue::Error(&denial.to_string())),
                },
                ScriptEvent::Pause => {
                    let now = clock::monotonic();
                    self.cpu.note_pause(now);
                    if now < slice_end {
                        continue;
                    }

                    ended_slices += 1;
                    let may_fail = allowance.may_pause || ended_slices >= MIN_UNPAUSED_SLICES;
                    if may_fail && self.cpu.total() >= allowance.max_cpu_time {
                        return Err(RunError::CpuTime);
                    }
                    if allowance.may_pause {
                        return Ok(Step::Paused);
                    }
                    slice_end = now.after(TIME_SLICE);
                }
                ScriptEvent::Done => return Ok(Step::Done),
                ScriptEvent::Failed => return Err(RunError::Script(interpreter.failure())),
            }
        }
    }

    /// Ends a run that has succeeded.
    pub(super) fn finish(mut self) {
        self.has_ended = true;
        self.pool.stats.lua_ok.add(1);
    }

    /// Ends a trial run, which no metric of runs counts.
    pub(super) fn discard(mut self) {
        self.has_ended = true;
    }

    /// Ends a run that has failed, and returns the line that it has reached, or 0.
    pub(super) fn fail(mut self) -> u32 {
        self.has_ended = true;
        self.interpreter.as_mut().map_or(0, |interpreter| {
            interpreter.stop();
            interpreter.failure().line
        })
    }
}

impl Drop for Execution {
    fn drop(&mut self) {
        if !self.has_ended {
            self.pool.stats.lua_aborted.add(1);
        }
        if let Some(mut interpreter) = self.interpreter.take() {
            interpreter.stop();
            self.pool.put(interpreter, self.digest);
        }
    }
}

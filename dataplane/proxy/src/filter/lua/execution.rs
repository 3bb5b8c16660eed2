//! Drives one run of a script in time slices, within its limits of CPU time and commands. The
//! interpreter enforces those of steps and memory.

use std::rc::Rc;

use base::quota;
use base::time::Nanos;
use driver::clock;
use store::culprit::{self, Culprit};

use super::calls::{Arguments, Host, Returned};
use super::replay::Replayed;
use super::runtime::Pool;
use crate::error::ProxyError;
use crate::heavy::Visit;
use crate::scripting::{
    CommandFailure, CommandSender, Interpreter, ScriptDigest, ScriptEvent, ScriptFailure,
    ScriptLimits, ScriptSource, ScriptValue,
};

const MAX_COMMANDS: u32 = 64;
/// The longest that a request script runs before other work of the shard does.
const TIME_SLICE: Nanos = Nanos(100_000);
/// The CPU time that a run has for each of its steps, and in addition to that. A step takes a few
/// nanoseconds, so this only ends scripts whose work is not counted.
const CPU_TIME_PER_STEP: Nanos = Nanos(250);
const MIN_CPU_TIME: Nanos = Nanos(100 * Nanos::MILLISECOND.0);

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
}

/// What a script may do in one call of [`Execution::resume`].
#[derive(Clone, Copy)]
pub(super) struct Allowance<'a> {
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
    /// The script has used up a time slice, which has lasted this long.
    Paused(Nanos),
}

/// A script that has begun. Dropping it ends the script, and returns its interpreter to the pool.
pub(super) struct Execution {
    /// `None` only while it is being dropped.
    interpreter: Option<Box<dyn Interpreter>>,
    pool: Rc<Pool>,
    digest: ScriptDigest,
    cpu: CpuMeter,
    max_cpu_time: Nanos,
    commands: u32,
    awaits_reply: bool,
    /// Whether dropping the run adds to the metric of aborted runs.
    counts_as_aborted: bool,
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
    /// Whether a command has found the cache unavailable.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self, Self::Command(CommandFailure::Unavailable))
    }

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

    /// Starts measuring, unless that has happened.
    fn note_pause(&mut self) {
        if self.measured_from.is_none() {
            self.measured_from = Some(clock::thread_cpu_time());
            self.unmeasured = clock::monotonic().since(self.slice_start);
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
        limits: ScriptLimits,
    ) -> Result<Self, RunError> {
        let mut interpreter = pool.take(source.digest).ok_or(RunError::NoInterpreter)?;
        interpreter.begin(source, seed, limits);

        Ok(Self {
            interpreter: Some(interpreter),
            pool: pool.clone(),
            digest: source.digest,
            cpu: CpuMeter::default(),
            max_cpu_time: MIN_CPU_TIME.after(Nanos(limits.max_steps * CPU_TIME_PER_STEP.0)),
            commands: 0,
            awaits_reply: false,
            counts_as_aborted: true,
        })
    }

    /// The error of a run whose timeout has expired.
    pub(super) fn timeout_error(&self, fails_open: bool) -> RunError {
        if fails_open && self.awaits_reply {
            CommandFailure::Unavailable.into()
        } else {
            RunError::Timeout
        }
    }

    /// Runs the script until it ends, waits for a reply, or has used up a time slice. `text` is a
    /// scratch buffer, and `rule` names the script in stall reports.
    pub(super) fn resume(
        &mut self,
        rule: &str,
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
        let took = self.cpu.end_slice();

        self.pool.stats.lua_cpu_ns.add(took.0);
        culprit::blame(took, || Some(Culprit::new(format_args!("{rule}"))));
        step
    }

    fn run_slice(
        &mut self,
        host: &mut impl Host,
        allowance: Allowance<'_>,
        text: &mut Vec<u8>,
    ) -> Result<Step, RunError> {
        let interpreter = self.interpreter.as_deref_mut().ok_or(RunError::NoInterpreter)?;
        let mut visit = Visit::new();
        let mut slice_start = quota::now();

        loop {
            match interpreter.resume() {
                ScriptEvent::Function(function) => {
                    text.clear();
                    let result = host.call(function, Arguments(&*interpreter), text);
                    if !matches!(result, Ok(Returned::Text)) {
                        interpreter.charge_bytes(text.len());
                    }

                    match result {
                        Ok(Returned::Part(part)) => {
                            interpreter.set_result(ScriptValue::Text(&text[part]));
                        }
                        Ok(Returned::Exit) => return Ok(Step::Done),
                        Ok(Returned::Nil) => interpreter.set_result(ScriptValue::Nil),
                        Ok(Returned::Integer(n)) => interpreter.set_result(ScriptValue::Integer(n)),
                        Ok(Returned::Text) => interpreter.set_result(ScriptValue::Text(text)),
                        Ok(Returned::Table(table)) => {
                            interpreter.set_result(ScriptValue::Table(&table));
                        }
                        Err(error) => {
                            let message = format!("{}: {error}", function.name());
                            interpreter.set_result(ScriptValue::Error(&message));
                        }
                    }
                }
                ScriptEvent::Command(kind) => {
                    let sender = match allowance.commands {
                        Ok(sender) => sender,
                        Err(denial) => {
                            interpreter.set_result(ScriptValue::Error(&denial.to_string()));
                            continue;
                        }
                    };
                    if self.commands == MAX_COMMANDS {
                        return Err(RunError::TooManyCommands);
                    }
                    self.commands += 1;

                    match host.replay(Arguments(&*interpreter), kind) {
                        Replayed::Reply(reply) => {
                            interpreter.set_result(ScriptValue::Encoded(reply));
                            continue;
                        }
                        Replayed::Unavailable => return Err(CommandFailure::Unavailable.into()),
                        Replayed::Missing => return Err(RunError::NotRecorded),
                        Replayed::Execute => {}
                    }

                    if let Some(log) = host.recording() {
                        log.record_command(Arguments(&*interpreter));
                    }
                    interpreter.send_command(sender);
                    self.awaits_reply = true;
                    return Ok(Step::AwaitsReply);
                }
                ScriptEvent::Pause => {
                    self.cpu.note_pause();

                    let now = quota::now();
                    let took = now.since(slice_start);
                    if took < TIME_SLICE && !(allowance.may_pause && visit.is_over()) {
                        continue;
                    }

                    if self.cpu.total() >= self.max_cpu_time {
                        return Err(RunError::CpuTime);
                    }
                    if allowance.may_pause {
                        return Ok(Step::Paused(took));
                    }
                    slice_start = now;
                }
                ScriptEvent::Done => return Ok(Step::Done),
                ScriptEvent::Failed => return Err(RunError::Script(interpreter.failure())),
            }
        }
    }

    /// Ends a run that has succeeded.
    pub(super) fn finish(mut self) {
        self.counts_as_aborted = false;
        self.pool.stats.lua_ok.add(1);
    }

    /// Leaves a trial run out of the metrics of runs.
    pub(super) fn uncounted(mut self) -> Self {
        self.counts_as_aborted = false;
        self
    }

    /// Ends a run that has failed, and returns the line that it has reached, or 0.
    pub(super) fn fail(mut self) -> u32 {
        self.counts_as_aborted = false;
        self.interpreter.as_mut().map_or(0, |interpreter| {
            interpreter.stop();
            interpreter.failure().line
        })
    }
}

impl Drop for Execution {
    fn drop(&mut self) {
        if self.counts_as_aborted {
            self.pool.stats.lua_aborted.add(1);
        }
        if let Some(mut interpreter) = self.interpreter.take() {
            interpreter.stop();
            self.pool.put(interpreter, self.digest);
        }
    }
}

//! A shard's interpreters, the requests whose scripts wait, and the reports of their errors.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use base::time::Nanos;
use driver::Driver;
use driver::telemetry::ProxyStats;
use routing::config::template::Variable;
use store::tap::printable;

use super::calls::CallError;
use super::execution::RunError;
use super::log::LogBudget;
use super::outage::Outage;
use super::slices::SliceQueue;
use crate::error::{ErrorCounts, ProxyError};
use crate::exchange::{ExchangeId, Wait, Wakeup};
use crate::filtering::FilterRuntime;
use crate::phases::Resume;
use crate::scripting::{Interpreter, InterpreterFactory, ScriptDigest, ScriptSource, ScriptWaiter};
use crate::{Context, HttpProxy};

/// Maximum number of a shard's scripts that have begun and not ended. Further requests queue.
const MAX_WAITING: usize = 256;
/// Runs of each script that may begin beyond [`MAX_WAITING`], so that the held commands of one script
/// stop no other.
const RESERVED_RUNS: usize = 32;
/// Maximum number of a shard's scripts that have begun and not ended, with the reserved runs.
const MAX_WAITING_WITH_RESERVE: usize = 2 * MAX_WAITING;
/// Interpreters that request scripts may create per event loop iteration. Further requests queue.
const CREATED_PER_TURN: usize = 4;
/// Number of scripts that begin before their commands run. Each waiting script holds an interpreter,
/// and only a few of those stay in the CPU's caches.
const SCRIPTS_PER_GROUP: usize = 4;
/// Number of idle interpreters that are never freed.
const MIN_IDLE: usize = 4;
/// Maximum number of unused interpreters that one sweep frees.
const FREED_PER_SWEEP: usize = 8;
/// Maximum number of parsed names of variables. The cache is cleared when it is full.
const MAX_VARIABLE_NAMES: usize = 1_024;
const MAX_VARIABLE_NAME_BYTES: usize = 256;

/// The interpreters of one shard.
pub(super) struct Pool {
    factory: InterpreterFactory,
    idle: RefCell<Vec<Box<dyn Interpreter>>>,
    /// The lowest number of idle interpreters since the last sweep.
    unused: Cell<usize>,
    in_use: Cell<usize>,
    /// The digest of each script that has interpreters, and their number.
    runs_by_script: RefCell<Vec<(ScriptDigest, usize)>>,
    /// The number of interpreters created since the queue was last served.
    created: Cell<usize>,
    pub(super) stats: Arc<ProxyStats>,
}

/// The variables that scripts have asked for, so that their names are parsed once.
#[derive(Default)]
pub(super) struct VariableNames(HashMap<Box<[u8]>, Variable>);

/// A run that has failed.
pub(super) struct FailedRun<'a> {
    /// The route and the rule of the filter.
    pub(super) rule: &'a str,
    /// `request` or `response`.
    pub(super) script: &'static str,
    /// The line within the script, or 0.
    pub(super) line: u32,
    pub(super) error: RunError,
}

/// The state of the Lua filter on one shard.
pub(crate) struct ScriptRuntime {
    pub(super) pool: Rc<Pool>,
    pub(super) variables: VariableNames,
    /// A scratch buffer for the results of functions.
    pub(super) text: Vec<u8>,
    /// The requests that wait for an interpreter, and their scripts.
    queue: VecDeque<(ExchangeId, ScriptDigest)>,
    /// The request that has just left `queue`.
    admitted: Option<ExchangeId>,
    pub(super) paused: SliceQueue,
    /// The counters of the proxy's errors.
    pub(super) causes: Arc<ErrorCounts>,
    /// The budget for errors in the log. The access log has all of them.
    error_lines: LogBudget,
    /// The budget of `req.log`.
    pub(super) script_lines: LogBudget,
    pub(super) outage: Outage,
    /// The total time for which this shard's long commands have kept those of scripts waiting.
    pub(super) cache_delay: Nanos,
}

impl Pool {
    pub(super) fn take(&self, digest: ScriptDigest) -> Option<Box<dyn Interpreter>> {
        let mut idle = self.idle.borrow_mut();
        let interpreter = idle.pop().or_else(|| self.create())?;

        self.unused.set(self.unused.get().min(idle.len()));
        self.set_in_use(self.in_use.get() + 1);

        let mut runs = self.runs_by_script.borrow_mut();
        match runs.iter_mut().find(|(script, _)| *script == digest) {
            Some((_, count)) => *count += 1,
            None => runs.push((digest, 1)),
        }
        Some(interpreter)
    }

    fn create(&self) -> Option<Box<dyn Interpreter>> {
        self.created.set(self.created.get() + 1);
        (self.factory)()
    }

    pub(super) fn put(&self, interpreter: Box<dyn Interpreter>, digest: ScriptDigest) {
        self.idle.borrow_mut().push(interpreter);
        self.set_in_use(self.in_use.get() - 1);

        self.runs_by_script.borrow_mut().retain_mut(|(script, count)| {
            *count -= usize::from(*script == digest);
            *count > 0
        });
    }

    fn set_in_use(&self, count: usize) {
        self.in_use.set(count);
        self.stats.lua_waiting.set(count as u64);
    }

    fn has_room(&self) -> bool {
        self.in_use.get() < MAX_WAITING
    }

    /// Whether other scripts have filled the pool, and this one has reserved runs left.
    fn has_reserve(&self, digest: &ScriptDigest) -> bool {
        let has_used_up =
            |(script, runs): &(ScriptDigest, usize)| script == digest && *runs >= RESERVED_RUNS;

        (MAX_WAITING..MAX_WAITING_WITH_RESERVE).contains(&self.in_use.get())
            && !self.runs_by_script.borrow().iter().any(has_used_up)
    }

    /// Whether this event loop iteration can provide another interpreter.
    fn can_provide(&self) -> bool {
        self.created.get() < CREATED_PER_TURN || !self.idle.borrow().is_empty()
    }
}

impl VariableNames {
    pub(super) fn get(&mut self, name: &[u8]) -> Result<&Variable, CallError> {
        let unknown = || CallError::UnknownVariable(printable(name));

        if name.len() > MAX_VARIABLE_NAME_BYTES {
            return Err(unknown());
        }
        if !self.0.contains_key(name) {
            let variable = str::from_utf8(name).ok().and_then(Variable::named);
            if self.0.len() == MAX_VARIABLE_NAMES {
                self.0.clear();
            }
            self.0.insert(name.into(), variable.ok_or_else(unknown)?);
        }
        self.0.get(name).ok_or_else(unknown)
    }
}

impl fmt::Display for FailedRun<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {} script", self.rule, self.script)?;
        if self.line > 0 {
            write!(f, ", line {}", self.line)?;
        }
        write!(f, ": {}", printable(self.error.to_string().as_bytes()))
    }
}

impl fmt::Debug for ScriptRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ScriptRuntime")
    }
}

impl ScriptRuntime {
    /// Whether a request's script may begin now. Otherwise the request joins the queue, unless it
    /// `is_queued` already.
    pub(super) fn admit(&mut self, id: ExchangeId, source: &ScriptSource, is_queued: bool) -> bool {
        let is_next = self.admitted.take_if(|admitted| *admitted == id).is_some();
        let has_room =
            self.queue.is_empty() && self.pool.has_room() || self.pool.has_reserve(&source.digest);
        if is_next || has_room && self.pool.can_provide() {
            return true;
        }

        // A queued request may have missed its turn while it waited for something else after a reload.
        if !is_queued || !self.queue.iter().any(|(queued, _)| *queued == id) {
            self.queue.push_back((id, source.digest));
        }
        self.pool.stats.lua_queued.add(u64::from(!is_queued));
        false
    }

    /// Counts and logs a failed run, and returns its description for the access log and for taps.
    #[cold]
    pub(super) fn report(&mut self, failed: &FailedRun<'_>, now: Nanos) -> String {
        match failed.error.cause() {
            ProxyError::LuaUnavailable => self.pool.stats.lua_unavailable.add(1),
            _ => self.pool.stats.lua_error.add(1),
        }

        if self.error_lines.admit(now).is_some() {
            tracing::warn!(cause = failed.error.cause().label(), "{failed}");
        }
        failed.to_string()
    }

    /// Whether a queued script can get an interpreter.
    #[inline]
    pub(crate) fn can_admit(&self) -> bool {
        !self.queue.is_empty() && self.first_with_room().is_some()
    }

    /// The position of the first queued request for whose script the pool has room.
    fn first_with_room(&self) -> Option<usize> {
        let pool = &self.pool;
        self.queue.iter().position(|(_, digest)| pool.has_room() || pool.has_reserve(digest))
    }

    /// Whether a later [`Self::sweep`] may have something to free.
    #[inline]
    pub(crate) fn has_spare(&self) -> bool {
        self.pool.idle.borrow().len() > MIN_IDLE
    }

    /// Frees some of the interpreters that no script has needed since the last call.
    pub(crate) fn sweep(&mut self) {
        let mut idle = self.pool.idle.borrow_mut();
        let spare = self.pool.unused.get().min(idle.len().saturating_sub(MIN_IDLE));

        idle.drain(..spare.min(FREED_PER_SWEEP));
        self.pool.unused.set(idle.len());
    }

    /// Takes the next queued request that can get an interpreter now.
    fn next_admitted(&mut self) -> Option<ExchangeId> {
        let position = self.first_with_room().filter(|_| self.pool.can_provide());
        self.admitted = position.and_then(|position| self.queue.remove(position)).map(|(id, _)| id);
        self.admitted
    }
}

impl FilterRuntime {
    /// Number of scripts that have begun and not ended.
    fn waiting_scripts(&self) -> usize {
        self.services.scripts.as_ref().map_or(0, |runtime| runtime.pool.in_use.get())
    }

    /// Number of scripts that wait for their next time slice.
    #[inline]
    pub(crate) fn paused_scripts(&self) -> usize {
        self.services.scripts.as_ref().map_or(0, |runtime| runtime.paused.len())
    }

    /// Takes the request whose script gets the next time slice.
    pub(crate) fn next_paused_script(&mut self) -> Option<ExchangeId> {
        self.services.scripts.as_mut()?.paused.pop()
    }
}

impl HttpProxy {
    /// Lets Lua filters run their scripts in the interpreters of `factory`.
    pub fn enable_scripts(&mut self, factory: InterpreterFactory, causes: Arc<ErrorCounts>) {
        let pool = Pool {
            factory,
            idle: RefCell::default(),
            unused: Cell::new(0),
            in_use: Cell::new(0),
            runs_by_script: RefCell::default(),
            created: Cell::new(0),
            stats: self.stats.clone(),
        };

        self.filters.services.scripts = Some(Box::new(ScriptRuntime {
            pool: Rc::new(pool),
            variables: VariableNames::default(),
            text: Vec::new(),
            queue: VecDeque::new(),
            admitted: None,
            paused: SliceQueue::default(),
            causes,
            error_lines: LogBudget::default(),
            script_lines: LogBudget::default(),
            outage: Outage::default(),
            cache_delay: Nanos(0),
        }));
    }

    /// Keeps `delay` from counting against the timeouts of scripts that call commands, because this
    /// shard has spent it on a long command.
    pub fn delay_scripts(&mut self, delay: Nanos) {
        if let Some(runtime) = &mut self.filters.services.scripts {
            runtime.cache_delay = runtime.cache_delay.after(delay);
        }
    }

    /// Schedules the script whose command has got its reply, or has failed.
    pub fn command_ended(&mut self, waiter: ScriptWaiter) {
        self.resumable.push(waiter.into(), Wakeup::Script);
    }

    /// Handles the input of clients until a group of scripts waits. Returns whether input is left, so
    /// that the group's commands should run before the next call or the proxy's turn.
    pub fn begin_script_group<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> bool {
        if self.is_config_new {
            return false;
        }

        let full = self.filters.waiting_scripts() + SCRIPTS_PER_GROUP;
        let mut arrivals = std::mem::take(&mut self.io.arrivals);
        let mut handled = 0;
        while let Some(&(key, recv_buffer)) = arrivals.get(handled)
            && self.filters.waiting_scripts() < full
        {
            self.handle_arrival(cx, key, recv_buffer);
            handled += 1;
        }

        arrivals.drain(..handled);
        self.io.arrivals = arrivals;
        !self.io.arrivals.is_empty()
    }

    /// Gives interpreters to the scripts that wait for them.
    pub(crate) fn schedule_scripts<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Some(runtime) = &mut self.filters.services.scripts else { return };
        runtime.pool.created.set(0);

        // An admitted script begins at once, since the next admission depends on the room it leaves.
        while let Some(runtime) = &mut self.filters.services.scripts
            && let Some(id) = runtime.next_admitted()
        {
            let wait = self.exchanges.peek(id).and_then(|exchange| exchange.routing.wait);
            if let Some(wait @ Wait::Script(_)) = wait {
                self.resume_request(cx, id, wait, Resume::Start);
            }
        }
    }
}

//! Asks a request script what it would decide about another path, as a policy is asked.
//!
//! A trial run has no effects: its edits and variables are dropped, and it repeats no write. A script
//! that needs another write, fails or runs long gives no answer, which counts as a denial.

use std::cell::Cell;

use routing::config::declaration::Guard;
use routing::route::aliases::Alias;

use super::edits::{RequestHost, RunStart, ScriptEdits};
use super::execution::{Allowance, Execution, RunError, Step};
use super::replay::{CallLog, CommandMatch, LogAccess, Replay};
use super::runtime::ScriptRuntime;
use super::state::{RequestScripts, Run};
use super::{Lua, digest};
use crate::error::ProxyError;
use crate::filter::FilterPlan;
use crate::policy::judged_paths::other_readings;
use crate::rule_phases::PhaseContext;
use crate::scripting::{ScriptDigest, ScriptLimits};
use crate::views::{ClientRequest, RequestTarget};

/// Maximum steps of a trial run that cannot pause. A client can choose a path that needs a dozen of
/// them.
const MAX_UNPAUSED_STEPS: u64 = 600_000;

/// Identifies a guard by a hash of its declared identity, which for a script is its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GuardId(pub(super) ScriptDigest);

impl From<Guard<'_>> for GuardId {
    fn from(guard: Guard<'_>) -> Self {
        Self(digest(guard.identity))
    }
}

/// A trial run that has begun.
pub(super) struct TrialRun {
    execution: Execution,
    scripts: RequestScripts,
    edits: ScriptEdits,
    replay: Replay,
}

/// The request of a trial run that cannot wait.
#[derive(Clone, Copy)]
struct Trial<'a> {
    lua: &'a Lua,
    request: ClientRequest<'a>,
    matching: CommandMatch,
}

impl<'a> Trial<'a> {
    /// The request as if the client had sent `path`.
    fn of_path(
        cx: &'a PhaseContext<'_>,
        lua: &'a Lua,
        path: &'a [u8],
        matching: CommandMatch,
    ) -> Self {
        let request = cx.client_request();
        let uri = RequestTarget { path, ..request.uri };

        Self { lua, request: ClientRequest { path, uri, ..request }, matching }
    }
}

/// Whether a script that begins now may get a trial run, so that its commands must be recorded.
pub(super) fn may_need_trials(cx: &PhaseContext<'_>, lua: &Lua) -> bool {
    let request = cx.client_request();
    let sent = request.uri.path;
    let has_aliases = |path: &[u8]| !Alias::of(path).is_empty();
    let is_normal =
        |path: &[u8]| http_codec::path::routable(path, &mut Vec::new()).unwrap_or(path) == path;

    has_aliases(request.path)
        || cx.routed.preserved_path().is_some()
        || sent != request.path && (has_aliases(sent) || !is_normal(sent))
        || lua.names_path && cx.plan().is_some_and(|plan| plan.derives_paths)
}

impl ScriptRuntime {
    /// Denies a request if a script of its rule has read the path, and would decide otherwise about
    /// `path`, by which the application routes it.
    pub(crate) fn judge_application_path(
        &mut self,
        cx: &PhaseContext<'_>,
        path: &[u8],
    ) -> Result<(), ProxyError> {
        let Some(scripts) = cx.exchange.holdings.scripts.get() else { return Ok(()) };
        if cx.plan().is_some_and(|plan| plan.options.is_client_path_only) {
            return Ok(());
        }

        let runs = scripts.runs.borrow();
        for run in runs.applied().filter(|run| run.edits.reads.path || run.edits.reads.uri) {
            let readings = other_readings(path, None);
            for path in readings.iter().map(Vec::as_slice).chain([path]) {
                let trial = Trial::of_path(cx, &run.filter, path, CommandMatch::Name);
                self.expect(cx, trial, run)?;
            }
        }
        Ok(())
    }

    /// Denies a request unless a guard of the rule with `plan` would let it pass with `path`.
    pub(crate) fn ask_guard(
        &mut self,
        cx: &PhaseContext<'_>,
        plan: &FilterPlan,
        guard: GuardId,
        path: &[u8],
        matching: CommandMatch,
    ) -> Result<(), ProxyError> {
        let lua = plan.lua_filters().find(|lua| lua.request_digest() == Some(&guard.0));
        let trial = Trial::of_path(cx, lua.ok_or(ProxyError::Denied)?, path, matching);

        // The request's own rule may have the same guard, whose replies then stand for this one's.
        let runs = trial.request.scripts.map(|scripts| scripts.runs.borrow());
        let is_same_guard = |run: &&Run| {
            run.filter.has_same_request_script(trial.lua) && run.filter.user == trial.lua.user
        };
        let own_run = runs.as_ref().and_then(|runs| runs.applied().find(is_same_guard));

        let edits = if let Some(run) = own_run {
            self.run_trial(cx, trial, &run.edits.start, &run.log)
        } else {
            let mut start = RunStart::default();
            if let Some(scripts) = trial.request.scripts {
                scripts.copy_vars(&mut start.vars);
            }
            self.run_trial(cx, trial, &start, &CallLog::default())
        };
        edits?.lets_pass().then_some(()).ok_or(ProxyError::Denied)
    }

    /// Denies a request unless the trial sends it where the real run does.
    #[cold]
    fn expect(
        &mut self,
        cx: &PhaseContext<'_>,
        trial: Trial<'_>,
        run: &Run,
    ) -> Result<(), ProxyError> {
        let edits = self.run_trial(cx, trial, &run.edits.start, &run.log)?;
        edits.has_same_course(&run.edits).then_some(()).ok_or(ProxyError::Denied)
    }

    /// The edits of a trial run that ends at once.
    fn run_trial(
        &mut self,
        cx: &PhaseContext<'_>,
        trial: Trial<'_>,
        start: &RunStart,
        log: &CallLog,
    ) -> Result<ScriptEdits, ProxyError> {
        let Trial { lua, request, matching } = trial;
        let max_steps = lua.request_limits.max_steps.min(MAX_UNPAUSED_STEPS);
        let limits = ScriptLimits { max_steps, ..lua.request_limits };
        let commands = lua.sender(cx.routed.incoming.id, cx.now.mono);

        let mut run = self.begin_trial(lua, start, matching, limits)?;
        let allowance = Allowance { may_pause: false, commands };
        let outcome = self.resume_trial(cx, &mut run, lua, request, log, allowance);
        run.conclude(lua, log, outcome)
    }

    pub(super) fn begin_trial(
        &self,
        lua: &Lua,
        start: &RunStart,
        matching: CommandMatch,
        limits: ScriptLimits,
    ) -> Result<TrialRun, ProxyError> {
        let source = lua.request.as_ref().ok_or(ProxyError::Denied)?;
        let execution = Execution::begin(&self.pool, source, start.seed, limits);

        Ok(TrialRun {
            execution: execution.map_err(|error| error.cause())?.uncounted(),
            scripts: RequestScripts::with_vars(start.vars.clone()),
            edits: ScriptEdits::default(),
            replay: Replay::new(matching),
        })
    }

    /// Continues a trial run for `request`. `log` is that of the real run.
    pub(super) fn resume_trial(
        &mut self,
        cx: &PhaseContext<'_>,
        trial: &mut TrialRun,
        lua: &Lua,
        request: ClientRequest<'_>,
        log: &CallLog,
        allowance: Allowance<'_>,
    ) -> Result<Step, RunError> {
        let deviation = request.scripts.map(|scripts| &scripts.deviation);
        trial.replay.deviation = deviation.and_then(Cell::get);

        let first_path = &log.signatures.path[..];
        let mut host = RequestHost {
            request: ClientRequest { scripts: Some(&trial.scripts), ..request },
            exact_path: if first_path.is_empty() { cx.routed.path } else { first_path },
            body: cx.exchange.whole_body().filter(|_| lua.reads_body),
            scripts: &trial.scripts,
            edits: &mut trial.edits,
            log: LogAccess::Replay(log, &mut trial.replay),
            variables: &mut self.variables,
            lines: None,
            skips_commands: false,
            lua,
            now: cx.now,
        };

        let outcome = trial.execution.resume(&lua.rule, &mut host, allowance, &mut self.text);
        self.release_text();

        if let Some(deviation) = deviation {
            deviation.set(trial.replay.deviation);
        }
        outcome
    }
}

impl TrialRun {
    pub(super) fn timeout_error(&self, lua: &Lua) -> RunError {
        self.execution.timeout_error(lua.fails_open)
    }

    /// The edits of a run whose last step has had this `outcome`, or else the error for its request.
    pub(super) fn conclude(
        self,
        lua: &Lua,
        log: &CallLog,
        outcome: Result<Step, RunError>,
    ) -> Result<ScriptEdits, ProxyError> {
        match outcome {
            Ok(Step::Done) => Ok(self.edits),
            Ok(Step::Paused | Step::AwaitsReply) => Err(ProxyError::Denied),
            Err(error) if error.is_outage() && log.has_met_outage => Ok(self.edits),
            Err(error) => {
                tracing::debug!("{}: a second run for another path has failed: {error}", lua.rule);
                let is_temporary = error.cause() == ProxyError::LuaUnavailable;
                Err(if is_temporary { ProxyError::LuaUnavailable } else { ProxyError::Denied })
            }
        }
    }
}

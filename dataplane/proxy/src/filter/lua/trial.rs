//! Asks a request script what it would decide about another path, as a policy is asked.
//!
//! A trial run has no effects: its edits and variables are dropped, and its commands get the replies
//! of the real run. A script that needs another command, fails or runs long gives no answer, which
//! counts as a denial.

use base::time::Nanos;
use routing::config::declaration::Guard;
use routing::route::aliases::Alias;

use super::edits::{RequestHost, RunStart, ScriptEdits};
use super::execution::{Allowance, CommandDenial, Execution, Step};
use super::replay::{CallLog, CommandMatch, LogAccess, Replay};
use super::runtime::ScriptRuntime;
use super::state::{RequestScripts, Run};
use super::{Lua, digest};
use crate::error::ProxyError;
use crate::filter::FilterPlan;
use crate::policy::judged_paths::other_readings;
use crate::rule_phases::PhaseContext;
use crate::scripting::ScriptDigest;
use crate::views::{ClientRequest, RequestTarget};

/// CPU time of one trial run. It is less than that of a real run, since a trial cannot pause, and a
/// client can choose a path that needs a dozen of them.
const MAX_CPU_TIME: Nanos = Nanos::MILLISECOND;

/// Identifies a guard by a hash of its declared identity, which for a script is its digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GuardId(pub(super) ScriptDigest);

impl From<Guard<'_>> for GuardId {
    fn from(guard: Guard<'_>) -> Self {
        Self(digest(guard.identity))
    }
}

/// The request of a trial run.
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
    /// Denies a request if its script has read the path, and would decide otherwise about a path to
    /// which a backend may resolve it.
    pub(super) fn judge_readings(
        &mut self,
        cx: &PhaseContext<'_>,
        run: &Run,
    ) -> Result<(), ProxyError> {
        let reads = run.edits.reads;
        if !(reads.path || reads.uri) || run.edits.response_headers().is_some() {
            return Ok(());
        }

        let request = cx.client_request();
        let lua = &*run.filter;
        let matching = CommandMatch::Exact;
        if reads.path {
            for path in &other_readings(request.path, cx.routed.preserved_path()) {
                let request = ClientRequest { path, ..request };
                self.expect(cx, Trial { lua, request, matching }, run)?;
            }
        }

        if reads.uri {
            let sent = request.uri.path;
            let mut scratch = Vec::new();
            let normal = http_codec::path::routable(sent, &mut scratch).unwrap_or(sent);
            let spelling = (normal != sent).then_some(sent);

            let readings = other_readings(normal, spelling);
            for path in readings.iter().map(Vec::as_slice).chain(spelling.and(Some(normal))) {
                let uri = RequestTarget { path, ..request.uri };
                let request = ClientRequest { uri, ..request };
                self.expect(cx, Trial { lua, request, matching }, run)?;
            }
        }
        Ok(())
    }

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
        edits.filter(ScriptEdits::lets_pass).map(drop).ok_or(ProxyError::Denied)
    }

    /// Denies a request unless the trial sends it where the real run does.
    #[cold]
    fn expect(
        &mut self,
        cx: &PhaseContext<'_>,
        trial: Trial<'_>,
        run: &Run,
    ) -> Result<(), ProxyError> {
        let edits = self
            .run_trial(cx, trial, &run.edits.start, &run.log)
            .filter(|edits| edits.has_same_course(&run.edits));
        edits.map(drop).ok_or(ProxyError::Denied)
    }

    /// The edits of a trial run, if it has ended.
    fn run_trial(
        &mut self,
        cx: &PhaseContext<'_>,
        trial: Trial<'_>,
        start: &RunStart,
        log: &CallLog,
    ) -> Option<ScriptEdits> {
        let Trial { lua, request, matching } = trial;
        let scripts = RequestScripts::with_vars(start.vars.clone());
        let mut edits = ScriptEdits::default();
        let mut host = RequestHost {
            request: ClientRequest { scripts: Some(&scripts), ..request },
            body: cx.exchange.whole_body().filter(|_| lua.reads_body),
            scripts: &scripts,
            edits: &mut edits,
            log: LogAccess::Replay(Replay::new(log, matching)),
            variables: &mut self.variables,
            may_reroute: lua.may_reroute,
            now: cx.now,
        };
        let denial = if lua.user.is_some() { CommandDenial::Trial } else { CommandDenial::NoUser };
        let allowance =
            Allowance { max_cpu_time: MAX_CPU_TIME, may_pause: false, commands: Err(denial) };

        let mut execution = Execution::begin(&self.pool, lua.request.as_ref()?, start.seed).ok()?;
        let step = execution.resume(&mut host, allowance, &mut self.text);
        execution.discard();
        self.release_text();

        if let Err(error) = &step {
            tracing::debug!("{}: a second run for another path has failed: {error}", lua.rule);
        }
        matches!(step, Ok(Step::Done)).then_some(edits)
    }
}

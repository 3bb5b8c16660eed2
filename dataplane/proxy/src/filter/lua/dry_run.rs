//! The Lua filter in a dry run: asks a script about another path, and carries its variables to the
//! next filter.
//!
//! A script that has run for the request is only run again if its result can differ.

use std::fmt;
use std::task::Poll;

use base::time::Nanos;

use super::Lua;
use super::edits::{RunStart, ScriptEdits};
use super::replay::{CallLog, CommandMatch};
use super::state::{RequestScripts, Run};
use super::trial::{TrialError, TrialRun};
use crate::filter::{FilterState, Services, Verdict};
use crate::policy::dry_run::PathKind;
use crate::rule_phases::PhaseContext;
use crate::views::ClientRequest;

/// Maximum number of trial runs in the dry runs of one delivery. The clock stands still while a shard
/// works, so the deadline alone would not bound them.
const MAX_TRIALS: usize = 256;

/// The scripts of the dry runs of one delivery.
#[derive(Default)]
pub(crate) struct DryScripts {
    /// The variables, once they may differ from those of the real request.
    vars: Option<Box<RequestScripts>>,
    waiting: Option<Box<WaitingTrial>>,
    budget: TrialBudget,
}

/// The time and the number of trial runs that the dry runs of one delivery share.
#[derive(Default)]
struct TrialBudget {
    /// When the first trial run has begun. The timeouts of all trial runs count from then.
    started: Option<Nanos>,
    trials: usize,
}

struct WaitingTrial {
    trial: TrialRun,
    deadline: Nanos,
}

/// The rule of a script, as seen from the real request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScriptRule {
    Current,
    /// A rule that the request has left.
    Earlier,
    Other,
}

/// A script that a dry run has reached.
pub(crate) struct ScriptCase<'a> {
    pub(crate) lua: &'a Lua,
    /// The request of the dry run, with the scripts of the real one.
    pub(crate) request: ClientRequest<'a>,
    pub(crate) kind: PathKind,
    pub(crate) place: ScriptRule,
    /// Whether the script has already changed the path, and must not do so again.
    pub(crate) has_built_path: bool,
    /// Whether a response below 400 refuses nothing, as for the path without its last slash.
    pub(crate) may_respond: bool,
}

/// The result of a script in a dry run.
pub(crate) enum ScriptEnd {
    /// The edits have been applied, with this verdict.
    Applied(Verdict),
    /// The script responds, fails, or takes a course that counts as a denial.
    Refused,
    /// The script cannot decide without a command that a dry run may not send.
    Undecided,
    /// The dry run continues when the script can, at the latest at this time.
    Waits(Nanos),
    /// The script could not run.
    Unavailable,
}

impl fmt::Debug for DryScripts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DryScripts")
    }
}

impl TrialBudget {
    /// Counts a trial run, and returns its deadline. `None` if the budget is used up.
    fn take(&mut self, timeout: Nanos, now: Nanos) -> Option<Nanos> {
        let deadline = self.started.get_or_insert(now).after(timeout);
        self.trials += 1;

        (self.trials <= MAX_TRIALS && now < deadline).then_some(deadline)
    }
}

impl DryScripts {
    /// Prepares the next dry run, which shares its deadline and its trial runs with the earlier ones.
    pub(crate) fn begin_walk(&mut self) {
        self.vars = None;
        self.waiting = None;
    }

    /// The variables of the dry run, if they are not those of the real request.
    pub(crate) fn vars(&self) -> Option<&RequestScripts> {
        self.vars.as_deref()
    }

    /// Begins or continues the run of a script, and applies its edits to `state`.
    pub(crate) fn run(
        &mut self,
        cx: &PhaseContext<'_>,
        case: &ScriptCase<'_>,
        state: &mut FilterState,
        services: &mut Services,
    ) -> ScriptEnd {
        let lua = case.lua;
        if lua.request.is_none() {
            return ScriptEnd::Applied(Verdict::Continue);
        }

        let runs = case.request.scripts.map(|scripts| scripts.runs.borrow());
        let real = runs.as_ref().and_then(|runs| runs.of_script(lua));
        if let Some(run) = real.filter(|run| self.waiting.is_none() && self.can_reuse(case, run)) {
            return case.apply(&run.edits, state, services);
        }

        let trial = match self.run_trial(cx, case, real, services) {
            Ok(trial) => trial,
            Err(end) => return end,
        };

        if let Some(status @ ..400) = trial.edits.response_status().filter(|_| case.may_respond) {
            return ScriptEnd::Applied(Verdict::Respond(status, None));
        }

        let is_new_to_request = case.place == ScriptRule::Other
            && !runs.as_ref().is_some_and(|runs| runs.has_left_with(lua));
        let is_allowed = match real {
            Some(run) if case.needs_same_course() => trial.edits.has_same_course(&run.edits),
            _ => !is_new_to_request || trial.edits.lets_pass(),
        };
        if !is_allowed {
            return ScriptEnd::Refused;
        }

        let end = case.apply(&trial.edits, state, services);
        if trial.edits.has_set_vars || real.is_some_and(|run| run.edits.has_set_vars) {
            self.vars = Some(Box::new(trial.scripts));
        }
        end
    }

    /// Whether the edits of the real run stand for those of the dry run.
    fn can_reuse(&self, case: &ScriptCase<'_>, run: &Run) -> bool {
        let ScriptEdits { reads, has_set_vars, start, .. } = &run.edits;
        let ClientRequest { path, uri, .. } = case.request;
        let first = &run.log.signatures;

        // The script has taken the same course for this reading, and no later filter sees the rest.
        let is_judged_reading = case.kind == PathKind::Reading
            && !has_set_vars
            && !run.edits.sets_path()
            && run.readings.has_passed_path(path);

        self.vars.as_ref().is_none_or(|vars| vars.has_vars(&start.vars) && !has_set_vars)
            && (!reads.path || path == first.path || is_judged_reading)
            && (!reads.uri || uri.path == first.uri_path)
    }

    /// Begins or continues a trial run, and returns it once it has ended.
    fn run_trial(
        &mut self,
        cx: &PhaseContext<'_>,
        case: &ScriptCase<'_>,
        real: Option<&Run>,
        services: &mut Services,
    ) -> Result<TrialRun, ScriptEnd> {
        let lua = case.lua;
        let runtime = services.scripts.as_deref_mut().ok_or(ScriptEnd::Refused)?;

        let WaitingTrial { mut trial, deadline } = match self.waiting.take() {
            Some(waiting) => *waiting,
            None => {
                let deadline = self.budget.take(lua.timeout, cx.now.mono);
                let deadline = deadline.ok_or(ScriptEnd::Unavailable)?;

                let trial = runtime.begin_trial(lua, self.start(case, real), case.matching());
                let trial = trial.map_err(|_| ScriptEnd::Unavailable)?;
                WaitingTrial { trial, deadline }
            }
        };

        let empty_log = CallLog::default();
        let log = real.map_or(&empty_log, |run| &run.log);
        let outcome = runtime.poll_trial(cx, &mut trial, lua, case.request, log, deadline);
        let Poll::Ready(result) = outcome else {
            self.waiting = Some(Box::new(WaitingTrial { trial, deadline }));
            return Err(ScriptEnd::Waits(deadline));
        };

        match result {
            Ok(()) => Ok(trial),
            // A script need not be able to change a path twice.
            Err(TrialError::Failed) if case.has_built_path => Err(ScriptEnd::Undecided),
            Err(TrialError::Failed) => Err(ScriptEnd::Refused),
            Err(TrialError::NeedsCommand) => Err(ScriptEnd::Undecided),
            Err(TrialError::Unavailable) => Err(ScriptEnd::Unavailable),
        }
    }

    /// The state in which a trial run begins.
    fn start(&self, case: &ScriptCase<'_>, real: Option<&Run>) -> RunStart {
        let mut start = real.map(|run| run.edits.start.clone()).unwrap_or_default();

        let of_request = case.request.scripts.filter(|_| real.is_none());
        if let Some(scripts) = self.vars().or(of_request) {
            scripts.copy_vars(&mut start.vars);
        }
        start
    }
}

impl ScriptCase<'_> {
    /// Whether the script must treat the path like the real one, since the backend gets that one with
    /// the real edits.
    fn needs_same_course(&self) -> bool {
        match self.kind {
            PathKind::Reading => true,
            PathKind::Application => self.place == ScriptRule::Current,
            PathKind::Built => false,
        }
    }

    fn matching(&self) -> CommandMatch {
        match (self.kind, self.place) {
            (PathKind::Application, _) => CommandMatch::Name,
            (PathKind::Built, ScriptRule::Other) => CommandMatch::Strict,
            (PathKind::Built, _) => CommandMatch::Rewritten,
            (PathKind::Reading, _) => CommandMatch::Harmless,
        }
    }

    fn apply(
        &self,
        edits: &ScriptEdits,
        state: &mut FilterState,
        services: &mut Services,
    ) -> ScriptEnd {
        if edits.response_headers().is_some() {
            return ScriptEnd::Refused;
        }
        if self.has_built_path {
            return ScriptEnd::Applied(Verdict::Continue);
        }

        match edits.apply(&self.request, state, &mut services.scratch) {
            Verdict::Fail(_) => ScriptEnd::Refused,
            verdict => ScriptEnd::Applied(verdict),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dry_runs_of_a_delivery_share_their_deadline_and_their_trials() {
        let timeout = Nanos(100);
        let mut scripts = DryScripts::default();
        let mut take_in_new_walk = |now| {
            scripts.begin_walk();
            scripts.budget.take(timeout, Nanos(now))
        };

        assert_eq!(take_in_new_walk(1_000), Some(Nanos(1_100)));
        assert_eq!(take_in_new_walk(1_099), Some(Nanos(1_100)));
        assert_eq!(take_in_new_walk(1_100), None);

        let mut budget = TrialBudget::default();
        assert_eq!(std::iter::from_fn(|| budget.take(timeout, Nanos(0))).count(), MAX_TRIALS);
    }
}

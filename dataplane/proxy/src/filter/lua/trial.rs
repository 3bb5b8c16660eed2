//! Asks a request script what it would decide about another path, as a policy is asked.
//!
//! A trial run has no effects: the request gets none of its edits and variables, and it repeats no
//! write. A script that needs another write or fails gives no answer, which counts as a denial.

use std::cell::Cell;
use std::task::Poll;

use base::time::Nanos;
use routing::route::aliases::Alias;

use super::Lua;
use super::edits::{RequestHost, RunStart, ScriptEdits};
use super::execution::{Allowance, Execution, RunError, Step};
use super::replay::{CallLog, CommandMatch, LogAccess, Replay};
use super::runtime::ScriptRuntime;
use super::state::RequestScripts;
use crate::error::ProxyError;
use crate::policy::named_siblings::has_sibling_extension;
use crate::rule_phases::PhaseContext;
use crate::views::ClientRequest;

/// A trial run that has begun.
pub(super) struct TrialRun {
    execution: Execution,
    /// The variables of the run.
    pub(super) scripts: RequestScripts,
    pub(super) edits: ScriptEdits,
    replay: Replay,
    /// Whether the run has waited, and so may have passed its deadline.
    has_waited: bool,
}

/// Why a trial run has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrialError {
    /// The script has raised an error or exceeded a limit, as a real run would.
    Failed,
    /// The script needs a command that a trial run may not send.
    NeedsCommand,
    /// The cache or an interpreter was not available in time.
    Unavailable,
}

impl From<RunError> for TrialError {
    fn from(error: RunError) -> Self {
        match error {
            RunError::NotRecorded => Self::NeedsCommand,
            _ if error.cause() == ProxyError::LuaUnavailable => Self::Unavailable,
            _ => Self::Failed,
        }
    }
}

impl TrialError {
    pub(super) fn cause(self) -> ProxyError {
        match self {
            Self::Failed | Self::NeedsCommand => ProxyError::Denied,
            Self::Unavailable => ProxyError::LuaUnavailable,
        }
    }
}

/// Whether a script that begins now may get a trial run, so that its calls must be recorded.
pub(super) fn may_need_trials(cx: &PhaseContext<'_>) -> bool {
    let path = cx.routed.path;
    let is_uri_ambiguous = || {
        let sent = cx.client_request().uri.path;
        let is_normal =
            || http_codec::path::routable(sent, &mut Vec::new()).unwrap_or(sent) == sent;

        sent != path && (!Alias::of(sent).is_empty() || !is_normal())
    };
    // An index file, the original of a precompressed file, or a named sibling gets a dry run.
    let may_name_other_file = || {
        path.ends_with(b"/") || has_sibling_extension(path) || !cx.served.named_siblings.is_empty()
    };

    cx.routed.is_ambiguous
        || cx.routed.is_rerouted
        || cx.routed.is_path_normalized && is_uri_ambiguous()
        || cx.plan().is_some_and(|plan| {
            plan.derives_paths || plan.may_reroute || may_name_other_file() && plan.serves_files()
        })
}

impl ScriptRuntime {
    pub(super) fn begin_trial(
        &self,
        lua: &Lua,
        start: RunStart,
        matching: CommandMatch,
    ) -> Result<TrialRun, ProxyError> {
        let source = lua.request.as_ref().ok_or(ProxyError::Denied)?;
        let execution = Execution::begin(&self.pool, source, start.seed, lua.request_limits);

        Ok(TrialRun {
            execution: execution.map_err(|error| error.cause())?.uncounted(),
            scripts: RequestScripts::with_vars(start.vars),
            edits: ScriptEdits::default(),
            replay: Replay::new(matching),
            has_waited: false,
        })
    }

    /// Continues a trial run for `request`, until its edits are those of a whole run. `log` is that of
    /// the real run.
    pub(super) fn poll_trial(
        &mut self,
        cx: &PhaseContext<'_>,
        trial: &mut TrialRun,
        lua: &Lua,
        request: ClientRequest<'_>,
        log: &CallLog,
        deadline: Nanos,
    ) -> Poll<Result<(), TrialError>> {
        let id = cx.routed.incoming.id;
        let outcome = if trial.has_waited && cx.now.mono >= deadline {
            Err(trial.execution.timeout_error(lua.fails_open))
        } else {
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

            let allowance = Allowance { may_pause: true, commands: lua.sender(id, deadline) };
            let outcome = trial.execution.resume(&lua.rule, &mut host, allowance, &mut self.text);
            self.release_text();

            if let Some(deviation) = deviation {
                deviation.set(trial.replay.deviation);
            }
            outcome
        };

        match outcome {
            Ok(Step::Done) => return Poll::Ready(Ok(())),
            Ok(Step::Paused(took)) => self.paused.push(id, took),
            Ok(Step::AwaitsReply) => {}
            Err(error) if error.is_outage() && log.has_met_outage => return Poll::Ready(Ok(())),
            Err(error) => {
                tracing::debug!("{}: a second run for another path has failed: {error}", lua.rule);
                return Poll::Ready(Err(error.into()));
            }
        }

        trial.has_waited = true;
        Poll::Pending
    }
}

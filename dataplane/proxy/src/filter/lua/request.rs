//! Runs request scripts as a step of the request's filters.

use std::sync::Arc;
use std::task::Poll;

use base::time::Nanos;
use http_codec::Framing;

use super::Lua;
use super::edits::RequestHost;
use super::execution::{Allowance, CommandDenial, Execution, RunError, Step};
use super::replay::LogAccess;
use super::runtime::{FailedRun, ScriptRuntime};
use super::state::{RequestScripts, Run, Stage};
use super::trial::may_need_trials;
use crate::error::ProxyError;
use crate::exchange::{Exchange, FOREVER, Wait};
use crate::filter::{FilterPlan, FilterState, Verdict};
use crate::filtering::FilterRuntime;
use crate::phases::Stop;
use crate::rule_phases::{PhaseContext, PhaseResult};
use crate::scripting::{CommandSender, ScriptWaiter};

/// CPU time of one run.
const MAX_CPU_TIME: Nanos = Nanos(10 * Nanos::MILLISECOND.0);
/// Capacity that the buffer for the results of functions keeps, as after `req.body()`.
const KEPT_TEXT_BYTES: usize = 64 << 10;

impl FilterRuntime {
    /// The request hook of a Lua filter. `backend` is the position of the rule's chosen backend.
    pub(crate) fn run_script(
        &mut self,
        cx: &mut PhaseContext<'_>,
        lua: &Arc<Lua>,
        plan: &FilterPlan,
        backend: Option<usize>,
        state: &mut FilterState,
    ) -> Verdict {
        let scripts = cx.exchange.holdings.scripts.share();
        let mut verdict = Verdict::Continue;

        if lua.request.is_some() {
            if lua.reads_body && cx.exchange.whole_body().is_none() {
                return Verdict::Fail(missing_body(cx, plan));
            }

            let mut runs = scripts.runs.borrow_mut();
            let Some(run) = runs.of_filter(lua, plan, cx.now.mono) else {
                let error = RunError::Reloaded;
                let failed = FailedRun { rule: &lua.rule, script: "request", line: 0, error };
                if let Some(runtime) = &mut self.services.scripts {
                    scripts.set_failure(runtime.report(&failed, cx.now.mono));
                }
                return Verdict::Fail(failed.error.cause());
            };

            match self.advance_run(cx, &scripts, run) {
                Poll::Pending => return Verdict::Script(run.deadline),
                Poll::Ready(Err(error)) => return Verdict::Fail(error),
                Poll::Ready(Ok(())) => {}
            }

            if let Some(runtime) = &mut self.services.scripts
                && let Err(error) = runtime.judge_readings(cx, run)
            {
                return Verdict::Fail(error);
            }
            run.is_applied = true;
            if run.edits.response_headers().is_none() {
                scripts.note_passed(lua);
            }

            if run.edits.has_set_vars && plan.reads_vars {
                self.prepare_again(cx, plan, backend, state);
            }
            verdict = run.edits.apply(&cx.client_request(), state, &mut self.services.scratch);
        }

        state.scripts.reach(lua, scripts, cx);
        verdict
    }

    /// Continues the script that a request waits for. This precedes all filters, so that a script
    /// ends with its old text even if a reload has changed or removed its filter.
    pub(crate) fn continue_script(&mut self, cx: &mut PhaseContext<'_>) -> PhaseResult {
        let scripts = cx.exchange.holdings.scripts.share();
        let mut runs = scripts.runs.borrow_mut();
        let Some(run) = runs.active() else { return Ok(()) };

        match self.advance_run(cx, &scripts, run) {
            Poll::Ready(result) => result.map_err(Stop::Fail),
            Poll::Pending => {
                cx.apply_timeouts();
                cx.exchange.deadlines.idle_timeout = FOREVER;
                Err(Stop::Wait(Wait::Script(run.deadline)))
            }
        }
    }

    fn advance_run(
        &mut self,
        cx: &mut PhaseContext<'_>,
        scripts: &RequestScripts,
        run: &mut Run,
    ) -> Poll<Result<(), ProxyError>> {
        if let Stage::Ended(result) = run.stage {
            return Poll::Ready(result);
        }
        let Some(runtime) = self.services.scripts.as_deref_mut() else {
            return Poll::Ready(Err(ProxyError::LuaNotAllowed));
        };

        let outcome = std::task::ready!(runtime.resume(cx, scripts, run));
        runtime.release_text();

        let result = outcome.as_ref().map_err(RunError::cause).copied();
        let execution = match std::mem::replace(&mut run.stage, Stage::Ended(result)) {
            Stage::Running(execution) => Some(execution),
            _ => None,
        };
        match outcome {
            Ok(()) => execution.into_iter().for_each(Execution::finish),
            Err(error) => {
                let line = execution.map_or(0, Execution::fail);
                let failed = FailedRun { rule: &run.filter.rule, script: "request", line, error };
                scripts.set_failure(runtime.report(&failed, cx.now.mono));
            }
        }
        Poll::Ready(result)
    }

    /// Renders the templates for the response again, since they may read the script's variables.
    fn prepare_again(
        &mut self,
        cx: &mut PhaseContext<'_>,
        plan: &FilterPlan,
        backend: Option<usize>,
        state: &mut FilterState,
    ) {
        state.response.clear();
        state.header_rules.reset();
        state.reroute.reset();
        cx.exchange.auth_cookies().for_each(|it| state.response.add_default("Set-Cookie", it));

        self.with_context(cx, (plan, state), false, |cx| {
            // These lines do not depend on variables, and must not be added twice.
            let len = cx.extra_headers.len();
            plan.chain(backend).for_each(|filter| filter.prepare(cx));
            cx.extra_headers.truncate(len);
        });
    }
}

impl ScriptRuntime {
    /// Empties the buffer for the results of functions, after a run.
    pub(super) fn release_text(&mut self) {
        self.text.clear();
        self.text.shrink_to(KEPT_TEXT_BYTES);
    }

    /// Begins or continues a run that has not ended.
    fn resume(
        &mut self,
        cx: &mut PhaseContext<'_>,
        scripts: &RequestScripts,
        run: &mut Run,
    ) -> Poll<Result<(), RunError>> {
        let id = cx.routed.incoming.id;
        let Run { filter, deadline, stage, edits, log, has_called, .. } = run;
        if cx.now.mono >= *deadline {
            return Poll::Ready(Err(RunError::Timeout));
        }

        if let (Stage::New | Stage::Queued, Some(source)) = (&*stage, &filter.request) {
            if !self.admit(id, source, matches!(stage, Stage::Queued)) {
                *stage = Stage::Queued;
                return Poll::Pending;
            }
            log.is_recording = filter.user.is_some() && may_need_trials(cx, filter);
            edits.start.seed = cx.random.next();
            scripts.copy_vars(&mut edits.start.vars);
            *stage = Stage::Running(Execution::begin(&self.pool, source, edits.start.seed)?);
        }
        let Stage::Running(execution) = stage else { return Poll::Ready(Ok(())) };

        let sender = |user| CommandSender { user, deadline: *deadline, waiter: ScriptWaiter(id) };
        let allowance = Allowance {
            max_cpu_time: MAX_CPU_TIME,
            may_pause: true,
            commands: filter.user.as_deref().map(sender).ok_or(CommandDenial::NoUser),
        };
        let mut host = RequestHost {
            request: cx.client_request(),
            body: cx.exchange.whole_body().filter(|_| filter.reads_body),
            scripts,
            edits,
            log: LogAccess::Record(log),
            variables: &mut self.variables,
            may_reroute: filter.may_reroute,
            now: cx.now,
        };

        match execution.resume(&mut host, allowance, &mut self.text)? {
            Step::Done => return Poll::Ready(Ok(())),
            Step::Paused => self.paused.push_back(id),
            Step::AwaitsReply => *has_called = true,
        }
        Poll::Pending
    }
}

impl Exchange {
    /// The request's body, if all of it is in memory.
    pub(super) fn whole_body(&self) -> Option<&[u8]> {
        let request = &self.request;
        if request.is_complete {
            // The backend of an earlier rule may have taken the body.
            let kept = self.routing.reroute.as_ref().map_or(&b""[..], |it| it.kept_body());
            return (kept.len() as u64 == request.body_bytes).then_some(kept);
        }

        let early = &request.early_body;
        (early.has_ended && request.body_bytes == 0).then_some(&early.data[..])
    }
}

/// The error for a request whose body could not be read for its script.
fn missing_body(cx: &PhaseContext<'_>, plan: &FilterPlan) -> ProxyError {
    let len = match cx.routed.incoming.head.body {
        Framing::Length(len) => len,
        _ => cx.exchange.received_body_bytes(),
    };

    match plan.options.buffering {
        Some(limits) if len > limits.max_bytes => ProxyError::BodyTooLarge,
        _ => ProxyError::LuaNoBody,
    }
}

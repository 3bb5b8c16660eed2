//! Runs request scripts as a step of the request's filters.

use std::sync::Arc;
use std::task::Poll;

use base::time::Nanos;
use http_codec::Framing;

use super::Lua;
use super::edits::RequestHost;
use super::execution::{Allowance, CommandDenial, Execution, RunError, Step};
use super::outage::FailedCommand;
use super::replay::LogAccess;
use super::runtime::{FailedRun, ScriptRuntime};
use super::state::{RequestScripts, Run, Stage};
use super::trial::may_need_trials;
use crate::error::ProxyError;
use crate::exchange::{Exchange, ExchangeId, FOREVER, Wait};
use crate::filter::{FilterPlan, FilterState, Verdict};
use crate::filtering::FilterRuntime;
use crate::phases::Stop;
use crate::rule_phases::{PhaseContext, PhaseResult};
use crate::scripting::CommandSender;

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

            if let Some(runtime) = &mut self.services.scripts {
                match runtime.judge_readings(cx, run) {
                    Poll::Pending => return Verdict::Script(run.deadline),
                    Poll::Ready(Err(error)) => return Verdict::Fail(error),
                    Poll::Ready(Ok(())) => {}
                }
            }
            run.is_applied = true;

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

        let outcome = self.advance_run(cx, &scripts, run);
        cx.exchange.set_policies_passed(matches!(outcome, Poll::Ready(Ok(()))));

        match outcome {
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
        if let Some(runtime) = &self.services.scripts {
            run.follow_cache_delay(runtime.cache_delay);
        }
        if let Stage::Ended(result) = run.stage {
            return Poll::Ready(result);
        }
        let Some(runtime) = self.services.scripts.as_deref_mut() else {
            return Poll::Ready(Err(ProxyError::LuaNotAllowed));
        };

        let outcome = std::task::ready!(runtime.resume(cx, scripts, run));
        runtime.release_text();

        run.log.has_met_outage = runtime.fails_open(run, &outcome, cx.now.mono);
        let result = if run.log.has_met_outage {
            // Trial runs may follow.
            run.deadline = cx.now.mono.after(run.filter.timeout);
            Ok(())
        } else {
            outcome.as_ref().map_err(RunError::cause).copied()
        };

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

    /// Whether `failOpen` passes the request of a run that has ended with `outcome`.
    fn fails_open(&mut self, run: &Run, outcome: &Result<(), RunError>, now: Nanos) -> bool {
        if !run.filter.fails_open {
            return false;
        }

        match (outcome, run.called_at) {
            (Ok(()), Some(_)) => {
                self.outage.end();
                false
            }
            (Err(error), Some(sent_at)) if error.is_outage() => {
                let timeout = run.filter.timeout;
                self.outage.confirm(FailedCommand { sent_at, deadline: run.deadline, timeout }, now)
            }
            // The command was skipped in a known outage.
            (Err(error), None) => error.is_outage(),
            _ => false,
        }
    }

    /// Begins or continues a run that has not ended.
    fn resume(
        &mut self,
        cx: &mut PhaseContext<'_>,
        scripts: &RequestScripts,
        run: &mut Run,
    ) -> Poll<Result<(), RunError>> {
        let id = cx.routed.incoming.id;
        let Run { filter, deadline, stage, edits, log, called_at, is_overdue, .. } = run;
        if cx.now.mono >= *deadline {
            match &*stage {
                Stage::Running(execution) => {
                    return Poll::Ready(Err(execution.timeout_error(filter.fails_open)));
                }
                // An outage fills the pool. The script must still run up to its first command.
                _ if filter.fails_open && !*is_overdue => {
                    *is_overdue = true;
                    *deadline = cx.now.mono.after(filter.timeout);
                }
                _ => return Poll::Ready(Err(RunError::Timeout)),
            }
        }

        if let (Stage::New | Stage::Queued, Some(source)) = (&*stage, &filter.request) {
            if !self.admit(id, source, matches!(stage, Stage::Queued)) {
                *stage = Stage::Queued;
                return Poll::Pending;
            }
            if may_need_trials(cx) {
                log.is_recording = filter.user.is_some();
                log.signatures.begin(&cx.client_request());
            }
            edits.start.seed = cx.random.next();
            scripts.copy_vars(&mut edits.start.vars);

            let seed = edits.start.seed;
            let execution = Execution::begin(&self.pool, source, seed, filter.request_limits)?;
            *stage = Stage::Running(execution);
        }
        let Stage::Running(execution) = stage else { return Poll::Ready(Ok(())) };

        let allowance = Allowance { may_pause: true, commands: filter.sender(id, *deadline) };
        let mut host = RequestHost {
            request: cx.client_request(),
            exact_path: cx.routed.path,
            body: cx.exchange.whole_body().filter(|_| filter.reads_body),
            scripts,
            edits,
            log: LogAccess::Record(log),
            variables: &mut self.variables,
            lines: Some(&mut self.script_lines),
            lua: filter,
            skips_commands: *is_overdue
                && called_at.is_none()
                && self.outage.is_current(filter.timeout, cx.now.mono),
            now: cx.now,
        };

        match execution.resume(&filter.rule, &mut host, allowance, &mut self.text)? {
            Step::Done => return Poll::Ready(Ok(())),
            Step::Paused(took) => self.paused.push(id, took),
            Step::AwaitsReply => *called_at = Some(cx.now.mono),
        }
        Poll::Pending
    }
}

impl Lua {
    /// The sender of the request script's commands.
    pub(super) fn sender(
        &self,
        id: ExchangeId,
        deadline: Nanos,
    ) -> Result<CommandSender<'_>, CommandDenial> {
        let user = self.user.as_deref().ok_or(CommandDenial::NoUser)?;
        Ok(CommandSender { user, deadline, waiter: id.into() })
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

//! Continues the requests of the [`ResumeQueue`](crate::exchange::ResumeQueue), and checks in debug
//! builds that no waiting request is forgotten.

#![forbid(unsafe_code)]

use driver::Driver;

use crate::auth::Authentication;
use crate::enqueue::TaskPort;
use crate::exchange::{Exchange, ExchangeId, FOREVER, Wait, Wakeup};
use crate::heavy::{Visit, cost};
use crate::phases::Resume;
use crate::{Context, HttpProxy};

impl HttpProxy {
    /// Continues the requests whose wait is over.
    #[inline]
    pub fn resume_requests<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if self.resumable.has_ready() {
            run_pass(self, cx);
        }
    }

    /// Whether a thread for files, spools, credentials or tasks has a result. This must be polled,
    /// since a result wakes the shard without an I/O event.
    #[inline(always)]
    pub fn has_thread_results(&self) -> bool {
        self.filters.services.files.has_completions()
            || self.bodies.spools.has_work()
            || self.auth.has_results()
            || self.tasks.as_ref().is_some_and(TaskPort::has_outcome)
    }
}

/// Queues the requests for which another thread has a result.
#[inline]
pub(super) fn collect_thread_results<D: Driver>(proxy: &mut HttpProxy, cx: &mut Context<'_, D>) {
    if let Some(tasks) = &mut proxy.tasks {
        tasks.deliver(&proxy.resumable);
    }
    while let Some(id) = proxy.auth.next_verified(&mut proxy.exchanges, proxy.now) {
        proxy.resumable.push(id, Wakeup::Verification);
    }
    proxy.complete_file_jobs(cx);
}

#[inline(never)]
fn run_pass<D: Driver>(proxy: &mut HttpProxy, cx: &mut Context<'_, D>) {
    let mut visit = Visit::of_queue();
    while !visit.is_over()
        && let Some((id, wakeup)) = proxy.resumable.pop()
    {
        wake(proxy, cx, id, wakeup);
    }
    proxy.resumable.end_pass();
}

/// Gives a request the result of its wait, and continues it.
pub(crate) fn wake<D: Driver>(
    proxy: &mut HttpProxy,
    cx: &mut Context<'_, D>,
    id: ExchangeId,
    wakeup: Wakeup,
) {
    base::spend(cost::REQUEST_NS);

    // Without a request that takes it, the claim is released when it is dropped.
    let claim = if let Wakeup::Cache(grant) = &wakeup { proxy.cache.claim_of(grant) } else { None };

    let Some(exchange) = proxy.exchanges.get(id) else { return };
    let Some(wait) = exchange.routing.wait.filter(|wait| wakeup.ends(*wait)) else { return };

    let resume = match wakeup {
        Wakeup::LimitChecked(reply) => Resume::LimitChecked(reply),
        Wakeup::Delay(_) => Resume::Delayed,
        Wakeup::Verification | Wakeup::Subrequest | Wakeup::Buffered | Wakeup::Script => {
            Resume::Start
        }
        Wakeup::FileLookup(lookup) => {
            if let Some(dry_runs) = exchange.holdings.dry_runs.waiting() {
                dry_runs.receive_lookup(Some(lookup));
            } else if let Some(filtering) = &mut exchange.routing.filters {
                filtering.state.files.lookup = Some(lookup);
            }
            Resume::Start
        }
        Wakeup::Cache(grant) => {
            exchange.receive_grant(grant, claim);
            Resume::Start
        }
        Wakeup::ServiceQueue(outcome) => {
            let served = proxy.served.get();
            let balancer = proxy.backends.balancer(served, &mut proxy.random, proxy.now.mono);

            match outcome.end_wait(exchange, balancer) {
                Ok(resume) => resume,
                Err(error) => {
                    exchange.routing.wait = None;
                    return proxy.respond_with_error(id, error);
                }
            }
        }
        // A submitted request never runs its phases again.
        Wakeup::Task(outcome) => {
            exchange.routing.wait = None;
            exchange.deadlines.last_progress = proxy.now.mono;
            proxy.io.buffers.put(&mut exchange.routing.held_head);

            return match exchange.conclude_task(outcome) {
                Ok(status) => proxy.respond_locally(id, Ok(status)),
                Err(error) => proxy.respond_with_error(id, error),
            };
        }
        Wakeup::Reroute => return proxy.take_planned_step(cx, id),
    };
    proxy.resume_request(cx, id, wait, resume);
}

/// Asserts that each waiting exchange is queued, has an armed timer, or is registered with what will
/// wake it. It looks at those that the turn has changed and at a few others, so its cost follows
/// the work of the turn.
pub(super) fn assert_no_wait_is_lost(proxy: &mut HttpProxy) {
    proxy.exchanges.audit_some_unchanged();

    while let Some(id) = proxy.exchanges.next_to_audit() {
        let Some(exchange) = proxy.exchanges.peek(id) else { continue };
        let Some(wait) = exchange.routing.wait else { continue };

        assert!(
            proxy.resumable.has(id) || will_be_woken(proxy, id, exchange, wait),
            "nothing will end the wait {wait:?} of {id:?} for {:?}",
            exchange.downstream,
        );
    }
}

fn will_be_woken(proxy: &HttpProxy, id: ExchangeId, exchange: &Exchange, wait: Wait) -> bool {
    let has_timer_by = |deadline| proxy.exchanges.armed_timer(id).is_some_and(|at| at <= deadline);

    match wait {
        Wait::Delay(until)
        | Wait::Backoff(until)
        | Wait::Body(until)
        | Wait::Commit(until)
        | Wait::Script(until) => has_timer_by(until),
        // The other party is a client or another thread, which the request's timeouts watch.
        Wait::LimitCheck | Wait::Cache | Wait::RlsRequest { .. } | Wait::SharedConnection(_) => {
            has_timer_by(proxy.now.mono.after(FOREVER))
        }
        Wait::ServiceQueue => proxy.pending_requests.next_poll().is_some(),
        Wait::FileLookup => proxy.filters.services.files.has_jobs(),
        Wait::Verification => proxy.auth.has_jobs(),
        Wait::Subrequest => {
            let subrequest = exchange.routing.auth.as_deref().and_then(Authentication::subrequest);
            subrequest.is_some_and(|id| proxy.exchanges.peek(id).is_some())
        }
        // These begin with their entry in the queue.
        Wait::Buffered | Wait::Reroute => false,
    }
}

//! Calls the hooks of a request's filters, and acts on their verdicts.

use std::sync::Arc;

use base::time::Nanos;
use driver::Driver;
use driver::telemetry::ProxyStats;
use http_codec::{Framing, Method, ResponseHead};

use super::HttpProxy;
use super::body_stream::{BodyStream, Source, forbids_spooling};
use super::buffering::BufferedBody;
use super::buffers::Buffers;
use super::cache::ShardCache;
use super::error::ProxyError;
use super::exchange::{Exchange, ExchangeId, FOREVER, Wait, Wakeup};
use super::files::{Completion, Files};
use super::filter::{
    Filter, FilterPlan, FilterState, Filtering, Origin, RequestContext, ResponseContext, Services,
    Verdict,
};
use super::grpc::GrpcStatus;
use super::phases::{Resume, Stop};
use super::policy::access::AccessCheck;
use super::policy::dry_run::{Delivery, FilterId};
use super::policy::limit_keys::balancing_key;
use super::reroute::{ACCEL_REDIRECT, FinalResponse, Trail};
use super::rule_phases::PhaseContext;
use crate::Context;

/// How often a shard frees the unused resources of its filters: static file cache entries, open
/// files and compression encoders.
const SWEEP_INTERVAL: Nanos = Nanos::SECOND;
/// Maximum number of per-request filter states ([`Filtering`]) that are pooled to reuse their
/// buffers.
const MAX_SPARE: usize = 256;

/// Why the request filters have stopped without ending the request.
pub(super) enum FilterPause {
    /// All filters have passed.
    Done,
    /// A filter has rewritten the request to this path and query, which the policies must allow before
    /// the next filter runs. The buffer goes back with [`Filtering::return_target`].
    Rewritten(Vec<u8>),
    /// A filter has chosen a file, and continues once the pending dry runs have passed.
    FileChosen(Delivery),
}

/// The per-shard state of the filters.
#[derive(Debug)]
pub(super) struct FilterRuntime {
    pub(super) services: Services,
    #[expect(clippy::vec_box, reason = "exchanges hold the boxes, which are reused")]
    spare: Vec<Box<Filtering>>,
    /// The plan of a rerouted request whose rule has none, since its response may inherit headers.
    empty_plan: Arc<FilterPlan>,
    /// When unused filter resources are next released. `None` while none are held.
    pub(super) next_sweep: Option<Nanos>,
}

impl FilterRuntime {
    pub(super) fn new(files: Files) -> Self {
        Self {
            services: Services::new(files),
            spare: Vec::new(),
            empty_plan: Arc::default(),
            next_sweep: None,
        }
    }

    /// Frees the pooled per-request filter states after a configuration change, since they keep the
    /// old configuration's filters alive.
    pub(super) fn config_changed(&mut self) {
        self.spare.clear();
    }

    /// Creates a request's filter state for the filters of its route rule, unless it already
    /// exists.
    #[inline]
    pub(super) fn begin(&mut self, cx: &mut PhaseContext<'_>) {
        if cx.routed.is_rerouted || cx.plan().is_some_and(|plan| plan.has_filters) {
            self.begin_even_if_empty(cx);
        }
    }

    /// Like [`Self::begin`], also for a rule without filters.
    pub(super) fn begin_even_if_empty(&mut self, cx: &mut PhaseContext<'_>) {
        let (served, rule) = (cx.served, cx.routed.rule);
        let empty_plan;
        let plan = match cx.plan() {
            _ if cx.exchange.routing.filters.is_some() => return,
            Some(plan) => plan,
            None => {
                empty_plan = self.empty_plan.clone();
                &empty_plan
            }
        };
        let mut filtering = match self.spare.pop() {
            Some(mut spare) => {
                spare.reuse_for(plan);
                spare
            }
            None => Box::new(Filtering::new(plan.clone(), None)),
        };
        let Filtering { backend, state, .. } = &mut *filtering;
        if let Some(scripts) = cx.exchange.holdings.scripts.get() {
            scripts.begin_filters(&mut state.request.headers, cx.exchange.identity());
            state.scripts.inherit(cx);
        }
        for (name, value) in cx.exchange.identity().headers.iter() {
            state.request.headers.add_trusted(name, value);
        }
        cx.exchange.auth_cookies().for_each(|it| state.response.add_default("Set-Cookie", it));
        if let Some(session) = &plan.session {
            (state.session, *backend) =
                session.resume(&cx.client_request(), (served, rule), cx.now);
        }
        if plan.needs_backend() && backend.is_none() {
            let permitted = cx.exchange.holdings.permitted_backend(served, rule).map(|it| it.0);
            *backend =
                permitted.or_else(|| served.config.rule(rule).pick_position(cx.random.next()));
        }
        if plan.has_request_hooks {
            self.with_context(cx, (plan, state), false, |cx| {
                plan.chain(*backend).for_each(|filter| filter.prepare(cx));
            });
        }
        cx.exchange.routing.filters = Some(filtering);
    }

    /// Runs what remains of the first `count` request filters of the request's rule and backend.
    #[inline]
    pub(super) fn run(
        &mut self,
        cx: &mut PhaseContext<'_>,
        count: usize,
    ) -> Result<FilterPause, Stop> {
        self.begin(cx);
        let Some(mut filtering) = cx.exchange.routing.filters.take() else {
            return Ok(FilterPause::Done);
        };
        let verdict = match filtering.plan.has_request_hooks {
            true => self.call_request_hooks(cx, &mut filtering, count),
            false => Verdict::Continue,
        };
        if let Some((backend, key)) = &mut filtering.state.mirror {
            *key = balancing_key(cx.served, (cx.exchange, cx.routed), *backend, cx.scratch);
        }
        cx.apply_timeouts();
        let exchange = &mut *cx.exchange;
        let filtering = exchange.routing.filters.insert(filtering);
        Err(match verdict {
            Verdict::Continue => return Ok(FilterPause::Done),
            Verdict::CheckPath => return Ok(FilterPause::Rewritten(filtering.lend_target())),
            Verdict::CheckFile => {
                // The other filter that chooses a file is FastCGI, whose backend gets the request.
                let chooser = filtering.plan.chain(filtering.backend).nth(filtering.passed);
                let is_served = matches!(chooser, Some(Filter::StaticFiles(_)));
                let delivery = if is_served { Delivery::File } else { Delivery::Backend };
                return Ok(FilterPause::FileChosen(delivery));
            }
            Verdict::Fail(error) => Stop::Fail(error),
            Verdict::Reroute => Stop::Reroute,
            Verdict::Respond(status, body) => {
                filtering.stream = body.map(BodyStream::new);
                Stop::Respond(status)
            }
            Verdict::Abort(status) => Stop::Respond(exchange.inject_abort(status)),
            Verdict::Delay(delay) => {
                // The route's timeout runs during the delay, but no backend is late.
                exchange.deadlines.idle_timeout = FOREVER;
                Stop::Wait(Wait::Delay(cx.now.mono.after(delay)))
            }
            Verdict::Wait => Stop::Wait(Wait::FileLookup),
            Verdict::Script(deadline) => {
                exchange.deadlines.idle_timeout = FOREVER;
                Stop::Wait(Wait::Script(deadline))
            }
        })
    }

    /// Runs the request hooks of the remaining filters in order, until one rewrites the path,
    /// responds, fails or makes the request wait.
    fn call_request_hooks(
        &mut self,
        cx: &mut PhaseContext<'_>,
        filtering: &mut Filtering,
        count: usize,
    ) -> Verdict {
        if filtering.has_unchecked_rewrite() {
            return Verdict::CheckPath;
        }
        let is_delayed = matches!(cx.resume, Resume::Delayed);
        let Filtering { plan, backend, passed, state, .. } = filtering;
        state.has_pending_dry_runs = cx.exchange.holdings.dry_runs.has_pending();
        state.sibling.skips_check = cx.served.named_siblings.is_empty();

        for filter in plan.chain(*backend).take(count).skip(*passed) {
            let verdict = match filter {
                Filter::Lua(lua) => self.run_script(cx, lua, plan, *backend, state),
                _ => self.with_context(cx, (plan, state), is_delayed, |cx| filter.on_request(cx)),
            };

            match verdict {
                Verdict::Continue => {
                    *passed += 1;
                    continue;
                }
                Verdict::CheckPath | Verdict::Reroute if !state.request.target.is_empty() => {
                    if let Filter::Lua(lua) = filter {
                        lua.set_fixed_target(&mut state.request);
                    }

                    let builder = FilterId { rule: plan.key, position: *passed };
                    let mut sent = cx.routed.target();
                    sent.query.take_if(|_| cx.exchange.trail().is_some_and(Trail::has_built_query));

                    let paths = cx.exchange.holdings.dry_runs.paths();
                    paths.add_rewrite(cx.served, sent, &mut state.request, builder);
                }
                Verdict::CheckFile => {
                    if let Err(error) = check_chosen_file(cx, state) {
                        return Verdict::Fail(error);
                    }
                }
                // A script may be a guard, so an error before its decision counts as a denial.
                Verdict::Fail(_) | Verdict::Script(_)
                    if matches!(filter, Filter::Lua(_)) || filter.may_be_script() =>
                {
                    cx.exchange.set_policies_passed(false);
                }
                _ => {}
            }

            *passed += usize::from(matches!(verdict, Verdict::CheckPath));
            return verdict;
        }
        Verdict::Continue
    }

    pub(super) fn with_context<T>(
        &mut self,
        cx: &mut PhaseContext<'_>,
        (plan, state): (&FilterPlan, &mut FilterState),
        is_delayed: bool,
        hook: impl FnOnce(&mut RequestContext<'_>) -> T,
    ) -> T {
        let mut extra_headers = std::mem::take(&mut cx.exchange.response.extra_headers);
        let result = hook(&mut RequestContext {
            request: cx.routed.client_request(cx.served, &cx.scratch.fields, cx.exchange),
            auth: &plan.auth,
            state,
            extra_headers: &mut extra_headers,
            services: &mut self.services,
            random: cx.random,
            exchange: cx.routed.incoming.id,
            now: cx.now,
            is_delayed,
        });
        cx.exchange.response.extra_headers = extra_headers;
        result
    }

    /// Releases the filters of an exchange that ends, or that begins again.
    #[inline(always)]
    pub(super) fn end(
        &mut self,
        exchange: &mut Exchange,
        cache: &mut ShardCache,
        buffers: &mut Buffers,
        now: Nanos,
    ) {
        let Some(mut filtering) = exchange.routing.filters.take() else { return };
        if let Some(stream) = filtering.stream.take() {
            stream.release(&mut self.services, buffers);
        }
        cache.end_request(&mut filtering.state.cache, now);
        if self.spare.len() < MAX_SPARE {
            filtering.state.reset();
            self.spare.push(filtering);
        }
    }

    /// Whether a queued script can get an interpreter.
    #[inline]
    pub(super) fn can_admit_script(&self) -> bool {
        self.services.scripts.as_ref().is_some_and(|runtime| runtime.can_admit())
    }

    /// Submits the queued file jobs, and periodically releases unused filter resources.
    pub(super) fn maintain(&mut self, driver: &impl Driver, stats: &ProxyStats, now: Nanos) {
        let Self { services, next_sweep, .. } = self;
        if next_sweep.take_if(|at| *at <= now).is_some() {
            services.files.sweep(now);
            services.encoders.trim();
            services.scripts.iter_mut().for_each(|runtime| runtime.sweep());
        }
        if services.files.holds_resources()
            || services.encoders.has_idle()
            || services.scripts.as_ref().is_some_and(|runtime| runtime.has_spare())
        {
            next_sweep.get_or_insert(now.after(SWEEP_INTERVAL));
        }
        stats.static_file_memory.set(services.files.bytes() as u64);
        stats.compressed.set(services.encoders.taken + services.files.compressed.hits);
        stats.not_compressed.set(services.encoders.denied);
        services.files.submit(driver);
    }
}

/// Checks the policies for the other paths of the file that a filter has chosen, and schedules their
/// dry runs.
fn check_chosen_file(cx: &mut PhaseContext<'_>, state: &mut FilterState) -> Result<(), ProxyError> {
    let FilterState { file_path, sibling, request, .. } = state;

    if !file_path.is_empty() {
        AccessCheck::new(cx).check_file(file_path, request)?;

        let paths = cx.exchange.holdings.dry_runs.paths();
        paths.add_file(cx.served, cx.routed.path, request, file_path);
    }

    if cx.served.named_siblings.contains(&sibling.path) {
        sibling.is_closed = !AccessCheck::new(cx).allows_sibling(&sibling.path);

        let paths = cx.exchange.holdings.dry_runs.paths();
        paths.add_sibling(cx.served, cx.routed.path, request, &sibling.path);
    }
    Ok(())
}

impl HttpProxy {
    /// Runs the response filters on a backend's final head. Returns the head to forward, or `None`
    /// if a filter has replaced the response.
    pub(super) fn filter_backend_response(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        mut head: ResponseHead,
    ) -> Option<ResponseHead> {
        let exchange = self.exchanges.get(id)?;
        let Filtering { plan, state, .. } = exchange.routing.filters.as_deref()?;
        if let Some((session, target)) = plan.session.as_ref().zip(exchange.attempt.target) {
            let out = &mut exchange.response.extra_headers;
            session.write_header(&state.session, &target, self.now, out);
        }
        let is_redirect = plan.is_accel_redirect(&self.scratch.fields, bytes);
        let is_opaque = head.status == 101 || exchange.request.head.is_grpc;
        let may_reroute = plan.may_reroute && head.status != 101;
        if plan.has_cache && !self.cache_response(id, bytes, &head, is_redirect)
            || may_reroute && self.reroute_response(id, bytes, &head)
        {
            return None;
        }
        let exchange = self.exchanges.get(id)?;
        if exchange.request.is_complete {
            exchange.drop_upload();
        }
        let Filtering { plan, backend, state, stream, .. } =
            exchange.routing.filters.as_deref_mut()?;
        // The backend has taken the body, or does not want it.
        state.buffered.iter_mut().for_each(BufferedBody::release);
        if is_opaque {
            if is_redirect {
                self.scratch.fields.omit(bytes, ACCEL_REDIRECT);
            }
            if let Some(reroute) = &mut exchange.routing.reroute {
                reroute.adjust_response(&mut state.response, head.status, FinalResponse::Backend);
            }
            let (origin, services) =
                (Origin::Backend(&self.scratch.fields, bytes), &mut self.filters.services);
            let mut cx =
                ResponseContext { status: head.status, origin, length: None, state, services };
            plan.edit_response(*backend, &mut cx, self.now);
            return Some(head);
        }
        let mut cx = ResponseContext {
            status: head.status,
            origin: Origin::Backend(&self.scratch.fields, bytes),
            length: match head.body {
                Framing::Length(len) => Some(len),
                Framing::None if exchange.request.head.method != Method::Head => Some(0),
                _ => head.length,
            },
            state,
            services: &mut self.filters.services,
        };
        let page = plan.replace_response(*backend, &mut cx);
        if let Some(reroute) = &mut exchange.routing.reroute {
            let origin = if page.is_some() { FinalResponse::Error } else { FinalResponse::Backend };
            let status = reroute.adjust_response(&mut cx.state.response, head.status, origin);
            if status != head.status {
                (head.status, head.reason, exchange.response.status) = (status, None, status);
            }
        }
        let status = std::mem::replace(&mut cx.status, head.status);
        plan.edit_response(*backend, &mut cx, self.now);
        cx.status = status;
        if cx.state.scripts.has_failed() {
            self.responder(id)?.write_script_failure();
            return None;
        }
        if let Some(page) = page {
            self.responder(id)?.write_filter_response(Some(Source::whole(page)));
            return None;
        }
        let framing = head.body;
        if let Some(filter) = plan.on_response(*backend, &mut cx) {
            *stream = Some(BodyStream::new(Source::backend()).with_filter(Some(filter)));
            head.body = Framing::Chunked;
        }
        if plan.options.spooling.is_some() && !forbids_spooling(&self.scratch.fields, bytes) {
            exchange.spool_response(id, framing, &self.bodies.spools);
        }
        Some(head)
    }

    /// Continues the requests and responses that have waited for a file thread.
    pub(super) fn complete_file_jobs<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.filters.services.files.queue_retries();

        while let Some((id, completion)) = self.filters.services.files.next_completion() {
            let Some(exchange) = self.exchanges.get(id) else { continue };
            match (&mut exchange.routing.filters, completion) {
                (None, _) => {}
                (Some(_), Completion::Lookup(lookup)) => {
                    self.resumable.push(id, Wakeup::FileLookup(lookup));
                }
                (Some(_), Completion::Read(Ok(bytes))) => {
                    self.streams.file_piece_read(id, exchange, bytes)
                }
                (Some(_), Completion::Read(Err(error))) => self.abort_exchange(cx, id, error),
            }
        }

        // Each call frees eight descriptors, and a lookup opens its root and its file.
        for _ in 0..self.filters.services.files.retry_count().div_ceil(4) {
            self.make_room(cx);
        }
    }
}

impl Exchange {
    /// Whether the `Via` of the backend's response gets an entry for the proxy.
    #[inline]
    pub(crate) fn adds_response_via(&self) -> bool {
        self.routing.filters.as_ref().is_none_or(|it| !it.plan.options.omits_response_via)
    }

    /// Records a fault injection abort, and returns the HTTP status to send. A gRPC call gets 200,
    /// with the `grpc-status` that corresponds to `status`.
    #[cold]
    fn inject_abort(&mut self, status: u16) -> u16 {
        self.record.cause = Some("injected_abort");
        if !self.request.head.is_grpc {
            return status;
        }
        self.response.grpc_status = Some(GrpcStatus::of_http_status(status));
        200
    }
}

//! Calls the hooks of a request's filters, and acts on their verdicts.

use std::sync::Arc;

use shards::time::Nanos;

use super::body_stream::{BodyStream, Source};
use super::error::ProxyError;
use super::exchange::{Exchange, ExchangeId, FOREVER, Wait};
use super::files::Completion;
use super::filter::{
    FilterState, Filtering, Origin, Request, RequestContext, ResponseContext, Services, Verdict,
};
use super::grpc::GrpcStatus;
use super::phases::{Incoming, RequestAction, Resume, Routed};
use super::{ActiveConfig, HttpProxy};
use crate::driver::Driver;
use crate::http::write::Scheme;
use crate::http::{Fields, Framing, KnownHeader, Method, ResponseHead};
use crate::shard::Context;

/// How often a shard frees the unused resources of its filters: static file cache entries, open
/// files and compression encoders.
const SWEEP_INTERVAL: Nanos = Nanos::SECOND;
/// Maximum number of per-request filter states ([`Filtering`]) that are pooled to reuse their
/// buffers.
const MAX_SPARE: usize = 256;

/// The per-shard state of the filters.
#[derive(Debug)]
pub(super) struct FilterRuntime {
    pub(super) services: Services,
    #[expect(clippy::vec_box, reason = "exchanges hold the boxes, which are reused")]
    spare: Vec<Box<Filtering>>,
    /// When unused filter resources are next released. `None` while none are held.
    pub(super) next_sweep: Option<Nanos>,
}

impl FilterRuntime {
    pub(super) fn new(descriptors: u64) -> Self {
        Self { services: Services::new(descriptors), spare: Vec::new(), next_sweep: None }
    }

    /// Frees the pooled per-request filter states after a configuration change, since they keep the
    /// old configuration's filters alive.
    pub(super) fn config_changed(&mut self) {
        self.spare.clear();
    }
}

impl HttpProxy {
    /// Creates a request's filter state for the filters of its route rule, unless it already
    /// exists.
    pub(super) fn begin_filters(&mut self, routed: &Routed<'_>) {
        let (served, id) = (self.served.get(), routed.incoming.id);
        let plan = served.rule_plans[routed.rule.0 as usize].filters.as_ref();
        let (Some(plan), Some(exchange)) =
            (plan.filter(|plan| plan.has_filters), self.exchanges.get(id))
        else {
            return;
        };
        if exchange.routing.filters.is_some() {
            return;
        }
        // A reused reference saves a write to the count that all shards share.
        let mut filtering = match self.filters.spare.pop() {
            Some(mut spare) => {
                if !Arc::ptr_eq(&spare.plan, plan) {
                    spare.plan = plan.clone();
                }
                (spare.backend, spare.passed) = (None, 0);
                spare
            }
            None => Box::new(Filtering::new(plan.clone(), None)),
        };
        for (name, value) in exchange.identity().headers.iter() {
            filtering.state.request.headers.add_trusted(name, value);
        }
        exchange
            .auth_cookies()
            .for_each(|it| filtering.state.response.add_default("Set-Cookie", it));
        if let Some(session) = &plan.session {
            let request = routed.for_filters(served, &self.scratch.fields, exchange);
            (filtering.state.session, filtering.backend) =
                session.resume(&request, (served, routed.rule), self.now);
        }
        if plan.needs_backend() && filtering.backend.is_none() {
            filtering.backend = served.config.rule(routed.rule).pick_position(self.random.next());
        }
        let Filtering { plan, backend, state, .. } = &mut *filtering;
        self.with_context(routed, state, false, |cx| {
            plan.chain(*backend).for_each(|filter| filter.prepare(cx));
        });
        self.attach_filters(id, filtering);
    }

    /// Runs the request filters of the request's rule and backend. Returns `None` if the request
    /// goes on to a backend.
    pub(super) fn run_filters(
        &mut self,
        routed: &Routed<'_>,
        is_delayed: bool,
    ) -> Result<Option<RequestAction>, ProxyError> {
        self.begin_filters(routed);
        let id = routed.incoming.id;
        let Some(mut filtering) = self.exchanges.get(id).and_then(|it| it.routing.filters.take())
        else {
            return Ok(None);
        };
        let verdict = self.call_request_hooks(routed, &mut filtering, is_delayed);
        if let Some((backend, key)) = &mut filtering.state.mirror {
            *key = self.hash_key(routed, *backend);
        }
        let Some(exchange) = self.exchanges.get(id) else { return Ok(None) };
        let filtering = exchange.routing.filters.insert(filtering);
        exchange.deadlines.apply(self.served.get().rule_plans[routed.rule.0 as usize].timeouts);
        Ok(Some(match verdict {
            Verdict::Continue | Verdict::CheckPath | Verdict::CheckFile => return Ok(None),
            Verdict::Fail(error) => return Err(error),
            Verdict::Respond(status, body) => {
                filtering.stream = body.map(BodyStream::new);
                RequestAction::Respond(status)
            }
            Verdict::Abort(status) => RequestAction::Respond(exchange.inject_abort(status)),
            Verdict::Delay(delay) => {
                // The route's timeout runs during the delay, but no backend is late.
                exchange.deadlines.idle_timeout = FOREVER;
                RequestAction::Wait(Wait::Delay(self.now.mono.after(delay)))
            }
            Verdict::Wait => RequestAction::Wait(Wait::Filter),
        }))
    }

    /// Runs the request hooks of the remaining filters in order, until one responds, fails or makes
    /// the request wait.
    fn call_request_hooks(
        &mut self,
        routed: &Routed<'_>,
        Filtering { plan, backend, passed, state, .. }: &mut Filtering,
        is_delayed: bool,
    ) -> Verdict {
        for filter in plan.chain(*backend).skip(*passed) {
            let mut verdict =
                self.with_context(routed, state, is_delayed, |cx| filter.on_request(cx));
            if let Some(Verdict::CheckFile) = verdict {
                verdict = match self.check_file_path(routed, &state.file_path) {
                    Ok(()) => self.with_context(routed, state, false, |cx| filter.on_request(cx)),
                    Err(error) => Some(Verdict::Fail(error)),
                };
            }
            match verdict {
                Some(Verdict::Continue) | None => {}
                Some(Verdict::CheckPath) => {
                    if let Err(error) =
                        self.check_other_path(routed, state.request.rewritten_path())
                    {
                        return Verdict::Fail(error);
                    }
                }
                Some(verdict) => return verdict,
            }
            *passed += 1;
        }
        Verdict::Continue
    }

    fn with_context<T>(
        &mut self,
        routed: &Routed<'_>,
        state: &mut FilterState,
        is_delayed: bool,
        hook: impl FnOnce(&mut RequestContext<'_>) -> T,
    ) -> Option<T> {
        let exchange = self.exchanges.get(routed.incoming.id)?;
        let mut extra_headers = std::mem::take(&mut exchange.response.extra_headers);
        let result = hook(&mut RequestContext {
            request: routed.for_filters(self.served.get(), &self.scratch.fields, exchange),
            state,
            extra_headers: &mut extra_headers,
            services: &mut self.filters.services,
            random: &mut self.random,
            exchange: routed.incoming.id,
            now: self.now,
            is_delayed,
        });
        exchange.response.extra_headers = extra_headers;
        Some(result)
    }

    fn attach_filters(&mut self, id: ExchangeId, filtering: Box<Filtering>) {
        if let Some(exchange) = self.exchanges.get(id) {
            exchange.routing.filters = Some(filtering);
        }
    }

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
        if plan.has_cache && !self.cache_response(id, bytes, &head) {
            return None;
        }
        let exchange = self.exchanges.get(id)?;
        let Filtering { plan, backend, state, stream, .. } =
            exchange.routing.filters.as_deref_mut()?;
        if head.status == 101 || exchange.request.head.is_grpc {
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
        if let Some(page) = plan.replace_response(*backend, &mut cx) {
            self.write_filter_response(id, Some(Source::whole(page)));
            return None;
        }
        if let Some(filter) = plan.on_response(*backend, &mut cx) {
            *stream = Some(BodyStream::new(Source::backend()).with_filter(Some(filter)));
            head.body = Framing::Chunked;
        }
        Some(head)
    }

    /// Runs the response filters on a proxy-generated response, and writes it. Returns `false` if
    /// the caller must write the response itself, as for an error that no filter replaces.
    pub(super) fn filter_local_response(&mut self, id: ExchangeId, is_error: bool) -> bool {
        let Some(exchange) = self.exchanges.get(id) else { return false };
        let filtering = exchange.routing.filters.as_deref_mut();
        let Some(Filtering { plan, backend, state, stream, .. }) =
            filtering.filter(|_| exchange.response.grpc_status.is_none())
        else {
            return false;
        };
        if let Some(session) = &plan.session
            && let Some(ProxyError::ConnectFailed | ProxyError::ConnectTimeout) =
                exchange.response.error
        {
            session.write_expiry(&state.session, &mut exchange.response.extra_headers);
        }
        let body = stream.take().map(BodyStream::into_source);
        let mut cx = ResponseContext {
            status: exchange.response.status,
            origin: if is_error { Origin::Proxy } else { Origin::Filter },
            length: body.as_ref().map_or(Some(0), Source::remaining),
            state,
            services: &mut self.filters.services,
        };
        let page = plan.replace_response(*backend, &mut cx);
        if is_error && page.is_none() {
            return false;
        }
        self.write_filter_response(id, page.map(Source::whole).or(body));
        true
    }

    /// Releases the filters of an exchange that ends, or that is routed again.
    #[inline]
    pub(super) fn end_filters(&mut self, id: ExchangeId) {
        let filtering = self.exchanges.get(id).and_then(|it| it.routing.filters.take());
        let Some(mut filtering) = filtering else { return };
        if let Some(stream) = filtering.stream.take() {
            stream.release(&mut self.filters.services, &mut self.io.buffers);
        }
        self.cache.end_request(&mut filtering.state.cache, self.now.mono);
        if self.filters.spare.len() < MAX_SPARE {
            filtering.state.reset();
            self.filters.spare.push(filtering);
        }
    }

    /// Whether a file I/O thread has a result. This must be polled, since a result wakes the shard
    /// without an I/O event.
    #[inline]
    pub(crate) fn has_file_completions(&self) -> bool {
        self.filters.services.files.has_completions()
    }

    /// Continues the requests and responses that have waited for a file thread.
    pub(super) fn complete_file_jobs<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        while let Some((id, completion)) = self.filters.services.files.next_completion() {
            let filtering = self.exchanges.get(id).and_then(|it| it.routing.filters.as_mut());
            match (filtering, completion) {
                (None, _) => {}
                (Some(filtering), Completion::Lookup(lookup)) => {
                    filtering.state.files.lookup = Some(lookup);
                    self.resume_request(cx, id, Wait::Filter, Resume::Start);
                }
                (Some(_), Completion::Read(Ok(bytes))) => self.file_piece_read(id, bytes),
                (Some(_), Completion::Read(Err(error))) => self.abort_exchange(cx, id, error),
            }
        }
    }

    /// Submits the queued file jobs, and periodically releases unused filter resources.
    pub(super) fn maintain_filter_services(&mut self, driver: &impl Driver) {
        let FilterRuntime { services, next_sweep, .. } = &mut self.filters;
        let now = self.now.mono;
        if next_sweep.take_if(|at| *at <= now).is_some() {
            services.files.sweep(now);
            services.encoders.trim();
        }
        if services.files.holds_resources() || services.encoders.has_idle() {
            next_sweep.get_or_insert(now.after(SWEEP_INTERVAL));
        }
        self.stats.compressed.set(services.encoders.taken);
        self.stats.not_compressed.set(services.encoders.denied);
        services.files.submit(driver);
    }
}

impl Exchange {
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

impl<'a> Routed<'a> {
    /// Builds the filters' view of the request, with the client's original scheme and port as a
    /// trusted proxy reports them. A Gateway listener uses its configured port. The `--http`
    /// listener uses the port in `Host`, since its own port may be remapped.
    pub(super) fn for_filters(
        &self,
        served: &'a ActiveConfig,
        fields: &'a Fields,
        exchange: &'a Exchange,
    ) -> Request<'a> {
        let Incoming { peer, bytes, head, .. } = self.incoming;
        let reported =
            |name| fields.all(name).next().filter(|_| peer.is_trusted).map(|it| it.of(bytes));
        let reported_port =
            || std::str::from_utf8(reported(KnownHeader::XForwardedPort)?).ok()?.parse().ok();
        let (scheme, port) = match reported(KnownHeader::XForwardedProto) {
            Some(b"https") => (Scheme::Https, reported_port()),
            Some(b"http") => (Scheme::Http, reported_port()),
            _ if peer.direction.is_some() => (Scheme::Http, None),
            // With --acme, HTTPS may share the routes of a Gateway's HTTP port.
            _ if served.acme.is_some() && peer.scheme == Scheme::Https => (Scheme::Https, None),
            _ => (peer.scheme, served.config.number(self.port)),
        };
        Request {
            bytes,
            head,
            fields,
            path: self.path,
            scheme,
            port: port.or(head.port),
            client_address: exchange.client_address.text(),
            identities: peer.identities(),
            identity: exchange.identity(),
            route: served.config.rule(self.rule).route_bytes(),
            id: exchange.request.id_text(),
        }
    }
}

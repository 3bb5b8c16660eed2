//! A request whose head is whole: it is given an exchange, and written to its server or answered.
//!
//! Where it goes is found out in phases (`phases`).

#![forbid(unsafe_code)]

use shards::fault;

use super::HttpProxy;
use super::error::ProxyError;
use super::exchange::{Head, Origin, StreamId};
use super::h1::body::FOR_EVER;
use super::h1::conns::{AddressText, Client, Stage};
use super::h1::downstream::Input;
use super::observe::access_log;
use super::observe::request_id;
use super::observe::traces::{self, SpanStart, Traces};
use super::phases::{Destination, Next, Resume};
use crate::driver::Driver;
use crate::http::write::Address;
use crate::http::{
    self, Body, Framing, KnownHeader, Method, RequestHead, Scan, Sender, Target, Version,
};
use crate::shard::Context;

impl HttpProxy {
    /// A request has come: finds out where it goes, and writes it there or answers it.
    pub(super) fn route_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
        source: &Input,
        at: usize,
        head: &RequestHead,
    ) {
        self.stats.requests.add(1);
        client.stage = Stage::Exchange;
        self.route_or_answer(cx, client, source, at, head, Resume::Nothing);
    }

    /// A request goes on from its head after another shard has answered.
    pub(super) fn resume_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
        held: Vec<u8>,
        heard: Resume,
    ) {
        let mut scan = Scan::default();
        match http::request(&held, &mut scan, &self.limits, &mut self.fields) {
            Ok(Some(head)) => {
                let source = Input::Copied(held, 0);
                self.route_or_answer(cx, client, &source, 0, &head, heard);
                if let Input::Copied(mut held, _) = source {
                    self.buffers.put(&mut held);
                }
            }
            // The limits may have become smaller meanwhile.
            Err(refusal) => self.answer(client, ProxyError::Malformed(refusal)),
            // It was a head before.
            Ok(None) => self.answer(client, ProxyError::NoBucket),
        }
    }

    /// Finds out where a request goes, and writes it there.
    fn route_or_answer<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
        source: &Input,
        at: usize,
        head: &RequestHead,
        heard: Resume,
    ) {
        let bytes = &source.bytes(cx.driver)[at..];
        if client.secured && client.identities.is_none() {
            let certificate = cx.driver.certificate(client.key);
            client.identities =
                Some(certificate.into_iter().flat_map(crate::tls::identities).collect());
        }
        if client.exchange.is_none() {
            self.open(client, bytes, head);
        }
        let mut path = std::mem::take(&mut self.path);
        let heard = (heard, if client.secured { cx.driver.server_name(client.key) } else { None });
        let plan = self.destination(cx.shard, client, bytes, head, &mut path, heard);
        self.path = path;
        let plan = match plan {
            Ok(Next::Server(plan)) => plan,
            Ok(Next::Answer(status)) => return self.answer_by_filter(client, status),
            Ok(Next::Wait) => return self.keep_head(client, bytes, head),
            Err(cause) => return self.answer(client, cause),
        };
        if let Some(exchange) = self.exchanges.get(client.exchange) {
            exchange.limit(self.served.get().rule_plans[plan.target.rule.0 as usize].spans);
        }
        // Most requests find an idle connection, which the driver has nothing to do with yet.
        if let Some(upstream) = self.reuse(client.exchange, plan.target) {
            self.write_request(client, upstream, bytes, head, &plan);
            return self.alarm_exchange(client);
        }
        let borrowed =
            self.exchanges.peek(client.exchange).is_some_and(|exchange| exchange.borrowed);
        if !borrowed && let Some(from) = self.shard_with_idle(&plan.target, cx.shard.id) {
            self.request_share(client, plan.target, from);
            let bytes = &source.bytes(cx.driver)[at..];
            self.keep_head(client, bytes, head);
            return self.await_share(client);
        }
        let upstream = match self.connect_upstream(cx, client.exchange, plan.target) {
            Ok(upstream) => upstream,
            Err(cause) => return self.answer(client, cause),
        };
        let bytes = &source.bytes(cx.driver)[at..];
        self.write_request(client, upstream, bytes, head, &plan);
        self.alarm_exchange(client);
    }

    /// Keeps a request's head until another shard has answered.
    fn keep_head(&mut self, client: &mut Client, bytes: &[u8], head: &RequestHead) {
        let Some(exchange) = self.exchanges.get(client.exchange) else { return };
        self.buffers.fill(&mut exchange.held);
        exchange.held.extend_from_slice(&bytes[..head.len]);
        self.alarm_exchange(client);
    }

    /// What is remembered of a request.
    fn open(&mut self, client: &mut Client, bytes: &[u8], head: &RequestHead) {
        let id = self.exchanges.open(Origin::Client(client.key, StreamId::HTTP1));
        client.exchange = Some(id);
        let Some(exchange) = self.exchanges.get(client.exchange) else { return };
        let now = self.now.mono;
        exchange.id = self.random.id();
        exchange.patience = self.settings.response_timeout;
        (exchange.started, exchange.progress, exchange.request_looked) = (now, now, now);
        (exchange.until, exchange.backend_until) = (now.after(FOR_EVER), now.after(FOR_EVER));
        if client.is_trusted {
            let known = self.served.get().trusted().client(bytes, &self.fields);
            client.address = known.map_or(client.peer, Address::of);
            client.ip = known.unwrap_or(client.peer.ip());
        }
        let own = self.fields.all(KnownHeader::XRequestId).next().map(|span| span.of(bytes));
        exchange
            .given
            .extend_from_slice(own.filter(|own| request_id::is_kept(own)).unwrap_or_default());
        exchange.head = Head {
            is_head: head.method == Method::Head,
            method: head.method,
            idempotent: is_idempotent(head.method),
            old: head.version == Version::Http10,
            upgrade: head.upgrade.is_some_and(|upgrade| may_upgrade(upgrade.of(bytes))),
            expects_continue: head.expects_continue,
        };
        exchange.trailers = head.accepts_trailers;
        exchange.close = !head.keep_alive;
        exchange.request = Body::new(head.body, &self.limits, Sender::Client);
        if head.names_fields && head.body == Framing::Chunked {
            self.fields.connection_options(bytes, &mut exchange.request_hops);
        }
        if self.traces.spans.is_on() {
            exchange.span = self.random.next();
            let received = traces::received(&self.fields, bytes);
            if self.traces.samples(received, &mut self.random) {
                let asked = SpanStart {
                    method: head.name.of(bytes),
                    scheme: client.scheme().name(),
                    host: head.host.of(bytes),
                    path: head.target.path(bytes),
                    client: client.address.text(),
                };
                self.buffers.fill(&mut exchange.trace);
                let names = (&exchange.id, exchange.span);
                Traces::begin(&mut exchange.trace, names, received, &asked);
            }
        }
        if self.log.is_on() {
            self.buffers.fill(&mut exchange.record);
            let mut line = std::mem::take(&mut exchange.record);
            let text = *exchange.id.text();
            let agent = self.fields.all(KnownHeader::UserAgent).next();
            let asked = access_log::RequestFields {
                wall_us: self.now.wall_us,
                id: exchange.given_id().unwrap_or(&text),
                client: client.address.text(),
                method: head.name.of(bytes),
                host: head.authority.of(bytes),
                path: whole(&head.target, bytes),
                old: exchange.head.old,
                agent: agent.map_or(b"", |agent| agent.of(bytes)),
            };
            self.log.begin(&mut line, &asked);
            let own_trace = self.traces.spans.is_on().then_some(&text[..]);
            if let Some(id) =
                traces::received(&self.fields, bytes).map(traces::trace_id).or(own_trace)
            {
                access_log::text_field(&mut line, b",\"trace_id\":\"", id);
            }
            if let Some(identity) = client.identities.as_deref().and_then(access_log::main_identity)
            {
                access_log::text_field(&mut line, b",\"identity\":\"", identity.as_bytes());
            }
            exchange.record = line;
        }
    }

    /// Writes a request's head to a server's connection.
    fn write_request(
        &mut self,
        client: &mut Client,
        upstream: crate::driver::ConnKey,
        bytes: &[u8],
        head: &RequestHead,
        plan: &Destination,
    ) {
        let Some(upstream) = self.upstreams.get(upstream) else { return };
        let Some(exchange) = self.exchanges.get(client.exchange) else { return };
        let text = *exchange.id.text();
        let mut path = if plan.rewritten { &self.path } else { head.target.path(bytes) };
        // RFC 9112 section 3.2: who spoke HTTP/1.0 may have named no host, but we have to.
        let is_named = !head.authority.is_empty() || !exchange.head.old;
        let address = (!is_named).then(|| self.served.get().address_text(&plan.target));
        let mut authority = address.as_ref().map(AddressText::get);
        let mut extra = &b""[..];
        if let Some(filters) = &exchange.filters {
            filters.request.omit(&mut self.fields, bytes);
            extra = &filters.request.added;
            let rewrite = &filters.rewrite;
            authority = rewrite.hostname.as_ref().map(|name| name.as_bytes()).or(authority);
            if let Some(change) = rewrite.path.as_ref().filter(|_| path.starts_with(b"/")) {
                self.changed_path.clear();
                change.apply(path, &mut self.changed_path);
                path = &self.changed_path;
            }
        }
        let parent;
        if self.traces.spans.is_on() {
            let received = traces::received(&self.fields, bytes);
            self.fields.omit_known(KnownHeader::TraceParent);
            if received.is_none() {
                self.fields.omit_known(KnownHeader::TraceState);
            }
            let names = (&exchange.id, exchange.span);
            parent = traces::line(names, received, !exchange.trace.is_empty());
            if extra.is_empty() {
                extra = &parent;
            } else {
                self.scratch.clear();
                self.scratch.extend_from_slice(extra);
                self.scratch.extend_from_slice(&parent);
                extra = &self.scratch;
            }
        }
        let forward = http::write::RequestRewrite {
            path,
            authority,
            client: client.peer,
            scheme: client.scheme(),
            trusted: client.is_trusted,
            origin: Some(&client.address).filter(|it| client.is_trusted && **it != client.peer),
            request_id: exchange.given_id().unwrap_or(&text),
            upgrade: exchange.head.upgrade,
            extra,
        };
        self.buffers.fill(&mut upstream.out.bytes);
        let before = upstream.out.mark();
        http::write::request(&mut upstream.out.bytes, bytes, head, &self.fields, &forward);
        upstream.replayable = exchange.head.idempotent;
        super::h1::body::keep(&mut self.buffers, upstream, before);
        Self::make_dirty_upstream(&mut self.dirty, upstream);
    }
}

/// Path and query as received.
fn whole<'a>(target: &Target, bytes: &'a [u8]) -> &'a [u8] {
    match target.query {
        Some(query) if !target.path.is_empty() => {
            &bytes[target.path.start as usize..(query.start + query.len) as usize]
        }
        _ => target.path(bytes),
    }
}

/// RFC 9110 section 9.2.2.
fn is_idempotent(method: Method) -> bool {
    let post = fault::is_active("repeats_post") && method == Method::Post;
    let listed = matches!(
        method,
        Method::Get | Method::Head | Method::Put | Method::Delete | Method::Options | Method::Trace
    );
    listed || post
}

/// Whether an offer to speak another protocol is passed on: all but h2c, which would carry
/// requests past all routes.
fn may_upgrade(offered: &[u8]) -> bool {
    let mut names = offered.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    !names.any(|name| name.eq_ignore_ascii_case(b"h2c"))
}

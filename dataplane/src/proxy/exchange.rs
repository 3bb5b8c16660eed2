//! One request and its answer, whoever asks and whoever answers.
//!
//! Owns what is known of it, from the request's head to the last byte of the answer; decides
//! nothing. Connections name it by its [`super::exchange_slab::ExchangeId`], so that it belongs to none of them.

#![forbid(unsafe_code)]

use std::sync::Arc;

use routing::config::RuleId;
use shards::time::Nanos;

use super::buffers::Buffers;
use super::error::ProxyError;
use super::h1::conns::Target;
use super::observe::request_id::RequestId;
use super::policy::filters::FilterPlan;
use super::policy::gate::Ticket;
use crate::driver::ConnKey;
use crate::http::{Body, Fields, Framing, Method, ParseError};

/// One of the streams of a connection. HTTP/1.1 has no others than the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamId(pub(super) u32);

impl StreamId {
    /// The only stream of a connection that speaks HTTP/1.1.
    pub(crate) const HTTP1: Self = Self(0);
}

/// Who has asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client, over a stream of its connection: the answer is written there.
    Client(ConnKey, StreamId),
    /// A health check: nobody waits for the answer.
    Check,
}

/// One request and its answer.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) origin: Origin,
    pub(crate) id: RequestId,
    pub(crate) started: Nanos,
    /// Who answers it: a server's connection, and which of its streams.
    pub(crate) upstream: Option<(ConnKey, StreamId)>,
    /// Where it went, for a second try and for the records.
    pub(crate) endpoint: Option<Target>,
    pub(crate) head: Head,
    /// What is still to come of the request.
    pub(crate) request: Body,
    /// Bytes of the request's content so far, and those of them that nobody wanted.
    pub(crate) request_bytes: u64,
    pub(crate) discarded: u64,
    /// The same when its speed was last looked at, and when that was.
    pub(crate) request_bytes_then: u64,
    pub(crate) request_looked: Nanos,
    /// The answer's status, once its head has come.
    pub(crate) status: u16,
    /// Bytes of the answer's content so far.
    pub(crate) response_bytes: u64,
    /// How the content is sent to the client.
    pub(crate) response: Framing,
    /// When the answer's head came.
    pub(crate) answered: Option<Nanos>,
    /// Why it is our own answer, or was broken off.
    pub(crate) cause: Option<ProxyError>,
    /// What was wrong with the answer's head.
    pub(crate) refusal: Option<ParseError>,
    pub(crate) tries: u8,
    /// How often it has been sent again.
    pub(crate) resent: u32,
    /// Whether the answer at hand is passed on, whatever its status is.
    pub(crate) is_settled: bool,
    /// Its place among the requests that its service may have.
    pub(crate) ticket: Option<Ticket>,
    /// What its rule changes.
    pub(crate) filters: Option<Arc<FilterPlan>>,
    /// Whether the server has said that it wants the content.
    pub(crate) continued: bool,
    /// Interim answers so far.
    pub(crate) interims: u16,
    /// Whether the client takes trailers.
    pub(crate) trailers: bool,
    /// Whether the client's connection ends with the answer.
    pub(crate) close: bool,
    /// When something last came or went.
    pub(crate) progress: Nanos,
    /// How long it may not.
    pub(crate) patience: Nanos,
    /// How long one server may take in all, and when that is over for the one at hand. What the
    /// client takes for its part is not counted.
    pub(crate) backend: Nanos,
    pub(crate) backend_until: Nanos,
    /// Since when the server has taken all that has come of the request, and waits for the client.
    pub(crate) client_awaited: Option<Nanos>,
    /// When all must be over.
    pub(crate) until: Nanos,
    /// The client's own name for it, if that is kept.
    pub(crate) given: Vec<u8>,
    /// The record's beginning, if there is an access log.
    pub(crate) record: Vec<u8>,
    /// Its span in a trace: the number, and what there is of it, if anybody hears of it.
    pub(crate) span: u64,
    pub(crate) trace: Vec<u8>,
    /// Fields that the limiter adds to the answer.
    pub(crate) extra: Vec<u8>,
    /// Fields that Connection names, of the request and of the answer: they do not go on as
    /// trailers.
    pub(crate) request_hops: Vec<u8>,
    pub(crate) response_hops: Vec<u8>,
    /// Which idle connection of another shard is waited for, and whether one has been.
    pub(crate) borrowing: Option<u32>,
    pub(crate) borrowed: bool,
    /// The head, while another shard decides on a limit, or looks for an idle connection.
    pub(crate) held: Vec<u8>,
    /// Limits that have been asked, and the generation of the configuration that has them.
    pub(crate) limits: usize,
    pub(crate) generation: u64,
    /// Which question is open.
    pub(crate) asked: u32,
    /// The rule that the request was found by, and the generation of the configuration that has it.
    pub(crate) matched: Option<(u64, RuleId)>,
    /// Whether the log line and the span name the route.
    pub(crate) route_is_recorded: bool,
    /// Verdict on the latest attempt, for the circuit breaker. `None` if the backend is not to blame.
    pub(crate) backend_failed: Option<bool>,
    /// The AccessPolicy that denied the request, as an index into the plan's list.
    pub(crate) denied_by: Option<(Arc<FilterPlan>, usize)>,
    /// The first AccessPolicy with `dryRun` that would have denied the request.
    pub(crate) dry_run_denied_by: Option<(Arc<FilterPlan>, usize)>,
}

impl Exchange {
    /// Nothing is known yet but who asks.
    pub(crate) fn new(origin: Origin) -> Self {
        let head = Head {
            is_head: false,
            method: Method::Get,
            idempotent: false,
            old: false,
            upgrade: false,
            expects_continue: false,
        };
        Self {
            origin,
            id: RequestId::default(),
            started: Nanos(0),
            upstream: None,
            endpoint: None,
            head,
            request: Body::Length(0),
            request_bytes: 0,
            discarded: 0,
            request_bytes_then: 0,
            request_looked: Nanos(0),
            status: 0,
            response_bytes: 0,
            response: Framing::None,
            answered: None,
            cause: None,
            refusal: None,
            tries: 0,
            resent: 0,
            is_settled: false,
            ticket: None,
            filters: None,
            continued: false,
            interims: 0,
            trailers: false,
            close: false,
            progress: Nanos(0),
            patience: Nanos(0),
            backend: Nanos(0),
            backend_until: Nanos(0),
            client_awaited: None,
            until: Nanos(0),
            given: Vec::new(),
            record: Vec::new(),
            span: 0,
            trace: Vec::new(),
            extra: Vec::new(),
            request_hops: Vec::new(),
            response_hops: Vec::new(),
            borrowing: None,
            borrowed: false,
            held: Vec::new(),
            limits: 0,
            generation: 0,
            asked: 0,
            matched: None,
            route_is_recorded: false,
            backend_failed: None,
            denied_by: None,
            dry_run_denied_by: None,
        }
    }

    /// The connection to the server that answers it.
    pub(crate) fn server(&self) -> Option<ConnKey> {
        self.upstream.map(|(conn, _)| conn)
    }

    /// The client's own name for it.
    pub(crate) fn given_id(&self) -> Option<&[u8]> {
        (!self.given.is_empty()).then_some(&self.given)
    }

    /// Whether the client owes bytes: not while it waits for a 100, nor while the request has no
    /// server yet, since nothing of the content is read then.
    pub(crate) fn awaits_content(&self) -> bool {
        let waits = self.head.expects_continue && self.request_bytes == 0 && !self.continued;
        !self.request.is_done() && !waits && self.held.is_empty()
    }

    /// The server has taken all that there is: from here on its time does not run.
    pub(crate) fn await_client(&mut self, now: Nanos) {
        if self.client_awaited.is_none() && self.awaits_content() {
            self.client_awaited = Some(now);
        }
    }

    /// The client has gone on; says whether the server's time runs again.
    pub(crate) fn stop_awaiting_client(&mut self, now: Nanos) -> bool {
        let Some(since) = self.client_awaited.take() else { return false };
        self.backend_until = self.backend_until.after(now.since(since));
        true
    }

    /// The speed of the content is looked at from here on.
    pub(crate) fn look_at_speed(&mut self, now: Nanos) {
        (self.request_bytes_then, self.request_looked) = (self.request_bytes, now);
    }

    /// Whether an answer is under way whose end is the connection's.
    pub(crate) fn ends_with_connection(&self) -> bool {
        self.status != 0 && self.response == Framing::UntilClose
    }

    /// Adds what limits and filters have to say to an answer's fields, and omits what they remove.
    pub(crate) fn add_fields(&self, added: &mut Vec<u8>, fields: &mut Fields, bytes: &[u8]) {
        added.extend_from_slice(&self.extra);
        if let Some(filters) = &self.filters {
            filters.response.omit(fields, bytes);
            added.extend_from_slice(&filters.response.added);
        }
    }

    /// Makes it ready for the next request; keeps the memory of short texts.
    pub(crate) fn clear(&mut self, buffers: &mut Buffers) {
        buffers.put(&mut self.record);
        buffers.put(&mut self.trace);
        buffers.put(&mut self.held);
        let (mut given, mut extra) =
            (std::mem::take(&mut self.given), std::mem::take(&mut self.extra));
        given.clear();
        extra.clear();
        *self = Self { given, extra, ..Self::new(self.origin) };
    }
}

/// What is remembered of a request's head.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    /// Whether the answer has no content whatever its head says.
    pub(crate) is_head: bool,
    pub(crate) method: Method,
    /// Whether a second one does what one does (RFC 9110 section 9.2.2).
    pub(crate) idempotent: bool,
    /// Whether the client speaks HTTP/1.0.
    pub(crate) old: bool,
    /// Whether it wants to speak another protocol.
    pub(crate) upgrade: bool,
    /// Whether it waits for a 100 before it sends the content.
    pub(crate) expects_continue: bool,
}

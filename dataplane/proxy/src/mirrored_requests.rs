//! Request mirroring: a copy of a request goes to another backend, and its response is dropped.
//!
//! The copy is an exchange without a client. It collects the request in its replay buffer and is
//! sent once that is complete, so a slow mirror never holds the original back.

#![forbid(unsafe_code)]

use std::io::Write;

use base::time::Nanos;
use driver::Driver;
use driver::telemetry::ProxyStats;
use routing::config::{BackendId, RuleId};

use crate::Context;
use crate::backend::reuse::Reuse;
use crate::backend::target::Target;
use crate::buffers::Buffers;
use crate::exchange::{Deadlines, Downstream, ExchangeId, Exchanges, FOREVER, HeadInfo};
use crate::observe::request_id::Random;
use crate::peer::Peer;
use crate::policy::circuit_breaker::Ticket;
use crate::state::Backends;
use crate::{ActiveConfig, HttpProxy};

/// Maximum number of in-flight mirrored requests per shard. One Service may use at most half of the
/// capacity that other Services leave, so that a stalled Service cannot take it all.
const MAX_OPEN_COPIES: usize = 512;
/// Timeout of a mirrored request, from sending it to the end of its response.
const TIMEOUT: Nanos = Nanos(10 * Nanos::SECOND.0);

/// The mirrored requests of a shard.
#[derive(Debug, Default)]
pub(crate) struct Mirrors {
    /// The serialized head of the most recently forwarded request whose rule has a RequestMirror
    /// filter, from which the mirrored request is built.
    pub(crate) head: Vec<u8>,
    /// Whether `head` announces a chunked body.
    pub(crate) is_chunked: bool,
    /// Complete mirrored requests, which are sent at the end of the event loop iteration.
    complete: Vec<ExchangeId>,
    /// All in-flight mirrored requests, each with its Service.
    open: Vec<(ExchangeId, BackendId)>,
    /// The placeholder client connection state shared by all mirrored requests, which have no real
    /// client.
    peer: Option<std::rc::Rc<Peer>>,
}

impl Mirrors {
    fn has_room(&self, backend: BackendId) -> bool {
        let own = self.open.iter().filter(|(_, other)| *other == backend).count();
        own + self.open.len() < MAX_OPEN_COPIES
    }
}

/// The mirrored requests of a shard, with what they need to begin and end.
pub(crate) struct Mirroring<'a> {
    mirrors: &'a mut Mirrors,
    exchanges: &'a mut Exchanges,
    backends: &'a mut Backends,
    served: &'a ActiveConfig,
    buffers: &'a mut Buffers,
    scratch: &'a mut Vec<u8>,
    random: &'a mut Random,
    stats: &'a ProxyStats,
    now: Nanos,
}

impl HttpProxy {
    pub(crate) fn mirroring(&mut self) -> Mirroring<'_> {
        Mirroring {
            mirrors: &mut self.mirrors,
            exchanges: &mut self.exchanges,
            backends: &mut self.backends,
            served: self.served.get(),
            buffers: &mut self.io.buffers,
            scratch: &mut self.scratch.outgoing,
            random: &mut self.random,
            stats: &self.stats,
            now: self.now.mono,
        }
    }

    pub(crate) fn send_mirrors<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        while let Some(id) = self.mirrors.complete.pop() {
            let Some(copy) = self.exchanges.get(id) else { continue };
            copy.request.is_complete = true;
            copy.deadlines = Deadlines::new(self.now.mono, TIMEOUT, FOREVER);
            let (is_kept, served) = (copy.attempt.replay.is_kept(), self.served.get());
            let target = copy.attempt.target.filter(|it| is_kept && served.find(it).is_some());
            if target.is_none_or(|target| self.connect(cx, id, target, true).is_err()) {
                self.mirroring().discard(id);
                continue;
            }
            self.stats.mirrors_sent.add(1);
            self.replay_request(id);
            self.arm_exchange(id);
        }
    }
}

impl Mirroring<'_> {
    /// Starts the copy of a request whose head is in [`Mirrors::head`].
    pub(crate) fn begin(&mut self, id: ExchangeId, original: &Target) {
        self.open(id, original);
        self.mirrors.head.clear();
    }

    fn open(&mut self, id: ExchangeId, original: &Target) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        let (head, is_complete) = (exchange.request.head, exchange.request.is_complete);
        let mirror = exchange.routing.filters.as_ref().and_then(|filters| filters.state.mirror);
        let Some((backend, key)) = mirror.filter(|_| !head.wants_upgrade) else { return };
        let Some((target, ticket)) = self.admit((original.rule, backend), key) else {
            return self.stats.mirrors_dropped.add(1);
        };
        let peer = self.mirrors.peer.get_or_insert_with(Peer::none).clone();
        let (copy_id, copy) = self.exchanges.open(Downstream::Mirror, peer);
        copy.request.head = HeadInfo { is_chunked: self.mirrors.is_chunked, ..head };
        copy.attempt.target = Some(target);
        copy.attempt.reuse = Reuse::of_head(&self.mirrors.head);
        copy.holdings.set_permit(ticket);
        let write = |out: &mut Vec<u8>| out.extend_from_slice(&self.mirrors.head);
        copy.attempt.replay.start(self.buffers, write);
        self.mirrors.open.push((copy_id, backend));
        if is_complete {
            self.mirrors.complete.push(copy_id);
        } else if let Some(exchange) = self.exchanges.get(id) {
            exchange.routing.mirror = Some(copy_id);
        }
    }

    /// Selects the endpoint of a mirrored request, and takes a permit under its Service's
    /// concurrency limit. Returns `None` if the request must be dropped.
    fn admit(&mut self, to: (RuleId, BackendId), key: u64) -> Option<(Target, Option<Ticket>)> {
        let served = self.served;
        // The outcome of a copy is ignored, so it must not become the probe of an open circuit.
        if !self.mirrors.has_room(to.1) || served.breaker(to.1).is_some_and(|it| it.is_open()) {
            return None;
        }
        let ticket = served.enter(to.1, self.now).ok()?;
        Some((self.backends.balancer(served, self.random, self.now).choose(to, key)?, ticket))
    }

    /// Appends body data of the original request to its mirrored request.
    pub(crate) fn push_data(&mut self, copy: ExchangeId, data: &[u8]) {
        let Some(copy) = self.exchanges.get(copy).filter(|_| !data.is_empty()) else { return };
        let (replay, buffers) = (&mut copy.attempt.replay, &mut *self.buffers);
        if !copy.request.head.is_chunked || copy.attempt.target.is_some_and(|it| it.is_http2) {
            return replay.push_body(buffers, data);
        }
        let size = &mut *self.scratch;
        size.clear();
        let _ = write!(size, "{:x}\r\n", data.len());
        [&size[..], data, b"\r\n"].into_iter().for_each(|part| replay.push_body(buffers, part));
    }

    /// Completes the mirrored request once the original body has ended. Trailers are not mirrored.
    pub(crate) fn end(&mut self, id: ExchangeId) {
        let Some(copy) = self.exchanges.get(id) else { return };
        if copy.request.head.is_chunked && copy.attempt.target.is_some_and(|it| !it.is_http2) {
            let end = &mut *self.scratch;
            end.clear();
            _ = http_codec::write::last_chunk(end, &[], &[]);
            copy.attempt.replay.push_body(self.buffers, end);
        }
        self.mirrors.complete.push(id);
    }

    /// Discards a mirrored request that has not been sent.
    pub(crate) fn discard(&mut self, id: ExchangeId) {
        self.stats.mirrors_dropped.add(1);
        self.close(id);
    }

    pub(crate) fn close(&mut self, id: ExchangeId) {
        if let Some(index) = self.mirrors.open.iter().position(|(copy, _)| *copy == id) {
            self.mirrors.open.swap_remove(index);
            self.exchanges.close(id, self.buffers);
        }
    }
}

//! What comes from clients: heads are found, contents passed on, ends noticed.
//!
//! Owns the client's side of an exchange. While a client is being fed, it is out of its table.

#![forbid(unsafe_code)]

use shards::time::Nanos;

use super::body::{Retained, SPLICE_FROM_BYTES};
use super::conns::{Client, Stage};
use crate::conn::Deadline;
use crate::driver::{ConnKey, Driver, RecvBuffer, RetainedBuffer};
use crate::http::write::Address;
use crate::http::{self, Scan};
use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::Exchange;
use crate::proxy::output::Output;
use crate::shard::Context;

/// How long a client that has half-closed its connection is served on while nothing is sent to
/// it: it may have gone, and that cannot be told from a half close as long as there is nothing
/// that it could refuse. (nginx and Envoy give up at once.)
pub(crate) const HALF_CLOSED_TIMEOUT: Nanos = Nanos(1_000_000_000);

/// Requests begun of one client before others have their turn.
const MAX_PIPELINED_PER_TURN: usize = 32;
/// Bytes that may wait behind the request at hand, beyond a head of the largest size.
const UNREAD_BYTES: usize = 8 << 10;

/// Bytes on the way to a peer.
#[derive(Debug)]
pub(crate) enum Input {
    /// Where the kernel put them.
    Loan(RecvBuffer),
    /// The same, for as long as they are wanted.
    Held(RetainedBuffer),
    /// A copy: from before, and what has come since. The first so many have been used.
    Copied(Vec<u8>, usize),
}

impl Input {
    #[inline]
    pub(crate) fn bytes<'a, D: Driver>(&'a self, driver: &'a D) -> &'a [u8] {
        match self {
            Self::Loan(loan) => driver.bytes(*loan),
            Self::Held(kept) => kept.bytes(),
            Self::Copied(bytes, used) => &bytes[*used..],
        }
    }

    /// A loan's bytes, held when `long` content is likely to be sent on from there.
    pub(crate) fn of<D: Driver>(cx: &mut Context<'_, D>, loan: RecvBuffer, content: bool) -> Self {
        if content && cx.driver.bytes(loan).len() >= SPLICE_FROM_BYTES {
            return cx.driver.retain(loan).map_or(Self::Loan(loan), Self::Held);
        }
        Self::Loan(loan)
    }

    /// What of them may stay where it is, for the slice that begins at `at`.
    pub(crate) fn held(&self, at: usize) -> Retained<'_> {
        match self {
            Self::Held(kept) => Retained(Some(kept), at),
            _ => Retained(None, 0),
        }
    }
}

impl Client {
    pub(crate) fn new(key: ConnKey, listener: u16, ip: std::net::IpAddr) -> Self {
        Self {
            key,
            refused: None,
            listener,
            ip,
            address: Address::of(ip),
            peer: Address::of(ip),
            is_trusted: false,
            secured: false,
            identities: None,
            stage: Stage::Head,
            input: Vec::new(),
            skip: 0,
            behind: false,
            scan: Scan::default(),
            out: Output::default(),
            alarm: Deadline::default(),
            exchange: None,
            bucket: None,
            paused: false,
            ended: false,
            broken: false,
            by_close: false,
            tunnelled: false,
            heading: false,
            rests_since: Nanos(0),
            lingers_since: Nanos(0),
            sends_on: false,
            finishing: false,
            waiting: false,
        }
    }
}

impl HttpProxy {
    /// Bytes of a client have come.
    pub(crate) fn client_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        loan: RecvBuffer,
    ) {
        let Some(mut client) = self.clients.take(key) else { return };
        let bytes = cx.driver.bytes(loan);
        self.stats.received_bytes.add(bytes.len() as u64);
        match client.stage {
            Stage::Closing => client.sends_on = true,
            stage if client.input.is_empty() => {
                let source = Input::of(cx, loan, stage == Stage::Exchange);
                self.parse(cx, &mut client, source);
            }
            _ => {
                let most = 2 * (self.limits.head_bytes + UNREAD_BYTES);
                self.buffers.make_room(&mut client.input, bytes.len(), most);
                client.input.extend_from_slice(bytes);
                if !client.waiting {
                    self.parse_input(cx, &mut client);
                }
            }
        }
        self.clients.put(client);
    }

    /// Looks at what has been kept of a client's bytes.
    pub(crate) fn parse_input<D: Driver>(&mut self, cx: &mut Context<'_, D>, client: &mut Client) {
        let kept = std::mem::take(&mut client.input);
        let used = std::mem::take(&mut client.skip);
        self.parse(cx, client, Input::Copied(kept, used));
    }

    /// Clients whose last exchange has left them with the next request's bytes. Each turn takes
    /// one request of each, or a few that we answer ourselves, so that a long pipeline keeps
    /// nobody waiting.
    pub(crate) fn parse_waiting<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let mut waiting = std::mem::take(&mut self.waiting);
        for key in waiting.drain(..) {
            let Some(mut client) = self.clients.take(key) else { continue };
            client.waiting = false;
            if client.stage != Stage::Closing {
                self.parse_input(cx, &mut client);
            }
            self.clients.put(client);
        }
        if self.waiting.is_empty() {
            self.waiting = waiting; // keeps its memory
        }
    }

    /// A client's bytes are looked at again in the next turn.
    pub(crate) fn parse_next_turn(&mut self, client: &mut Client) {
        if !client.waiting {
            client.waiting = true;
            self.waiting.push(client.key);
        }
    }

    /// Goes through bytes of a client as far as they can be used now, and keeps the rest.
    pub(crate) fn parse<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
        mut source: Input,
    ) {
        let (mut at, mut begun) = (0, 0);
        let credit = self.credit();
        let len = source.bytes(cx.driver).len();
        while at < len {
            let bytes = &source.bytes(cx.driver)[at..];
            match client.stage {
                Stage::Head if client.out.pending() > credit => break, // it takes no answers
                Stage::Head if begun == MAX_PIPELINED_PER_TURN => {
                    self.parse_next_turn(client);
                    break;
                }
                Stage::Head => {
                    let head =
                        http::request(bytes, &mut client.scan, &self.limits, &mut self.fields);
                    match head {
                        Ok(None) => break,
                        Ok(Some(head)) => {
                            client.heading = false;
                            client.behind = bytes.len() > head.len;
                            self.route_request(cx, client, &source, at, &head);
                            at += head.len;
                            begun += 1;
                        }
                        Err(refusal) => self.refuse_client(client, ProxyError::Malformed(refusal)),
                    }
                }
                Stage::Exchange => {
                    let waits = |e: &Exchange| e.request.is_done() || !e.held.is_empty();
                    if self.exchanges.peek(client.exchange).is_none_or(waits) {
                        break; // the next request for this one's answer, content for a limit
                    }
                    match self.forward_request_body(client, bytes, source.held(at)) {
                        Ok(0) => break,
                        Ok(n) => at += n,
                        Err(cause) => self.abandon(cx, client, cause),
                    }
                }
                Stage::Tunnel => at += self.tunnel_up(client, bytes),
                Stage::Closing => at += bytes.len(),
            }
        }
        client.behind = false;
        if at < len || matches!(source, Input::Copied(..)) {
            self.keep_rest(cx, client, &mut source, at);
        }
        self.after_feeding(cx, client, credit);
    }

    /// Keeps what cannot be used yet.
    fn keep_rest<D: Driver>(
        &mut self,
        cx: &Context<'_, D>,
        client: &mut Client,
        source: &mut Input,
        at: usize,
    ) {
        match source {
            Input::Loan(_) | Input::Held(_) => {
                let rest = &source.bytes(cx.driver)[at..];
                if !rest.is_empty() {
                    self.buffers.fill(&mut client.input);
                    client.input.extend_from_slice(rest);
                }
            }
            Input::Copied(bytes, used) => {
                client.input = std::mem::take(bytes);
                client.skip = *used + at;
                if client.skip == client.input.len() {
                    client.skip = 0;
                    self.buffers.put(&mut client.input);
                } else if client.skip > client.input.len() / 2 {
                    client.input.drain(..client.skip);
                    client.skip = 0;
                }
            }
        }
    }

    /// Sets the clock for what the client owes now, and stops it when it sends too much.
    fn after_feeding<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
        credit: usize,
    ) {
        let unread = client.stage == Stage::Head && client.out.pending() > credit;
        if client.stage == Stage::Head && !client.input.is_empty() && !client.waiting && !unread {
            if client.ended {
                return self.close_after(client); // the head will never be whole
            }
            self.await_head(client);
        }
        if client.ended && client.input.is_empty() && client.stage == Stage::Exchange {
            let whole = self.exchanges.peek(client.exchange).is_some_and(|e| e.request.is_done());
            if !whole {
                self.abandon(cx, client, ProxyError::ClientGone);
            }
        }
        let waits = client.input.len() - client.skip;
        let too_much = unread
            || waits > self.limits.head_bytes + UNREAD_BYTES
            || self.upstream_is_full(client);
        if !too_much || client.stage == Stage::Closing {
            self.resume_client(cx, client);
        } else if !client.paused {
            client.paused = true;
            self.stats.pauses.add(1);
            cx.driver.pause(client.key);
        }
    }

    /// Whether the server that a client's request goes to has taken too little of it.
    fn upstream_is_full(&mut self, client: &Client) -> bool {
        let key = self.upstream_of(client);
        let credit = self.credit();
        let upstream = key.and_then(|key| self.upstreams.get(key));
        upstream.is_some_and(|up| up.send_failed || up.out.pending() > credit)
    }

    /// A client's connection may receive again.
    pub(crate) fn resume_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
    ) {
        if client.paused {
            client.paused = false;
            if let Some(exchange) = self.exchanges.get(client.exchange) {
                exchange.look_at_speed(self.now.mono); // it could send nothing until now
            }
            if !client.ended {
                cx.driver.resume(client.key);
            }
        }
    }

    /// A client will send no more.
    pub(crate) fn client_ended<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(mut client) = self.clients.take(key) else { return };
        client.ended = true;
        // Earlier answers are on their way, and behind them is a part of a head.
        let has_part = !client.input.is_empty() && !client.waiting && !client.paused;
        match client.stage {
            // What is left of a head cannot be finished any more.
            Stage::Head if client.out.pending() == 0 && !client.waiting => {
                return self.drop_client(cx, client);
            }
            Stage::Head if has_part => self.close_after(&mut client),
            Stage::Closing if client.out.send.is_lingering() => {
                return self.drop_client(cx, client);
            }
            Stage::Head | Stage::Closing => self.await_taking(&mut client),
            Stage::Tunnel => self.tunnel_up_ended(cx, &mut client),
            Stage::Exchange => {
                let whole =
                    self.exchanges.peek(client.exchange).is_some_and(|e| e.request.is_done());
                if whole || !client.input.is_empty() {
                    if let Some(exchange) = self.exchanges.get(client.exchange) {
                        exchange.progress = self.now.mono;
                    }
                    self.alarm_exchange(&mut client);
                } else {
                    // The content will never be whole; earlier answers are on their way.
                    self.abandon(cx, &mut client, ProxyError::ClientGone);
                }
            }
        }
        self.clients.put(client);
    }

    /// Answers what is no request, and closes after that.
    pub(crate) fn refuse_client(&mut self, client: &mut Client, cause: ProxyError) {
        self.answer_unread(client, cause);
        self.close_after(client);
    }

    /// From here on nothing of the client is looked at; it goes once it has its answer.
    pub(crate) fn close_after(&mut self, client: &mut Client) {
        client.stage = Stage::Closing;
        client.skip = 0;
        self.buffers.put(&mut client.input);
        self.make_dirty_client(client);
        self.await_taking(client);
    }
}

//! Events of connections: replies, closes and failures, and reconnecting.

use dataplane::driver::{ConnKey, Driver, Event, RecvBuffer, clock};
use shards::time::Nanos;

use super::link::{Link, LinkState, Role, Waiting};
use super::{Engine, ThreadLoad};
use crate::clients::{Client, Verdict};
use crate::record::Record;

/// Delay before reconnecting after a connection was refused or closed unused.
const RETRY_AFTER: Nanos = Nanos(100_000_000);
/// Duration of a script's `response()` above which it is recorded as lateness.
const SLOW_CALLBACK: Nanos = Nanos(50_000);

impl<D: Driver, C: Client> Engine<'_, D, C> {
    pub(super) fn handle(&mut self, event: Event, now: Nanos) -> Result<(), String> {
        match event {
            Event::Received(key, recv_buffer) => return self.received(key, recv_buffer, now),
            Event::Sent(key, payload) => {
                if let Some(index) = self.index(key) {
                    let link = &mut self.links[index];
                    link.sending = false;
                    if link.queued.is_empty() {
                        link.queued = payload.into_buffer();
                    }
                    self.flush(index);
                }
            }
            Event::Connected(key) => {
                if let Some(index) = self.index(key) {
                    self.opened(index, now);
                }
            }
            Event::PeerClosed(key) => {
                if let Some(index) = self.index(key) {
                    self.ended(index, now)?;
                }
            }
            Event::Reset(key, _) => {
                if let Some(index) = self.index(key) {
                    let sockets = &mut self.record.counts.sockets;
                    match self.links[index].state {
                        LinkState::Connecting => sockets.connect += 1,
                        LinkState::Open | LinkState::Backoff(_) => sockets.read += 1,
                    }
                    self.reconnect(index, now);
                }
            }
            Event::SendFailed(key, _) => {
                if let Some(index) = self.index(key) {
                    self.record.counts.sockets.write += 1;
                    self.reconnect(index, now);
                }
            }
            Event::Accepted(..) | Event::AcceptFailed(_) | Event::Detached(..) | Event::Woken => {}
        }
        Ok(())
    }

    /// Starts using a newly established connection.
    pub(super) fn opened(&mut self, index: usize, now: Nanos) {
        let link = &mut self.links[index];
        (link.state, link.last_reply) = (LinkState::Open, now);
        let in_flight = self.client.write_handshake(&mut link.queued);
        self.outstanding += in_flight.len() as u64;
        link.waiting
            .extend(in_flight.into_iter().map(|in_flight| Waiting::handshake(in_flight, now)));
        self.unrouted.pending.append(&mut self.unrouted.parked);
        self.flush(index);
        self.mark_ready(index, now);
    }

    fn received(
        &mut self,
        key: ConnKey,
        recv_buffer: RecvBuffer,
        now: Nanos,
    ) -> Result<(), String> {
        let Some(index) = self.index(key) else { return Ok(()) };
        let link = &mut self.links[index];
        let mut bytes = self.driver.bytes(recv_buffer);
        if self.record.measured.holds(now.since(self.start)) {
            self.record.counts.received += bytes.len() as u64;
        }
        while !bytes.is_empty() {
            let oldest = link.waiting.front().map(|waiting| waiting.in_flight);
            let (used, response) = self
                .client
                .read(&mut link.reader, oldest, bytes, &mut link.queued)
                .map_err(|reason| format!("{}: {}", link.address, reason.0))?;
            bytes = &bytes[used..];
            let Some(response) = response else { continue };
            let closes = response.closes;
            if matches!(response.verdict, Verdict::Wrong(_))
                && let Some(router) = self.client.router()
                && let Some(in_flight) =
                    oldest.and_then(|old| router.redirect(&mut link.reader, old))
            {
                let redirected = link.waiting.pop_front();
                self.unrouted.pending.extend(redirected.map(|old| Waiting { in_flight, ..old }));
                self.record.counts.redirected += 1;
                continue;
            }
            complete(link, response.verdict, &self.share, &mut self.record, now, self.start)?;
            self.outstanding -= 1;
            deliver(&mut self.client, link, &mut self.record, self.outstanding, self.start)?;
            if closes {
                self.reconnect(index, now);
                return Ok(());
            }
        }
        if C::is_draining(&link.reader) {
            self.drain(index, now);
        }
        if C::IS_MULTIPLEXED {
            self.flush(index);
        }
        self.mark_ready(index, now);
        Ok(())
    }

    /// Handles the server's close, which may complete a response.
    fn ended(&mut self, index: usize, now: Nanos) -> Result<(), String> {
        let link = &mut self.links[index];
        if !link.waiting.is_empty()
            && let Some(response) = self.client.end(&mut link.reader)
        {
            complete(link, response.verdict, &self.share, &mut self.record, now, self.start)?;
            self.outstanding -= 1;
            deliver(&mut self.client, link, &mut self.record, self.outstanding, self.start)?;
        }
        if !self.links[index].waiting.is_empty() {
            self.record.counts.sockets.read += 1;
        }
        self.reconnect(index, now);
        Ok(())
    }

    /// Closes a connection, counts its open requests as unanswered, and connects again.
    pub(super) fn reconnect(&mut self, index: usize, now: Nanos) {
        let link = &mut self.links[index];
        self.driver.close(link.key);
        for waiting in link.waiting.drain(..) {
            self.outstanding -= 1;
            waiting.abandon(&mut self.record, now, self.start);
        }
        let served = std::mem::take(&mut link.served);
        link.reset();
        link.state = LinkState::Backoff(now.after(RETRY_AFTER));
        if served && !self.stopped() {
            self.reopen(index, now);
        }
    }

    fn reopen(&mut self, index: usize, now: Nanos) {
        self.record.counts.reopened += 1;
        let address = self.client.address().unwrap_or(self.links[index].address);
        self.links[index].address = address;
        match self.dial(address) {
            Ok(key) => {
                self.name(key, index);
                let link = &mut self.links[index];
                (link.key, link.state, link.connecting_since) = (key, LinkState::Connecting, now);
            }
            Err(_) => {
                self.record.counts.sockets.connect += 1;
                self.links[index].state = LinkState::Backoff(now.after(RETRY_AFTER));
            }
        }
    }

    /// Abandons timed-out requests and connection attempts, and retries connections whose backoff
    /// has ended.
    pub(super) fn close_overdue(&mut self, now: Nanos) {
        self.expire_parked(now.since(self.share.timeout), now);
        for index in 0..self.links.len() {
            let link = &self.links[index];
            match link.state {
                LinkState::Backoff(until) if until <= now && !self.stopped() => {
                    self.reopen(index, now)
                }
                LinkState::Connecting if now > link.connecting_since.after(self.share.timeout) => {
                    self.record.counts.sockets.connect += 1;
                    self.reconnect(index, now);
                }
                LinkState::Open if self.share.closes_on_timeout => {
                    let oldest =
                        link.waiting.front().map(|waiting| waiting.due.max(link.last_reply));
                    if oldest.is_some_and(|since| now > since.after(self.share.timeout)) {
                        self.record.counts.sockets.timeout += 1;
                        self.reconnect(index, now);
                    }
                }
                LinkState::Open | LinkState::Connecting | LinkState::Backoff(_) => {}
            }
        }
    }
}

/// Removes the request that has just received its reply from the connection's in-flight queue.
fn complete<C: Client>(
    link: &mut Link<C>,
    verdict: Verdict,
    share: &ThreadLoad,
    record: &mut Record,
    now: Nanos,
    start: Nanos,
) -> Result<(), String> {
    let position = link.waiting.iter().position(|one| C::is_answered(&link.reader, one.in_flight));
    let Some(waiting) = position.and_then(|at| link.waiting.remove(at)) else { return Ok(()) };
    (link.served, link.last_reply) = (true, now);
    if waiting.role == Role::Preamble {
        return Ok(());
    }
    if waiting.role == Role::Handshake {
        return match verdict {
            Verdict::Wrong(reason) => {
                Err(format!("the server refuses the login or database: {reason}"))
            }
            Verdict::Right | Verdict::Missing => Ok(()),
        };
    }
    if share.is_overdue(&waiting, now) {
        record.counts.sockets.timeout += 1;
        record.counts.overdue += u64::from(!matches!(verdict, Verdict::Wrong(_)));
    }
    record.note_reply(now.since(start), verdict);
    waiting.record_latency(record, now, start);
    Ok(())
}

/// Runs the script's `response()`. The replies to the `outstanding` requests cannot be read
/// meanwhile, so a slow call is recorded as lateness of the client.
fn deliver<C: Client>(
    client: &mut C,
    link: &mut Link<C>,
    record: &mut Record,
    outstanding: u64,
    start: Nanos,
) -> Result<(), String> {
    if !client.runs_script() {
        return Ok(());
    }
    let called = clock::monotonic();
    client.deliver(&mut link.reader).map_err(|error| error.to_string())?;
    let took = clock::monotonic().since(called);
    record.counts.script_ns += took.0;
    if outstanding > 0 && took > SLOW_CALLBACK {
        record.note_lateness(called.since(start), took);
    }
    Ok(())
}

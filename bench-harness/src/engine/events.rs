//! Events of connections: replies, closes and failures, and reconnecting.

use driver::{ConnKey, Driver, Event, RecvBuffer, clock};
use shards::time::Nanos;

use super::Engine;
use super::link::{LinkState, Role, Waiting};
use crate::clients::{Client, ProtocolError, Verdict};

/// Delay before reconnecting after a connection was refused or closed unused.
const RETRY_AFTER: Nanos = Nanos(100_000_000);
/// The protocol error for a response with status 408 on an idle connection (RFC 9110 section 15.5.9).
const IDLE_TIMEOUT: ProtocolError = ProtocolError("status 408 on an idle connection");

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
            Event::Reset(key, error) => {
                if let Some(index) = self.index(key) {
                    // In TLS 1.3 this alert follows the client's side of the handshake.
                    if error.to_string().contains("CertificateRequired") {
                        self.record
                            .counts
                            .note_protocol_error("client certificate required (--cert)");
                    }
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
            Event::Accepted(..)
            | Event::AcceptFailed(_)
            | Event::Detached(..)
            | Event::Datagrams(_)
            | Event::Woken => {}
        }
        Ok(())
    }

    /// Starts using a newly established connection.
    pub(super) fn opened(&mut self, index: usize, now: Nanos) {
        let link = &mut self.links[index];
        (link.state, link.last_reply) = (LinkState::Open, now);
        let handshake_started = self.driver.handshake_started(link.key);
        let phases = &mut self.record.phases;
        phases.connect.record(handshake_started.unwrap_or(now).since(link.connecting_since));
        if let Some(started) = handshake_started {
            phases.tls.record(now.since(started));
        }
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
        let (mut offset, length) = (0, self.driver.bytes(recv_buffer).len());
        if self.record.counts_reply(now.since(self.start)) {
            self.record.counts.received += length as u64;
        }
        C::set_arrival_time(&mut self.links[index].reader, now);
        while offset < length {
            let (link, bytes) = (&mut self.links[index], &self.driver.bytes(recv_buffer)[offset..]);
            let oldest = link.waiting.front().map(|waiting| waiting.in_flight);
            if C::IS_HTTP1 && oldest.is_none() && bytes.trim_ascii().is_empty() {
                self.record.counts.note_protocol_error("blank line after a response");
                break;
            }
            link.first_byte.get_or_insert(now);
            let response = match self.client.read(&mut link.reader, oldest, bytes, &mut link.queued)
            {
                Ok((used, response)) => {
                    offset += used;
                    response
                }
                Err(error) => {
                    let is_http1 = bytes.starts_with(b"HTTP/1.");
                    if is_http1 && !C::IS_HTTP1 && !self.has_replies {
                        return Err(format!("{}: {}; it speaks HTTP/1.1", link.address, error.0));
                    }
                    let is_408 = is_http1 && oldest.is_none() && bytes.get(9..12) == Some(b"408");
                    self.protocol_error(index, if is_408 { IDLE_TIMEOUT } else { error }, now);
                    return Ok(());
                }
            };
            let Some(response) = response else { continue };
            if matches!(response.verdict, Verdict::Wrong(_)) && self.redirect(index) {
                continue;
            }
            if !self.complete(index, response.verdict, now)? || response.closes {
                self.reconnect(index, now);
                return Ok(());
            }
        }
        if C::is_draining(&self.links[index].reader) {
            self.drain(index, now);
        }
        if C::IS_MULTIPLEXED {
            self.flush(index);
        }
        self.mark_ready(index, now);
        Ok(())
    }

    /// Counts a protocol violation, fails the request that was being answered, and replaces the
    /// connection.
    fn protocol_error(&mut self, index: usize, error: ProtocolError, now: Nanos) {
        self.record.counts.note_protocol_error(error.0);
        let link = &mut self.links[index];
        if let Some(waiting) = link.waiting.pop_front() {
            if matches!(waiting.role, Role::Timed | Role::Untimed) {
                link.served = true;
                self.record.note_reply(now.since(self.start), Verdict::Wrong(error.0.into()));
            }
            self.note_failure(&waiting, now);
        }
        self.reconnect(index, now);
    }

    /// Moves each connection, once it is idle, to the server address that the user's Lua script has
    /// chosen.
    pub(super) fn follow_script_address(&mut self, now: Nanos) {
        let Some(address) = self.client.address() else { return };
        if address == self.share.nodes[0] && !self.has_retired_links {
            return;
        }
        (self.share.nodes[0], self.has_retired_links) = (address, false);
        for index in 0..self.links.len() {
            let link = &mut self.links[index];
            link.is_retired =
                link.address != address && !matches!(link.state, LinkState::Backoff(_));
            if link.is_retired && link.waiting.is_empty() {
                link.served = true;
                self.reconnect(index, now);
            }
            self.has_retired_links |= self.links[index].is_retired;
        }
    }

    /// Handles the server's close, which may complete a response.
    fn ended(&mut self, index: usize, now: Nanos) -> Result<(), String> {
        let link = &mut self.links[index];
        if !link.waiting.is_empty()
            && let Some(response) = self.client.end(&mut link.reader)
        {
            self.complete(index, response.verdict, now)?;
        }
        if !self.links[index].waiting.is_empty() {
            self.record.counts.sockets.read += 1;
        }
        self.reconnect(index, now);
        Ok(())
    }

    /// Closes a connection, counts its in-flight requests as unanswered, and reconnects. Backs off
    /// first if the connection was short-lived and never got a reply.
    pub(super) fn reconnect(&mut self, index: usize, now: Nanos) {
        while let Some(waiting) = self.links[index].waiting.pop_front() {
            self.abandon(&waiting, now);
        }
        if self.links[index].state == LinkState::Connecting {
            self.record_outage(now);
        }

        let link = &mut self.links[index];
        self.driver.close(link.key);
        // A connection that was open for a while cannot cause a tight loop of reconnects.
        let was_stable = link.state == LinkState::Open && now > link.last_reply.after(RETRY_AFTER);
        let served = std::mem::take(&mut link.served) || was_stable;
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
        let started = clock::monotonic();
        match self.dial(address) {
            Ok(key) => {
                self.name(key, index);
                let link = &mut self.links[index];
                (link.key, link.state, link.connecting_since) =
                    (key, LinkState::Connecting, started);
            }
            Err(_) => {
                self.record.counts.sockets.connect += 1;
                self.links[index].state = LinkState::Backoff(now.after(RETRY_AFTER));
                self.record_outage(now);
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

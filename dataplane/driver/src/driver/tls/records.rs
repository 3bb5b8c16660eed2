//! Decrypts incoming TLS records and encrypts outgoing ones.

#![forbid(unsafe_code)]

use base::quota;

use super::failure::{self, HandshakeFailure};
use super::memory::{IDLE_BUFFER_BYTES, SealStep};
use super::session::{Output, SEAL_BYTES, Session};
use super::sink::RecordSink;
use super::{DECRYPTED, Tls};
use crate::driver::heap_buffers::HeapBuffers;
use crate::driver::{ConnKey, Driver, Event, Payload, RecvBuffer};

/// Bytes that are encrypted in about a nanosecond.
const SEALED_BYTES_PER_NS: usize = 2;

/// Clears the bit in a buffer's ID that marks it as holding decrypted data. Returns `None` if the
/// bit is not set, which means that the buffer belongs to the wrapped driver.
#[inline]
pub(super) fn decrypted(buffer: RecvBuffer) -> Option<RecvBuffer> {
    (buffer.id & DECRYPTED != 0).then_some(RecvBuffer { id: buffer.id & !DECRYPTED, ..buffer })
}

/// Collects decrypted bytes into receive buffers and events for the protocol.
struct Texts<'a> {
    key: ConnKey,
    /// Whether the end of the handshake is reported to the protocol handler as a `Connected` event.
    is_awaited: bool,
    buffers: &'a mut HeapBuffers,
    events: &'a mut Vec<Event>,
    filled: usize,
    opened: bool,
}

impl Texts<'_> {
    fn flush(&mut self) {
        if self.filled > 0 {
            let mut buffer = self.buffers.take(std::mem::take(&mut self.filled));
            buffer.id |= DECRYPTED;
            self.events.push(Event::Received(self.key, buffer));
        }
    }
}

impl Output for Texts<'_> {
    fn opened(&mut self) {
        self.opened = true;
        if self.is_awaited {
            self.events.push(Event::Connected(self.key));
        }
    }

    fn text(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let room = &mut self.buffers.next()[self.filled..];
            let len = room.len().min(bytes.len());
            room[..len].copy_from_slice(&bytes[..len]);
            self.filled += len;
            bytes = &bytes[len..];
            if len == room.len() {
                self.flush();
            }
        }
    }
}

impl<D: Driver> Tls<D> {
    /// Handles received TLS records. Handshake data is queued for later processing.
    pub(super) fn received(&mut self, key: ConnKey, buffer: RecvBuffer, events: &mut Vec<Event>) {
        let Some(session) = self.sessions.get(key) else { return };
        let mut from = 0;
        if session.is_handshaking() {
            let bytes = self.inner.bytes(buffer);
            from = session.hold(bytes);
            if !std::mem::replace(&mut session.is_waiting, true) {
                self.heavy.handshakes.push_back(key);
            }
            if from == bytes.len() {
                return;
            }
        }
        self.open_records(key, Some((buffer, from)), events);
    }

    /// Decrypts a session's buffered records, followed by those in `received`.
    pub(super) fn open_records(
        &mut self,
        key: ConnKey,
        received: Option<(RecvBuffer, usize)>,
        events: &mut Vec<Event>,
    ) {
        let Some(session) = self.sessions.get(key).filter(|session| !session.is_broken) else {
            return;
        };
        session.is_waiting = false;
        let bytes = match received {
            Some((buffer, from)) => &self.inner.bytes(buffer)[from..],
            None => &[],
        };
        let may_be_long = bytes.len() > IDLE_BUFFER_BYTES || session.has_partial_record;
        let is_awaited = session.is_awaited;
        let buffers = &mut self.texts;
        let mut texts = Texts { key, is_awaited, buffers, events, filled: 0, opened: false };
        let outcome = session.open(bytes, &mut texts);
        texts.flush();
        if texts.opened {
            let kind = if session.is_resumed() { &self.stats.resumed } else { &self.stats.full };
            kind.add(1);
        }
        match outcome {
            Ok(()) => {
                let ended = session.is_notified || session.has_ended;
                if session.is_away() {
                    return self.queue_signature(key, events);
                }

                let may_have_grown = may_be_long || session.has_partial_record;

                self.continue_send(key, events);
                if ended {
                    self.peer_closed(key, events);
                } else if may_have_grown && received.is_some() {
                    self.limit_received_records(key, events);
                }
            }
            Err(error) => self.refuse(key, &error, events),
        }
    }

    /// Handles a TLS error: sends an alert or a plaintext rejection, and reports a reset.
    fn refuse(&mut self, key: ConnKey, error: &rustls::Error, events: &mut Vec<Event>) {
        self.inner.hint_sends(1); // at once, since the connection is closed next
        let Some(session) = self.sessions.get(key) else { return };
        let is_no_tls = HandshakeFailure::of(error) == HandshakeFailure::NotTls;
        match session.plaintext_rejection().filter(|_| is_no_tls && session.is_handshaking()) {
            // Best effort: a partial send is not completed.
            Some(text) => drop(self.inner.send(key, Payload::new(text.to_vec(), Vec::new()))),
            None => self.continue_send(key, events),
        }
        let Some(session) = self.sessions.get(key) else { return };
        if session.is_handshaking() {
            let text = failure::described(error);
            return self.fail(key, HandshakeFailure::of(error), &text, events);
        }
        session.is_broken = true;
        self.stats.broken.add(1);
        let error = std::io::Error::new(std::io::ErrorKind::InvalidData, error.clone());
        events.push(Event::Reset(key, error));
    }

    /// Handles the peer's close_notify or TCP EOF.
    pub(super) fn peer_closed(&mut self, key: ConnKey, events: &mut Vec<Event>) {
        let Some(session) = self.sessions.get(key) else { return };
        if session.is_waiting || session.is_away() || session.is_broken || session.is_eof_reported {
            return;
        }
        if session.is_handshaking() {
            let text = "the peer has closed the connection";
            return self.fail(key, HandshakeFailure::Closed, text, events);
        }
        session.is_eof_reported = true;
        if session.is_client() && !session.is_notified {
            // Without close_notify, a response that ends at EOF may be truncated (RFC 9112 section
            // 9.8).
            session.is_broken = true;
            let cut = std::io::ErrorKind::UnexpectedEof;
            events.push(Event::Reset(key, cut.into()));
        } else {
            events.push(Event::PeerClosed(key));
        }
    }

    /// Encrypts and sends the connection's pending payload until a send does not complete at once.
    /// Returns the payload once it has been sent completely.
    pub(super) fn seal(&mut self, key: ConnKey) -> Option<Payload> {
        let session = self.sessions.get(key)?;
        if session.in_flight || session.awaits_seal || session.is_connecting || !session.can_send()
        {
            return None;
        }

        let step = SealStep::choose(session.unsealed());
        for _ in 0..step.per_call() {
            let unsealed = session.unsealed();
            let has_more = !session.is_handshaking() && unsealed > step.bytes();
            let mut sink = RecordSink::new(&mut self.inner, key, self.pool.take(), step, has_more);
            session.seal(&mut sink, step.bytes());
            let RecordSink { unsent: records, sent, .. } = sink;

            // A pause would need this driver.
            let estimated_ns = (unsealed - session.unsealed()) / SEALED_BYTES_PER_NS;
            quota::without_pauses(|| quota::spend(estimated_ns as u64));

            let sent = match sent {
                Ok(sent) => sent,
                Err(error) => {
                    self.pool.put(records);
                    return self.report_send_failure(key, error);
                }
            };
            if records.is_empty() {
                self.pool.put(records);
                match (sent > 0, has_more) {
                    // One long step for each connection and event loop iteration.
                    (true, true) if step == SealStep::Long => break,
                    (true, _) => continue,
                    (false, _) => {}
                }
                if session.take_end() {
                    self.inner.shutdown_write(key);
                }
                return session.take_sent();
            }
            match self.inner.send(key, Payload::new(records, Vec::new())) {
                Some(sent) => {
                    self.pool.put(sent.into_buffer());
                }
                None => {
                    session.in_flight = true;
                    return None;
                }
            }
        }
        self.queue_seal(key);
        None
    }

    /// Handles the error of a synchronous send like that of any other send, in the next event loop
    /// iteration.
    #[cold]
    fn report_send_failure(&mut self, key: ConnKey, error: std::io::Error) -> Option<Payload> {
        let mut pending = std::mem::take(&mut self.pending);
        self.event(key, Event::SendFailed(key, error), &mut pending);
        self.pending = pending;
        None
    }

    /// Sends close_notify on a closing connection, if that is possible immediately.
    pub(super) fn send_close_notify(&mut self, key: ConnKey, mut session: Session) {
        if !session.can_notify() {
            return;
        }
        let mut records = self.pool.take();
        session.finish();
        session.seal(&mut records, SEAL_BYTES);
        self.inner.hint_sends(1);
        if let Some(sent) = self.inner.send(key, Payload::new(records, Vec::new())) {
            self.pool.put(sent.into_buffer());
        }
    }
}

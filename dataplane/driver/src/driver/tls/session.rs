//! The TLS state of one connection, without I/O or clocks.
//!
//! A session holds the protocol's payload until it has been sent.

#![forbid(unsafe_code)]

use std::io::{self, BufRead, IoSlice, Write};
use std::net::SocketAddr;
use std::sync::Arc;

use base::time::Nanos;
use routing::config::access::ClientAuthId;
use rustls::server::Acceptor;
use rustls::{
    AlertDescription, ClientConnection, Connection, Error, HandshakeKind, ServerConnection,
};

use super::signing::{self, Job, Outcome, Signing, Stage};
use super::{MovedTls, Security};
use crate::conn::Keyed;
use crate::driver::payload::MAX_PIECES;
use crate::driver::{ConnKey, Payload};
use crate::tls::{ACME_PROTOCOL, ServerConfigs};

/// Number of plaintext bytes encrypted in one step: eight full TLS records, which take about 40 us.
pub(super) const SEAL_BYTES: usize = 128 << 10;

/// The rustls connection and send state of one TLS connection.
pub(super) struct Session {
    key: ConnKey,
    /// The acceptor that is reading the ClientHello, and the server configurations to choose from.
    /// `None` once the ClientHello is complete; until then, `tls` is only a placeholder.
    hello: Option<(Acceptor, Arc<ServerConfigs>)>,
    tls: Connection,
    /// Set while the handshake needs an RSA signature. While it is away, `tls` is a placeholder.
    pub(super) signing: Option<Box<Signing>>,
    /// The outer session that carries the records of `tls`, for [`Security::Tunneled`].
    pub(super) tunnel: Option<Box<Self>>,
    pub(super) peer: Option<SocketAddr>,
    /// Set if the handshake has the settings of a host with its own client CAs.
    pub(super) client_auth_id: Option<ClientAuthId>,
    payload: Option<Payload>,
    /// Plaintext bytes, such as a PROXY protocol header, that are sent before the first TLS record.
    preface: Vec<u8>,
    /// Whether the underlying TCP connection is still being established.
    pub(super) is_connecting: bool,
    /// The time at which the inner driver completed an outgoing connection.
    pub(super) connected_at: Option<Nanos>,
    /// Whether a send of encrypted records is in progress on the underlying socket.
    pub(super) in_flight: bool,
    /// Whether the session is queued to have its received handshake data processed.
    pub(super) is_waiting: bool,
    /// Whether the session is queued to encrypt more of its payload.
    pub(super) awaits_seal: bool,
    /// Whether the peer has sent close_notify.
    pub(super) is_notified: bool,
    pub(super) has_ended: bool,
    /// Whether the latest received bytes have yielded no plaintext, as those within a record do.
    pub(super) has_partial_record: bool,
    /// Whether the handshake is over.
    is_open: bool,
    /// Whether the connection is broken, so that nothing more is sent or received.
    pub(super) is_broken: bool,
    /// Whether a send has failed, so that nothing more can be sent.
    has_send_failed: bool,
    /// Whether a handshake failure has been reported. Later events are dropped.
    pub(super) has_failed: bool,
    /// Whether the peer's EOF has been reported to the protocol.
    pub(super) is_eof_reported: bool,
    closing: Closing,
    /// Whether the end of the handshake is reported to the protocol handler as a `Connected` event.
    pub(super) is_awaited: bool,
    /// The reply that is sent to a client that speaks plaintext instead of TLS.
    plaintext_rejection: Option<&'static [u8]>,
    /// Whether the first received byte looks like plaintext. `None` before it arrives.
    is_plain: Option<bool>,
}

/// The progress of shutting down the sending side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closing {
    Open,
    /// `close_notify` is requested, and follows the current payload.
    Required,
    /// `close_notify` is being sent.
    Notified,
    /// The TCP connection has been shut down.
    Done,
}

/// Receives a session's decrypted output.
pub(super) trait Output {
    /// Called when the TLS handshake has completed.
    fn opened(&mut self);
    /// Delivers decrypted bytes.
    fn text(&mut self, bytes: &[u8]);
}

/// A reader that has no bytes yet. An empty slice would mean EOF to rustls.
struct NoInput;

impl io::Read for NoInput {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

impl Keyed for Session {
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl Session {
    pub(super) fn new(key: ConnKey, security: Security) -> Result<Self, Error> {
        let (mut plaintext_rejection, mut hello, mut is_awaited) = (None, None, true);
        let (mut tls, peer, preface): (Connection, _, _) = match security {
            Security::Server { config, peer, plaintext_rejection: text, is_awaited: awaited } => {
                (plaintext_rejection, is_awaited) = (text, awaited);
                let tls = ServerConnection::new(config.any().clone())?;
                hello = Some((Acceptor::default(), config));
                (tls.into(), peer, Vec::new())
            }
            Security::Client { config, name, peer, preface } => {
                (ClientConnection::new(config, name)?.into(), Some(peer), preface)
            }
            Security::Tunneled { tunnel, inner } => {
                let tunnel = Some(Box::new(Self::new(key, *tunnel)?));
                return Ok(Self { tunnel, ..Self::new(key, *inner)? });
            }
        };
        // Bounded by `SEAL_BYTES`: all that is written is taken at once.
        tls.set_buffer_limit(None);
        let is_connecting = matches!(tls, Connection::Client(_));
        let open = Self::established(key, tls, peer);
        Ok(Self {
            hello,
            preface,
            is_connecting,
            is_open: false,
            is_awaited,
            plaintext_rejection,
            ..open
        })
    }

    /// Wraps a rustls connection whose handshake is already complete in a new session.
    pub(super) fn established(key: ConnKey, tls: Connection, peer: Option<SocketAddr>) -> Self {
        Self {
            key,
            hello: None,
            tls,
            signing: None,
            tunnel: None,
            peer,
            client_auth_id: None,
            payload: None,
            preface: Vec::new(),
            is_connecting: false,
            connected_at: None,
            in_flight: false,
            is_waiting: false,
            awaits_seal: false,
            is_notified: false,
            has_ended: false,
            has_partial_record: false,
            is_open: true,
            is_broken: false,
            has_send_failed: false,
            has_failed: false,
            is_eof_reported: false,
            closing: Closing::Open,
            is_awaited: false,
            plaintext_rejection: None,
            is_plain: None,
        }
    }

    /// Converts an open session with nothing in flight for transfer to another shard.
    pub(super) fn into_moved(self) -> MovedTls {
        MovedTls {
            tls: self.tls,
            peer: self.peer,
            client_auth_id: self.client_auth_id,
            records: Vec::new(),
        }
    }

    /// Whether we are the client.
    pub(super) fn is_client(&self) -> bool {
        matches!(self.tls, Connection::Client(_))
    }

    /// The peer's certificate, in DER.
    pub(super) fn certificate(&self) -> Option<&[u8]> {
        self.tls.peer_certificates()?.first().map(|certificate| &certificate[..])
    }

    /// The client's server name (SNI), in lowercase.
    pub(super) fn server_name(&self) -> Option<&str> {
        match &self.tls {
            Connection::Server(tls) => tls.server_name(),
            Connection::Client(_) => None,
        }
    }

    pub(super) fn alpn_protocol(&self) -> Option<&[u8]> {
        self.tls.alpn_protocol()
    }

    pub(super) fn is_handshaking(&self) -> bool {
        !self.is_open && !self.is_broken
    }

    /// Whether the handshake is over, and the connection is not broken.
    pub(super) fn is_receiving(&self) -> bool {
        self.is_open && !self.is_broken
    }

    /// Shrinks the buffer of received records, if it is empty. rustls does so only before a read.
    pub(super) fn shrink_received(&mut self) {
        let _ = self.tls.read_tls(&mut NoInput);

        if let Some(tunnel) = &mut self.tunnel {
            tunnel.shrink_received();
        }
    }

    /// Whether the handshake waits for the thread that signs it.
    pub(super) fn is_away(&self) -> bool {
        self.signing.as_ref().is_some_and(|signing| signing.is_away())
    }

    /// Whether the handshake resumed an earlier session.
    pub(super) fn is_resumed(&self) -> bool {
        self.tls.handshake_kind() == Some(HandshakeKind::Resumed)
    }

    /// Buffers handshake bytes for later processing, and returns how many were taken.
    pub(super) fn hold(&mut self, bytes: &[u8]) -> usize {
        if let Some(tunnel) = &mut self.tunnel {
            return tunnel.hold(bytes);
        }
        // No TLS record starts with these bytes.
        let is_plain = matches!(bytes, [b'A'..=b'Z' | b'a'..=b'z' | b'*', ..]);
        self.is_plain.get_or_insert(is_plain);
        let mut left = bytes;
        while !left.is_empty() && self.read(&mut left).is_ok_and(|taken| taken > 0) {}
        bytes.len() - left.len()
    }

    fn read(&mut self, bytes: &mut &[u8]) -> io::Result<usize> {
        if let Some(signing) = &mut self.signing {
            if signing.is_away() {
                return signing.hold(bytes);
            }
            signing.stage = Stage::Retrying { has_input: true };
        }

        match &mut self.hello {
            Some((acceptor, _)) => acceptor.read_tls(bytes),
            None => self.tls.read_tls(bytes),
        }
    }

    /// Starts the handshake once the ClientHello is complete. Returns `false` while it is
    /// incomplete, or while the handshake is away.
    fn greet(&mut self) -> Result<bool, Error> {
        let Some((acceptor, configs)) = &mut self.hello else {
            return if self.signing.is_some() { self.continue_retry() } else { Ok(true) };
        };

        let started = match acceptor.accept() {
            Ok(None) => return Ok(false),
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                let configs = configs.for_server_name(hello.server_name());
                self.client_auth_id = configs.client_auth_id();
                let config = configs.choose(&hello);

                if signing::uses_rsa(&config, &accepted) {
                    self.hello = None;
                    self.signing = Some(Signing::new(accepted, config));
                    return Ok(false);
                }
                accepted.into_connection(config)
            }
            Err(refused) => Err(refused),
        };

        self.hello = None;
        self.adopt(started).map(|()| true)
    }

    /// Turns the input after a HelloRetryRequest into a job. Returns whether the handshake is here.
    #[cold]
    fn continue_retry(&mut self) -> Result<bool, Error> {
        if let Some(signing) = &mut self.signing
            && let Stage::Retrying { has_input: true } = signing.stage
            && let Connection::Server(tls) = &mut self.tls
        {
            let placeholder = ServerConnection::new(signing.config.clone())?;
            signing.stage = Stage::New(Job::Retry(Box::new(std::mem::replace(tls, placeholder))));
        }
        Ok(!self.is_away())
    }

    /// Takes the handshake back if its job has ended, and processes the records that were held.
    #[cold]
    fn resume_signed(&mut self, out: &mut impl Output) -> Result<(), Error> {
        let Some(signing) = &mut self.signing else { return Ok(()) };
        let Some(outcome) = signing.take_outcome() else { return Ok(()) };
        let held = std::mem::take(&mut signing.held);

        if !outcome.as_ref().is_ok_and(signing::is_retrying) {
            self.signing = None;
        }
        self.adopt(outcome)?;

        // An error of the job must surface before further records can make another job.
        self.decrypt(&[], out)?;
        self.decrypt(&held, out)
    }

    /// Replaces the placeholder with the real connection, or prepares the alert for a refused one.
    fn adopt(&mut self, started: Outcome) -> Result<(), Error> {
        match started {
            Ok(tls) => {
                self.tls = tls.into();
                self.tls.set_buffer_limit(None);
                Ok(())
            }
            Err((error, mut alert)) => {
                let _ = alert.write_all(&mut self.preface); // writing to a Vec cannot fail
                if self.preface.is_empty() {
                    // rustls has none for some errors, such as a hello above 64 KiB.
                    self.preface.extend_from_slice(&[21, 3, 3, 0, 2, 2, alert_for(&error)]);
                }
                Err(error)
            }
        }
    }

    /// Decrypts the buffered records, followed by `bytes`.
    pub(super) fn open(&mut self, bytes: &[u8], out: &mut impl Output) -> Result<(), Error> {
        if self.signing.is_some() {
            self.resume_signed(out)?;
        }

        let Some(tunnel) = &mut self.tunnel else { return self.decrypt(bytes, out) };
        let mut records = Vec::new();
        let outcome = tunnel.decrypt(bytes, &mut records);
        // The tunnel's close_notify relays the server's EOF, which does not rule out truncation.
        self.has_ended |= tunnel.is_notified;
        self.decrypt(&records, out).and(outcome)
    }

    fn decrypt(&mut self, mut bytes: &[u8], out: &mut impl Output) -> Result<(), Error> {
        let mut had_room = true;
        loop {
            if !bytes.is_empty() {
                match self.read(&mut bytes) {
                    Ok(0) => return Ok(()), // data after close_notify is ignored
                    Ok(_) => had_room = true,
                    // The buffer is full. Processing it must make room, or the record is too large.
                    Err(_) if had_room => had_room = false,
                    Err(_) => return Err(Error::PeerSentOversizedRecord),
                }
            }
            if !self.greet()? {
                if bytes.is_empty() {
                    return Ok(());
                }
                continue;
            }
            let state = self.tls.process_new_packets()?;
            if !self.is_open && !self.tls.is_handshaking() {
                self.is_open = true;
                out.opened();
            }
            let mut left = state.plaintext_bytes_to_read();
            self.has_partial_record = left == 0;
            // The session of an ACME challenge has skipped the check of the client's certificate.
            if left > 0 && self.tls.alpn_protocol() == Some(ACME_PROTOCOL) {
                return Err(Error::NoApplicationProtocol);
            }
            while left > 0 {
                let mut reader = self.tls.reader();
                let Ok(text) = reader.fill_buf() else { break };
                let len = text.len();
                out.text(text);
                reader.consume(len);
                left = if len == 0 { 0 } else { left - len };
            }
            self.is_notified |= state.peer_has_closed();
            if bytes.is_empty() {
                return Ok(());
            }
        }
    }

    /// The reply for a client that speaks plaintext instead of TLS, if this client's data looks
    /// like plaintext.
    pub(super) fn plaintext_rejection(&self) -> Option<&'static [u8]> {
        self.plaintext_rejection.filter(|_| self.is_plain == Some(true))
    }

    /// Accepts a payload for sending.
    pub(super) fn take_payload(&mut self, payload: Payload) {
        assert!(self.payload.is_none(), "one payload in flight per connection");
        self.payload = Some(payload);
    }

    /// Bytes of the payload that are not encrypted yet.
    pub(super) fn unsealed(&self) -> usize {
        self.payload.as_ref().map_or(0, Payload::left)
    }

    /// Requests close_notify after the current payload.
    pub(super) fn finish(&mut self) {
        if self.closing == Closing::Open {
            self.closing = Closing::Required;
        }
    }

    /// Drops the payload after a failed send. The peer's data and EOF can still arrive.
    pub(super) fn send_failed(&mut self) {
        (self.in_flight, self.payload, self.has_send_failed) = (false, None, true);
    }

    /// Whether sending is still possible.
    pub(super) fn can_send(&self) -> bool {
        !self.is_broken && !self.has_send_failed
    }

    /// Writes the next encrypted records: any pending TLS protocol messages, and up to `max_bytes` of
    /// the payload. Writing to `records` must not fail.
    pub(super) fn seal(&mut self, records: &mut dyn Write, max_bytes: usize) {
        let Some(mut tunnel) = self.tunnel.take() else { return self.encrypt(records, max_bytes) };
        // rustls takes all bytes, and holds them until the tunnel's handshake is complete.
        self.encrypt(&mut tunnel.tls.writer(), max_bytes);
        if self.closing == Closing::Notified {
            tunnel.finish();
        }
        tunnel.seal(records, max_bytes);
        self.tunnel = Some(tunnel);
    }

    fn encrypt(&mut self, records: &mut dyn Write, max_bytes: usize) {
        if !self.is_open {
            let _ = records.write_all(&std::mem::take(&mut self.preface));
        }
        if let Some(payload) = self.payload.as_mut().filter(|payload| payload.left() > 0) {
            if self.is_open {
                let (mut pieces, mut n) = ([IoSlice::new(&[]); MAX_PIECES], 0);
                payload.each_piece(max_bytes, |piece| {
                    pieces[n] = IoSlice::new(piece);
                    n += 1;
                });
                let sealed = self.tls.writer().write_vectored(&pieces[..n]);
                payload.advance(sealed.unwrap_or(0)); // there is no limit, so that it takes all
            }
        } else if self.closing == Closing::Required {
            self.tls.send_close_notify();
            self.closing = Closing::Notified;
        }
        while self.tls.wants_write() && self.tls.write_tls(records).is_ok_and(|len| len > 0) {}
    }

    /// Takes the payload if it is completely encrypted. Called once all records have been sent.
    pub(super) fn take_sent(&mut self) -> Option<Payload> {
        self.payload.take_if(|payload| payload.left() == 0)
    }

    /// Returns `true` once, after close_notify has been issued, to tell the caller to shut down the
    /// sending side of the TCP connection.
    pub(super) fn take_end(&mut self) -> bool {
        let now = self.closing == Closing::Notified;
        if now {
            self.closing = Closing::Done;
        }
        now
    }

    /// Whether close_notify is still due and can be sent immediately.
    pub(super) fn can_notify(&self) -> bool {
        let is_quiet = !self.in_flight && self.payload.is_none();
        self.is_open && self.can_send() && is_quiet && self.closing == Closing::Open
    }
}

/// The alert for an invalid ClientHello (RFC 8446 section 6.2).
fn alert_for(error: &Error) -> u8 {
    let is_unexpected = matches!(
        error,
        Error::InappropriateMessage { .. } | Error::InappropriateHandshakeMessage { .. }
    );
    let alert = if is_unexpected {
        AlertDescription::UnexpectedMessage
    } else {
        AlertDescription::DecodeError
    };
    alert.into()
}

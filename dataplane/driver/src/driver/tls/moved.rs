//! The TLS session of a connection that moves to another shard's driver.

#![forbid(unsafe_code)]

use std::io;
use std::net::SocketAddr;

use rustls::Connection;

use super::Tls;
use super::session::{Output, Session};
use crate::driver::{ConnKey, Driver, Event};

/// An open TLS session that no driver holds.
#[derive(Debug)]
pub struct MovedTls {
    pub(super) client_auth_id: Option<routing::config::access::ClientAuthId>,
    pub(super) tls: Connection,
    pub(super) peer: Option<SocketAddr>,
    /// TLS records that the previous driver received after handing over the session.
    pub records: Vec<u8>,
}

impl Output for Vec<u8> {
    fn opened(&mut self) {}

    fn text(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl<D: Driver> Tls<D> {
    pub(super) fn is_movable(&self, key: ConnKey) -> bool {
        self.sessions.peek(key).is_none_or(|session| {
            session.can_notify()
                && session.tunnel.is_none()
                && !(session.is_waiting || session.is_notified || session.has_ended)
        })
    }

    pub(super) fn move_out(&mut self, key: ConnKey) -> Option<MovedTls> {
        self.forget(key).map(|session| session.into_moved())
    }

    /// Resumes a TLS session that has moved from another shard, under `key`. Appends the plaintext
    /// of the records that arrived during the move to `text`.
    pub(super) fn move_in(&mut self, key: ConnKey, moved: MovedTls, text: &mut Vec<u8>) {
        let mut session = Box::new(Session::established(key, moved.tls, moved.peer));
        session.client_auth_id = moved.client_auth_id;
        if let Err(error) = session.open(&moved.records, text) {
            session.is_broken = true;
            self.stats.broken.add(1);
            self.pending.push(Event::Reset(key, io::Error::new(io::ErrorKind::InvalidData, error)));
        } else if session.is_notified {
            session.is_eof_reported = true;
            self.pending.push(Event::PeerClosed(key));
        }
        self.remember(session);
    }
}

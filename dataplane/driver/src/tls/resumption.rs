//! Prevents TLS session resumption once the peer's certificate has expired (RFC 8446 section
//! 4.6.1).
//!
//! rustls resumes a session without checking its certificate again, and each resumption yields a
//! new ticket. Both as server and as client, we only refuse the resumption. A full handshake
//! follows, so a peer that has renewed its certificate is served.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::NamedGroup;
use rustls::client::{
    ClientSessionMemoryCache, ClientSessionStore, Tls12ClientSessionValue, Tls13ClientSessionValue,
};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::ProducesTickets;

use super::certificate::Validity;
use super::{ClientAuthorities, Tickets};

/// Seconds for which resumption stays disabled after a certificate expires. Handshakes that began
/// earlier may still deliver tickets.
const QUARANTINE_SECONDS: u64 = 60;

/// A ticketer that rejects session tickets whose client certificate has expired, or that are older
/// than the expiry of any client CA.
#[derive(Debug)]
pub(super) struct ExpiringTickets {
    inner: Arc<dyn ProducesTickets>,
    authorities: Option<Arc<ClientAuthorities>>,
}

impl ExpiringTickets {
    pub(super) fn new(tickets: &Tickets, authorities: Option<Arc<ClientAuthorities>>) -> Self {
        Self { inner: tickets.0.clone(), authorities }
    }

    fn encrypt_at(&self, session: &[u8], now: u64) -> Option<Vec<u8>> {
        let since = now.saturating_sub(QUARANTINE_SECONDS);
        let valid_until =
            self.authorities.as_ref().map_or(u64::MAX, |it| it.first_expiry_from(since));

        self.inner.encrypt(&[session, &valid_until.to_be_bytes()].concat())
    }

    fn decrypt_at(&self, ticket: &[u8], now: u64) -> Option<Vec<u8>> {
        let plain = self.inner.decrypt(ticket)?;
        let (session, valid_until) = plain.split_last_chunk()?;

        let is_valid =
            now <= u64::from_be_bytes(*valid_until) && !has_expired_certificate(session, now);
        is_valid.then(|| session.to_vec())
    }
}

impl ProducesTickets for ExpiringTickets {
    fn enabled(&self) -> bool {
        self.inner.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.inner.lifetime()
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.encrypt_at(session, UnixTime::now().as_secs())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.decrypt_at(ticket, UnixTime::now().as_secs())
    }
}

/// Whether a serialized session contains an expired certificate. The encoding is private to rustls,
/// but it contains the client's chain in DER. A false match only costs a full handshake.
fn has_expired_certificate(session: &[u8], now: u64) -> bool {
    const DER_SEQUENCE: u8 = 0x30;
    let starts = (0..session.len()).filter(|at| session[*at] == DER_SEQUENCE);
    starts.filter_map(|at| Validity::of(&session[at..])).any(|validity| validity.not_after < now)
}

/// Sessions with the endpoints of one backend. They are all dropped when any certificate that the
/// backend has presented expires, because a stored session does not reveal its certificate.
///
/// Only handshakes take the lock, as with the session cache of rustls.
#[derive(Debug)]
pub(super) struct BackendSessions(Mutex<SessionCache>);

#[derive(Debug)]
struct SessionCache {
    sessions: ClientSessionMemoryCache,
    /// Expiry times of presented certificates, in Unix seconds.
    expiries: BTreeSet<u64>,
}

/// Capacity of the session cache; the same as the default of rustls.
const CACHED_SESSIONS: usize = 256;

impl BackendSessions {
    pub(super) fn new() -> Self {
        let sessions = ClientSessionMemoryCache::new(CACHED_SESSIONS);
        Self(Mutex::new(SessionCache { sessions, expiries: BTreeSet::new() }))
    }

    /// Records a certificate that a full handshake has verified.
    pub(super) fn track(&self, certificate: &[u8]) {
        if let Some(validity) = Validity::of(certificate) {
            self.0
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .expiries
                .insert(validity.not_after);
        }
    }

    fn with<T: Default>(&self, access: impl FnOnce(&ClientSessionMemoryCache) -> T) -> T {
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        cache.usable_at(UnixTime::now().as_secs()).map(access).unwrap_or_default()
    }
}

impl SessionCache {
    fn usable_at(&mut self, now: u64) -> Option<&ClientSessionMemoryCache> {
        let any_expired = |expiries: &BTreeSet<u64>| expiries.first().is_some_and(|at| *at < now);
        if any_expired(&self.expiries) {
            self.sessions = ClientSessionMemoryCache::new(CACHED_SESSIONS);
            self.expiries.retain(|at| at + QUARANTINE_SECONDS >= now);
        }
        (!any_expired(&self.expiries)).then_some(&self.sessions)
    }
}

impl ClientSessionStore for BackendSessions {
    fn set_kx_hint(&self, name: ServerName<'static>, group: NamedGroup) {
        self.with(|cache| cache.set_kx_hint(name, group));
    }

    fn kx_hint(&self, name: &ServerName<'_>) -> Option<NamedGroup> {
        self.with(|cache| cache.kx_hint(name))
    }

    fn set_tls12_session(&self, name: ServerName<'static>, session: Tls12ClientSessionValue) {
        self.with(|cache| cache.set_tls12_session(name, session));
    }

    fn tls12_session(&self, name: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        self.with(|cache| cache.tls12_session(name))
    }

    fn remove_tls12_session(&self, name: &ServerName<'static>) {
        self.with(|cache| cache.remove_tls12_session(name));
    }

    fn insert_tls13_ticket(&self, name: ServerName<'static>, ticket: Tls13ClientSessionValue) {
        self.with(|cache| cache.insert_tls13_ticket(name, ticket));
    }

    fn take_tls13_ticket(&self, name: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.with(|cache| cache.take_tls13_ticket(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::certificate::tests::{PEM, localhost};

    #[test]
    fn a_session_ends_with_any_client_ca() {
        let authorities = ClientAuthorities::from_pem(PEM.as_bytes()).unwrap();
        let expiry = authorities.expiry();
        let tickets = ExpiringTickets::new(&Tickets::new().unwrap(), Some(authorities));
        let resume = |issued, now| tickets.decrypt_at(&tickets.encrypt_at(b"s", issued)?, now);

        assert_eq!(resume(expiry - 9, expiry), Some(b"s".to_vec()));
        assert_eq!(resume(expiry - 9, expiry + 1), None);
        assert_eq!(resume(expiry + 1, expiry + 2), None);
        assert_eq!(resume(expiry + 99, expiry + 100), Some(b"s".to_vec()));
    }

    #[test]
    fn a_session_ends_with_its_certificate() {
        let (der, Validity { not_after, .. }) = localhost();
        let session = [b"\x30\x82 other fields", &der[..], b"\x30"].concat();
        assert!(!has_expired_certificate(&session, not_after));
        assert!(has_expired_certificate(&session, not_after + 1));
    }

    #[test]
    fn backend_sessions_are_dropped_at_an_expiry() {
        let (der, Validity { not_after, .. }) = localhost();
        let (store, name) = (BackendSessions::new(), ServerName::try_from("a.test").unwrap());
        store.track(&der);
        store.set_kx_hint(name.clone(), NamedGroup::X25519);
        let mut cache = store.0.into_inner().unwrap();
        let mut hint = |now| cache.usable_at(now).map(|sessions| sessions.kx_hint(&name));
        assert_eq!(hint(not_after), Some(Some(NamedGroup::X25519)));
        assert_eq!(hint(not_after + 1), None);
        assert_eq!(hint(not_after + QUARANTINE_SECONDS + 1), Some(None));
    }
}

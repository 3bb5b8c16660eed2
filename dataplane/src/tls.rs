//! What connections are secured with: certificates as operators have them, made into settings.
//!
//! Owns the checks that a certificate has to pass before anybody is offered it. Reads no file, and
//! is used on the control side; shards only look up what has been published.

#![forbid(unsafe_code)]

mod key_exchange;
mod names;
mod servers;

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ProducesTickets, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, Error};
pub use rustls::{RootCertStore, ServerConfig};

use crate::driver::Security;
pub use key_exchange::ServerConfigs;
use names::dns_names;
pub(crate) use names::{has_name, identities};
use servers::KnownServers;
pub use servers::server_verifier;

/// The settings of a node, as published to its shards.
#[derive(Clone, Debug, Default)]
pub struct TlsConfigs {
    /// For clients of the Redis server.
    pub resp: Option<Arc<ServerConfigs>>,
    /// For those of the proxies, by the numbers of their listeners.
    pub listeners: Vec<Option<Arc<ServerConfigs>>>,
}

/// Which of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsProfile {
    /// See [`TlsConfigs::resp`].
    Resp,
    /// See [`TlsConfigs::listeners`].
    Listener(u16),
}

impl TlsConfigs {
    /// What clients are offered; none when TLS is served there no more.
    pub(crate) fn of(&self, profile: TlsProfile) -> Option<&Arc<ServerConfigs>> {
        match profile {
            TlsProfile::Resp => self.resp.as_ref(),
            TlsProfile::Listener(number) => self.listeners.get(usize::from(number))?.as_ref(),
        }
    }
}

/// A certificate with its chain and its key.
#[derive(Clone, Debug)]
pub struct Identity(Arc<CertifiedKey>);

/// What is wrong with a certificate or its key, and which of the two it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityError {
    /// Whether it is the key.
    pub in_key: bool,
    /// One line for the operator.
    pub text: String,
}

impl fmt::Display for IdentityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Early data that is passed over, so that the client sends it again after the handshake. It comes of
/// clients whose session is from another server for the same name. None is ever accepted, since rustls
/// does so only for sessions that the server stores. The limit is far above what clients send, because rustls
/// counts data again that comes in several receives.
const MAX_SKIPPED_BYTES: u32 = 1 << 20;

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

impl Identity {
    /// Reads a certificate, the server's own first and then those that vouch for it, and its key;
    /// both in PEM.
    ///
    /// # Errors
    /// When either cannot be read, they do not belong together, or the time is not the certificate's.
    pub fn from_pem(certificate: &[u8], key: &[u8]) -> Result<Self, IdentityError> {
        let in_certificate = |text: String| IdentityError { in_key: false, text };
        let in_key = |text: &str| IdentityError { in_key: true, text: text.into() };
        let chain = certificates(certificate).map_err(in_certificate)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
            let encrypted = b"ENCRYPTED";
            in_key(match key.windows(encrypted.len()).any(|part| part == encrypted) {
                true => "the key is encrypted; `openssl pkey -in FILE -out FILE` decrypts it",
                false => "no private key in PEM in it (-----BEGIN PRIVATE KEY-----)",
            })
        })?;
        check_time(&chain).map_err(in_certificate)?;
        let identity =
            CertifiedKey::from_der(chain, key, &provider()).map_err(|error| match error {
                Error::InconsistentKeys(_) => in_key("the key does not belong to the certificate"),
                Error::InvalidCertificate(why) => {
                    in_certificate(format!("no sound certificate: {why}"))
                }
                _ => {
                    in_key("the key is of a kind that is not supported; RSA, ECDSA and Ed25519 are")
                }
            })?;
        Ok(Self(Arc::new(identity)))
    }

    /// Whether the certificate has a DNS name, by which SNI can select it.
    pub fn has_dns_name(&self) -> bool {
        self.dns_names().next().is_some()
    }

    fn dns_names(&self) -> impl Iterator<Item = &str> {
        self.0.cert.first().into_iter().flat_map(|own| dns_names(own))
    }
}

/// The certificates of a file in PEM.
fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(pem).collect();
    let all = all.map_err(|error| format!("no sound PEM: {error}"))?;
    if all.is_empty() {
        return Err("no certificate in PEM in it (-----BEGIN CERTIFICATE-----)".into());
    }
    Ok(all)
}

/// Whether it is the time of a certificate.
fn check_time(chain: &[CertificateDer<'_>]) -> Result<(), String> {
    let parsed = chain.first().map(ParsedCertificate::try_from);
    let parsed = match parsed {
        Some(Ok(parsed)) => parsed,
        // rustls has no name of its own for it.
        Some(Err(error)) if format!("{error:?}").contains("UnsupportedCertVersion") => {
            return Err("the certificate has X.509 version 1, and TLS needs version 3; \
                        `openssl x509 -req` makes one with -extfile FILE"
                .into());
        }
        _ => return Err("no sound certificate".into()),
    };
    let days = |from: UnixTime, to: UnixTime| to.as_secs().saturating_sub(from.as_secs()) / 86_400;
    // Nobody vouches for it here; but its time is looked at before that.
    let none = RootCertStore::empty();
    let algorithms = provider().signature_verification_algorithms.all;
    let now = UnixTime::now();
    match verify_server_cert_signed_by_trust_anchor(&parsed, &none, &[], now, algorithms) {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { time, not_after })) => {
            Err(format!("the certificate has expired, {} days ago", days(not_after, time)))
        }
        Err(Error::InvalidCertificate(CertificateError::NotValidYetContext {
            time,
            not_before,
        })) => {
            Err(format!("the certificate begins to be valid in {} days", days(time, not_before)))
        }
        _ => Ok(()),
    }
}

/// Whose certificates clients have to have.
///
/// # Errors
/// One line for the operator.
pub fn authorities(pem: &[u8]) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(pem)? {
        roots.add(certificate).map_err(|error| format!("no sound certificate: {error}"))?;
    }
    Ok(Arc::new(roots))
}

/// Lets clients go on with earlier sessions, at any shard and over changes of certificates.
///
/// A session says what has been checked of its client. So listeners share one only where they ask
/// the same of clients.
#[derive(Clone, Debug)]
pub struct Tickets(Arc<dyn ProducesTickets>);

impl Tickets {
    /// New keys; they change by themselves after some hours.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn new() -> Result<Self, String> {
        let ticketer = aws_lc_rs::Ticketer::new();
        ticketer.map(Self).map_err(|error| format!("no keys for TLS sessions: {error}"))
    }
}

/// What is spoken within TLS, and so what a client is told that names protocols (ALPN, RFC 7301).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InnerProtocol {
    /// HTTP/1.1; clients that know other protocols alone are refused.
    Http,
    /// That of Redis, which has no name: clients may name any, and hear of none.
    Redis,
    /// The protocol of the backend, which is not known here. If a client offers exactly one (ALPN), it is
    /// confirmed.
    Relayed,
}

/// What the clients of a listener are offered.
#[derive(Debug)]
pub struct ServerOptions {
    /// Certificates by the names that clients ask for.
    pub certificates: Certificates,
    /// Whose certificate clients have to have, if they need one.
    pub clients: Option<Arc<RootCertStore>>,
    /// Whether it is asked for, and not needed.
    pub clients_may_have_none: bool,
    /// What is spoken within.
    pub within: InnerProtocol,
    /// See there.
    pub tickets: Tickets,
}

/// Certificates by the hostnames of listeners.
#[derive(Debug, Default)]
pub struct Certificates {
    by_name: HashMap<String, Arc<CertifiedKey>>,
    /// By what follows `*.` in a certificate: a name that has one label more (RFC 9525 section 6.3).
    by_parent: HashMap<String, Arc<CertifiedKey>>,
    /// By what follows `*.` in a hostname.
    by_suffix: HashMap<String, Arc<CertifiedKey>>,
    /// For all other names, and for clients that name none.
    other: Option<Arc<CertifiedKey>>,
}

impl Certificates {
    /// Selects by the DNS names in the certificates. If several have the same name, the first one is used.
    /// The very first one also serves all other names.
    #[must_use]
    pub fn by_own_names(identities: &[Identity]) -> Self {
        let mut all = Self::default();
        for identity in identities {
            for name in identity.dns_names() {
                let place = match name.strip_prefix("*.") {
                    Some(parent) => all.by_parent.entry(parent.to_ascii_lowercase()),
                    None => all.by_name.entry(name.to_ascii_lowercase()),
                };
                place.or_insert_with(|| identity.0.clone());
            }
            all.other.get_or_insert_with(|| identity.0.clone());
        }
        all
    }

    /// Adds that of a hostname, which may begin with `*.`; none stands for all others.
    pub fn add(&mut self, hostname: Option<&str>, identity: &Identity) {
        let identity = identity.0.clone();
        match hostname.map(|name| (name, name.strip_prefix("*."))) {
            None => self.other = Some(identity),
            Some((_, Some(suffix))) => {
                self.by_suffix.insert(suffix.to_ascii_lowercase(), identity);
            }
            Some((name, None)) => {
                self.by_name.insert(name.to_ascii_lowercase(), identity);
            }
        }
    }

    fn find(&self, name: &str) -> Option<&Arc<CertifiedKey>> {
        let name = name.to_ascii_lowercase();
        let parents = name.match_indices('.').map(|(at, _)| &name[at + 1..]);
        let parent = || self.by_parent.get(name.split_once('.')?.1);
        let wildcard = || parents.into_iter().find_map(|parent| self.by_suffix.get(parent));
        self.by_name.get(&name).or_else(parent).or_else(wildcard)
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let named = hello.server_name().and_then(|name| self.find(name));
        named.or(self.other.as_ref()).cloned()
    }
}

/// Settings for TLS 1.2 and 1.3.
///
/// # Errors
/// One line for the operator.
pub fn server_config(options: ServerOptions) -> Result<Arc<ServerConfigs>, String> {
    let wrong = |error: &dyn fmt::Display| format!("TLS cannot be set up: {error}");
    let ServerOptions { certificates, clients, clients_may_have_none, within, tickets } = options;
    let certificates = Arc::new(certificates);
    let groups: Vec<_> = provider().kx_groups.iter().map(|group| group.name()).collect();
    let configs = ServerConfigs::new(&groups, within == InnerProtocol::Relayed, |groups| {
        let mut provider = (*provider()).clone();
        provider.kx_groups.retain(|group| groups.contains(&group.name()));
        let provider = Arc::new(provider);
        let builder = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| wrong(&error))?;
        let builder = match &clients {
            None => builder.with_no_client_auth(),
            Some(roots) => {
                let roots = roots.clone();
                let mut verifier = WebPkiClientVerifier::builder_with_provider(roots, provider);
                if clients_may_have_none {
                    verifier = verifier.allow_unauthenticated();
                }
                let verifier = verifier.build().map_err(|error| wrong(&error))?;
                builder.with_client_cert_verifier(verifier)
            }
        };
        let mut config = builder.with_cert_resolver(certificates.clone());
        if within == InnerProtocol::Http {
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
        }
        // Sessions are with the clients, so that all shards know them.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.ticketer = tickets.0.clone();
        config.send_tls13_tickets = 1;
        config.max_early_data_size = MAX_SKIPPED_BYTES;
        Ok(config)
    });
    configs.map(Arc::new)
}

/// What a server's certificate has to be.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServerIdentity {
    /// The name that it is for, which a policy says; without one, the address that is connected to.
    pub name: Option<String>,
    /// DNS names and URIs, one of which it has to be for instead.
    pub alternatives: Vec<String>,
    /// Those who may vouch for it, in PEM; without, those whom the system trusts.
    pub authorities: Option<Vec<u8>>,
}

/// How a server is spoken to over TLS. Clones are the same.
#[derive(Clone, Debug)]
pub struct UpstreamTls(Arc<UpstreamSettings>);

#[derive(Debug)]
struct UpstreamSettings {
    identity: ServerIdentity,
    name: Option<ServerName<'static>>,
    http: Arc<ClientConfig>,
    /// Names no protocol, since nobody here knows it.
    tcp: Arc<ClientConfig>,
}

impl UpstreamTls {
    /// Trusts who has such a certificate, with one of `roots` behind it. `own` is for servers that ask
    /// for a certificate.
    ///
    /// # Errors
    /// One line for the operator.
    pub fn new(
        identity: ServerIdentity,
        roots: Arc<RootCertStore>,
        own: Option<&Identity>,
    ) -> Result<Self, String> {
        let name = identity.name.clone().map(ServerName::try_from).transpose();
        let name = name.map_err(|_| "expected a DNS name or an IP address".to_owned())?;
        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| format!("TLS cannot be set up: {error}"))?;
        let verifier =
            KnownServers::new(roots, identity.authorities.as_deref(), &identity.alternatives)?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let tcp = match own {
            Some(own) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.0.clone())))
            }
            None => builder.with_no_client_auth(),
        };
        let mut http = tcp.clone();
        http.alpn_protocols = vec![b"http/1.1".to_vec()];
        let (http, tcp) = (Arc::new(http), Arc::new(tcp));
        Ok(Self(Arc::new(UpstreamSettings { identity, name, http, tcp })))
    }

    pub(crate) fn identity(&self) -> &ServerIdentity {
        &self.0.identity
    }

    /// For HTTP with that address.
    pub(crate) fn for_http(&self, peer: SocketAddr, preface: Vec<u8>) -> Security {
        self.security(&self.0.http, peer, preface)
    }

    /// Whether TLS is also added to connections of TCP clients. Only a policy asks for that, which
    /// always has a name. Without one, the clients speak TLS to the server themselves.
    pub(crate) fn secures_tcp(&self) -> bool {
        self.0.name.is_some()
    }

    /// For a client's connection that is passed on to that address, and what is said of the client
    /// before the handshake; none where its bytes pass as they are.
    pub(crate) fn for_tcp(&self, peer: SocketAddr, preface: Vec<u8>) -> Option<Security> {
        self.secures_tcp().then(|| self.security(&self.0.tcp, peer, preface))
    }

    fn security(&self, config: &Arc<ClientConfig>, peer: SocketAddr, preface: Vec<u8>) -> Security {
        let name = self.0.name.clone().unwrap_or_else(|| ServerName::IpAddress(peer.ip().into()));
        Security::Client { config: config.clone(), name, peer, preface }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_certificate_is_told_apart() {
        let certificate = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let key = b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
        let encrypted =
            b"-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
        let check = |certificate: &[u8], key: &[u8], in_key: bool, text: &str| {
            let error = Identity::from_pem(certificate, key).unwrap_err();
            assert!(error.in_key == in_key && error.text.contains(text), "{error:?}");
        };
        check(b"", key, false, "no certificate in PEM");
        check(key, key, false, "no certificate in PEM");
        check(certificate, certificate, true, "no private key in PEM");
        check(certificate, encrypted, true, "encrypted");
        check(certificate, key, false, "no sound certificate");
    }
}

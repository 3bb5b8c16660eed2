//! What connections are secured with: certificates as operators have them, made into settings.
//!
//! Owns the checks that a certificate has to pass before anybody is offered it. Reads no file, and
//! is used on the control side; shards only look up what has been published.

#![forbid(unsafe_code)]

mod certificate;
mod identity;
mod key_exchange;
mod mesh;
mod names;
mod resumption;
mod servers;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::ServerName;
use rustls::server::{NoServerSessionStorage, ProducesTickets, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
pub use rustls::{RootCertStore, ServerConfig};

use crate::driver::Security;
use certificate::certificates;
pub use certificate::{Validity, normalize_pem};
pub use identity::{Certificates, Identity, IdentityError};
pub use key_exchange::ServerConfigs;
pub use mesh::{MeshTlsError, TrustBundle, mesh_server_config};
pub(crate) use names::{has_name, identities};
use resumption::ExpiringTickets;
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

/// Early data that is passed over, so that the client sends it again after the handshake. It comes of
/// clients whose session is from another server for the same name. None is ever accepted, since rustls
/// does so only for sessions that the server stores. The limit is far above what clients send, because rustls
/// counts data again that comes in several receives.
const MAX_SKIPPED_BYTES: u32 = 1 << 20;

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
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
    /// HTTP/2 or HTTP/1; clients that know other protocols alone are refused.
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
            config.alpn_protocols =
                vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        }
        // Sessions are with the clients, so that all shards know them.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.ticketer = match clients {
            Some(_) => Arc::new(ExpiringTickets(tickets.0.clone())),
            None => tickets.0.clone(),
        };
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
    http2: Arc<ClientConfig>,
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
        let sessions = verifier.sessions.clone();
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut tcp = match own {
            Some(own) => builder
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified.clone()))),
            None => builder.with_no_client_auth(),
        };
        tcp.resumption = Resumption::store(sessions);
        let offering = |protocol: &[u8]| {
            let mut config = tcp.clone();
            config.alpn_protocols = vec![protocol.to_vec()];
            Arc::new(config)
        };
        let (http, http2, tcp) = (offering(b"http/1.1"), offering(b"h2"), Arc::new(tcp));
        Ok(Self(Arc::new(UpstreamSettings { identity, name, http, http2, tcp })))
    }

    pub(crate) fn identity(&self) -> &ServerIdentity {
        &self.0.identity
    }

    /// For HTTP with that address.
    pub(crate) fn for_http(&self, peer: SocketAddr, is_http2: bool, preface: Vec<u8>) -> Security {
        self.security(if is_http2 { &self.0.http2 } else { &self.0.http }, peer, preface)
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

//! Selects a listener's TLS settings from the ClientHello: by its server name, by its key exchange
//! groups, and by its ALPN protocol on relayed ports.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::Arc;

use routing::config::access::ClientAuthId;
use rustls::server::ClientHello;
use rustls::{NamedGroup, ServerConfig};

/// A listener's TLS settings, with and without the P-384 key exchange.
///
/// rustls prefers P-384 to X25519 and P-256, regardless of the client's key share. Most clients
/// support it but send no share for it, so offering it would cost them a second round trip and the
/// slowest computation.
#[derive(Debug)]
pub struct ServerConfigs {
    quick: Arc<ServerConfig>,
    any: Arc<ServerConfig>,
    /// Whether the listener relays the decrypted bytes to a backend, instead of serving HTTP or
    /// Redis itself.
    is_relayed: bool,
    /// The settings for a CA that validates a TLS-ALPN-01 challenge.
    challenges: Option<Arc<ServerConfig>>,
    /// The settings of server names with their own client CAs. A wildcard's key begins with its dot.
    /// `None` exempts a name from a wildcard.
    hosts: HashMap<String, Option<ServerConfigs>>,
    /// Set in the settings of such a server name.
    client_auth_id: Option<ClientAuthId>,
}

impl ServerConfigs {
    /// Builds the listener's TLS configurations with and without P-384, by calling `make` with each
    /// list of key exchange groups.
    pub(super) fn new(
        groups: &[NamedGroup],
        is_relayed: bool,
        mut make: impl FnMut(&[NamedGroup]) -> Result<ServerConfig, String>,
    ) -> Result<Self, String> {
        let quick: Vec<_> =
            groups.iter().copied().filter(|group| *group != NamedGroup::secp384r1).collect();
        Ok(Self {
            quick: Arc::new(make(&quick)?),
            any: Arc::new(make(groups)?),
            is_relayed,
            challenges: None,
            hosts: HashMap::new(),
            client_auth_id: None,
        })
    }

    pub(super) fn with_challenges(self, challenges: Option<Arc<ServerConfig>>) -> Self {
        Self { challenges, ..self }
    }

    pub(super) fn with_client_auth_id(self, id: ClientAuthId) -> Self {
        Self { client_auth_id: Some(id), ..self }
    }

    pub(super) fn add_host(&mut self, name: &str, configs: Option<Self>) {
        self.hosts.insert(name.trim_start_matches('*').to_owned(), configs);
    }

    /// The settings of the most specific host that covers a server name, which rustls has converted
    /// to lowercase. Otherwise, those of the listener.
    pub(crate) fn for_server_name(&self, name: Option<&str>) -> &Self {
        let Some(name) = name.filter(|_| !self.hosts.is_empty()) else { return self };
        let name = name.trim_end_matches('.');

        let suffixes = name.match_indices('.').map(|(at, _)| &name[at..]);
        let host = std::iter::once(name).chain(suffixes).find_map(|key| self.hosts.get(key));
        host.and_then(Option::as_ref).unwrap_or(self)
    }

    pub(crate) fn client_auth_id(&self) -> Option<ClientAuthId> {
        self.client_auth_id
    }

    /// Whether a server name, in lowercase, has client CAs of its own.
    pub fn has_own_client_auth(&self, name: Option<&str>) -> bool {
        self.for_server_name(name).client_auth_id.is_some()
    }

    /// The listener's settings for QUIC, with the ALPN protocol `protocol` and without 0-RTT. QUIC
    /// needs them before the ClientHello, so they cannot depend on it.
    pub fn for_quic(&self, protocol: &[u8]) -> ServerConfig {
        let mut config = ServerConfig::clone(&self.quick);
        config.alpn_protocols = vec![protocol.to_vec()];
        config.max_early_data_size = 0;
        config
    }

    /// Uses the same settings for all clients.
    pub(crate) fn single(config: Arc<ServerConfig>) -> Self {
        Self {
            quick: config.clone(),
            any: config,
            is_relayed: false,
            challenges: None,
            hosts: HashMap::new(),
            client_auth_id: None,
        }
    }

    /// The settings for the client that sent `hello`.
    pub(crate) fn choose(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        if let Some(challenges) = &self.challenges
            && only_protocol(hello) == Some(super::ACME_PROTOCOL)
        {
            return challenges.clone();
        }
        let offered = hello.named_groups().unwrap_or_default();
        let quick = &self.quick.crypto_provider().kx_groups;
        let is_quick = quick.iter().any(|group| offered.contains(&group.name()));
        let config = if is_quick { &self.quick } else { &self.any };
        match only_protocol(hello).filter(|_| self.is_relayed) {
            Some(protocol) => {
                let mut config = ServerConfig::clone(config);
                config.alpn_protocols = vec![protocol.to_vec()];
                Arc::new(config)
            }
            None => config.clone(),
        }
    }

    /// The TLS configuration with all key exchange groups, including P-384, for callers that do not
    /// inspect the ClientHello.
    #[must_use]
    pub fn any(&self) -> &Arc<ServerConfig> {
        &self.any
    }
}

/// The client's ALPN protocol (RFC 7301), if it offers exactly one. Some clients require the server
/// to select a protocol, but among several we cannot know which one the backend speaks.
fn only_protocol<'a>(hello: &ClientHello<'a>) -> Option<&'a [u8]> {
    let mut offered = hello.alpn()?;
    offered.next().filter(|_| offered.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::certificate::tests::PEM;
    use crate::tls::{
        Certificates, ClientAuthorities, HostOptions, InnerProtocol, ServerOptions, Tickets,
        server_config_with_hosts,
    };

    /// A port on which `*.a.test` has a client CA, except for `open.a.test`.
    fn port(has_own_ca: bool) -> Arc<ServerConfigs> {
        let roots = ClientAuthorities::from_pem(PEM.as_bytes()).unwrap();

        let wildcard = HostOptions {
            id: ClientAuthId(1),
            clients: roots.clone(),
            is_client_auth_optional: true,
            max_intermediates: None,
            tickets: Tickets::new().unwrap(),
        };
        let hosts = [("*.a.test".to_owned(), Some(wildcard)), ("open.a.test".to_owned(), None)];
        let options = ServerOptions {
            certificates: Certificates::default(),
            clients: has_own_ca.then_some(roots),
            is_client_auth_optional: false,
            within: InnerProtocol::Http,
            tickets: Tickets::new().unwrap(),
        };
        server_config_with_hosts(options, HashMap::from(hosts)).unwrap()
    }

    #[test]
    fn the_most_specific_host_chooses_the_client_ca() {
        let port = port(false);
        for name in ["x.a.test", "x.y.a.test", "x.a.test."] {
            assert_eq!(port.for_server_name(Some(name)).client_auth_id(), Some(ClientAuthId(1)));
        }
        for name in [None, Some("a.test"), Some("open.a.test"), Some("xa.test")] {
            assert_eq!(port.for_server_name(name).client_auth_id(), None, "{name:?}");
        }
    }

    #[test]
    fn a_host_cannot_replace_the_client_ca_of_its_port() {
        assert_eq!(port(true).for_server_name(Some("x.a.test")).client_auth_id(), None);
    }
}

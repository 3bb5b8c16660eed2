//! What the clients of a listener are offered, by what they say first: the key exchanges that they can
//! do, and their protocol where it is not ours.

#![forbid(unsafe_code)]

use std::sync::Arc;

use rustls::server::ClientHello;
use rustls::{NamedGroup, ServerConfig};

/// Settings that differ in their key exchanges alone.
///
/// rustls prefers P-384 to X25519 and P-256, whichever of them the client has begun with. Most clients
/// can do it and none begins with it, so that each would need a second round trip and the slowest
/// computation.
#[derive(Debug)]
pub struct ServerConfigs {
    quick: Arc<ServerConfig>,
    any: Arc<ServerConfig>,
    /// Whether the protocol within is that of a server behind.
    is_relayed: bool,
}

impl ServerConfigs {
    /// `make` has the settings for these groups.
    pub(super) fn new(
        groups: &[NamedGroup],
        is_relayed: bool,
        mut make: impl FnMut(&[NamedGroup]) -> Result<ServerConfig, String>,
    ) -> Result<Self, String> {
        let quick: Vec<_> =
            groups.iter().copied().filter(|group| *group != NamedGroup::secp384r1).collect();
        Ok(Self { quick: Arc::new(make(&quick)?), any: Arc::new(make(groups)?), is_relayed })
    }

    /// The same settings for all clients.
    pub(crate) fn single(config: Arc<ServerConfig>) -> Self {
        Self { quick: config.clone(), any: config, is_relayed: false }
    }

    /// For a client that has said this.
    pub(crate) fn choose(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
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

    /// For all clients, where nobody looks at what they say first.
    #[must_use]
    pub fn any(&self) -> &Arc<ServerConfig> {
        &self.any
    }
}

/// What a client speaks that names one protocol alone (RFC 7301). Some go on only if it is confirmed, and
/// nobody here knows better. Of several, the server behind might speak another one than we would choose.
fn only_protocol<'a>(hello: &ClientHello<'a>) -> Option<&'a [u8]> {
    let mut offered = hello.alpn()?;
    offered.next().filter(|_| offered.next().is_none())
}

//! Responds to ACME TLS-ALPN-01 challenges (RFC 8737).

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::Arc;

use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{Error, ServerConfig};

use super::provider;

/// The ALPN protocol name of the TLS-ALPN-01 challenge. An ACME CA offers only this protocol when
/// it validates a domain.
pub(crate) const ACME_PROTOCOL: &[u8] = b"acme-tls/1";

/// The certificates for pending ACME TLS-ALPN-01 challenges, by server name.
#[derive(Clone, Debug, Default)]
pub struct AlpnChallenges(HashMap<String, Arc<CertifiedKey>>);

impl AlpnChallenges {
    /// Adds a certificate and its PKCS #8 key, in DER. They are not validated, since the
    /// certificate has a critical extension that only the CA understands.
    ///
    /// # Errors
    /// If the key is malformed.
    pub fn add(&mut self, name: &str, (certificate, key): (Vec<u8>, Vec<u8>)) -> Result<(), Error> {
        let key = provider().key_provider.load_private_key(PrivatePkcs8KeyDer::from(key).into())?;
        self.0.insert(name.into(), Arc::new(CertifiedKey::new(vec![certificate.into()], key)));
        Ok(())
    }

    /// The TLS configuration for an ACME CA that validates a TLS-ALPN-01 challenge, if one is open.
    /// It asks for no client certificate, so such a session must carry no data and must not be
    /// resumable.
    pub(super) fn server_config(self) -> Result<Option<Arc<ServerConfig>>, Error> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?;
        let mut config = builder.with_no_client_auth().with_cert_resolver(Arc::new(self));
        config.alpn_protocols = vec![ACME_PROTOCOL.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Some(Arc::new(config)))
    }
}

impl ResolvesServerCert for AlpnChallenges {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.get(hello.server_name()?).cloned()
    }
}

//! Client-side TLS configuration for the load generator.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use driver::Security;
use driver::tls::{RootCertStore, any_certificate, authorities, normalize_pem, server_verifier};
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, Error, InconsistentKeys, StreamOwned};

use crate::options::LoadOptions;
use crate::target::{Scheme, Stream, Target};

/// A rustls client configuration and the expected server name. Clones share a session cache.
#[derive(Clone, Debug)]
pub(crate) struct ClientTls {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl ClientTls {
    /// Creates the TLS configuration for `target`.
    ///
    /// # Errors
    /// Returns a one-line message if the configuration or one of its files is invalid.
    pub(crate) fn new(target: &Target, options: &LoadOptions) -> Result<Self, String> {
        let wrong = |error: &dyn std::fmt::Display| format!("TLS cannot be set up: {error}");
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| wrong(&error))?;
        let verifier = match options.insecure {
            true => any_certificate(),
            false => known(options)?,
        };
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = match &options.cert {
            Some(file) => {
                let identity = client_identity(file, options, &provider)?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            None => builder.with_no_client_auth(),
        };
        if target.scheme == Scheme::Http {
            let over_tcp = if options.uses_http2() { "h2" } else { "http/1.1" };
            config.alpn_protocols = vec![if options.http3 { "h3" } else { over_tcp }.into()];
        }
        let name = ServerName::try_from(target.host().to_owned()).map_err(|error| wrong(&error))?;
        Ok(Self { config: Arc::new(config), name })
    }

    /// Returns the TLS settings for a load connection to `peer`.
    pub(crate) fn security(&self, peer: SocketAddr) -> Security {
        Security::Client {
            config: self.config.clone(),
            name: self.name.clone(),
            peer,
            preface: Vec::new(),
        }
    }

    /// Wraps a blocking connection in TLS.
    pub(crate) fn wrap(
        &self,
        stream: Box<dyn Stream>,
    ) -> io::Result<StreamOwned<ClientConnection, Box<dyn Stream>>> {
        let tls = ClientConnection::new(self.config.clone(), self.name.clone());
        Ok(StreamOwned::new(tls.map_err(io::Error::other)?, stream))
    }
}

/// Appends a hint about `--cacert` and `--insecure` to certificate errors.
pub(crate) fn explain(error: io::Error) -> io::Error {
    match error.to_string() {
        text if text.contains("CertificateRequired") => io::Error::other(format!(
            "{text}; --cert FILE and --key FILE send a client certificate"
        )),
        text if text.contains("certificate") => io::Error::other(format!(
            "{text}; --cacert FILE adds a trusted CA, and --insecure skips verification"
        )),
        _ => error,
    }
}

/// Reads the client's certificate chain from `file`, and its key from `--key` or the same file.
fn client_identity(
    file: &Path,
    options: &LoadOptions,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    let read = |flag: &str, path: &Path| match options.files.read(path) {
        Ok(pem) => Ok(normalize_pem(&pem)),
        Err(error) => Err(format!("{flag} {}: {error}", path.display())),
    };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read("--cert", file)?).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain =
        chain.ok_or_else(|| format!("--cert {}: expected a PEM certificate", file.display()))?;
    let key_file = options.key.as_deref().unwrap_or(file);
    let wrong = |reason: &str| format!("--key {}: {reason}", key_file.display());
    let key = PrivateKeyDer::from_pem_slice(&read("--key", key_file)?)
        .map_err(|_| wrong("expected a PEM private key without a passphrase"))?;
    let key =
        provider.key_provider.load_private_key(key).map_err(|error| wrong(&error.to_string()))?;
    let identity = CertifiedKey::new(chain, key);
    // Other errors, as for X.509 version 1, are left for the server to judge.
    match identity.keys_match() {
        Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err(wrong("the key does not belong to the certificate"))
        }
        _ => Ok(identity),
    }
}

fn known(options: &LoadOptions) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    // Skip unreadable system certificates. If one was needed, the handshake fails.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let Some(file) = &options.cacert else { return server_verifier(Arc::new(roots), None) };
    let wrong = |reason: String| format!("--cacert {}: {reason}", file.display());
    let pem = options.files.read(file).map_err(|error| wrong(error.to_string()))?;
    roots.extend(authorities(&pem).map_err(wrong)?.roots.iter().cloned());
    server_verifier(Arc::new(roots), Some(&pem))
}

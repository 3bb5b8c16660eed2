//! Flags that select which node a CLI command connects to, and with which credentials.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use controlplane::api::{Client, ServerAddress, tls_config};
use driver::tls::{RootCertStore, authorities};

/// Environment variable for the token. Unlike a flag, it is hidden from other users.
const TOKEN: &str = "CORELANE_TOKEN";

/// Heading of these flags in the help.
pub(crate) const CONNECTION: &str = "Connection";

/// Address and credentials of a node's admin port.
#[derive(Clone, Debug, Args)]
pub(crate) struct Server {
    /// Admin port of the node. https://HOST:PORT selects its --admin-tls.
    #[arg(long, help_heading = CONNECTION, value_name = "ADDRESS", default_value = "127.0.0.1:9901")]
    server: ServerAddress,
    /// Token for the admin port. Default: the variable CORELANE_TOKEN, or the node's own token if its data
    /// directory is readable.
    #[arg(long, help_heading = CONNECTION, value_name = "TOKEN")]
    token: Option<String>,
    /// PEM file with CA certificates for an https:// server, instead of the CAs of the system.
    #[arg(long, help_heading = CONNECTION, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// PEM file with a client certificate and its private key, for an https:// server.
    #[arg(long, help_heading = CONNECTION, value_name = "FILE")]
    cert: Option<PathBuf>,
}

/// Why the flags of [`Server`] yield no client.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("{flag} {}: {source}", path.display())]
    File { flag: &'static str, path: PathBuf, source: io::Error },
    #[error("--ca {}: {reason}", path.display())]
    Authorities { path: PathBuf, reason: String },
    #[error("{reason}")]
    ClientCertificate { reason: String },
    #[error(transparent)]
    Runtime(io::Error),
}

impl Server {
    /// Like [`Self::connect`], with a message as the error.
    pub(crate) fn client(&self) -> Result<Client, String> {
        self.connect().map_err(|error| error.to_string())
    }

    pub(super) fn connect(&self) -> Result<Client, ConnectError> {
        let token = self.token.clone().or_else(|| std::env::var(TOKEN).ok());
        let token = token.map(|token| token.trim().to_owned()).filter(|token| !token.is_empty());
        let tls = match &self.server {
            ServerAddress::Plain(_) => None,
            ServerAddress::Secure(..) => {
                let client_pem =
                    self.cert.as_deref().map(|file| read("--cert", file)).transpose()?;
                let config = tls_config(self.trusted()?, client_pem.as_deref());
                Some(config.map_err(|reason| ConnectError::ClientCertificate { reason })?)
            }
        };
        Client::new(self.server.clone(), token, tls).map_err(ConnectError::Runtime)
    }

    fn trusted(&self) -> Result<Arc<RootCertStore>, ConnectError> {
        if let Some(file) = &self.ca {
            let roots = authorities(&read("--ca", file)?);
            return roots
                .map_err(|reason| ConnectError::Authorities { path: file.clone(), reason });
        }
        let mut roots = RootCertStore::empty();
        // Unreadable system CAs are skipped; the handshake reports a missing one.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Ok(Arc::new(roots))
    }
}

fn read(flag: &'static str, file: &Path) -> Result<Vec<u8>, ConnectError> {
    std::fs::read(file).map_err(|source| ConnectError::File { flag, path: file.into(), source })
}

//! Flags that select which node a CLI command connects to, and with which credentials.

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

impl Server {
    pub(crate) fn client(&self) -> Result<Client, String> {
        let token = self.token.clone().or_else(|| std::env::var(TOKEN).ok());
        let token = token.map(|token| token.trim().to_owned()).filter(|token| !token.is_empty());
        let tls = match &self.server {
            ServerAddress::Plain(_) => None,
            ServerAddress::Secure(..) => {
                let client_pem =
                    self.cert.as_deref().map(|file| read("--cert", file)).transpose()?;
                Some(tls_config(self.trusted()?, client_pem.as_deref())?)
            }
        };
        Client::new(self.server.clone(), token, tls).map_err(|error| error.to_string())
    }

    fn trusted(&self) -> Result<Arc<RootCertStore>, String> {
        if let Some(file) = &self.ca {
            let roots = authorities(&read("--ca", file)?);
            return roots.map_err(|reason| format!("--ca {}: {reason}", file.display()));
        }
        let mut roots = RootCertStore::empty();
        // Unreadable system CAs are skipped; the handshake reports a missing one.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Ok(Arc::new(roots))
    }
}

fn read(flag: &str, file: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(file).map_err(|error| format!("{flag} {}: {error}", file.display()))
}

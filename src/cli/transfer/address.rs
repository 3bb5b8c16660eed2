//! Reads the password file and the TLS files that belong to the address of a Redis server.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use clap::Args;
use controlplane::api::tls_config;
use driver::tls::authorities;
use rustls::{ClientConfig, RootCertStore};
use transfer::address::Address;

use crate::node::startup::node_settings::first_line;

/// Flags for `rediss://` URLs.
#[derive(Clone, Debug, Args)]
pub(crate) struct TlsFiles {
    /// PEM file with the CAs that may sign the certificates of rediss:// servers. Default: those of the system.
    #[arg(long, visible_alias = "ca", value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// PEM file with a client certificate for rediss:// servers.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// PEM file with the private key of --cert.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

impl TlsFiles {
    /// Trusts the CAs in a file, or those of the system, and presents no certificate.
    pub(super) fn trusting(cacert: Option<PathBuf>) -> Self {
        Self { cacert, cert: None, key: None }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum AddressError {
    #[error(transparent)]
    Url(#[from] transfer::address::AddressError),
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
}

/// The contents of [`TlsFiles`], in PEM.
struct Certificates {
    authorities: Option<Vec<u8>>,
    /// The client certificate, followed by its key.
    identity: Option<Vec<u8>>,
}

impl Certificates {
    fn config(&self) -> io::Result<Arc<ClientConfig>> {
        let roots = match &self.authorities {
            Some(pem) => authorities(pem).map_err(io::Error::other)?,
            None => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                Arc::new(roots)
            }
        };
        tls_config(roots, self.identity.as_deref()).map_err(io::Error::other)
    }
}

/// Parses HOST:PORT or a URL. A password in a file wins over one in the URL.
pub(super) fn parse_address(
    text: &str,
    password_file: Option<&Path>,
    tls: &TlsFiles,
) -> Result<Address, AddressError> {
    let password = password_file.map(read).transpose()?;
    let password = password.as_deref().map(String::from_utf8_lossy);
    let identity = match (&tls.cert, &tls.key) {
        (Some(cert), Some(key)) => Some([read(cert)?, read(key)?].join(&b'\n')),
        _ => None,
    };
    let authorities = tls.cacert.as_deref().map(read).transpose()?;
    let certificates = Certificates { authorities, identity };
    let settings = Arc::new(move || certificates.config());
    Ok(Address::parse(text, password.as_deref().map(first_line), settings)?)
}

fn read(path: &Path) -> Result<Vec<u8>, AddressError> {
    fs::read(path).map_err(|error| AddressError::File { path: path.to_owned(), error })
}

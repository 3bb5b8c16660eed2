//! Parses server addresses and credentials: URLs, database numbers, passwords and TLS files.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use clap::Args;
use controlplane::api::tls_config;
use dataplane::tls::authorities;
use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisError};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, RootCertStore, StreamOwned};

use super::connection::{Connection, SILENCE_TIMEOUT, connect_tcp};
use crate::node::startup::node_settings::first_line;

/// Flags for `rediss://` URLs.
#[derive(Clone, Debug, Args)]
pub(crate) struct TlsFiles {
    /// PEM file with the CAs that may sign the certificates of rediss:// servers. Default: those of the system.
    #[arg(long, value_name = "FILE")]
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
    #[error("expected HOST:PORT, or as in redis://:PASSWORD@HOST:PORT: {0}")]
    Url(RedisError),
    #[error("the database of a URL must be a number, as in redis://HOST:PORT/2")]
    Database,
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
}

/// The contents of [`TlsFiles`], in PEM.
#[derive(Clone)]
struct Certificates {
    authorities: Option<Vec<u8>>,
    /// The client certificate, followed by its key.
    identity: Option<Vec<u8>>,
}

impl Certificates {
    fn client(&self, host: &str) -> io::Result<ClientConnection> {
        let roots = match &self.authorities {
            Some(pem) => authorities(pem).map_err(io::Error::other)?,
            None => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                Arc::new(roots)
            }
        };
        let config = tls_config(roots, self.identity.as_deref()).map_err(io::Error::other)?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        ClientConnection::new(config, name).map_err(io::Error::other)
    }
}

/// A server, and everything needed to connect to it.
#[derive(Clone)]
pub(super) struct Address {
    info: ConnectionInfo,
    certificates: Certificates,
    /// The database number in the URL, if any.
    pub(super) db: Option<u32>,
}

impl Address {
    /// Parses HOST:PORT or a URL. A password in a file wins over one in the URL.
    pub(super) fn parse(
        text: &str,
        password_file: Option<&Path>,
        tls: &TlsFiles,
    ) -> Result<Self, AddressError> {
        let url = if text.contains("://") { text.to_owned() } else { format!("redis://{text}") };
        let db = database_of(&url)?;
        let info = url.as_str().into_connection_info().map_err(AddressError::Url)?;
        let mut settings = info.redis_settings().clone().set_db(0);
        if let Some(path) = password_file {
            settings = settings.set_password(first_line(&String::from_utf8_lossy(&read(path)?)));
        }
        let identity = match (&tls.cert, &tls.key) {
            (Some(cert), Some(key)) => Some([read(cert)?, read(key)?].join(&b'\n')),
            _ => None,
        };
        let authorities = tls.cacert.as_deref().map(read).transpose()?;
        let certificates = Certificates { authorities, identity };
        Ok(Self { info: info.set_redis_settings(settings), certificates, db })
    }

    /// Returns the address of another node in the same cluster. An empty `host` means this
    /// address's host.
    pub(super) fn of_peer(&self, host: &str, port: u16) -> Self {
        let mut addr = self.info.addr().clone();
        match &mut addr {
            ConnectionAddr::Tcp(own_host, own_port)
            | ConnectionAddr::TcpTls { host: own_host, port: own_port, .. } => {
                *own_port = port;
                if !host.is_empty() {
                    host.clone_into(own_host);
                }
            }
            other => *other = ConnectionAddr::Tcp(host.to_owned(), port),
        }
        Self { info: self.info.clone().set_addr(addr), ..self.clone() }
    }

    /// The host and port, unless the URL names TLS or a Unix socket.
    pub(super) fn tcp(&self) -> Option<(&str, u16)> {
        match self.info.addr() {
            ConnectionAddr::Tcp(host, port) => Some((host, *port)),
            _ => None,
        }
    }

    /// The arguments of AUTH; empty without a password.
    pub(super) fn credentials(&self) -> Vec<&str> {
        let settings = self.info.redis_settings();
        settings.password().map_or_else(Vec::new, |password| {
            settings.username().into_iter().chain([password]).collect()
        })
    }

    /// HOST:PORT, for messages.
    pub(super) fn name(&self) -> String {
        self.info.addr().to_string()
    }

    /// Opens a connection, which is not authenticated yet.
    pub(super) fn connect(&self) -> io::Result<Connection> {
        Connection::new(match self.info.addr() {
            ConnectionAddr::Tcp(host, port) => Box::new(connect_tcp(host, *port)?),
            ConnectionAddr::TcpTls { host, port, .. } => Box::new(StreamOwned::new(
                self.certificates.client(host)?,
                connect_tcp(host, *port)?,
            )),
            ConnectionAddr::Unix(path) => {
                let stream = UnixStream::connect(path)?;
                stream.set_read_timeout(Some(SILENCE_TIMEOUT))?;
                stream.set_write_timeout(Some(SILENCE_TIMEOUT))?;
                Box::new(stream)
            }
            _ => return Err(io::ErrorKind::Unsupported.into()),
        })
    }
}

fn read(path: &Path) -> Result<Vec<u8>, AddressError> {
    fs::read(path).map_err(|error| AddressError::File { path: path.to_owned(), error })
}

/// The database in the path of a URL, or in its parameter `db`.
fn database_of(url: &str) -> Result<Option<u32>, AddressError> {
    let Some(url) = redis::parse_redis_url(url) else { return Ok(None) };
    let parameter = url.query_pairs().find(|(name, _)| name == "db").map(|(_, db)| db);
    let path = if url.scheme().contains("unix") { "" } else { url.path().trim_matches('/') };
    let text = if path.is_empty() { parameter.as_deref() } else { Some(path) };
    text.map(|db| db.parse().map_err(|_| AddressError::Database)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_a_database_only_if_it_has_a_number() {
        for (url, db) in [
            ("redis://host:1", None),
            ("redis://host:1/", None),
            ("redis://:pass%2F3@host:1/0", Some(0)),
            ("rediss://host/2", Some(2)),
            ("redis://host?db=3", Some(3)),
            ("redis+unix:///run/redis.sock", None),
            ("redis+unix:///run/redis.sock?db=4", Some(4)),
        ] {
            assert_eq!(database_of(url).unwrap(), db, "{url}");
        }
        assert!(database_of("redis://host/-1").is_err());
    }
}

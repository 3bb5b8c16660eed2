//! Parses server addresses and credentials: URLs, database numbers, passwords and TLS settings.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisError};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::connection::{Connection, SILENCE_TIMEOUT, connect_tcp};

/// Builds the TLS settings of a connection. It is called only for `rediss://` URLs.
pub type TlsSettings = Arc<dyn Fn() -> io::Result<Arc<ClientConfig>> + Send + Sync>;

/// Why a text is not the address of a server.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum AddressError {
    #[error("expected HOST:PORT, or as in redis://:PASSWORD@HOST:PORT: {0}")]
    Url(RedisError),
    #[error("the database of a URL must be a number, as in redis://HOST:PORT/2")]
    Database,
}

/// A server, and everything needed to connect to it.
#[derive(Clone)]
pub struct Address {
    info: ConnectionInfo,
    tls: TlsSettings,
    /// The database number in the URL, if any.
    pub db: Option<u32>,
}

impl Address {
    /// Parses HOST:PORT or a URL. `password` wins over one in the URL.
    pub fn parse(
        text: &str,
        password: Option<&str>,
        tls: TlsSettings,
    ) -> Result<Self, AddressError> {
        let url = if text.contains("://") { text.to_owned() } else { format!("redis://{text}") };
        let db = database_of(&url)?;
        let info = url.as_str().into_connection_info().map_err(AddressError::Url)?;
        let mut settings = info.redis_settings().clone().set_db(0);
        if let Some(password) = password {
            settings = settings.set_password(password);
        }
        Ok(Self { info: info.set_redis_settings(settings), tls, db })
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
    pub fn name(&self) -> String {
        self.info.addr().to_string()
    }

    /// Opens a connection, which is not authenticated yet.
    pub(super) fn connect(&self) -> io::Result<Connection> {
        Connection::new(match self.info.addr() {
            ConnectionAddr::Tcp(host, port) => Box::new(connect_tcp(host, *port)?),
            ConnectionAddr::TcpTls { host, port, .. } => {
                Box::new(StreamOwned::new(self.tls_client(host)?, connect_tcp(host, *port)?))
            }
            ConnectionAddr::Unix(path) => {
                let stream = UnixStream::connect(path)?;
                stream.set_read_timeout(Some(SILENCE_TIMEOUT))?;
                stream.set_write_timeout(Some(SILENCE_TIMEOUT))?;
                Box::new(stream)
            }
            _ => return Err(io::ErrorKind::Unsupported.into()),
        })
    }

    fn tls_client(&self, host: &str) -> io::Result<ClientConnection> {
        let config = (self.tls)()?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        ClientConnection::new(config, name).map_err(io::Error::other)
    }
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

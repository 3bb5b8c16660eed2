//! Parses and resolves the target URL.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::interrupt::Interrupt;
use crate::socket::BlockingSocket;

/// How long an address may take to accept a connection before the next one is tried.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// No address of a host accepts connections. Holds the error of each address.
#[derive(Debug, thiserror::Error)]
#[error("no address accepts connections: {}", .0.join("; "))]
pub(crate) struct Unreachable(Vec<String>);

/// The protocols that a target URL can select.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scheme {
    /// HTTP/1.1.
    Http,
    /// The Redis protocol.
    Redis,
    /// The text protocol of memcached.
    Memcached,
}

/// A target server with resolved addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) scheme: Scheme,
    /// Whether to use TLS.
    pub(crate) is_tls: bool,
    /// The resolved address to which the load is sent.
    pub(crate) address: SocketAddr,
    /// All addresses of the host, in the resolver's order.
    pub(crate) addresses: Vec<SocketAddr>,
    /// The Unix socket to which the load is sent instead of `address`.
    pub(crate) unix_socket: Option<PathBuf>,
    /// Host and port as written in the URL, for the `Host` header.
    pub(crate) authority: String,
    /// Path and query. For Redis, the optional database number.
    pub(crate) path: String,
    /// User and password, if any; either may be empty.
    pub(crate) login: Option<(String, String)>,
}

impl Target {
    /// Parses `url` and resolves its host.
    ///
    /// # Errors
    /// Returns a one-line message that says what was expected.
    pub(crate) fn parse(url: &str) -> Result<Self, String> {
        Self::parse_with(url, |host| Ok(host.to_socket_addrs()?.collect()))
    }

    /// Parses `url` without a DNS lookup, for a target that this process does not reach by TCP. The
    /// address of a host name is left unspecified.
    pub(crate) fn parse_unresolved(url: &str) -> Result<Self, String> {
        Self::parse_with(url, |host| {
            let port =
                host.rsplit(':').next().unwrap_or_default().parse().map_err(io::Error::other)?;
            Ok(vec![host.parse().unwrap_or(SocketAddr::from(([0; 4], port)))])
        })
    }

    fn parse_with(
        url: &str,
        resolve: fn(&str) -> io::Result<Vec<SocketAddr>>,
    ) -> Result<Self, String> {
        // An unescaped password may reach up to the last `@`, so errors show only what follows it.
        let wrong = |reason: &str| match url.rsplit_once('@') {
            Some((_, rest)) => {
                format!("...@{rest}: {reason} (percent-encode / ? # in credentials)")
            }
            None => format!("{url}: {reason}"),
        };
        let (scheme, rest) = url.split_once("://").ok_or_else(|| {
            wrong("expected a URL, such as http://127.0.0.1:8080/ or redis://127.0.0.1:6379")
        })?;
        let (scheme, is_tls, port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (Scheme::Http, false, 80),
            "https" => (Scheme::Http, true, 443),
            "redis" => (Scheme::Redis, false, 6379),
            "rediss" => (Scheme::Redis, true, 6379),
            "memcached" => (Scheme::Memcached, false, 11211),
            _ => {
                return Err(wrong(
                    "expected http://, https://, redis://, rediss:// or memcached://",
                ));
            }
        };
        let rest = rest.split('#').next().unwrap_or_default();
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (login, authority) = match authority.rsplit_once('@') {
            Some((login, authority)) => (Some(login), authority),
            None => (None, authority),
        };
        let bare = authority.rsplit_once(':').is_none_or(|(_, port)| port.contains(']'));
        let full = if bare { format!("{authority}:{port}") } else { authority.to_owned() };
        let addresses =
            resolve(&full).map_err(|error| wrong(&format!("no such host or port: {error}")))?;
        let address = *addresses.first().ok_or_else(|| wrong("the host has no address"))?;
        let login = login.map(|login| {
            let without_colon = if scheme == Scheme::Http { (login, "") } else { ("", login) };
            let (user, password) = login.split_once(':').unwrap_or(without_colon);
            (unescape(user), unescape(password))
        });
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
        let authority = authority.to_owned();
        Ok(Self { scheme, is_tls, address, addresses, unix_socket: None, authority, path, login })
    }

    /// Chooses the first address that accepts a connection, if the host has several.
    pub(crate) fn select_address(&mut self) -> Result<(), Unreachable> {
        if self.addresses.len() == 1 {
            return Ok(());
        }
        let mut errors = Vec::new();
        for address in &self.addresses {
            match probe(*address) {
                Ok(()) => {
                    self.address = *address;
                    return Ok(());
                }
                Err(error) => errors.push(format!("{address}: {error}")),
            }
        }
        Err(Unreachable(errors))
    }

    /// The `Authorization` header for the credentials of the URL (RFC 7617).
    pub(crate) fn authorization(&self) -> Option<String> {
        let (user, password) = self.login.as_ref()?;
        Some(format!(
            "Authorization: Basic {}",
            BASE64_STANDARD.encode(format!("{user}:{password}"))
        ))
    }

    /// The port, if the URL names one.
    pub(crate) fn explicit_port(&self) -> Option<&str> {
        self.authority.rsplit_once(':').map(|(_, port)| port).filter(|port| !port.contains(']'))
    }

    /// The server's name or address, without its port.
    pub(crate) fn host(&self) -> &str {
        let host = match self.authority.rsplit_once(':') {
            Some((host, port)) if !port.contains(']') => host,
            _ => &self.authority,
        };
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

/// A blocking connection: TCP or a Unix socket, with or without TLS.
pub(crate) trait Stream: Read + Write + Send {}
impl<S: Read + Write + Send> Stream for S {}

/// Opens a connection and closes it again.
pub(crate) fn probe(address: SocketAddr) -> io::Result<()> {
    BlockingSocket::connect(address, None, PROBE_TIMEOUT, &Interrupt::of_signals()).map(drop)
}

/// A URL without its credentials, for reports and error messages.
pub(crate) fn redact(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let authority = &rest[..rest.find(['/', '?', '#']).unwrap_or(rest.len())];
    format!("{scheme}://{}", &rest[authority.rfind('@').map_or(0, |at| at + 1)..])
}

/// Decodes percent-encoding. Invalid sequences are left unchanged.
fn unescape(text: &str) -> String {
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
    while let Some((&byte, after)) = rest.split_first() {
        let code = after.get(..2).and_then(|two| std::str::from_utf8(two).ok());
        let code = code.and_then(|two| u8::from_str_radix(two, 16).ok());
        match (byte, code) {
            (b'%', Some(code)) => {
                bytes.push(code);
                rest = &after[2..];
            }
            _ => {
                bytes.push(byte);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(url: &str, address: &str, authority: &str, path: &str) {
        let target = Target::parse(url).unwrap();
        assert_eq!(target.address.to_string(), address);
        assert_eq!((target.authority.as_str(), target.path.as_str()), (authority, path));
    }

    #[test]
    fn urls() {
        check("http://127.0.0.1", "127.0.0.1:80", "127.0.0.1", "/");
        check("http://127.0.0.1:81/a/b?c=d#e", "127.0.0.1:81", "127.0.0.1:81", "/a/b?c=d");
        check("HTTP://127.0.0.1?q", "127.0.0.1:80", "127.0.0.1", "/?q");
        check("http://[::1]/", "[::1]:80", "[::1]", "/");
        check("redis://[::1]:7000/3", "[::1]:7000", "[::1]:7000", "/3");
        check("https://127.0.0.1/", "127.0.0.1:443", "127.0.0.1", "/");
        check("rediss://127.0.0.1:6380", "127.0.0.1:6380", "127.0.0.1:6380", "/");
    }

    #[test]
    fn host_excludes_port() {
        for (url, host) in [
            ("https://localhost", "localhost"),
            ("https://localhost:8443/", "localhost"),
            ("https://[::1]:8443/", "::1"),
            ("https://[::1]/", "::1"),
        ] {
            assert_eq!(Target::parse(url).unwrap().host(), host);
        }
    }

    #[test]
    fn logins() {
        let login = |url| Target::parse(url).unwrap().login;
        assert_eq!(login("redis://127.0.0.1"), None);
        assert_eq!(login("redis://:a%40b%@127.0.0.1"), Some((String::new(), "a@b%".into())));
        assert_eq!(login("redis://me:x@127.0.0.1"), Some(("me".into(), "x".into())));
    }

    #[test]
    fn http_credentials_are_sent_and_not_shown() {
        let header = |url| Target::parse(url).unwrap().authorization().unwrap();
        assert_eq!(header("http://me:p%40ss@127.0.0.1"), "Authorization: Basic bWU6cEBzcw==");
        assert_eq!(header("http://me@127.0.0.1"), "Authorization: Basic bWU6");
        assert_eq!(redact("http://me:secret@host/a@b"), "http://host/a@b");
        let error = Target::parse("http://127.0.0.1:sec/ret@host").unwrap_err();
        assert!(error.starts_with("...@host: ") && !error.contains("ret@"), "{error}");
    }

    #[test]
    fn an_address_that_refuses_is_skipped() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        // The port of an established connection is reserved, and nothing listens on it.
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (open, closed) = (client.peer_addr().unwrap(), client.local_addr().unwrap());
        let mut target = Target::parse("http://127.0.0.1").unwrap();
        target.addresses = vec![closed, open];
        target.select_address().unwrap();
        assert_eq!(target.address, open);
        target.addresses = vec![closed, closed];
        assert!(target.select_address().unwrap_err().to_string().contains(&closed.to_string()));
    }

    #[test]
    fn rejects_invalid_urls() {
        for (url, reason) in [
            ("127.0.0.1:80", "expected a URL"),
            ("ftp://127.0.0.1", "expected http://"),
            ("http://127.0.0.1:x", "no such host or port"),
        ] {
            let message = Target::parse(url).unwrap_err();
            assert!(message.contains(reason), "{url}: {message}");
        }
    }
}

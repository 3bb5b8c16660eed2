//! Parses the URL of a backend, for `--proxy` and for the `url` of a `backendRef`.

use std::net::{IpAddr, SocketAddr};

use routing::config::ConnectionReuse;

use super::formats::{ADDRESS, is_server_name};
use super::verification::Verification;
use crate::srv_name::is_service;

/// Syntax of `--proxy`, for errors and help.
pub const GRAMMAR: &str = "a backend as in http://127.0.0.1:9000, \
    example.com/api=http://service.internal:8080 or :5432=tcp://127.0.0.1:5433";

/// The URL scheme of a Unix socket backend.
pub(crate) const UNIX: &str = "unix:";

/// The URL scheme of a directory with static files.
pub(crate) const FILE: &str = "file://";

/// Maximum length of a Unix socket path: the size of `sun_path` without the terminating NUL.
const MAX_SOCKET_PATH: usize = 107;

/// Address, DNS name or socket of a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upstream {
    /// An IP address and a port.
    Address(SocketAddr),
    /// A DNS name and a port; SRV names have no port.
    Name(String, Option<u16>),
    /// The path of a Unix socket.
    Socket(String),
    /// The root directory from which static files are served.
    Directory(String),
}

/// Transport to a backend, and for TLS the name that its certificate must match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Security {
    /// No TLS.
    Plain,
    /// HTTP/2 without TLS.
    H2c,
    /// TLS, verified against the backend's IP address.
    Address,
    /// TLS, verified against this DNS name.
    Name(String),
}

/// The `url` of a `backendRef`, which stands for a Service with its endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendUrl {
    /// The name of the backend in the compiled configuration, in logs and in metrics.
    pub(crate) name: String,
    /// Where the backend is.
    pub upstream: Upstream,
    /// The transport to the backend.
    pub security: Security,
    /// The `connectionReuse` of the `backendRef`.
    pub(crate) reuse: ConnectionReuse,
    pub(crate) verification: Verification,
}

impl BackendUrl {
    /// Parses the URL of a TCP route's backend if `is_tcp`, otherwise that of an HTTP route.
    pub fn parse(url: &str, is_tcp: bool) -> Result<Self, String> {
        if !url.starts_with(UNIX) && (!url.contains("://") || url.starts_with("tcp://") != is_tcp) {
            let example = if is_tcp { "tcp://db.internal:5432" } else { "http://127.0.0.1:9000" };
            return Err(format!(
                "expected a URL as in {example} or unix:/run/app.sock, not '{url}'"
            ));
        }
        let (upstream, security) = upstream(url)?;
        let name = match &upstream {
            Upstream::Address(at) if !(ADDRESS.accepts)(&at.ip().to_string()) => {
                return Err(format!("expected {}, not '{url}'", ADDRESS.expect));
            }
            Upstream::Socket(path) => format!("{UNIX}{path}"),
            _ => url.trim_end_matches('/').to_ascii_lowercase(),
        };
        Ok(Self {
            name,
            upstream,
            security,
            reuse: ConnectionReuse::Shared,
            verification: Verification::Authorities,
        })
    }

    /// Replaces the check of the backend's certificate. The backend gets another name, so that other
    /// references to its URL keep their own check.
    pub(crate) fn set_verification(&mut self, verification: Verification) {
        self.verification = verification;
        match verification {
            Verification::Authorities => {}
            Verification::Pinned(fingerprint) => self.name += &format!("+{fingerprint}"),
            Verification::Skipped => self.name += "+unverified",
        }
    }

    /// The root directory of a `file://` URL, which is served by a StaticFiles filter instead of a
    /// backend.
    pub(crate) fn directory(&self) -> Option<&str> {
        if let Upstream::Directory(root) = &self.upstream { Some(root) } else { None }
    }
}

/// The path in `unix:PATH` or `unix://PATH`.
fn socket_path(text: &str) -> Result<String, String> {
    let path = text.strip_prefix("//").unwrap_or(text);
    let is_special = |c: char| c.is_control() || c == '"' || c == '\\';
    if path.is_empty() || path.len() > MAX_SOCKET_PATH || path.contains(is_special) {
        return Err(format!(
            "expected the path of a socket, as in unix:/run/app.sock, of at most {MAX_SOCKET_PATH} \
             bytes without \" and \\, not 'unix:{}'",
            text.escape_debug()
        ));
    }
    Ok(path.into())
}

/// Parses `http://SERVER[:PORT]`, `https://...`, `h2c://...`, `tcp://SERVER:PORT` or `unix:PATH`.
pub(crate) fn upstream(url: &str) -> Result<(Upstream, Security), String> {
    if let Some(path) = url.strip_prefix(UNIX) {
        return Ok((Upstream::Socket(socket_path(path)?), Security::Plain));
    }
    if let Some(path) = url.strip_prefix(FILE) {
        if !path.starts_with(['/', '.']) || path.contains(char::is_control) {
            let url = url.escape_debug();
            return Err(format!("expected a directory as in file:///srv/site, not '{url}'"));
        }
        return Ok((Upstream::Directory(path.into()), Security::Plain));
    }
    let (rest, default) = match url.split_once("://") {
        Some(("http" | "h2c", rest)) => (rest, Some(80)),
        Some(("tcp", rest)) => (rest, None),
        Some(("https", rest)) => (rest, Some(443)),
        Some((scheme, _)) => {
            return Err(format!(
                "expected unix:, file://, http://, https://, h2c:// or tcp://, not {scheme}:// in '{url}'"
            ));
        }
        None => return Err(format!("expected {GRAMMAR}, not '{url}'")),
    };
    let authority = rest.strip_suffix('/').unwrap_or(rest);
    if authority.contains(['/', '?', '#']) {
        return Err(format!("a path in the URL of a backend is not supported yet: '{url}'"));
    }
    if authority.contains('@') {
        return Err(format!("credentials in the URL of a backend are not supported: '{url}'"));
    }
    let wrong = || format!("expected a port from 1 to 65535 in '{url}'");
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => {
            let port = port.parse().ok().filter(|port| *port > 0);
            (host, Some(port.ok_or_else(wrong)?))
        }
        _ => (authority, None),
    };
    let ip = match host.strip_circumfix('[', ']') {
        Some(v6) => v6.parse().map(IpAddr::V6).ok(),
        None => host.parse().map(IpAddr::V4).ok(),
    };
    let is_tls = url.starts_with("https://");
    let plain = if url.starts_with("h2c://") { Security::H2c } else { Security::Plain };
    if let Some(ip) = ip {
        let port = port.or(default).ok_or_else(wrong)?;
        let security = if is_tls { Security::Address } else { plain };
        return Ok((Upstream::Address(SocketAddr::new(ip, port)), security));
    }
    let name = host.to_ascii_lowercase();
    if !is_server_name(&name) {
        return Err(format!("expected an IP address or the name of a server in '{url}'"));
    }
    if is_service(&name) && port.is_some() {
        return Err(format!("a name of SRV records has its own ports: leave that out of '{url}'"));
    }
    let port = match is_service(&name) {
        true => None,
        false => Some(port.or(default).ok_or_else(wrong)?),
    };
    let security = if is_tls { Security::Name(certified(&name)) } else { plain };
    Ok((Upstream::Name(name, port), security))
}

/// The name that a backend's certificate must match. For an SRV name, this is its domain part (RFC
/// 6125 section 6.2.1).
fn certified(name: &str) -> String {
    let name = name.strip_suffix('.').unwrap_or(name);
    let domain = name.splitn(3, '.').nth(2).filter(|_| is_service(name));
    domain.unwrap_or(name).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_must_suit_their_route() {
        let long = format!("unix:/{}", "a".repeat(MAX_SOCKET_PATH));
        for (url, is_tcp, expected) in [
            ("http://API:8000/", false, Ok("http://api:8000")),
            ("unix:///run/App.sock", false, Ok("unix:/run/App.sock")),
            ("unix:app.sock", true, Ok("unix:app.sock")),
            ("tcp://db:5432", true, Ok("tcp://db:5432")),
            ("tcp://db:5432", false, Err("as in http://127.0.0.1:9000")),
            ("http://db:5432", true, Err("as in tcp://db.internal:5432")),
            ("api:8000", false, Err("expected a URL")),
            ("http://224.0.0.1", false, Err("not multicast")),
            ("unix:", false, Err("the path of a socket")),
            ("unix:/a\nb", false, Err("the path of a socket")),
            (&long, false, Err("at most 107 bytes")),
        ] {
            match (BackendUrl::parse(url, is_tcp), expected) {
                (Ok(parsed), Ok(name)) => assert_eq!(parsed.name, name),
                (Err(error), Err(part)) => assert!(error.contains(part), "{error}"),
                (parsed, _) => panic!("{url}: {parsed:?}"),
            }
        }
    }
}

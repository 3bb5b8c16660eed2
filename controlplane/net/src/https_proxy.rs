//! Tunnels through the forward proxy that `HTTPS_PROXY` and `NO_PROXY` select (RFC 9110 section
//! 9.3.6). No error repeats the proxy's URL, which can have a password.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use percent_encoding::percent_decode_str;
use routing::config::access::Network;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const MAX_HEAD_BYTES: usize = 16 << 10;
/// How long a server is called directly after the proxy has failed to reach it.
const DIRECT_PERIOD: Duration = Duration::from_secs(600);

/// The reason that a proxy has opened no tunnel.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("expected http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")]
    Url,
    #[error("no tunnel in time")]
    Timeout,
    #[error("the response is not HTTP")]
    Response,
    #[error("status {0}")]
    Status(u16),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The URL of a forward proxy.
pub(crate) struct Proxy(pub(crate) String);

impl Proxy {
    /// The proxy that the environment variables select for a server, if any.
    pub(crate) fn for_host(
        host: &str,
        port: u16,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Option<Self> {
        let first = |names: [&str; 2]| names.into_iter().filter_map(env).find(|it| !it.is_empty());
        let url = first(["https_proxy", "HTTPS_PROXY"])?;
        let exceptions = first(["no_proxy", "NO_PROXY"]).unwrap_or_default().to_ascii_lowercase();
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        // The proxy's loopback interface is not that of this machine.
        let mut entries = exceptions.split([',', ' ']).chain(["localhost", "127.0.0.0/8", "::1"]);
        (!entries.any(|entry| covers(entry, &host, port))).then_some(Self(url))
    }

    /// Opens a connection whose bytes the proxy relays to `host`.
    pub(crate) async fn tunnel(&self, host: &str, port: u16) -> Result<TcpStream, ProxyError> {
        let uri: Uri = self.0.trim().parse().map_err(|_| ProxyError::Url)?;
        let authority = uri.authority().filter(|_| matches!(uri.scheme_str(), None | Some("http")));
        let authority = authority.ok_or(ProxyError::Url)?;
        let target =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let mut head = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        if let Some((credentials, _)) = authority.as_str().rsplit_once('@') {
            let mut decoded = Vec::from_iter(percent_decode_str(credentials));
            decoded.extend((!credentials.contains(':')).then_some(b':'));
            head.extend(["Proxy-Authorization: Basic ", &STANDARD.encode(decoded), "\r\n"]);
        }
        let address =
            (authority.host().trim_matches(['[', ']']), authority.port_u16().unwrap_or(80));
        let mut stream = raft::peer::connect(address).await?;
        raft::peer::enable_keepalive(&stream)?;
        stream.write_all((head + "\r\n").as_bytes()).await?;
        match read_status(&mut stream).await? {
            200..300 => Ok(stream),
            status => Err(ProxyError::Status(status)),
        }
    }
}

/// The servers that were reached directly after the proxy had failed, each with the time of that.
/// A silent proxy would otherwise use up most of the timeout of each request.
pub(crate) struct DirectHosts(BTreeMap<(String, u16), Instant>);

impl DirectHosts {
    /// The table of this process, which has only one proxy.
    pub(crate) fn shared() -> MutexGuard<'static, Self> {
        static SHARED: Mutex<DirectHosts> = Mutex::new(DirectHosts(BTreeMap::new()));
        SHARED.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn contains(&self, host: &str, port: u16) -> bool {
        self.0.get(&(host.to_owned(), port)).is_some_and(|since| since.elapsed() < DIRECT_PERIOD)
    }

    pub(crate) fn insert(&mut self, host: &str, port: u16) {
        self.0.retain(|_, since| since.elapsed() < DIRECT_PERIOD);
        self.0.insert((host.to_owned(), port), Instant::now());
    }

    pub(crate) fn remove(&mut self, host: &str, port: u16) {
        self.0.remove(&(host.to_owned(), port));
    }
}

/// Whether an entry of `NO_PROXY` covers a server.
fn covers(entry: &str, host: &str, port: u16) -> bool {
    let ip = host.parse::<IpAddr>().ok();
    if let Ok(network) = entry.parse::<Network>() {
        return ip.is_some_and(|ip| network.has(ip));
    }
    let name = entry.strip_suffix(&format!(":{port}")).unwrap_or(entry);
    let name = name.trim_start_matches('*').trim_matches(['.', '[', ']']);
    let is_below = |rest: &str| rest.is_empty() || ip.is_none() && rest.ends_with('.');
    entry == "*" || !name.is_empty() && host.strip_suffix(name).is_some_and(is_below)
}

/// Reads the head of a response, byte by byte, since the following bytes belong to the tunnel.
async fn read_status(stream: &mut TcpStream) -> Result<u16, ProxyError> {
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if head.len() == MAX_HEAD_BYTES {
            return Err(ProxyError::Response);
        }
        head.push(stream.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head);
    let status = head.strip_prefix("HTTP/1.").and_then(|rest| rest.split_whitespace().nth(1));
    status.and_then(|status| status.parse().ok()).ok_or(ProxyError::Response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_and_loopback_are_exempt() {
        let is_proxied = |no_proxy: &str, host| {
            let env = |name: &str| match name {
                "HTTPS_PROXY" => Some("proxy.test:3128".into()),
                "no_proxy" => Some(no_proxy.into()),
                _ => None,
            };
            Proxy::for_host(host, 443, &env).is_some()
        };
        let list = "Corp.test, .svc,*.lan,10.0.0.0/8,fd00::1,a.test:443,b.test:8443,";
        for host in
            ["corp.test", "ID.corp.test.", "a.b.svc", "x.lan", "10.1.2.3", "fd00::1", "a.test"]
        {
            assert!(!is_proxied(list, host) && is_proxied("", host), "{host}");
        }
        for host in ["notcorp.test", "11.0.0.1", "b.test"] {
            assert!(is_proxied(list, host) && !is_proxied("*", host), "{host}");
        }
        assert!(["localhost", "127.0.0.2", "::1"].iter().all(|host| !is_proxied("", host)));
        assert!(Proxy::for_host("a.test", 443, &|_| None).is_none());
    }
}

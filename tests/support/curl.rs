//! Runs curl against a node in each HTTP version.

use std::net::{SocketAddr, UdpSocket};
use std::process::Command;

use super::{Node, Options, peer, root, tools};

/// An HTTP version. Only HTTP/3 uses TLS, and needs a node that was started [`with_http3`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    Http1,
    Http2,
    Http3,
}

pub const VERSIONS: [Version; 3] = [Version::Http1, Version::Http2, Version::Http3];
pub const MULTIPLEXED: [Version; 2] = [Version::Http2, Version::Http3];

/// Returns an address whose port is free for both TCP and UDP.
pub fn free_https_address() -> SocketAddr {
    loop {
        let address = peer::free_address();
        if UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}

/// Adds an HTTPS listener with a self-signed certificate.
pub fn with_https(options: Options, address: SocketAddr) -> Options {
    let file = |name| root().join("tests/sim/tls_clients").join(name).display().to_string();

    options
        .arg(format!("--https={address}"))
        .arg(format!("--tls-cert={}", file("localhost.crt")))
        .arg(format!("--tls-key={}", file("localhost.key")))
        .arg("--resp-tls=off")
}

/// Like [`with_https`] on a free port, and the listener also serves HTTP/3.
pub fn with_http3(options: Options) -> Options {
    with_https(options, free_https_address()).arg("--http3")
}

/// Returns the address of a node's HTTPS listener.
#[track_caller]
pub fn https_address(node: &Node) -> SocketAddr {
    let output = node.output();
    let line = output.lines().find_map(|line| line.split_once("https listening on https://"));

    line.and_then(|(_, address)| address.trim().parse().ok()).expect("an HTTPS listener")
}

/// Returns a curl that uses nothing but HTTP/3.
pub fn http3_only() -> Command {
    let mut curl = Command::new(tools::http3_curl());
    curl.args(["--noproxy", "*", "--http3-only"]);
    curl
}

/// Returns the command for a request to `path`, to which a test can add flags.
#[track_caller]
pub fn request(node: &Node, version: Version, path: &str) -> Command {
    let flag = match version {
        Version::Http1 => "--http1.1",
        Version::Http2 => "--http2-prior-knowledge",
        Version::Http3 => {
            let mut curl = http3_only();
            curl.arg("--insecure").arg(format!("https://{}{path}", https_address(node)));
            return curl;
        }
    };

    let mut curl = Command::new("curl");
    curl.args(["--noproxy", "*", flag]).arg(format!("http://{}{path}", node.http[0]));
    curl
}

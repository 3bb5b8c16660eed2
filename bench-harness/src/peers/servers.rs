//! The servers that are compared, and their commands for each role.

use super::{Found, Role};

/// A compared server and its command-line arguments.
pub(super) struct Peer {
    /// Display name.
    pub(super) label: &'static str,
    pub(super) program: &'static str,
    /// The roles (such as cache or proxy) in which the server is benchmarked, each with the text
    /// that replaces `{role}` in `arguments`.
    roles: &'static [(Role, &'static str)],
    arguments: &'static str,
}

pub(super) const CORELANE: &str = "corelane";

/// The compared servers. Corelane must be first, because the first server is the baseline.
pub(super) const PEERS: [Peer; 6] = [
    Peer {
        label: "Corelane",
        program: CORELANE,
        roles: &[
            (Role::Cache, "--resp 127.0.0.1:{port} --http off"),
            (Role::Proxy, HTTP_PROXY),
            (Role::BulkProxy, HTTP_PROXY),
            (
                Role::LoggingProxy,
                "--resp 127.0.0.1:0 --http 127.0.0.1:{port} --proxy http://127.0.0.1:{backend} \
                 --access-log {dir}/access-{port}.log",
            ),
            (Role::TlsProxy, TLS_PROXY),
            (Role::BulkTlsProxy, TLS_PROXY),
            (
                Role::TcpProxy,
                "--resp 127.0.0.1:0 --http off --proxy :{port}=tcp://127.0.0.1:{backend}",
            ),
            (
                Role::Http2Proxy,
                "--resp 127.0.0.1:0 --http 127.0.0.1:{port} --proxy h2c://127.0.0.1:{h2}",
            ),
        ],
        arguments: "serve {role} --cluster off --admin off --durability none",
    },
    Peer { label: "Redis", program: "redis-server", roles: &[(Role::Cache, "")], arguments: REDIS },
    Peer {
        label: "Valkey",
        program: "valkey-server",
        roles: &[(Role::Cache, "")],
        arguments: REDIS,
    },
    Peer {
        label: "nginx",
        program: "nginx",
        roles: &[
            (Role::Proxy, "nginx.conf"),
            (Role::BulkProxy, "nginx-bulk.conf"),
            (Role::LoggingProxy, "nginx-log.conf"),
            (Role::TlsProxy, "nginx-tls.conf"),
            (Role::BulkTlsProxy, "nginx-bulk-tls.conf"),
            (Role::Http2Proxy, "nginx-h2.conf"),
        ],
        arguments: "-e stderr -c {file:{configs}/{role}}",
    },
    Peer {
        label: "HAProxy",
        program: "haproxy",
        roles: &[
            (Role::Proxy, "haproxy.cfg"),
            (Role::BulkProxy, "haproxy-bulk.cfg"),
            (Role::LoggingProxy, "haproxy-log.cfg"),
            (Role::TlsProxy, "haproxy-tls.cfg"),
            (Role::BulkTlsProxy, "haproxy-bulk-tls.cfg"),
            (Role::TcpProxy, "haproxy-tcp.cfg"),
            (Role::Http2Proxy, "haproxy-h2.cfg"),
        ],
        arguments: "-db -f {file:{configs}/{role}}",
    },
    Peer {
        label: "Envoy",
        program: "envoy",
        roles: &[
            (Role::Proxy, "envoy.yaml"),
            (Role::BulkProxy, "envoy.yaml"),
            (Role::TcpProxy, "envoy-tcp.yaml"),
            (Role::Http2Proxy, "envoy-h2.yaml"),
        ],
        arguments: "-c {file:{configs}/{role}} --concurrency 1 --disable-hot-restart -l warning",
    },
];

const HTTP_PROXY: &str =
    "--resp 127.0.0.1:0 --http 127.0.0.1:{port} --proxy http://127.0.0.1:{backend}";
const TLS_PROXY: &str = "--resp 127.0.0.1:0 --resp-tls off --http 127.0.0.1:0 \
    --https 127.0.0.1:{port} --tls-cert {configs}/server.pem --tls-key {configs}/server.pem \
    --proxy http://127.0.0.1:{backend}";
const REDIS: &str = "--port {port} --save '' --appendonly no";

/// The first version of nginx with `proxy_http_version 2`.
const NGINX_WITH_HTTP2_BACKENDS: [u32; 3] = [1, 29, 4];

impl Peer {
    /// Whether the installed copy of the server is compared in `role`.
    pub(super) fn supports(&self, role: Role, copy: &Found) -> bool {
        let is_too_old = (self.program, role) == ("nginx", Role::Http2Proxy)
            && copy.version_numbers()[..] < NGINX_WITH_HTTP2_BACKENDS[..];
        self.arguments(role).is_some() && !is_too_old
    }

    /// Returns the arguments for `role`, or `None` if the server is not compared in that role.
    pub(super) fn arguments(&self, role: Role) -> Option<String> {
        let (_, text) = self.roles.iter().find(|(own, _)| *own == role)?;
        Some(self.arguments.replace("{role}", text))
    }
}

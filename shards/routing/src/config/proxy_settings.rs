//! How long clients and servers of the proxies may take, and how much a client may send.

use base::time::Nanos;

/// For the whole node. nginx has a setting for each, whose name stands there, and mostly the same default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProxySettings {
    /// From the first byte of a head to its last (`client_header_timeout`).
    pub head_timeout: Nanos,
    /// In which a client sends some of a request's content (`client_body_timeout`).
    pub body_timeout: Nanos,
    /// Between two requests of a client (`keepalive_timeout`).
    pub idle_timeout: Nanos,
    /// How long a client may take nothing of an answer (`send_timeout`).
    pub send_timeout: Nanos,
    /// Until a server has accepted a connection (`proxy_connect_timeout`).
    pub connect_timeout: Nanos,
    /// From the last byte of a request to the first of its answer, and between two parts of an answer
    /// (`proxy_read_timeout`); longer where the route's time-outs are.
    pub response_timeout: Nanos,
    /// Between two requests to a server (`keepalive_timeout` of `upstream`), unless that says that it
    /// keeps a connection for less.
    pub server_idle_timeout: Nanos,
    /// Between two bytes of a tunnel, in either direction (`proxy_timeout`).
    pub tunnel_timeout: Nanos,
    /// Bytes of a message's head (`large_client_header_buffers`).
    pub max_head_bytes: u32,
    /// Bytes of a request's content (`client_max_body_size`); the greatest number for no limit.
    pub max_body_bytes: u64,
}

impl Default for ProxySettings {
    fn default() -> Self {
        let seconds = |n: u64| Nanos(n * Nanos::SECOND.0);
        Self {
            head_timeout: seconds(10),
            body_timeout: seconds(10),
            idle_timeout: seconds(75),
            send_timeout: seconds(60),
            connect_timeout: seconds(5),
            response_timeout: seconds(60),
            server_idle_timeout: seconds(60),
            tunnel_timeout: seconds(3_600),
            max_head_bytes: 32 << 10,
            max_body_bytes: u64::MAX,
        }
    }
}

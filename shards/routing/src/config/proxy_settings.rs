//! Timeouts and size limits of the proxies.

use base::time::Nanos;

/// Node-wide proxy settings. Each field names its nginx equivalent, which mostly has the same
/// default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProxySettings {
    /// Time from the first byte of a request head to its last (`client_header_timeout`).
    pub head_timeout: Nanos,
    /// Interval in which a client must make progress on a request body (`client_body_timeout`).
    /// With `None`, the bytes that a connection receives earn time for pauses.
    pub body_timeout: Option<Nanos>,
    /// Idle time between two requests of a client (`keepalive_timeout`).
    pub idle_timeout: Nanos,
    /// How long a client may read nothing of a response (`send_timeout`).
    pub send_timeout: Nanos,
    /// Timeout for connecting to a backend (`proxy_connect_timeout`).
    pub connect_timeout: Nanos,
    /// How long a backend may be silent before or during its response (`proxy_read_timeout`).
    /// Longer route timeouts extend it.
    pub response_timeout: Nanos,
    /// Idle time of a pooled backend connection (`keepalive_timeout` of `upstream`), unless the
    /// backend announces a shorter one.
    pub server_idle_timeout: Nanos,
    /// How long a tunnel may be silent in both directions (`proxy_timeout`).
    pub tunnel_timeout: Nanos,
    /// Maximum size of a message head (`large_client_header_buffers`).
    pub max_head_bytes: u32,
    /// Maximum size of a request body (`client_max_body_size`). `u64::MAX` means no limit.
    pub max_body_bytes: u64,
    /// Whether forwarded responses get a `Server-Timing` header.
    pub server_timing: bool,
    /// Whether HTTPS listeners also serve HTTP/3 (`listen ... quic`).
    pub http3: bool,
    /// The limits of sidecars, which follow no other field but `max_head_bytes`.
    pub sidecars: SidecarSettings,
}

/// The field `sidecars` of the ProxySettings. The proxy's profile decides the values that are `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SidecarSettings {
    /// See [`ProxySettings::head_timeout`].
    pub head_timeout: Option<Nanos>,
    /// See [`ProxySettings::body_timeout`].
    pub body_timeout: Option<Nanos>,
    /// See [`ProxySettings::idle_timeout`].
    pub idle_timeout: Option<Nanos>,
    /// See [`ProxySettings::send_timeout`].
    pub send_timeout: Option<Nanos>,
    /// How long a half-closed HTTP/1 client waits for a silent backend.
    pub half_closed_timeout: Option<Nanos>,
    /// See [`ProxySettings::tunnel_timeout`].
    pub tunnel_timeout: Option<Nanos>,
    /// See [`ProxySettings::connect_timeout`].
    pub connect_timeout: Option<Nanos>,
    /// See [`ProxySettings::response_timeout`].
    pub response_timeout: Option<Nanos>,
    /// See [`ProxySettings::server_idle_timeout`].
    pub server_idle_timeout: Option<Nanos>,
    /// Maximum number of open streams of one HTTP/2 connection.
    pub max_streams: Option<u32>,
    /// Maximum number of header lines of a request or response.
    pub max_headers: Option<u32>,
}

impl SidecarSettings {
    /// The highest `max_streams`. The window of a connection must hold those of all its streams.
    pub const MAX_STREAMS: u32 = 16_000;

    /// The timeouts, each with the name of its field in the document.
    pub fn timeouts(&mut self) -> [(&'static str, &mut Option<Nanos>); 9] {
        [
            ("headTimeout", &mut self.head_timeout),
            ("bodyTimeout", &mut self.body_timeout),
            ("keepAliveTimeout", &mut self.idle_timeout),
            ("sendTimeout", &mut self.send_timeout),
            ("halfClosedTimeout", &mut self.half_closed_timeout),
            ("tunnelTimeout", &mut self.tunnel_timeout),
            ("connectTimeout", &mut self.connect_timeout),
            ("responseTimeout", &mut self.response_timeout),
            ("backendKeepAliveTimeout", &mut self.server_idle_timeout),
        ]
    }
}

impl Default for ProxySettings {
    fn default() -> Self {
        let seconds = |n: u64| Nanos(n * Nanos::SECOND.0);
        Self {
            head_timeout: seconds(10),
            body_timeout: None,
            idle_timeout: seconds(75),
            send_timeout: seconds(60),
            connect_timeout: seconds(5),
            response_timeout: seconds(60),
            server_idle_timeout: seconds(60),
            tunnel_timeout: seconds(3_600),
            max_head_bytes: 32 << 10,
            max_body_bytes: u64::MAX,
            server_timing: false,
            http3: false,
            sidecars: SidecarSettings::default(),
        }
    }
}

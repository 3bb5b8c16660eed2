//! Flags of `corelane sidecar`.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use controlplane::mesh::{LocalPort, PROBES_VARIABLE, ProbeTable, SidecarSpec, Upstream, is_zone};
use documents::light_member::Role;
use net::light::LightJoin;
use net::otlp::Collector;

use crate::node::observe::log_options::LogOptions;
use crate::node::options::join_from_environment;
use crate::node::options::{DriverFlag, LOG, Listen, address_as_in, listen_as_in, stream_seconds};

const MAX_PORTS: usize = 64;

/// Flags of `corelane sidecar`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SidecarOptions {
    /// Token from `corelane cluster token --service NAME -q`. Default: the variable CORELANE_JOIN, which
    /// hides the token from other users.
    #[arg(long, value_name = "TOKEN@HOST:PORT")]
    join: Option<LightJoin>,
    /// Port of the program on 127.0.0.1 that other services can call, such as 5432 or 80:9000/http. The
    /// protocol is TCP by default. Can be repeated.
    #[arg(long, value_name = "[SERVICE_PORT:]PORT[/http|/grpc]")]
    port: Vec<LocalPort>,
    /// Port on 127.0.0.1 that leads to a Service, such as 8001=api. The Service may appear later. The
    /// defaults are the sidecar's namespace and the Service's first port. Can be repeated.
    #[arg(long, value_name = "LOCAL_PORT=[NAMESPACE/]NAME[:PORT]")]
    upstream: Vec<Upstream>,
    /// Address for other sidecars. Default: 0.0.0.0:15006, or a free port if that one is taken.
    #[arg(long, value_name = "ADDRESS", value_parser = address_as_in("0.0.0.0:15006"))]
    pub(super) inbound: Option<SocketAddr>,
    /// IP address, and optionally port, under which other sidecars reach --inbound. Default: its own
    /// address, or for 0.0.0.0 the address that the nodes see.
    #[arg(long, value_name = "IP[:PORT]", value_parser = advertised)]
    pub(super) advertise: Option<SocketAddr>,
    /// Availability zone of the program. With `preferZone` in a Service's TrafficPolicy, its callers use the
    /// instances of their own zone. Default: none.
    #[arg(long, value_name = "NAME", value_parser = zone)]
    zone: Option<String>,
    /// Address for /readyz and /metrics. Default: 127.0.0.1:15020, or none if the port is taken. `off`: none.
    #[arg(long, value_name = "ADDRESS", value_parser = listen_as_in("127.0.0.1:15020"))]
    pub(super) admin: Option<Listen>,
    /// Serve all Services by name, for `corelane intercept`. Opens port 15001, and DNS on port 15053, on
    /// loopback. With --port it also opens port 15005.
    #[arg(long)]
    transparent: bool,
    /// Connect intercepted callers without an identity to the program on 127.0.0.1, not to the address that
    /// they have dialled. Any machine that the AccessPolicy allows then looks like a local client.
    #[arg(long, requires = "transparent")]
    expose_loopback: bool,
    /// File with a token of the pod's service account, for a control plane with --mesh. The webhook sets
    /// this flag.
    #[arg(long, value_name = "FILE", requires = "transparent", conflicts_with = "port")]
    service_account_token: Option<PathBuf>,
    /// Directory of this sidecar for its quotas, the last view and the certificate, so that it can
    /// restart while the control plane is down. Default: none.
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Time that open requests and connections have to finish after SIGTERM. Maximum: 1d.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = crate::durations::seconds_in(0..=86_400_u32))]
    pub(super) drain_timeout: u32,
    /// Time for which streams and TCP connections may run out in the old process after an upgrade, if
    /// that is longer than --drain-timeout. Maximum: 7d.
    #[arg(long, value_name = "DURATION", value_parser = stream_seconds)]
    pub(super) keep_streams: Option<u32>,
    /// Marks the dry run of an upgrade. Releases that cannot take a sidecar over reject this flag.
    #[arg(long, hide = true)]
    pub(super) upgrade_check: bool,
    /// Kernel interface for network I/O.
    #[arg(long, value_enum, default_value_t = DriverFlag::Auto)]
    pub(super) driver: DriverFlag,
    /// File or named pipe that gets a JSON line for each request and connection. SIGHUP reopens it. `-`:
    /// standard output.
    #[arg(long, help_heading = LOG, value_name = "FILE")]
    pub(super) access_log: Option<PathBuf>,
    /// OpenTelemetry collector for traces, such as http://127.0.0.1:4318. It gets a client span for each
    /// outbound request, and a server span for each inbound one.
    #[arg(long, help_heading = LOG, value_name = "URL")]
    pub(super) otlp: Option<Collector>,
    /// Percentage of the requests without a traceparent header that are sampled.
    #[arg(long, help_heading = LOG, value_name = "N", requires = "otlp", default_value_t = 100, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(super) trace_percent: u8,
    #[command(flatten)]
    pub(crate) log: LogOptions,
}

/// An invalid combination of sidecar flags.
#[derive(Debug, thiserror::Error)]
pub(super) enum OptionsError {
    #[error(
        "--join or CORELANE_JOIN is required; `corelane cluster token --service NAME -q` prints a token"
    )]
    NoToken,
    #[error(
        "this token is for a {0}, not for a sidecar; `corelane cluster token --service NAME` makes one"
    )]
    OtherRole(Role),
    #[error("--port: at most {MAX_PORTS} ports are possible")]
    TooManyPorts,
    #[error("--port: the Service's port {0} is given twice")]
    DuplicatePort(u16),
    #[error("--upstream: port {0} is given twice, or is a port of the program")]
    DuplicateUpstream(u16),
    #[error("{PROBES_VARIABLE}: {0}")]
    Probes(#[from] serde_json::Error),
}

impl SidecarOptions {
    /// Validates the flags, and returns the join token and the sidecar's spec.
    pub(super) fn check(&self) -> Result<(LightJoin, SidecarSpec), OptionsError> {
        let join = self.join.clone().or_else(join_from_environment).ok_or(OptionsError::NoToken)?;
        if *join.token.role() != Role::Service {
            return Err(OptionsError::OtherRole(join.token.role().clone()));
        }
        if self.port.len() > MAX_PORTS {
            return Err(OptionsError::TooManyPorts);
        }
        let mut seen = HashSet::new();
        if let Some(port) = self.port.iter().find(|port| !seen.insert(port.service_port)) {
            return Err(OptionsError::DuplicatePort(port.service_port));
        }
        let mut seen: HashSet<_> = self.port.iter().map(|port| port.port).collect();
        let mut local_ports = self.upstream.iter().map(|upstream| upstream.local_port);
        if let Some(port) = local_ports.find(|port| *port != 0 && !seen.insert(*port)) {
            return Err(OptionsError::DuplicateUpstream(port));
        }
        let spec = SidecarSpec {
            name: join.token.name().clone(),
            ports: self.port.clone(),
            upstreams: self.upstream.clone(),
            is_transparent: self.transparent,
            exposes_loopback: self.expose_loopback,
            token_file: self.service_account_token.clone(),
            zone: self.zone.clone().unwrap_or_default(),
        };
        Ok((join, spec))
    }
}

/// Reads from the environment the Kubernetes probes that the injection webhook has redirected to
/// the sidecar.
pub(super) fn probes_from_environment() -> Result<ProbeTable, OptionsError> {
    let Ok(json) = std::env::var(PROBES_VARIABLE) else { return Ok(ProbeTable::new()) };
    Ok(serde_json::from_str(&json)?)
}

fn zone(text: &str) -> Result<String, &'static str> {
    is_zone(text)
        .then(|| text.to_owned())
        .ok_or("expected at most 253 bytes without control characters")
}

/// Parses `--advertise`. Port 0 means the port of `--inbound`.
fn advertised(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.parse().or_else(|_| text.parse().map(|ip: IpAddr| (ip, 0).into()));
    address.map_err(|_| "expected an IP address, as in 10.0.0.7 or 10.0.0.7:15006")
}

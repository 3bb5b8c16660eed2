//! Benchmarks that compare Corelane with other servers: the servers, their commands and the loads.
//!
//! Each server is configured for one core as its documentation recommends, and logs no requests
//! unless that is the subject.

mod attempts;
mod caption;
mod configs;
mod constant_rates;
mod curves;
mod find;
mod page;
mod servers;
mod table;
mod workloads;

use std::path::Path;

use crate::compare::{CPU, Metric, P50, P99, Program};
use crate::options::{LoadOptions, from_yaml};

pub(crate) use attempts::{Attempt, MAX_ATTEMPTS, until_valid};
pub(crate) use caption::{backend_caption, build_caption, caveats};
pub(crate) use constant_rates::ConstantRates;
pub(crate) use curves::{CurveError, Curves};
use find::Found;
pub(crate) use find::{Installed, version};
pub(crate) use page::{COMMANDS_TITLE, put};
use servers::{CORELANE, PEERS, Peer};
pub(crate) use table::table;
pub(crate) use workloads::BENCHMARKS;

/// A benchmark that compares Corelane with its peers under one load.
pub(crate) struct Benchmark {
    /// Name on the command line.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    role: Role,
    /// The load generator's options, in the YAML syntax of a scenario file.
    load: &'static str,
    pub(crate) method: Method,
}

/// How a benchmark applies its load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    /// Runs the load as it is.
    FixedLoad,
    /// Searches for each server's highest rate, starting at the rate of the load.
    Curve,
    /// Sends shares of nginx's highest rate, from a thread that is also the backend.
    ConstantRates,
}

/// The function in which servers are benchmarked against each other: as a cache or as a kind of
/// proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Cache,
    /// HTTP/1.1 proxy.
    Proxy,
    /// HTTP/1.1 proxy tuned for large bodies.
    BulkProxy,
    /// HTTP/1.1 proxy that writes an access log.
    LoggingProxy,
    /// Proxy that accepts HTTP/1.1 and HTTP/2 with TLS, and speaks HTTP/1.1 to the backend.
    TlsProxy,
    /// [`Role::TlsProxy`], tuned for large bodies.
    BulkTlsProxy,
    TcpProxy,
    /// Proxy that speaks HTTP/2 to the backend.
    Http2Proxy,
}

impl Role {
    fn has_tls(self) -> bool {
        matches!(self, Self::TlsProxy | Self::BulkTlsProxy)
    }

    /// Whether the proxies forward to a null server, and not to nginx.
    fn has_null_backend(self) -> bool {
        matches!(self, Self::Proxy | Self::LoggingProxy | Self::TlsProxy)
    }
}

/// Size of a POST body in an HTTP/1.1 load.
const UPLOAD_BYTES: usize = 256 << 10;
/// Size of the value of `{cookie}` in a load.
const COOKIE_BYTES: usize = 1_500;
const DEFAULT_VALUE_BYTES: &str = "64";
/// The command of the null server behind the proxies.
const NULL_BACKEND: &str = "{bench} floor http --port {port}";
/// The flag of the Corelane that has a core to itself, at constant rates.
const SPIN: &str = "--spin 1000";

/// Whether `program` is one of the compared servers.
pub(crate) fn is_peer(program: &str) -> bool {
    program == "memcached" || PEERS.iter().any(|peer| peer.program == program)
}

/// Returns the peer programs that are not installed.
///
/// # Errors
/// Fails if Corelane itself is not found.
pub(crate) fn missing(installed: &Installed) -> Result<Vec<&'static str>, String> {
    let mut missing: Vec<_> = PEERS.iter().map(|peer| peer.program).collect();
    missing.retain(|program| installed.path(program).is_none());
    if missing.contains(&CORELANE) {
        return Err(
            "corelane is neither beside this program nor in PATH. Build it with `cargo build \
                    --release --locked`, or say where it is: --program corelane=PATH"
                .into(),
        );
    }
    Ok(missing)
}

/// Returns the name, version and path of each installed server.
pub(crate) fn inventory(installed: &Installed) -> Vec<String> {
    let describe = |peer: &Peer| {
        let found = installed.find(peer.program)?;
        Some(format!("{}: {}", found.label(peer.label), found.path.display()))
    };
    PEERS.iter().filter_map(describe).collect()
}

/// A server of a benchmark.
pub(crate) struct Server {
    pub(crate) program: Program,
    /// Name and version, for tables and charts.
    pub(crate) label: String,
}

impl Server {
    fn new(name: &str, label: String, command: String) -> Self {
        Self { program: Program { name: name.into(), command }, label }
    }
}

impl Benchmark {
    /// Returns Corelane, the installed competing servers, and a server that does only socket I/O.
    /// With `shards`, there is also a Corelane with that many shards. Constant rates have
    /// a Corelane that polls, and no null server.
    pub(crate) fn servers(&self, installed: &Installed, shards: Option<u32>) -> Vec<Server> {
        let mut servers = Vec::new();
        for (peer, found) in self.peers(installed) {
            let arguments = peer.arguments(self.role).unwrap_or_default();
            let arguments = arguments.replace("{configs}", &installed.configs());
            let command = format!("{} {arguments}", quote(&found.path));
            let label = found.label(peer.label);
            let name = peer.program.trim_end_matches("-server");
            if peer.program != CORELANE {
                servers.push(Server::new(name, label, command));
                continue;
            }
            servers.push(Server::new(name, label, format!("{command} --cpus 0")));
            if self.method == Method::ConstantRates {
                let label = format!("Corelane, {SPIN}");
                servers.push(Server::new("spin", label, format!("{command} --cpus 0 {SPIN}")));
            }
            servers.extend(shards.map(|shards| {
                let label = format!("Corelane, {shards} shards");
                Server::new("shards", label, format!("{command} --shards {shards}"))
            }));
        }

        if self.method == Method::ConstantRates {
            // Envoy cannot sustain the higher shares of nginx's rate.
            servers.retain(|server| server.program.name != "envoy");
            return servers;
        }

        let null_server = self.null_server(installed);
        servers.extend(null_server.map(|it| Server::new("floor", "null server".into(), it)));
        servers
    }

    /// Returns the command of the null server, unless its backend is not installed.
    fn null_server(&self, installed: &Installed) -> Option<String> {
        let load = self.load().ok()?;
        if self.role == Role::Cache {
            let bytes = load.value_bytes.as_deref().unwrap_or(DEFAULT_VALUE_BYTES);
            return Some(format!("{{bench}} floor resp --port {{port}} --value-bytes {bytes}"));
        }
        // The relay translates nothing, so its backend must speak the protocol of the load.
        let backend = match load.uses_http2() {
            true => installed.path("nginx").map(|_| "{h2}")?,
            false => "{backend}",
        };
        let mut command = format!("{{bench}} floor relay --port {{port}} --to 127.0.0.1:{backend}");
        if self.role.has_tls() {
            command += &format!(" --tls {}/server.pem", installed.configs());
        }
        if load.header.iter().any(|header| header == "Connection: close") {
            command += " --close";
        }
        Some(command)
    }

    fn peers(&self, installed: &Installed) -> impl Iterator<Item = (&'static Peer, Found)> {
        let found = PEERS.iter().filter_map(|peer| Some((peer, installed.find(peer.program)?)));
        found.filter(|(peer, found)| peer.supports(self.role, found))
    }

    fn has_http2_clients(&self) -> bool {
        self.load().is_ok_and(|load| load.uses_http2())
    }

    /// Whether the servers are proxies whose backend is a process of its own.
    pub(crate) fn has_backend(&self) -> bool {
        self.role != Role::Cache && self.method != Method::ConstantRates
    }

    /// Whether the load is a closed loop, of which the table only compares the CPU time.
    pub(crate) fn is_cpu_only(&self) -> bool {
        self.load().is_ok_and(|load| load.closed)
    }

    /// Returns the metrics for the table. Closed loops omit latency, which is not meaningful for
    /// them.
    pub(crate) fn metrics(&self) -> &'static [Metric] {
        if self.is_cpu_only() { &[CPU] } else { &[P50, P99, CPU] }
    }

    /// Returns the backends that the proxies forward to.
    pub(crate) fn helpers(&self, installed: &Installed) -> Vec<Program> {
        let nginx = |name: &str, config: &str| {
            let program = quote(&installed.path("nginx").unwrap_or_else(|| "nginx".into()));
            let configs = installed.configs();
            let command =
                format!("{program} -e stderr -p {configs} -c {{file:{configs}/{config}}}");
            Program { name: name.into(), command }
        };
        let backend = match self.role {
            _ if !self.has_backend() => return Vec::new(),
            role if role.has_null_backend() => {
                Program { name: "backend".into(), command: NULL_BACKEND.into() }
            }
            _ => nginx("backend", "backend.conf"),
        };
        let relays_http2 = self.has_http2_clients() && installed.path("nginx").is_some();
        let needs_http2 = relays_http2 || self.role == Role::Http2Proxy;
        [backend].into_iter().chain(needs_http2.then(|| nginx("h2", "backend-h2.conf"))).collect()
    }

    /// Returns the load options for one run.
    ///
    /// # Errors
    /// Fails if the built-in load does not parse, which a test rules out.
    pub(crate) fn load(&self) -> Result<LoadOptions, String> {
        let text = self.load.replace("{cookie}", &format!("s={}", "x".repeat(COOKIE_BYTES - 2)));
        let mut load = from_yaml(&text).map_err(|error| format!("{}: {error}", self.name))?;
        load.fill = self.role == Role::Cache;
        load.url = Some(match self.role {
            Role::Cache => "redis://127.0.0.1:{port}".into(),
            role if role.has_tls() => "https://127.0.0.1:{port}/".into(),
            _ => "http://127.0.0.1:{port}/".into(),
        });
        if load.method.as_deref() == Some("POST") {
            load.body = Some("x".repeat(UPLOAD_BYTES));
        }
        load.duration = Some(if self.method == Method::Curve { "1s" } else { "2s" }.into());
        load.warmup = Some("200ms".into());
        Ok(load)
    }
}

/// Quotes `path` for the shell.
pub(crate) fn quote(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    fn all_installed() -> Installed {
        let program = |name: &str| (name.to_owned(), "/opt/it's here".into());
        Installed::new(PEERS.map(|peer| program(peer.program)).into()).unwrap()
    }

    #[test]
    fn all_loads_are_valid() {
        for benchmark in &BENCHMARKS {
            let mut load = benchmark.load().unwrap();
            load.url = load.url.map(|url| url.replace("{port}", "1"));
            Plan::new(&load).unwrap();
        }
    }

    #[test]
    fn every_benchmark_has_a_null_server_and_its_backend() {
        let installed = all_installed();
        for benchmark in BENCHMARKS.iter().filter(|it| it.method != Method::ConstantRates) {
            let (servers, helpers) =
                (benchmark.servers(&installed, None), benchmark.helpers(&installed));
            assert_eq!(servers.last().unwrap().label, "null server", "{}", benchmark.name);
            for name in ["backend", "h2"] {
                let is_used =
                    servers.iter().any(|it| it.program.command.contains(&format!("{{{name}}}")));
                let is_started = helpers.iter().any(|it| it.name == name);
                assert!(is_started || !is_used, "{} of {}", name, benchmark.name);
            }
        }
    }

    #[test]
    fn corelane_is_the_baseline() {
        let installed = all_installed();
        assert_eq!(missing(&installed), Ok(vec![]));
        for benchmark in &BENCHMARKS {
            let servers = benchmark.servers(&installed, Some(4));
            let one = &servers[0].program.command;
            let four = servers.iter().find(|it| it.label == "Corelane, 4 shards").unwrap();
            assert!(one.starts_with(r"'/opt/it'\''s here' serve "), "{one}");
            assert_eq!(one.replace("--cpus 0", "--shards 4"), four.program.command);
        }
    }

    #[test]
    fn constant_rates_include_a_corelane_that_polls() {
        let benchmark = BENCHMARKS.iter().find(|it| it.name == "proxy-rates").unwrap();

        let servers = benchmark.servers(&all_installed(), None);

        let names: Vec<&str> = servers.iter().map(|it| it.program.name.as_str()).collect();
        assert_eq!(names, ["corelane", "spin", "nginx", "haproxy"]);
        assert!(servers[1].program.command.ends_with("--cpus 0 --spin 1000"));
    }
}

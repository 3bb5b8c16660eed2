//! Benchmarks that compare Corelane with other servers: the servers, their commands and the loads.
//!
//! Each server is configured for one core as its documentation recommends, and logs no requests
//! unless that is the subject.

mod configs;
mod curves;
mod find;
mod page;
mod servers;
mod table;

use std::path::{Path, PathBuf};

use crate::compare::{CPU, Metric, P50, P99, Program};
use crate::options::LoadOptions;

pub(crate) use curves::Curves;
pub(crate) use find::{Installed, version};
pub(crate) use page::{COMMANDS_TITLE, put};
use servers::{CORELANE, PEERS, Peer};
pub(crate) use table::table;

/// A benchmark that compares Corelane with its peers under one load.
pub(crate) struct Benchmark {
    /// Name on the command line.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    role: Role,
    /// The load generator's options, in the YAML syntax of a scenario file.
    load: &'static str,
    /// Whether the benchmark searches for each server's highest rate, starting at the rate of `load`.
    pub(crate) is_curve: bool,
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
    /// Proxy that accepts HTTP/2 with TLS, and speaks HTTP/1.1 to the backend.
    TlsProxy,
    TcpProxy,
    /// Proxy that speaks HTTP/2 to the backend.
    Http2Proxy,
}

/// Size of a POST body in an HTTP/1.1 load.
const UPLOAD_BYTES: usize = 256 << 10;

const fn proxy(
    name: &'static str,
    title: &'static str,
    role: Role,
    load: &'static str,
) -> Benchmark {
    Benchmark { name, title, role, load, is_curve: false }
}

/// Defines a cache benchmark. Keys are 16 bytes, values are 64 bytes, and there are 100,000 keys by
/// default.
const fn cache(name: &'static str, title: &'static str, load: &'static str) -> Benchmark {
    Benchmark { name, title, role: Role::Cache, load, is_curve: false }
}

const fn curve(benchmark: Benchmark) -> Benchmark {
    Benchmark { is_curve: true, ..benchmark }
}

/// All benchmarks, in the order of `docs/bench/benchmarks.md`.
pub(crate) const BENCHMARKS: [Benchmark; 22] = [
    curve(cache(
        "get-curve",
        "Highest rate of GET within a latency limit, 50 connections",
        "{rate: 16k, mix: get, connections: 50, arrivals: poisson}",
    )),
    curve(proxy(
        "proxy-curve",
        "Highest rate through a proxy within a latency limit, 64 connections",
        Role::Proxy,
        "{rate: 4k, connections: 64, arrivals: poisson}",
    )),
    cache("get", "GET, 50 connections", "{closed: true, mix: get, connections: 50}"),
    cache("set", "SET, 50 connections", "{closed: true, mix: set, connections: 50}"),
    cache(
        "get-pipelined",
        "GET, 50 connections, pipeline of 32",
        "{closed: true, mix: get, connections: 50, pipeline: 32}",
    ),
    cache(
        "set-pipelined",
        "SET, 50 connections, pipeline of 32",
        "{closed: true, mix: set, connections: 50, pipeline: 32}",
    ),
    cache(
        "get-many-keys",
        "GET, pipeline of 32, 4,000,000 keys",
        "{closed: true, mix: get, connections: 50, pipeline: 32, keys: 4M}",
    ),
    cache(
        "set-many-keys",
        "SET, pipeline of 32, 4,000,000 keys",
        "{closed: true, mix: set, connections: 50, pipeline: 32, keys: 4M}",
    ),
    cache(
        "get-latency",
        "Latency of GET at 20,000 requests a second",
        "{rate: 20k, mix: get, connections: 50, arrivals: poisson}",
    ),
    proxy(
        "proxy",
        "GET through a proxy, 64 connections",
        Role::Proxy,
        "{closed: true, connections: 64}",
    ),
    proxy(
        "proxy-latency",
        "Latency of GET through a proxy at 10,000 requests a second",
        Role::Proxy,
        "{rate: 10k, connections: 64, arrivals: poisson}",
    ),
    proxy(
        "proxy-log",
        "GET through a proxy with an access log, 64 connections",
        Role::LoggingProxy,
        "{closed: true, connections: 64}",
    ),
    proxy(
        "proxy-close",
        "GET through a proxy, with a new connection for each request",
        Role::Proxy,
        "{closed: true, connections: 32, header: ['Connection: close']}",
    ),
    proxy(
        "proxy-16k",
        "Responses of 16 KiB through a proxy, 32 connections",
        Role::BulkProxy,
        "{closed: true, connections: 32, path: [/16k]}",
    ),
    proxy(
        "proxy-1m",
        "Responses of 1 MiB through a proxy, 32 connections",
        Role::BulkProxy,
        "{closed: true, connections: 32, path: [/1m]}",
    ),
    proxy(
        "proxy-upload",
        "Uploads of 256 KiB through a proxy, 32 connections",
        Role::BulkProxy,
        "{closed: true, connections: 32, path: [/upload], method: POST}",
    ),
    proxy(
        "tcp",
        "Responses of 128 bytes through a TCP proxy, 64 connections",
        Role::TcpProxy,
        "{closed: true, connections: 64, path: [/128]}",
    ),
    proxy(
        "tcp-1m",
        "Responses of 1 MiB through a TCP proxy, 32 connections",
        Role::TcpProxy,
        "{closed: true, connections: 32, path: [/1m]}",
    ),
    proxy(
        "http2-tls",
        "HTTP/2 with TLS and an HTTP/1.1 backend, 8 connections with 16 streams",
        Role::TlsProxy,
        "{closed: true, connections: 8, streams: 16, http2: true, insecure: true}",
    ),
    proxy(
        "http2-backend",
        "HTTP/1.1 clients and an HTTP/2 backend, 64 connections",
        Role::Http2Proxy,
        "{closed: true, connections: 64, path: [/128]}",
    ),
    proxy(
        "http2",
        "HTTP/2 on both sides, 8 connections with 16 streams",
        Role::Http2Proxy,
        "{closed: true, connections: 8, streams: 16, http2: true, path: [/128]}",
    ),
    proxy(
        "grpc",
        "Unary gRPC, 8 connections with 16 streams",
        Role::Http2Proxy,
        "{closed: true, connections: 8, streams: 16, grpc: true, path: [/bench.Echo/Call], body: hello}",
    ),
];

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
    /// With `shards`, the second server is a Corelane with that many shards.
    pub(crate) fn servers(&self, installed: &Installed, shards: Option<u32>) -> Vec<Server> {
        let mut servers = Vec::new();
        for (peer, path) in self.peers(installed) {
            let arguments = peer.arguments(self.role).unwrap_or_default();
            let arguments = arguments.replace("{configs}", &installed.configs());
            let command = format!("{} {arguments}", quote(&path));
            let label = match version(&path) {
                Some(version) => format!("{} {version}", peer.label),
                None => peer.label.to_owned(),
            };
            let name = peer.program.trim_end_matches("-server");
            if peer.program != CORELANE {
                servers.push(Server::new(name, label, command));
                continue;
            }
            servers.push(Server::new(name, label, format!("{command} --cpus 0")));
            servers.extend(shards.map(|shards| {
                let label = format!("Corelane, {shards} shards");
                Server::new("shards", label, format!("{command} --shards {shards}"))
            }));
        }
        let floor = match self.role {
            Role::Cache => "{bench} floor resp --port {port}",
            // The relay has no TLS.
            Role::TlsProxy => return servers,
            // Neither the relay nor its backend closes a connection on request.
            _ if self.load.contains("Connection: close") => return servers,
            // The relay translates nothing, so its backend must speak the protocol of the load.
            _ if self.load().is_ok_and(|load| load.uses_http2()) => {
                "{bench} floor relay --port {port} --to 127.0.0.1:{h2}"
            }
            _ => "{bench} floor relay --port {port} --to 127.0.0.1:{backend}",
        };
        servers.push(Server::new("floor", "null server".into(), floor.into()));
        servers
    }

    fn peers(&self, installed: &Installed) -> impl Iterator<Item = (&'static Peer, PathBuf)> {
        let peers = PEERS.iter().filter(|peer| peer.arguments(self.role).is_some());
        peers.filter_map(|peer| Some((peer, installed.path(peer.program)?)))
    }

    /// Returns the metrics for the table. Closed loops omit latency, which is not meaningful for
    /// them.
    pub(crate) fn metrics(&self) -> &'static [Metric] {
        if self.load.contains("closed: true") { &[CPU] } else { &[P50, P99, CPU] }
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
        match self.role {
            Role::Cache => Vec::new(),
            Role::Proxy | Role::LoggingProxy | Role::TlsProxy => vec![Program {
                name: "backend".into(),
                command: "{bench} floor http --port {port}".into(),
            }],
            Role::BulkProxy | Role::TcpProxy => vec![nginx("backend", "backend.conf")],
            Role::Http2Proxy => {
                vec![nginx("backend", "backend.conf"), nginx("h2", "backend-h2.conf")]
            }
        }
    }

    /// Returns the load options for one run.
    ///
    /// # Errors
    /// Fails if the built-in load does not parse, which a test rules out.
    pub(crate) fn load(&self) -> Result<LoadOptions, String> {
        let mut load: LoadOptions =
            serde_saphyr::from_str(self.load).map_err(|error| format!("{}: {error}", self.name))?;
        load.fill = self.role == Role::Cache;
        load.url = Some(match self.role {
            Role::Cache => "redis://127.0.0.1:{port}".into(),
            Role::TlsProxy => "https://127.0.0.1:{port}/".into(),
            _ => "http://127.0.0.1:{port}/".into(),
        });
        if load.method.as_deref() == Some("POST") {
            load.body = Some("x".repeat(UPLOAD_BYTES));
        }
        load.duration = Some(if self.is_curve { "1s" } else { "2s" }.into());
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

    #[test]
    fn all_loads_are_valid() {
        for benchmark in &BENCHMARKS {
            let mut load = benchmark.load().unwrap();
            load.url = load.url.map(|url| url.replace("{port}", "1"));
            Plan::new(&load).unwrap();
        }
    }
    #[test]
    fn corelane_is_the_baseline() {
        let program = |name: &str| (name.to_owned(), PathBuf::from("/opt/it's here"));
        let installed = Installed::new(PEERS.map(|peer| program(peer.program)).into()).unwrap();
        assert_eq!(missing(&installed), Ok(vec![]));
        for benchmark in &BENCHMARKS {
            let servers = benchmark.servers(&installed, Some(4));
            let [one, four] = [0, 1].map(|place| &servers[place].program.command);
            assert!(one.starts_with(r"'/opt/it'\''s here' serve "), "{one}");
            assert_eq!(one.replace("--cpus 0", "--shards 4"), *four);
            assert_eq!(servers[1].label, "Corelane, 4 shards");
        }
    }
}

//! The flags of `corelane serve`, and the parsers of their values.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use clap::error::ErrorKind;
use clap::{ArgGroup, Args, ValueEnum};
use controlplane::Join;
use documents::ProxyFlag;
use documents::resources::verification::Fingerprint;
use driver::net::trusted::{AddressEntry, Network, TrustedProxies};
use net::light::JOIN_VARIABLE;
use net::otlp::Collector;
use routing::config::ConnectionReuse;
use store::persistence;

use crate::durations::seconds_in;
use crate::node::config::acme;
use crate::node::observe::log_options::LogOptions;

/// Flags of `corelane serve`.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("https_certificate").args(["tls_cert", "acme"]).multiple(true)))]
pub(crate) struct ServeOptions {
    /// Address for Redis clients. Port 0 takes a free one. `off`: none. This also closes the ports of
    /// --cluster and --resp-tls unless you set them.
    #[arg(long, help_heading = CACHE, value_name = "ADDRESS", default_value = "127.0.0.1:6379", value_parser = listen_as_in("127.0.0.1:6379"))]
    pub(crate) resp: Listen,
    /// Unix socket for Redis clients on this machine. Default: none.
    #[arg(long, help_heading = CACHE, value_name = "PATH")]
    pub(crate) resp_socket: Option<PathBuf>,
    /// Address for Redis Cluster clients of the first shard. Each further shard gets the next port.
    /// Default: 127.0.0.1:7000, or none if a port is taken. `off`: none. To form a cluster of nodes, see --join.
    #[arg(long, visible_alias = "resp-cluster", help_heading = CACHE, value_name = "ADDRESS", value_parser = listen_as_in("127.0.0.1:7000"))]
    pub(crate) cluster: Option<Listen>,
    /// Key events that a subscriber on a port of --cluster gets.
    #[arg(long, help_heading = CACHE, value_enum, default_value_t = ClusterKeyEvents::Shard)]
    pub(crate) cluster_key_events: ClusterKeyEvents,
    /// Address for HTTP clients. Default: 127.0.0.1:8080, or none if the port is taken and no route
    /// needs it. Gateways listen on the same host with ports of their own. `off`: Gateways only, on
    /// 127.0.0.1. With the port of a Gateway's TLS listener: Gateways only, on that host.
    #[arg(long, help_heading = PROXY, value_name = "ADDRESS", overrides_with = "http", value_parser = listen_as_in("127.0.0.1:8080"))]
    pub(crate) http: Option<Listen>,
    /// Address of Envoy's rate-limit service v3 (gRPC without TLS), which uses the limits of
    /// RateLimitPolicies. Anyone who can connect can take tokens. Default: none.
    #[arg(long, help_heading = PROXY, value_name = "ADDRESS", value_parser = address_as_in("127.0.0.1:8081"))]
    pub(crate) rls: Option<SocketAddr>,
    /// PEM file with the server certificate and its intermediate certificates. Opens --https and
    /// --resp-tls. The node reloads a changed file within seconds. Can be repeated: the server name (SNI) of
    /// the client then selects a certificate, and the first one is the default.
    #[arg(long, help_heading = TLS, value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_cert: Vec<PathBuf>,
    /// PEM file with the private key of --tls-cert. One for each certificate, in the same order.
    #[arg(long, help_heading = TLS, value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Vec<PathBuf>,
    /// PEM file with CA certificates for clients. Clients of --https and --resp-tls then need a
    /// certificate that one of these CAs has signed.
    #[arg(long, help_heading = TLS, value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_client_ca: Option<PathBuf>,
    /// Address for HTTPS clients. Default with --tls-cert: 127.0.0.1:8443. With --acme: the host of --http,
    /// and port 443 if that has port 80, or else 8443. `off`: none.
    #[arg(long, help_heading = TLS, value_name = "ADDRESS", requires = "https_certificate", value_parser = listen_as_in("127.0.0.1:8443"))]
    pub(crate) https: Option<Listen>,
    #[command(flatten)]
    pub(crate) acme: acme::AcmeOptions,
    /// Address for Redis clients with TLS. Default with --tls-cert: 127.0.0.1:6380. `off`: none.
    #[arg(long, help_heading = TLS, value_name = "ADDRESS", requires = "tls_cert", value_parser = listen_as_in("127.0.0.1:6380"))]
    pub(crate) resp_tls: Option<Listen>,
    /// Address of the first shard for Redis Cluster clients with TLS. Each further shard gets the next port.
    /// Default: none.
    #[arg(long, help_heading = TLS, value_name = "ADDRESS", requires = "tls_cert", value_parser = address_as_in("127.0.0.1:7100"))]
    pub(crate) cluster_tls: Option<SocketAddr>,
    /// File or named pipe that gets a JSON line for each HTTP request and each TCP connection. SIGHUP
    /// reopens it. `-`: standard output; the first lines of the node then go to standard error.
    #[arg(long, help_heading = LOG, value_name = "FILE")]
    pub(crate) access_log: Option<PathBuf>,
    /// OpenTelemetry collector for traces (OTLP over HTTP or HTTPS), such as http://127.0.0.1:4318. It gets a span
    /// for each sampled HTTP request, and backends get a traceparent header.
    #[arg(long, help_heading = LOG, value_name = "URL")]
    pub(crate) otlp: Option<Collector>,
    /// Percentage of the requests without a traceparent header that are sampled.
    #[arg(long, help_heading = LOG, value_name = "N", requires = "otlp", default_value_t = 100, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) trace_percent: u8,
    /// Configuration file, or a directory with *.yaml, *.yml and *.json files. Can be repeated. SIGHUP
    /// reloads it.
    #[arg(long, help_heading = PROXY, value_name = "FILE_OR_DIR")]
    pub(crate) config: Vec<PathBuf>,
    /// Forward requests to a backend: http://127.0.0.1:9000 gets all of them, and
    /// example.com/api=http://127.0.0.1:9000 those for a host and path. h2c:// is for HTTP/2 and gRPC backends,
    /// unix:/run/app.sock for a Unix socket, and file:///srv/site for a directory with static files.
    /// :5432=tcp://127.0.0.1:5433 forwards the TCP connections of port 5432. Can be repeated; flags for
    /// the same place share the load.
    #[arg(long, help_heading = PROXY, value_name = "[HOST/PATH=]URL")]
    pub(crate) proxy: Vec<ProxyFlag>,
    /// FastCGI server that runs the scripts of a site such as --proxy php:///srv/site:
    /// unix:/run/php/php-fpm.sock or 127.0.0.1:9000. Can be repeated; the servers share the load.
    #[arg(long, help_heading = PROXY, value_name = "ADDRESS", requires = "proxy")]
    pub(crate) php: Vec<documents::PhpServer>,
    /// Cache the responses of all --proxy routes, as far as their headers allow.
    #[arg(long, help_heading = PROXY, requires = "proxy")]
    pub(crate) proxy_cache: bool,
    /// Spool the requests and responses of all --proxy routes, in memory and then on disk, so that a slow
    /// client never holds a worker of the backend.
    #[arg(long, help_heading = PROXY, requires = "proxy")]
    pub(crate) buffer: bool,
    /// Directory for the nameless files of spooled bodies. Default: the data directory, or else $TMPDIR.
    #[arg(long, help_heading = PROXY, value_name = "DIR")]
    pub(crate) spool_dir: Option<PathBuf>,
    /// Maximum disk space of all spooled bodies. The spool also leaves room for the node's own data.
    #[arg(long, help_heading = PROXY, value_name = "BYTES", default_value = "16gb", value_parser = bytes)]
    pub(crate) spool_size: u64,
    /// Maximum disk space of the spooled bodies of one client address. Default: half of --spool-size.
    #[arg(long, help_heading = PROXY, value_name = "BYTES", value_parser = bytes)]
    pub(crate) spool_client_size: Option<u64>,
    /// Which requests may use a connection to a --proxy backend again: those of any client (shared, the
    /// default), those of one client connection (private), or none (never).
    #[arg(long, help_heading = PROXY, value_name = "POLICY", requires = "proxy", value_parser = connection_reuse)]
    pub(crate) proxy_connection_reuse: Option<ConnectionReuse>,
    /// SHA-256 fingerprint of the only certificate that the https:// backends of --proxy may have. Its
    /// issuer, names and dates are not checked.
    #[arg(long, help_heading = TLS, value_name = "SHA256", requires = "proxy")]
    pub(crate) proxy_tls_pin: Option<Fingerprint>,
    /// Accept any certificate from the https:// backends of --proxy. Anyone on the network path can then
    /// pose as such a backend.
    #[arg(long, help_heading = TLS, requires = "proxy", conflicts_with = "proxy_tls_pin")]
    pub(crate) proxy_tls_insecure: bool,
    /// Maximum memory of the node's HTTP response cache. It does not count towards --maxmemory. The
    /// default is 256mb, and at most an eighth of a container's memory limit.
    #[arg(long, help_heading = PROXY, value_name = "BYTES", value_parser = bytes)]
    pub(crate) proxy_cache_memory: Option<u64>,
    /// Compress the responses of all HTTP routes that have no Compression filter of their own.
    #[arg(long, help_heading = PROXY)]
    pub(crate) compress: bool,
    /// Send paths to backends as clients have spelled them, as signed URLs and S3 need. Dots beside %2F or
    /// %5C are forwarded too, unless a route, policy or file depends on the path.
    #[arg(long, help_heading = PROXY)]
    pub(crate) preserve_path: bool,
    /// Serve HTTP/3 on the UDP port of each HTTPS listener, and announce it with Alt-Svc. A panic in the QUIC
    /// library would end the node and its cache.
    #[arg(long, help_heading = PROXY)]
    pub(crate) http3: bool,
    /// File with a secret of at least 16 bytes that signs the cookies of sessionPersistence. Give all nodes that share
    /// sessions the same file. Routes from `corelane apply` get a random secret without it.
    #[arg(long, help_heading = PROXY, value_name = "FILE")]
    pub(crate) session_key_file: Option<PathBuf>,
    /// Directory whose files and Unix sockets may be named by documents from `corelane apply` or Kubernetes.
    /// Can be repeated. Default: none. --config and --proxy do not need it.
    #[arg(long, help_heading = PROXY, value_name = "DIR")]
    pub(crate) allow_path: Vec<PathBuf>,
    /// Namespace whose documents from `corelane apply` or Kubernetes may have Lua filters, and an ACL user that
    /// these may name. Either may be *. Can be repeated. Default: none. --config does not need it.
    #[arg(long, help_heading = PROXY, value_name = "NAMESPACE[:USER]")]
    pub(crate) allow_lua: Vec<proxy::script_policy::ScriptGrant>,
    /// Let documents from `corelane apply` or Kubernetes have FastCGI filters. Their authors can then run any
    /// code on the FastCGI servers that the node reaches. --config and --proxy do not need it.
    #[arg(long, help_heading = PROXY)]
    pub(crate) allow_fastcgi: bool,
    /// PEM file with CA certificates for TLS backends, in addition to the CAs of the system. The node reloads
    /// a changed file within seconds.
    #[arg(long, help_heading = TLS, value_name = "FILE")]
    pub(crate) upstream_ca: Option<PathBuf>,
    /// PEM file with a client certificate for TLS backends that ask for one. The node reloads a changed file
    /// within seconds.
    #[arg(long, help_heading = TLS, value_name = "FILE", requires = "upstream_key")]
    pub(crate) upstream_cert: Option<PathBuf>,
    /// PEM file with the private key of --upstream-cert.
    #[arg(long, help_heading = TLS, value_name = "FILE", requires = "upstream_cert")]
    pub(crate) upstream_key: Option<PathBuf>,
    /// Network or address of trusted proxies in front of this node, such as 10.0.0.0/8. Corelane takes the
    /// client's address from their X-Forwarded-For or Forwarded header. Can be repeated.
    #[arg(long, help_heading = PROXY, value_name = "NETWORK")]
    pub(crate) trusted_proxy: Vec<Network>,
    /// Expect a PROXY protocol header (version 1 or 2) on connections from trusted proxies.
    #[arg(long, help_heading = PROXY, requires = "trusted_proxy")]
    pub(crate) proxy_protocol: bool,
    /// The only header in which trusted proxies name the client, such as X-Real-IP. Default:
    /// X-Forwarded-For, or else Forwarded.
    #[arg(long, help_heading = PROXY, value_name = "NAME", requires = "trusted_proxy", value_parser = header_name)]
    pub(crate) client_address_header: Option<String>,
    /// Which address in that header is the client: last-untrusted (the default), last or first.
    #[arg(long, help_heading = PROXY, value_name = "ENTRY", requires = "trusted_proxy", value_parser = address_entry)]
    pub(crate) client_address_entry: Option<AddressEntry>,
    /// Read only the first line of that header if it is repeated, as nginx does with X-Real-IP.
    #[arg(long, help_heading = PROXY, requires = "client_address_header")]
    pub(crate) client_address_first_line: bool,
    /// DNS server for the host names of backends. Default: those in /etc/resolv.conf. Can be repeated.
    #[arg(long, help_heading = PROXY, value_name = "ADDRESS", value_parser = dns_server)]
    pub(crate) dns: Vec<SocketAddr>,
    /// Longest time after which the host name of a backend is resolved again, whatever its TTL.
    #[arg(long, help_heading = PROXY, value_name = "DURATION", default_value = "5m", value_parser = seconds_in(1..=300_u32))]
    pub(crate) dns_max_ttl: u32,
    /// Print the configuration documents for the --proxy flags and exit.
    #[arg(long, help_heading = PROXY)]
    pub(crate) print: bool,
    /// Loopback address for health checks, metrics and commands such as `corelane apply`. `off`: none.
    #[arg(long, help_heading = ADMIN, value_name = "ADDRESS", default_value = "127.0.0.1:9901", value_parser = listen_as_in("127.0.0.1:9901"))]
    pub(crate) admin: Listen,
    /// Address of the admin port for other machines, with TLS. Needs --tls-cert. Except for health checks,
    /// clients need a token, or a certificate that a CA of --tls-client-ca has signed and whose name is in
    /// --admin-access.
    #[arg(long, help_heading = ADMIN, value_name = "ADDRESS", requires = "tls_cert", value_parser = address_as_in("0.0.0.0:9902"))]
    pub(crate) admin_tls: Option<SocketAddr>,
    /// Address that serves only /healthz, /readyz, /readyz/cache, /readyz/sync and /metrics,
    /// without TLS or a token, for probes on other machines. Default: none.
    #[arg(long, help_heading = ADMIN, value_name = "ADDRESS", value_parser = address_as_in("0.0.0.0:9903"))]
    pub(crate) health: Option<SocketAddr>,
    /// File with the users of the admin port, one on each line: a name, its role (read, write, admin, enqueue:JOB or tasks:JOB), and
    /// sha256: with the hash of a token, or `certificate`. Changes apply at once.
    #[arg(long, help_heading = ADMIN, value_name = "FILE")]
    pub(crate) admin_access: Option<PathBuf>,
    /// Sums the metrics of all shards and omits the label `shard`, which keeps /metrics short on many cores.
    #[arg(long, help_heading = CONTROL)]
    pub(crate) sum_shard_metrics: bool,
    /// IP address or host name, and port, for the other nodes of a cluster. Default in a cluster: 0.0.0.0:7900.
    #[arg(long, help_heading = CONTROL, value_name = "ADDRESS")]
    pub(crate) peer: Option<controlplane::PeerPort>,
    /// Join a cluster with a token from `corelane cluster token`. Later starts of the node do not need it.
    /// Default: the variable CORELANE_JOIN.
    #[arg(long, help_heading = CONTROL, value_name = "TOKEN@HOST:PORT")]
    pub(crate) join: Option<Join>,
    /// File with the output of `corelane cluster token`. Unlike --join, it hides the token from other users.
    #[arg(long, help_heading = CONTROL, value_name = "FILE", conflicts_with = "join", value_parser = join_file)]
    pub(crate) join_file: Option<(Join, PathBuf)>,
    /// Join the cluster as a node that never gets keys, a vote or jobs. The role is fixed at the join.
    #[arg(long, help_heading = CONTROL, conflicts_with_all = ["worker", "config", "proxy", "kubernetes"])]
    pub(crate) proxy_only: bool,
    #[command(flatten)]
    pub(crate) bootstrap: crate::node::cluster::bootstrap::BootstrapOptions,
    /// SPIFFE trust domain of the service mesh. The first token with a role stores it in the cluster.
    /// Default: a random one.
    #[arg(long, help_heading = CONTROL, value_name = "DOMAIN")]
    pub(crate) trust_domain: Option<String>,
    /// Address on which the sidecars of other clusters reach exported Services, such as 0.0.0.0:15443.
    #[arg(long, help_heading = CONTROL, value_name = "ADDRESS", value_parser = address_as_in("0.0.0.0:15443"))]
    pub(crate) mesh_gateway: Option<SocketAddr>,
    /// Address of this node's Redis port that is announced to Sentinel and cluster clients. Default: the address of
    /// --resp, with the host of the peer address if it listens on all addresses.
    #[arg(long, help_heading = CONTROL, value_name = "HOST:PORT", value_parser = crate::node::cluster::replication::parse_endpoint)]
    pub(crate) resp_announce: Option<replication::Endpoint>,
    /// Kernel interface for network I/O.
    #[arg(long, help_heading = CPU, value_enum, default_value_t = DriverFlag::Auto)]
    pub(crate) driver: DriverFlag,
    /// Number of shards. Each has its own thread. Default: one on machines with one or two cores,
    /// otherwise one for each core, and at most one for each 32 MiB of a container's memory.
    /// Maximum: eight for each core.
    #[arg(long, help_heading = CPU, value_name = "N")]
    pub(crate) shards: Option<u16>,
    /// Number of shards that own keys, at most `--shards`. `auto` uses as few as the load needs.
    #[arg(long, help_heading = CPU, value_name = "N", default_value = "auto", value_parser = key_shards)]
    pub(crate) key_shards: KeyShards,
    /// Changes the number of key shards every 30 ms, for tests.
    #[arg(long, hide = true)]
    pub(crate) debug_cycle_key_shards: bool,
    /// Number of shards that serve Redis connections, at least the key shards. Default: as few as the
    /// load needs.
    #[arg(long, help_heading = CPU, value_name = "N",  value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) connection_shards: Option<u16>,
    /// Cores for the shards, such as 0,2-3. Each shard stays on its core. By default the kernel places
    /// the shards, unless all allowed cores are isolated.
    #[arg(long, help_heading = CPU, value_name = "LIST", value_parser = parse_cpus)]
    pub(crate) cpus: Option<CpuList>,
    /// Memory of the whole process, such as 2gb; at least 64mb. Near its end, work is
    /// refused. Default: that of the container, or else of the machine. 0 turns these refusals off.
    #[arg(long, help_heading = CPU, value_name = "BYTES", value_parser = memory_limit)]
    pub(crate) memory_limit: Option<u64>,
    /// Maximum memory for keys and values, such as 512mb or 4gb. 0, the default, is no limit. Overrides a
    /// Keyspace document.
    #[arg(long, help_heading = CACHE, value_name = "BYTES", value_parser = bytes)]
    pub(crate) maxmemory: Option<u64>,
    /// Keys to evict at --maxmemory, such as allkeys-lru. Default: noeviction. Overrides a Keyspace
    /// document.
    #[arg(long, help_heading = CACHE, value_name = "POLICY")]
    pub(crate) maxmemory_policy: Option<String>,
    /// Directory for keys and other data that survive a restart. Default: corelane-data/PORT, with the
    /// port of --resp, or corelane-data/off. With port 0 nothing is stored.
    #[arg(long, help_heading = CACHE, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Writes that a crash can lose. Default: everysec. Overrides a Keyspace document.
    #[arg(long, help_heading = CACHE, value_enum)]
    pub(crate) durability: Option<Durability>,
    /// How the journal is written with durability everysec.
    #[arg(long, help_heading = CACHE, value_enum, value_name = "MODE", default_value_t = JournalWrites::Cached)]
    pub(crate) journal_writes: JournalWrites,
    /// Maximum number of rate limit buckets that are not full, over all shards.
    #[arg(long, help_heading = PROXY, value_name = "N", default_value_t = limit::DEFAULT_BUCKETS, value_parser = clap::value_parser!(u32).range(1..=i64::from(limit::MAX_BUCKETS)))]
    pub(crate) limit_buckets: u32,
    /// Address for Redis clients that do not speak Redis Cluster. The node sends each of their commands to the
    /// primary that owns its keys. Default: none.
    #[arg(long, help_heading = CACHE, value_name = "ADDRESS", value_parser = address_as_in("127.0.0.1:6378"))]
    pub(crate) resp_proxy: Option<SocketAddr>,
    /// Like --resp-proxy, and instead of it, but with TLS. Default: none.
    #[arg(long, help_heading = TLS, value_name = "ADDRESS", requires = "tls_cert", conflicts_with = "resp_proxy", value_parser = address_as_in("127.0.0.1:6378"))]
    pub(crate) resp_proxy_tls: Option<SocketAddr>,
    /// File with the password that Redis clients need.
    #[arg(long, help_heading = CACHE, value_name = "FILE")]
    pub(crate) requirepass_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) memcached: crate::node::startup::memcached::MemcachedOptions,
    #[command(flatten)]
    pub(crate) replica: crate::node::sentinel::options::ReplicaOptions,
    /// Allow ScheduledJobs to run commands on this node, as the node's user. HTTP jobs do not need it.
    #[arg(long, help_heading = JOBS)]
    pub(crate) worker: bool,
    /// Take runs and report their success without starting anything.
    #[arg(long, hide = true, requires = "worker")]
    pub(crate) worker_dry_run: bool,
    /// CPUs that the limits of commands can reserve, such as 2 or 500m. Default: all.
    #[arg(long, help_heading = JOBS, value_name = "N", requires = "worker", value_parser = processors)]
    pub(crate) worker_cpu: Option<u32>,
    /// Memory that the limits of commands can reserve, such as 4gb. Default: all.
    #[arg(long, help_heading = JOBS, value_name = "BYTES", requires = "worker", value_parser = bytes)]
    pub(crate) worker_memory: Option<u64>,
    /// Output that the node stores of each attempt of a job, such as 100mb. If there is more, it stores this
    /// much from the beginning, and the last 64 KiB.
    #[arg(long, help_heading = JOBS, value_name = "BYTES", default_value = "1mb", requires = "worker", value_parser = bytes)]
    pub(crate) worker_output: u64,
    /// Time without a message after which a cluster gives up the runs of this node. Use the same value on all nodes.
    #[arg(long, help_heading = JOBS, value_name = "DURATION", default_value = "10s", value_parser = seconds_in(6..=86_400_u32))]
    pub(crate) worker_timeout: u32,
    /// While more than half of at least three workers are silent, wait this many times --worker-timeout before
    /// their runs are given up. With 1, each worker is given up by itself.
    #[arg(long, help_heading = JOBS, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) worker_outage_factor: u32,
    /// Label for the nodeSelector of jobs, such as disk=ssd. Can be given several times.
    #[arg(long, help_heading = JOBS, value_name = "NAME=VALUE", value_parser = label)]
    pub(crate) worker_label: Vec<(String, String)>,
    /// Path that the containers of jobs may mount with command.volumes, with everything below it. Can be
    /// repeated. Default: none.
    #[arg(long, help_heading = JOBS, value_name = "PATH", requires = "worker", value_parser = crate::node::cluster::scheduler::volume_path)]
    pub(crate) worker_volume: Vec<String>,
    /// Time that open requests and running commands have to finish after SIGTERM. Keep it below the time
    /// after which a service manager kills the node: `docker stop` waits for 10 s. Maximum: 1d.
    #[arg(long, help_heading = CPU, value_name = "DURATION", default_value = "30s", overrides_with = "drain_timeout", value_parser = seconds_in(0..=86_400_u32))]
    pub(crate) drain_timeout: u32,
    /// Time for which WebSockets, event streams, downloads and TCP connections may run out in the old
    /// process after an upgrade, if that is longer than --drain-timeout. Maximum: 7d.
    #[arg(long, help_heading = CPU, value_name = "DURATION", value_parser = stream_seconds)]
    pub(crate) keep_streams: Option<u32>,
    /// Microseconds for which an idle shard polls for work before it sleeps. Maximum: 1000.
    #[arg(long, help_heading = CPU, value_name = "US", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=1000))]
    pub(crate) spin: u32,
    #[command(flatten)]
    pub(crate) kubernetes: crate::node::config::kubernetes::KubernetesOptions,
    #[command(flatten)]
    pub(crate) log: LogOptions,
    /// The directives of `corelane redis-server` that no flag expresses.
    #[arg(skip)]
    pub(crate) redis_server: Option<Arc<crate::node::redis_server::RedisServerSetup>>,
}

/// Headings of `corelane serve --help`.
const PROXY: &str = "Proxy";

pub(crate) const TLS: &str = "TLS";

pub(crate) const CACHE: &str = "Cache";

const ADMIN: &str = "Admin port";

pub(crate) const CONTROL: &str = "Cluster and mesh";

const JOBS: &str = "Jobs";

const CPU: &str = "CPU and kernel";

pub(crate) const LOG: &str = "Logs";

/// Values of `--durability`: the writes that a crash can lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    /// All keys. Nothing is stored.
    None,
    /// Writes of the last second.
    Everysec,
    /// No acknowledged write. Each reply to a write waits for the disk.
    Always,
}

/// Values of `--journal-writes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum JournalWrites {
    /// Through the page cache. Writes reach the file even while a sync hangs.
    Cached,
    /// With direct I/O, as with durability always. Writes stay in memory during a sync.
    Direct,
}

/// Values of `--cluster-key-events`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ClusterKeyEvents {
    /// Those of the keys of that port's shard, as in Redis Cluster.
    Shard,
    /// Those of all keys of the node.
    All,
}

/// The value of `--key-shards`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyShards {
    Auto,
    Fixed(u16),
}

impl KeyShards {
    pub(crate) fn fixed(self) -> Option<u16> {
        match self {
            Self::Auto => None,
            Self::Fixed(count) => Some(count),
        }
    }
}

fn key_shards(text: &str) -> Result<KeyShards, &'static str> {
    match text.parse() {
        Ok(count @ 1..) => Ok(KeyShards::Fixed(count)),
        _ if text == "auto" => Ok(KeyShards::Auto),
        _ => Err("expected `auto` or a number from 1 to 65535"),
    }
}

fn header_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    match !text.is_empty() && text.bytes().all(is_allowed) {
        true => Ok(text.into()),
        false => Err("expected the name of a header, as in X-Real-IP"),
    }
}

fn address_entry(text: &str) -> Result<AddressEntry, &'static str> {
    match text {
        "last-untrusted" => Ok(AddressEntry::LastUntrusted),
        "last" => Ok(AddressEntry::Last),
        "first" => Ok(AddressEntry::First),
        _ => Err("expected last-untrusted, last or first"),
    }
}

/// Parses the value of `--keep-streams`.
pub(crate) fn stream_seconds(text: &str) -> Result<u32, crate::durations::DurationError> {
    seconds_in(0..=604_800_u32)(text)
}

fn connection_reuse(text: &str) -> Result<ConnectionReuse, &'static str> {
    match text {
        "shared" => Ok(ConnectionReuse::Shared),
        "private" => Ok(ConnectionReuse::Private),
        "never" => Ok(ConnectionReuse::Never),
        _ => Err("expected shared, private or never"),
    }
}

impl ServeOptions {
    /// The proxies whose forwarding headers are trusted.
    pub(crate) fn trusted(&self) -> Arc<TrustedProxies> {
        Arc::new(TrustedProxies {
            networks: self.trusted_proxy.clone(),
            send_header: self.proxy_protocol,
            address_header: self.client_address_header.clone(),
            address_entry: self.client_address_entry.unwrap_or_default(),
            reads_first_line: self.client_address_first_line,
        })
    }

    /// Address for HTTPS clients, if there is a certificate.
    pub(crate) fn https_address(&self) -> Option<SocketAddr> {
        match self.acme.email {
            Some(_) => self.https.unwrap_or(Listen::At(acme::https_default(self.http))).address(),
            None => self.tls_address(self.https, 8443),
        }
    }

    /// Address for Redis clients with TLS, if there is a certificate.
    pub(crate) fn resp_tls_address(&self) -> Option<SocketAddr> {
        self.tls_address(self.unless_off(self.resp_tls), 6380)
    }

    /// The effective value of `--cluster`.
    pub(crate) fn cluster_flag(&self) -> Option<Listen> {
        self.unless_off(self.cluster)
    }

    /// Returns a secondary Redis listener flag, defaulting it to `off` if `--resp` is off.
    fn unless_off(&self, flag: Option<Listen>) -> Option<Listen> {
        flag.or((self.resp == Listen::Off).then_some(Listen::Off))
    }

    fn tls_address(&self, flag: Option<Listen>, port: u16) -> Option<SocketAddr> {
        self.tls_cert.first()?;
        flag.unwrap_or(Listen::At((Ipv4Addr::LOCALHOST, port).into())).address()
    }
}

impl From<Durability> for persistence::Durability {
    fn from(flag: Durability) -> Self {
        match flag {
            Durability::None => Self::None,
            Durability::Everysec => Self::Everysec,
            Durability::Always => Self::Always,
        }
    }
}

/// Values of `--driver`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum DriverFlag {
    /// io_uring if the kernel allows it, otherwise epoll.
    Auto,
    /// io_uring. The node does not start without it.
    Uring,
    /// epoll.
    Epoll,
}

/// Value of a flag for a listening address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listen {
    /// The listener is disabled.
    Off,
    /// Listen on the given address; port 0 selects a free port.
    At(SocketAddr),
}

impl Listen {
    pub(crate) fn address(self) -> Option<SocketAddr> {
        match self {
            Self::Off => None,
            Self::At(address) => Some(address),
        }
    }
}

/// A list of CPU core numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CpuList(pub(crate) Vec<usize>);

pub(crate) fn parse_cpus(text: &str) -> Result<CpuList, String> {
    let wrong = || format!("expected core numbers and ranges, as in 0,2-3, not '{text}'");
    let mut cpus = Vec::new();
    for part in text.split(',') {
        let (from, to) = part.split_once('-').unwrap_or((part, part));
        let from: usize = from.parse().map_err(|_| wrong())?;
        let to: usize = to.parse().map_err(|_| wrong())?;
        if from > to || to > 4096 {
            return Err(wrong());
        }
        cpus.extend((from..=to).filter(|cpu| !cpus.contains(cpu)).collect::<Vec<_>>());
    }
    Ok(CpuList(cpus))
}

pub(crate) fn address_as_in(
    example: &'static str,
) -> impl Fn(&str) -> Result<SocketAddr, String> + Clone + Send + Sync + 'static {
    move |text| {
        text.parse().map_err(|_| format!("expected an IP address and a port, as in {example}"))
    }
}

fn join_file(path: &str) -> Result<(Join, PathBuf), String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    let token = text.trim_start_matches('\u{feff}').split_whitespace().last().unwrap_or_default();
    Ok((token.parse()?, path.into()))
}

fn dns_server(text: &str) -> Result<SocketAddr, String> {
    let address = text.parse().or_else(|_| text.parse().map(|ip: IpAddr| (ip, 53).into()));
    address.map_err(|_| "expected an IP address, as in 10.0.0.2 or 127.0.0.1:5353".into())
}

pub(crate) fn listen_as_in(
    example: &'static str,
) -> impl Fn(&str) -> Result<Listen, String> + Clone + Send + Sync + 'static {
    move |text| match text {
        "off" => Ok(Listen::Off),
        _ => text
            .parse()
            .map(Listen::At)
            .map_err(|_| format!("expected an IP address and a port, as in {example}, or off")),
    }
}

pub(crate) fn processors(text: &str) -> Result<u32, String> {
    documents::processors(text)
        .ok_or_else(|| format!("expected processors, as in 2 or 500m, not '{text}'"))
}

pub(crate) fn label(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(name, _)| !name.is_empty());
    let parts = parts.ok_or_else(|| format!("expected a label, as in disk=ssd, not '{text}'"))?;
    Ok((parts.0.to_owned(), parts.1.to_owned()))
}

pub(crate) fn bytes(text: &str) -> Result<u64, String> {
    documents::bytes(text)
        .ok_or_else(|| format!("expected bytes, as in 100000, 512mb or 4Gi, not '{text}'"))
}

fn memory_limit(text: &str) -> Result<u64, &'static str> {
    const MIN_BYTES: u64 = 64 << 20;

    let limit = documents::bytes(text).filter(|limit| *limit == 0 || *limit >= MIN_BYTES);
    limit.ok_or("expected at least 64mb, as in 512mb or 4Gi, or 0")
}

/// The token in `CORELANE_JOIN`. A malformed one ends the process with a usage error.
pub(crate) fn join_from_environment<T: std::str::FromStr<Err: std::fmt::Display>>() -> Option<T> {
    let text = std::env::var(JOIN_VARIABLE).ok().filter(|text| !text.trim().is_empty())?;
    Some(text.trim().parse().unwrap_or_else(|error| {
        clap::Error::raw(ErrorKind::InvalidValue, format!("{JOIN_VARIABLE}: {error}\n")).exit()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_flags_are_parsed() {
        let listen = listen_as_in("127.0.0.1:7000");
        assert_eq!(listen("off"), Ok(Listen::Off));
        assert_eq!(listen("[::1]:7"), Ok(Listen::At("[::1]:7".parse().unwrap())));
        for bad in ["on", "7000", "localhost:7000", "127.0.0.1", ""] {
            assert!(
                listen(bad).is_err_and(|reason| reason.contains("127.0.0.1:7000, or off")),
                "{bad}"
            );
        }
    }

    #[test]
    fn dns_servers() {
        for (text, expect) in [
            ("10.0.0.2", Some("10.0.0.2:53")),
            ("127.0.0.1:5353", Some("127.0.0.1:5353")),
            ("fd00::a", Some("[fd00::a]:53")),
            ("localhost", None),
        ] {
            assert_eq!(dns_server(text).ok().map(|at| at.to_string()).as_deref(), expect, "{text}");
        }
    }

    #[test]
    fn core_lists() {
        assert_eq!(parse_cpus("0,2-4"), Ok(CpuList(vec![0, 2, 3, 4])));
        assert_eq!(parse_cpus("2,0-2,2"), Ok(CpuList(vec![2, 0, 1])), "each once");
        for bad in ["", "x", "3-1", "1,", "-1"] {
            assert!(parse_cpus(bad).is_err(), "{bad}");
        }
    }
}

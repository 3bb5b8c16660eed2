//! The servers of `corelane-bench scaling`, and their commands for a number of threads.

use std::fmt::Write;
use std::path::PathBuf;

use super::usage::ADMIN_IP;
use super::workloads::Kind;
use crate::compare::Program;
use crate::peers::{Installed, quote, version};

/// A server product under test, which has one curve in each chart.
pub(crate) struct Server {
    pub(crate) label: String,
    pub(super) product: Product,
    path: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Product {
    /// Corelane with its default settings, which spread the keys over only as many shard threads as
    /// the load needs.
    Corelane,
    /// Corelane with its keys spread over all shard threads.
    Spread,
    Redis,
    Memcached,
}

impl Server {
    /// Returns Corelane and the installed peers, and the names of the missing ones.
    pub(crate) fn find(installed: &Installed, spread: bool) -> (Vec<Self>, Vec<&'static str>) {
        let has_valkey = installed.path("valkey-server").is_some();
        let has_redis = installed.path("redis-server").is_some();
        let redis = match (has_valkey, has_redis) {
            (false, true) => ("Redis", "redis-server", Product::Redis),
            _ => ("Valkey", "valkey-server", Product::Redis),
        };
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for (name, program, product) in [
            ("Corelane", "corelane", Product::Corelane),
            ("Corelane, spread", "corelane", Product::Spread),
            redis,
            ("memcached", "memcached", Product::Memcached),
        ] {
            match installed.path(program) {
                _ if product == Product::Spread && !spread => {}
                None => missing.push(program),
                Some(path) => {
                    let version = version(&path).filter(|_| !product.is_corelane());
                    let label = version.map_or(name.into(), |number| format!("{name} {number}"));
                    found.push(Self { label, product, path });
                }
            }
        }
        (found, missing)
    }

    pub(super) fn supports(&self, kind: Kind) -> bool {
        match self.product {
            Product::Corelane => true,
            Product::Spread | Product::Redis => kind != Kind::Proxy,
            Product::Memcached => matches!(kind, Kind::KeyValue(..)),
        }
    }

    pub(super) fn scheme(&self, kind: Kind) -> &'static str {
        match (self.product, kind) {
            (_, Kind::Proxy) => "http",
            (Product::Memcached, _) => "memcached",
            _ => "redis",
        }
    }

    /// The command that starts the server, without storage. Corelane serves its metrics on the same
    /// port of [`ADMIN_IP`].
    pub(super) fn program(&self, kind: Kind, threads: usize) -> Program {
        let ports = match kind {
            Kind::Proxy => "--resp off --http 127.0.0.1:{port} --config {file:{dir}/proxy.yaml}",
            _ => "--resp 127.0.0.1:{port} --http off",
        };
        let corelane = format!(
            "serve {ports} --admin {ADMIN_IP}:{{port}} --cluster off --durability none \
             --data-dir {{dir}}/data-{{port}} --shards {threads}"
        );
        let arguments = match self.product {
            Product::Corelane => corelane,
            Product::Spread => format!("{corelane} --key-shards {threads}"),
            Product::Redis => format!(
                "--bind 127.0.0.1 --port {{port}} --dir {{dir}} --save '' --appendonly no \
                 --io-threads {threads} --io-threads-do-reads yes"
            ),
            // `-u` is required for root, and ignored for other users.
            Product::Memcached => {
                format!("-l 127.0.0.1 -p {{port}} -u nobody -m 1024 -c 16384 -t {threads}")
            }
        };
        Program { name: self.label.clone(), command: format!("{} {arguments}", quote(&self.path)) }
    }
}

impl Product {
    pub(super) fn is_corelane(self) -> bool {
        matches!(self, Product::Corelane | Product::Spread)
    }
}

/// The backends of the proxy workload. Each is single-threaded, so a large machine needs several.
pub(super) fn backends(count: usize) -> Vec<Program> {
    let command = "{bench} floor http --port {port}";
    (0..count).map(|n| Program { name: format!("backend{n}"), command: command.into() }).collect()
}

/// Returns the YAML manifests of a route to `backends`. All clients share one token bucket.
pub(super) fn proxy_config(backends: &[Program]) -> String {
    let mut documents = include_str!("proxy.yaml").to_owned();
    for Program { name, .. } in backends {
        // Writing to a string cannot fail.
        let _ = write!(
            documents,
            "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: {name}, labels: {{kubernetes.io/service-name: app}}}}\n\
             addressType: IPv4\nendpoints: [{{addresses: [127.0.0.1]}}]\nports: [{{port: {{{name}}}}}]\n"
        );
    }
    documents
}

//! The baseline for two sidecars: two single-worker Envoys with mutual TLS between them.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use support::Node;
use support::commands::must;
use support::http_node::Folder;
use support::peer::free_address;

const TYPES: &str = "type.googleapis.com/envoy.extensions";

pub(crate) struct Pair {
    /// The address that clients connect to.
    pub(crate) address: SocketAddr,
    processes: Vec<Child>,
}

impl Pair {
    /// Starts both Envoys with a certificate issued by `node`.
    pub(crate) fn start(node: &Node, dir: &Folder, backend: SocketAddr) -> Self {
        let out = dir.0.display().to_string();
        must(
            node.admin,
            &["certificate", "issue", "--name", "spiffe://example.org/envoy", "--out", &out],
        );
        let (address, inbound) = (free_address(), free_address());
        let mut pair = Self { address, processes: Vec::new() };
        for (name, listen, target) in [("caller", address, inbound), ("callee", inbound, backend)] {
            let config = configuration(listen, target, name == "caller");
            let file = dir.write(&format!("{name}.json"), &config.to_string());
            let mut command = Command::new(support::tools::envoy());
            command
                .args(["--concurrency", "1", "--disable-hot-restart", "-l", "error", "-c"])
                .arg(file);
            pair.processes.push(
                command.current_dir(&dir.0).stdin(Stdio::null()).spawn().expect("start Envoy"),
            );
        }
        pair
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Child::id).collect()
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn configuration(listen: SocketAddr, target: SocketAddr, is_caller: bool) -> Value {
    let address =
        |it: SocketAddr| json!({"socket_address": {"address": it.ip(), "port_value": it.port()}});
    let tls = |context: &str| {
        json!({"name": "tls", "typed_config": {
            "@type": format!("{TYPES}.transport_sockets.tls.v3.{context}"),
            "common_tls_context": {
                "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
                "tls_certificates": [
                    {"certificate_chain": {"filename": "tls.crt"}, "private_key": {"filename": "tls.key"}},
                ],
                "validation_context": {"trusted_ca": {"filename": "ca.crt"}},
            },
        }})
    };
    let route = json!({"match": {"prefix": "/"}, "route": {"cluster": "out"}});
    let mut chain = json!({"filters": [{"name": "http", "typed_config": {
        "@type": format!("{TYPES}.filters.network.http_connection_manager.v3.HttpConnectionManager"),
        "stat_prefix": "in",
        "http_filters": [
            {"name": "router", "typed_config": {"@type": format!("{TYPES}.filters.http.router.v3.Router")}},
        ],
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
    }}]});
    let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": address(target)}}]}]);
    let mut cluster =
        json!({"name": "out", "load_assignment": {"cluster_name": "out", "endpoints": endpoints}});
    if is_caller {
        cluster["transport_socket"] = tls("UpstreamTlsContext");
    } else {
        chain["transport_socket"] = tls("DownstreamTlsContext");
        chain["transport_socket"]["typed_config"]["require_client_certificate"] = true.into();
    }
    let listener = json!({"address": address(listen), "filter_chains": [chain]});
    json!({"static_resources": {"listeners": [listener], "clusters": [cluster]}})
}

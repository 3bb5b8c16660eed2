//! The table of budgets in `status` and in the metrics, and the problem that names a consumer.

use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use support::commands::must;
use support::http_client::HttpClient;
use support::http_node::{Folder, configured, manifests};
use support::http_server::Upstream;
use support::{Node, Options, eventually, http};

const SOON: Duration = Duration::from_secs(60);

/// The cells USED, LIMIT and REFUSED of a row of `status --budgets`.
fn row(node: &Node, resource: &str, consumer: &str) -> String {
    let status = must(node.admin, &["status", "--budgets"]);
    let lines = status.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));

    let start = format!("this node {resource} {consumer} ");
    let mut rows = lines.filter_map(|line| Some(line.strip_prefix(&start)?.to_owned()));
    rows.next().unwrap_or_else(|| panic!("no row in {status}"))
}

#[test]
fn the_table_and_the_metrics_have_the_use_of_all_shards() {
    let node = Node::start_with(Options::default());
    let mut clients: Vec<_> = (0..7).map(|_| node.client()).collect();
    assert!(!clients[0].call("CONFIG SET maxmemory 8mb maxclients 50").is_error());
    assert!(clients.iter_mut().all(|client| !client.call("PING").is_error()));

    eventually("all are counted", SOON, || row(&node, "descriptors", "redis_clients") == "7 50 0");
    assert!(row(&node, "memory", "keys").ends_with("MiB 8.0 MiB 0"));

    let metrics = http::get(node.admin, "/metrics").2;
    let sample = r#"corelane_budget_limit{resource="memory",consumer="keys"} 8388608"#;
    assert!(metrics.lines().any(|line| line == sample), "{metrics}");
}

#[test]
#[ignore = "ci: slow"]
fn a_backend_without_a_descriptor_is_named() {
    let dir = Folder::new();
    let backend = Upstream::start();
    let config = dir.write("config.yaml", &manifests(&[backend.addr], "", ""));
    let node = Node::start_with(configured(Options::default(), &config));
    let mut visitor = HttpClient::connect(node.http[0]);
    eventually("it is accepted", SOON, || row(&node, "descriptors", "http_clients") == "1 - 0");

    let pid = Pid::from_raw(node.pid() as i32);
    let none = Rlimit { current: Some(3), ..getrlimit(Resource::Nofile) };
    let mut refuse = || {
        let usual = prlimit(pid, Resource::Nofile, none).expect("a lower limit");
        visitor.send("GET / HTTP/1.1\r\nHost: localhost\r\n\r\n");
        assert_eq!(visitor.response().status, 503);
        prlimit(pid, Resource::Nofile, usual).expect("the usual limit");
    };

    // On a busy machine, one refusal may be over ten seconds old when `status` runs.
    eventually("the problem names the consumer", SOON, || {
        refuse();
        must(node.admin, &["status"]).contains("lacks descriptors, and has refused backends")
    });
}

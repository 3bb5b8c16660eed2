//! Nodes that join with `--proxy-only`, and what a removed node reports.

use std::fs;
use std::net::TcpListener;

use support::commands::{apply_soon, must, refused, run_with};
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::machines::Machines;
use support::{Node, Options, eventually, http};

use super::control_plane::{SOON, in_role, settled, start, status, token};
use crate::cache::replication::try_call;

fn keyspace(replicas: usize) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {{name: default}}\n\
         spec: {{cluster: {{replicas: {replicas}}}}}\n"
    )
}

#[test]
fn a_first_node_cannot_be_proxy_only() {
    let dir = Folder::new();
    let options = Options::default().arg("--data-dir").arg(dir.path("a").display().to_string());

    let error = Node::try_start(options.arg("--proxy-only")).err().expect("no start");
    assert!(error.contains("needs a cluster to join"), "{error}");
}

#[test]
#[ignore = "ci: slow"]
fn a_proxy_only_node_gets_no_vote_and_no_keys_until_it_is_removed() {
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let join = token(&first);

    // With the lowest number, it would be the first choice for both.
    let proxy = start(&dir, "b", &["--join", &join, "--proxy-only"]);
    let _others = ["c", "d"].map(|name| start(&dir, name, &["--join", &join]));
    settled(&first, 4);
    assert_eq!(in_role(&status(&first), &["member"]), ["2"]);
    assert!(must(first.admin, &["status"]).contains("proxy-only"));
    eventually("the promotion is refused", SOON, || {
        refused(first.admin, &["cluster", "promote", "2"]).contains("--proxy-only")
    });

    eventually("it is no place for the keys of a backup", SOON, || {
        let backup = dir.path("backup").display().to_string();
        status(&proxy)["proxyOnly"] == true
            && refused(proxy.admin, &["cluster", "backup", "--all", &backup])
                .contains("--proxy-only")
    });

    let too_many = run_with(first.admin, &["apply", "-f", "-"], &keyspace(3));
    assert!(!too_many.good, "{}", too_many.out);
    apply_soon(first.admin, &keyspace(2));
    eventually("the full members hold the keys", SOON, || {
        let status = status(&first);
        let has_keys = |n: usize| status["nodes"][n]["cache"]["inSync"] == true;
        [0, 2, 3].into_iter().all(has_keys) && status["nodes"][1]["cache"]["role"] == "spare"
    });

    eventually("it relays Redis clients", SOON, || try_call(proxy.resp, "SET cart 1").is_some());
    eventually("the full members have the key", SOON, || {
        try_call(first.resp, "EXISTS cart").is_some_and(|count| count.int() == 1)
    });

    eventually("it is removed", SOON, || {
        let output = run_with(first.admin, &["cluster", "remove", "2"], "");
        output.good || output.err.contains("there is no node")
    });
    eventually("it says so", SOON, || {
        http::get(proxy.admin, "/readyz").2 == "removed from the cluster\n"
            && run_with(proxy.admin, &["status"], "").out.contains("node_removed")
    });
}

fn route(text: &str) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: site}}\n\
         spec: {{rules: [{{filters: [{{type: DirectResponse, directResponse: {{status: 200, body: {text}}}}}]}}]}}\n"
    )
}

/// The flags of a pod of the chart. Its ports begin with `hundreds`, and only pod 71 is an initial peer.
fn pod(dir: &Folder, hundreds: u16) -> Options {
    let flags = [
        ("--data-dir", dir.path(&hundreds.to_string()).display().to_string()),
        ("--peer", format!("127.0.0.1:{hundreds}00")),
        ("--admin", format!("127.0.0.1:{hundreds}01")),
        ("--http", format!("127.0.0.1:{hundreds}80")),
        ("--initial-peers", "127.0.0.1:7100".into()),
        ("--cluster-secret-file", dir.write("secret", "0123456789abcdef").display().to_string()),
    ];
    flags
        .into_iter()
        .fold(Options::default(), |options, (flag, value)| options.arg(flag).arg(value))
}

/// Starts pod 71. On a busy machine its first election can time out, and Kubernetes would restart it.
fn bootstrap(dir: &Folder) -> Node {
    let mut started = None;
    eventually("the first pod starts", SOON, || {
        started = Node::try_start(pod(dir, 71)).inspect_err(|reason| println!("{reason}")).ok();
        started.is_some()
    });
    started.expect("a node")
}

/// The body of `/`; `None` while the node restarts.
fn page(node: &Node) -> Option<String> {
    let response = HttpClient::try_connect(node.http[0]).ok()?.try_get("/").ok()?;
    String::from_utf8(response.body).ok()
}

#[test]
#[ignore = "ci: needs root"]
fn a_proxy_only_node_follows_a_new_cluster_once_that_has_routes() {
    Machines::new(1).on(0, || {
        let dir = Folder::new();
        let first = bootstrap(&dir);
        apply_soon(first.admin, &route("old"));
        let mut proxy = Node::start_with(pod(&dir, 72).arg("--proxy-only"));
        eventually("it has the route", SOON, || page(&proxy).as_deref() == Some("old"));

        drop(first);
        fs::remove_dir_all(dir.path("71")).expect("the volume is lost");
        eventually("the ports are free", SOON, || {
            [7100, 7101, 7180].iter().all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        });
        let first = bootstrap(&dir);
        eventually("it reports the new cluster", SOON, || {
            run_with(proxy.admin, &["status"], "").out.contains("cluster_replaced")
        });
        assert_eq!(http::get(proxy.admin, "/readyz").0, 200);
        assert_eq!(page(&proxy).as_deref(), Some("old"));

        apply_soon(first.admin, &route("new"));
        eventually("it has the new route", 3 * SOON, || {
            assert_eq!(proxy.try_wait(), None, "{}", proxy.output());
            page(&proxy).as_deref() == Some("new")
        });
        eventually("it is a member", SOON, || status(&first)["nodes"][1]["proxyOnly"] == true);
        assert!(dir.path("72/before-leave-1/cluster/node").exists());
    });
}

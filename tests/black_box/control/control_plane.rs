//! A cluster that shares one configuration: joining, losing the leader, and losing the majority.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use support::commands::{apply, apply_soon, must, refused, run_with};
use support::http_client::HttpClient;
use support::http_load::Load;
use support::http_node::{Folder, counter, manifests};
use support::{Node, Options, eventually, http_peers, notify};

pub(crate) const SOON: Duration = Duration::from_secs(20);

/// Starts a node with the data directory `folder/name` and the additional flags `more`.
pub(crate) fn start(dir: &Folder, name: &str, more: &[&str]) -> Node {
    let options = Options::default().arg("--data-dir").arg(dir.path(name).display().to_string());
    let options = options.arg("--peer").arg("127.0.0.1:0");
    Node::start_with(more.iter().fold(options, |options, flag| options.arg(*flag)))
}

/// Creates a join token and returns the value for `--join`.
pub(crate) fn token(node: &Node) -> String {
    let line = must(node.admin, &["cluster", "token"]);
    let join = line.trim_end().strip_prefix("corelane serve --join ");
    join.unwrap_or_else(|| panic!("a line to paste: {line}")).to_owned()
}

pub(crate) fn status(node: &Node) -> Value {
    serde_json::from_str(&must(node.admin, &["status", "-o", "json"])).expect("JSON")
}

/// Returns the IDs of the nodes that have one of `roles`.
pub(crate) fn in_role(status: &Value, roles: &[&str]) -> Vec<String> {
    let nodes = status["nodes"].as_array().expect("nodes").iter();
    let wanted = nodes.filter(|node| roles.contains(&node["role"].as_str().expect("a role")));
    wanted.map(|node| node["name"].as_str().expect("a name").to_owned()).collect()
}

/// Waits until the cluster has three Raft voters, and all of its `members` nodes serve the newest
/// configuration revision.
#[track_caller]
pub(crate) fn settled(node: &Node, members: usize) {
    eventually("three vote, and all serve the newest revision", SOON, || {
        let status = status(node);
        let nodes = status["nodes"].as_array().expect("nodes");
        let is_served =
            |node: &Value| node["serves"] == status["revision"] && node["silent"].is_null();
        in_role(&status, &["leader", "voter"]).len() == 3
            && in_role(&status, &["leader"]).len() == 1
            && nodes.len() == members
            && nodes.iter().all(is_served)
    });
}

/// Joins three nodes to `first`, and returns them. The last one joins only after three Raft voters
/// have been chosen, so it is not a voter.
pub(crate) fn join_three(dir: &Folder, first: &Node, token: &str) -> [Node; 3] {
    let join = |name| start(dir, name, &["--join", token]);
    let [second, third] = ["b", "c"].map(join);
    settled(first, 3);
    let fourth = join("d");
    settled(first, 4);
    [second, third, fourth]
}

/// Makes the node with the ID `number` the leader. On a busy machine any voter may have won an
/// election.
#[track_caller]
pub(crate) fn make_leader(via_node: &Node, number: &str) {
    eventually(&format!("node {number} leads"), SOON, || {
        run_with(via_node.admin, &["cluster", "transfer", number], "").good
            && in_role(&status(via_node), &["leader"]) == [number]
    });
}

/// Waits until a node knows three voters in the job scheduler's Raft group, which is the last Raft
/// group to get its voters.
#[track_caller]
pub(crate) fn wait_for_job_voters(node: &Node) {
    eventually("three vote on jobs", SOON, || {
        counter(node, "corelane_raft_voters", &["group=\"jobs\""]) == 3
    });
}

pub(crate) fn server(node: SocketAddr) -> Option<String> {
    let response = HttpClient::try_connect(node).ok()?.try_get("/bytes/10").ok()?;
    response.field("x-server").map(str::to_owned)
}

#[test]
#[ignore = "ci: needs Node.js"]
fn three_nodes_lose_their_leader_and_then_their_majority() {
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let two = http_peers::node("two", 0, Duration::from_secs(5));
    let texts = [&one, &two].map(|server| manifests(&[server.addr], "", ""));
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    apply(first.admin, &texts[0]);
    let join = token(&first);
    let second = start(&dir, "b", &["--join", &join]);
    let third = start(&dir, "c", &["--join", &join]);
    settled(&first, 3);
    for node in [&first, &second, &third] {
        assert_eq!(server(node.http[0]).as_deref(), Some("one"));
    }
    // A change applied on any node reaches all nodes.
    apply_soon(third.admin, &texts[1]);
    // Wait on the node that applied it, since others may not know the revision yet.
    settled(&third, 3);
    for node in [&first, &second, &third] {
        assert_eq!(server(node.http[0]).as_deref(), Some("two"));
    }

    // Kill the leader. The others elect a new one, and it rejoins without `--join`.
    let load = Load::start(third.http[0], 2, &["/bytes/100"], Duration::from_millis(1));
    make_leader(&second, "1");
    let mut first = first;
    first.signal(Signal::KILL);
    first.wait(SOON);
    drop(first);
    eventually("another one leads and writes", SOON, || {
        run_with(second.admin, &["apply", "-f", "-"], &texts[0]).good
    });
    let first = start(&dir, "a", &[]);
    settled(&first, 3);
    assert_eq!(server(first.http[0]).as_deref(), Some("one"));

    // Without a majority, proxying continues, reads warn about stale data, and writes name the
    // missing nodes.
    for mut node in [first, second] {
        node.signal(Signal::KILL);
        node.wait(SOON);
    }
    let output = run_with(third.admin, &["apply", "-f", "-"], &texts[1]);
    assert!(!output.good && output.err.contains("no quorum: 2 of 3 voters"), "{output:?}");
    assert!(output.err.contains("node 1 at ") && output.err.contains("node 2 at "), "{output:?}");
    let output = run_with(third.admin, &["get", "all"], "");
    assert!(output.good && output.err.contains("may be old"), "{output:?}");
    let status = status(&third);
    assert!(in_role(&status, &["leader"]).is_empty(), "{status}");
    load.wait_for(20);
    load.stop().expect_no_failures(50);
    assert_eq!(server(third.http[0]).as_deref(), Some("one"));
}

#[test]
#[ignore = "ci: slow"]
fn a_member_is_promoted_when_a_voter_is_removed() {
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    assert!(refused(first.admin, &["cluster", "promote", "2"]).contains("this node is alone"));
    let join = token(&first);
    let others = join_three(&dir, &first, &join);
    let status = status(&first);
    let fourth = in_role(&status, &["member"]);
    assert_eq!(fourth, ["4"]);
    make_leader(&first, "1");
    assert!(refused(first.admin, &["cluster", "remove", "1"]).contains("cluster transfer"));
    assert!(must(first.admin, &["cluster", "remove", "2"]).contains("node 2 is removed"));
    // The fourth node replaces the removed voter.
    settled(&first, 3);
    assert_eq!(in_role(&self::status(&first), &["leader", "voter"]), ["1", "3", "4"]);
    drop(others);
}

/// A cluster member that is restarted with `--proxy` does not rejoin its cluster, and logs why.
#[test]
#[ignore = "ci: slow"]
fn a_member_logs_that_flags_exclude_it_from_the_cluster() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    token(&node);
    drop(node);
    let node = start(&dir, "a", &["--proxy", "http://127.0.0.1:9"]);
    let expected = "it takes no part in it, since it was started with --proxy";
    assert!(node.output().contains(expected), "{}", node.output());
}

#[test]
#[ignore = "ci: slow"]
fn a_rejected_join_reports_the_reason() {
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let join = token(&first);
    let (token, address) = join.split_once('@').expect("a token and an address");
    let data = dir.path("b").display().to_string();
    let changed = format!("ffffffff{}@{address}", &token[8..]);
    let rejection = |join: &str| {
        let options = Options::default().arg("--data-dir").arg(&data);
        Node::try_start(options.arg("--join").arg(join)).map(drop).expect_err("it may not join")
    };
    assert!(rejection(&changed).contains("the token is not of this cluster"));
    let other = format!("{}{}@{address}", &token[..40], "0".repeat(64));
    assert!(rejection(&other).contains("the token is not of this cluster"), "another authority");
    assert!(rejection("x@y").contains("TOKEN@HOST:PORT"));
}

/// Applies 10,000 route documents, then checks that a change to one of them reaches all nodes.
#[test]
#[ignore = "all: slow, needs Node.js"]
fn ten_thousand_routes() {
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let two = http_peers::node("two", 0, Duration::from_secs(5));
    let route = |n: usize, service: &str| {
        format!(
            "---\napiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: r{n}}}\n\
             spec:\n  hostnames: [h{n}.test]\n  rules: [{{backendRefs: [{{name: {service}, port: \
             80}}]}}]\n"
        )
    };
    let service = |name: &str, server: SocketAddr| {
        manifests(&[server], "", "").split_once("---\n").expect("the rest").1.replace("test", name)
    };
    let mut text = service("one", one.addr) + "---\n" + &service("two", two.addr);
    text.extend((0..10_000).map(|n| route(n, "one")));
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let join = token(&first);
    let others = ["b", "c"].map(|name| start(&dir, name, &["--join", &join]));
    settled(&first, 3);
    let began = Instant::now();
    apply_soon(others[0].admin, &text);
    settled(&others[0], 3);
    notify(&format!("10,000 routes on three nodes after {:?}", began.elapsed()));
    let ask = |node: &Node| {
        let mut client = HttpClient::connect(node.http[0]);
        client.send("GET /bytes/1 HTTP/1.1\r\nHost: h7000.test\r\n\r\n");
        client.response().field("x-server").map(str::to_owned)
    };
    let began = Instant::now();
    apply_soon(others[1].admin, &route(7_000, "two"));
    eventually("all have the change", SOON, || {
        [&first, &others[0], &others[1]].iter().all(|node| ask(node).as_deref() == Some("two"))
    });
    notify(&format!("a change among them on three nodes after {:?}", began.elapsed()));
    assert!(must(first.admin, &["status"]).contains("revision 2\n"));
}

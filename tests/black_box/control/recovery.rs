//! The documented recovery procedures: loss of all nodes or of the majority, CA rotation and
//! rolling restarts. Also covers configurations that a node can serve only in part.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{MetadataExt, chown};
use std::time::Duration;

use rustix::process::Signal;

use super::control_plane::{
    SOON, in_role, join_three, make_leader, server, settled, start, status, token,
    wait_for_job_voters,
};
use support::certificates::Authority;
use support::commands::{apply, apply_soon, must, must_soon, refused, run_with};
use support::http_load::Load;
use support::http_node::{Folder, configured, manifests};
use support::peer::free_address;
use support::{Node, Options, eventually, http_peers};

/// User and group ID of an unprivileged service: Debian's `nobody`.
const SERVICE: u32 = 65_534;

fn kill(mut node: Node) {
    node.signal(Signal::KILL);
    node.wait(SOON);
}

#[test]
#[ignore = "ci: needs Node.js"]
fn a_backup_restores_a_cluster_that_lost_all_nodes() {
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    apply(first.admin, &manifests(&[one.addr], "", ""));
    let secret = "apiVersion: v1\nkind: Secret\nmetadata: {name: s}\nstringData: {key: hidden}\n";
    apply(first.admin, secret);
    let join = token(&first);
    let others = ["b", "c"].map(|name| start(&dir, name, &["--join", &join]));
    settled(&first, 3);
    let backup = dir.path("backup").display().to_string();
    let output = must(others[0].admin, &["cluster", "backup", &backup]);
    assert!(output.starts_with("revision 2 with 4 documents is in "), "{output}");
    assert!(fs::read_to_string(&backup).expect("read").contains("hidden"), "secrets are in it");
    eventually("whoever has taken them is known", SOON, || {
        must_soon(first.admin, &["audit"]).contains("cluster backup")
    });

    kill(first);
    others.into_iter().for_each(kill);
    ["a", "b", "c"].iter().for_each(|name| fs::remove_dir_all(dir.path(name)).expect("remove"));

    let first = start(&dir, "a", &[]);
    assert!(refused(first.admin, &["cluster", "restore", "/dev/null"]).contains("damaged"));
    let output = must(first.admin, &["cluster", "restore", &backup]);
    assert!(output.ends_with("revision 2\n"), "{output}");
    assert_eq!(server(first.http[0]).as_deref(), Some("one"));
    let join = token(&first);
    let second = start(&dir, "b", &["--join", &join]);
    let _third = start(&dir, "c", &["--join", &join]);
    settled(&second, 3);
    assert_eq!(server(second.http[0]).as_deref(), Some("one"));
    assert_eq!(must_soon(second.admin, &["history"]).lines().count(), 3, "with its history");

    // Restoring over a newer configuration creates a new revision.
    must(second.admin, &["delete", "secret", "s"]);
    let output = must(second.admin, &["cluster", "restore", &backup]);
    assert_eq!(output, "Secret s created\nrevision 4\n");
}

const JOB: &str = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: note}\nspec:\n  \
    schedule: '@yearly'\n  command: {argv: [sh, -c, 'echo token $CORELANE_FENCING_TOKEN']}\n";

/// Starts a run of [`JOB`], which must get the run ID `number`, and returns the fencing token that
/// the run prints.
fn token_of_run(node: &Node, number: &str) -> u64 {
    eventually("it starts", SOON, || {
        let printed = run_with(node.admin, &["job", "run", "note"], "");
        assert!(!printed.good || printed.out == format!("run {number}\n"), "{printed:?}");
        printed.good
    });
    let output = must(node.admin, &["job", "logs", "-f", number]);
    let token = output.trim_end().strip_prefix("token ").expect("a token");
    token.parse().expect("a number")
}

#[test]
#[ignore = "ci: needs root"]
fn a_survivor_recovers_from_a_lost_majority() {
    support::needs_root();
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let dir = Folder::new();
    let first = start(&dir, "a", &["--worker"]);
    let join = token(&first);
    let second = start(&dir, "b", &["--worker", "--join", &join]);
    let third = start(&dir, "c", &["--worker", "--join", &join]);
    settled(&first, 3);
    apply_soon(first.admin, &manifests(&[one.addr], "", ""));
    apply_soon(first.admin, JOB);
    settled(&first, 3);
    wait_for_job_voters(&third);
    assert_eq!(token_of_run(&third, "1"), 1);
    kill(second);
    // The third node may lag. This commit needs its vote, so it has stored the run afterwards.
    must_soon(third.admin, &["job", "pause", "note"]);
    kill(first);
    let data = |name: &str| dir.path(name).display().to_string();
    let leave = |name: &str, more: &[&str]| {
        let directory = data(name);
        let args = [&["cluster", "leave", &directory], more].concat();
        let mut command = std::process::Command::new(support::node::binary());
        let output = command.args(args).output().expect("run");
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8(text).expect("text"))
    };
    let (good, printed) = leave("c", &["--keep-configuration"]);
    assert!(!good && printed.contains("use"), "it runs: {printed}");
    kill(third);
    // Simulate a service's directory, which belongs to another user than the one running the
    // command.
    chown(data("c"), Some(SERVICE), Some(SERVICE)).expect("give it away");
    let (good, printed) = leave("c", &["--keep-configuration"]);
    assert!(good && printed.contains("begins with revision 2"), "{printed}");
    let file = fs::metadata(dir.path("c").join("configuration")).expect("a file");
    assert_eq!((file.uid(), file.gid()), (SERVICE, SERVICE));
    let log = fs::metadata(dir.path("c").join("jobs/log")).expect("a file");
    assert_eq!((log.uid(), log.gid()), (SERVICE, SERVICE));
    let third = start(&dir, "c", &["--worker"]);
    assert_eq!(server(third.http[0]).as_deref(), Some("one"));
    // The lost majority may have issued tokens that this node never saw.
    assert!(token_of_run(&third, "2") > 1 << 32, "tokens continue far above all earlier ones");
    let join = token(&third);
    eventually("it runs jobs as a cluster of one", SOON, || {
        run_with(third.admin, &["job", "run", "note"], "").good
    });
    let (good, printed) = leave("b", &[]);
    assert!(good && printed.contains("no configuration"), "{printed}");
    assert!(dir.path("b").join("before-leave-1/raft/jobs").exists(), "nothing is deleted");
    let second = start(&dir, "b", &["--join", &join]);
    let _fourth = start(&dir, "d", &["--join", &join]);
    settled(&third, 3);
    assert_eq!(server(second.http[0]).as_deref(), Some("one"));
    eventually("the first run is known", SOON, || {
        must_soon(second.admin, &["job", "runs"]).lines().any(|line| line.starts_with("1 "))
    });
    assert!(!leave("d", &[]).0 && !leave("nothing", &[]).0);
}

/// Checks that `cluster leave` on a node that is in no cluster does not delete its configuration,
/// of which there is no other copy.
#[test]
fn leaving_no_cluster_loses_nothing() {
    let dir = Folder::new();
    let data = dir.path("a").display().to_string();
    let start = || Node::start_with(Options::default().arg("--data-dir").arg(data.clone()));
    let node = start();
    apply(node.admin, &service("kept"));
    kill(node);
    let mut command = std::process::Command::new(support::node::binary());
    let output = command.args(["cluster", "leave", &data]).output().expect("run");
    let message = String::from_utf8(output.stdout).expect("text");
    let mut words = message.split('`').nth(1).expect("a command").split(' ');
    assert_eq!(words.next(), Some("mv"), "{message}");
    let (old, new) = (words.next().expect("a file"), words.next().expect("a file"));
    let node = start();
    assert!(!run_with(node.admin, &["get", "services"], "").out.contains("kept"));
    kill(node);
    fs::rename(old, new).expect("as it says");
    assert!(must(start().admin, &["get", "services"]).contains("kept"));
}

fn service(name: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec: {{ports: [{{port: 80}}]}}\n"
    )
}

/// Restarts a node with its old data directory and peer port, but the new address `ip`.
fn move_to(dir: &Folder, name: &str, ip: &str, old: &str) -> Node {
    let (_, port) = old.rsplit_once(':').expect("a port");
    let options = Options::default().arg("--data-dir").arg(dir.path(name).display().to_string());
    Node::start_with(options.arg("--peer").arg(format!("{ip}:{port}")))
}

fn address_of(node: &Node, number: usize) -> String {
    status(node)["nodes"][number - 1]["address"].as_str().expect("an address").to_owned()
}

#[test]
#[ignore = "ci: slow"]
fn nodes_come_back_with_other_addresses() {
    let dir = Folder::new();
    // The first node is the only voter.
    let first = start(&dir, "a", &[]);
    let second = start(&dir, "b", &["--join", &token(&first)]);
    let old = address_of(&first, 1);
    kill(first);
    let first = move_to(&dir, "a", "127.0.0.2", &old);
    eventually("others know its address", SOON, || address_of(&first, 1).starts_with("127.0.0.2:"));
    assert!(token(&first).contains("@127.0.0.2:"), "new nodes get it, too");
    eventually("it is called there", SOON, || {
        run_with(second.admin, &["apply", "-f", "-"], &service("a")).good
    });

    // Move each of three voters in turn, including the leader, while changes continue.
    let third = start(&dir, "c", &["--join", &token(&first)]);
    settled(&first, 3);
    let mut nodes = [first, second, third];
    for (n, name) in ["a", "b", "c"].iter().enumerate() {
        let old = address_of(&nodes[n], n + 1);
        nodes[n].signal(Signal::KILL);
        nodes[n].wait(SOON);
        let other = &nodes[(n + 1) % 3];
        eventually("the others write", SOON, || {
            run_with(other.admin, &["apply", "-f", "-"], &service(name)).good
        });
        let ip = format!("127.0.0.{}", 10 + n);
        nodes[n] = move_to(&dir, name, &ip, &old);
        settled(&nodes[n], 3);
        eventually("it is written", SOON, || {
            address_of(&nodes[(n + 1) % 3], n + 1).starts_with(&ip)
        });
        apply_soon(nodes[n].admin, &service(&format!("from-{name}")));
    }

    // Move two at once, so that neither knows the other's new address.
    let old = [1, 2].map(|number| address_of(&nodes[2], number));
    let [first, second, third] = nodes;
    kill(first);
    kill(second);
    let first = move_to(&dir, "a", "127.0.0.20", &old[0]);
    let second = move_to(&dir, "b", "127.0.0.21", &old[1]);
    settled(&third, 3);
    apply_soon(second.admin, &service("last"));
    settled(&first, 3);
}

#[test]
#[ignore = "ci: slow"]
fn all_nodes_get_new_addresses_at_once() {
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let join = token(&first);
    let others = ["b", "c"].map(|name| start(&dir, name, &["--join", &join]));
    settled(&first, 3);
    kill(first);
    others.into_iter().for_each(kill);
    let port = support::held_port::HeldPort::new();
    let address = |n: u8| format!("127.0.0.{}:{}", 30 + n, port.addr.port());
    let join = format!("{}@{}", join.split_once('@').expect("a token").0, address(0));
    let nodes = [(0, "a"), (1, "b"), (2, "c")].map(|(n, name)| {
        let options =
            Options::default().arg("--data-dir").arg(dir.path(name).display().to_string());
        Node::start_with(options.arg("--peer").arg(address(n)).arg("--join").arg(&join))
    });
    eventually("all new addresses are written", SOON, || {
        let status = status(&nodes[2]);
        (0..3u8).all(|n| status["nodes"][usize::from(n)]["address"] == address(n))
    });
    eventually("a change is accepted", SOON, || {
        run_with(nodes[1].admin, &["apply", "-f", "-"], &service("a")).good
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_member_of_another_cluster_does_not_join() {
    let dir = Folder::new();
    let (old, new) = (start(&dir, "a", &[]), start(&dir, "b", &[]));
    let (join, other) = (token(&old), token(&new));
    let member = start(&dir, "c", &["--join", &join]);
    kill(member);
    // A service keeps `--join` in its flags across restarts.
    let member = start(&dir, "c", &["--join", &join]);
    assert!(!member.output().contains("--join"), "{}", member.output());
    kill(member);
    kill(old);
    let data = dir.path("c").display().to_string();
    let options = Options::default().arg("--data-dir").arg(&data).arg("--join").arg(&other);
    let reason = Node::try_start(options).map(drop).expect_err("it belongs to the old one");
    assert!(reason.contains("belongs to another cluster"), "{reason}");
    assert!(reason.contains(&format!("corelane cluster leave {data}")), "{reason}");
    kill(new);
    // If the token's cluster is unreachable, it might be an old token of the node's own, so the
    // node starts.
    let member = start(&dir, "c", &["--join", &other]);
    assert!(member.output().contains("--join has no effect"), "{}", member.output());
}

/// A change that was rejected for lack of a quorum is not applied when the quorum returns.
#[test]
#[ignore = "ci: slow"]
fn a_refused_change_is_not_made_later() {
    let service = |name: &str| {
        format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec: {{ports: [{{port: 80}}]}}\n"
        )
    };
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let join = token(&first);
    let others = ["b", "c"].map(|name| start(&dir, name, &["--join", &join]));
    settled(&first, 3);
    apply_soon(first.admin, &service("accepted"));
    make_leader(&first, "1");
    others.into_iter().for_each(kill);
    let output = run_with(first.admin, &["apply", "-f", "-"], &service("refused"));
    assert!(!output.good && output.err.contains("no quorum"), "{}{}", output.out, output.err);
    let _others = ["b", "c"].map(|name| start(&dir, name, &[]));
    settled(&first, 3);
    // If the rejected change were in the log, committing a later one would commit it too.
    apply_soon(first.admin, &service("next"));
    let services = must_soon(first.admin, &["get", "service"]);
    assert!(services.contains("accepted") && services.contains("next"), "{services}");
    assert!(!services.contains("refused"), "{services}");
}

#[test]
#[ignore = "ci: slow"]
fn the_cluster_ca_is_rotated() {
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let old = token(&first);
    let others = join_three(&dir, &first, &old);
    let has_logged =
        |nodes: &[&Node], text: &str| nodes.iter().any(|node| node.output().contains(text));
    let all = [&first, &others[0], &others[1], &others[2]];
    // The rotation waits for a stopped node.
    others[2].signal(Signal::STOP);
    eventually("the rotation begins", SOON, || {
        let output = run_with(others[0].admin, &["cluster", "rotate"], "");
        output.good || output.err.contains("the last rotation is not done")
    });
    eventually("it waits for who is off", SOON, || {
        let again = run_with(first.admin, &["cluster", "rotate"], "");
        !again.good && again.err.contains("waits for node 4 at ")
    });
    others[2].signal(Signal::CONT);
    eventually("the old one is gone", SOON, || {
        has_logged(&all, "the cluster's old authority is no longer trusted")
    });
    for node in all {
        eventually("each has a new certificate", SOON, || {
            node.output().contains("the certificate for other nodes is renewed")
        });
    }
    settled(&others[0], 4);
    let service =
        "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n";
    apply_soon(others[2].admin, service);
    settled(&others[0], 4);
    let data = dir.path("e").display().to_string();
    let late = Options::default().arg("--data-dir").arg(data).arg("--join").arg(old);
    let reason =
        Node::try_start(late).map(drop).expect_err("a token of the old one is none any more");
    assert!(
        reason.contains("from before its CA was replaced: `corelane cluster token`"),
        "{reason}"
    );
    let _fifth = start(&dir, "e", &["--join", &token(&first)]);
    settled(&first, 5);
}

/// During a rolling restart, the other nodes keep serving and accepting changes.
#[test]
#[ignore = "ci: needs Node.js"]
fn a_rolling_restart_fails_no_request_or_change() {
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let two = http_peers::node("two", 0, Duration::from_secs(5));
    let texts = [&one, &two].map(|server| manifests(&[server.addr], "", ""));
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    apply(first.admin, &texts[0]);
    let join = token(&first);
    let mut nodes =
        [first, start(&dir, "b", &["--join", &join]), start(&dir, "c", &["--join", &join])];
    settled(&nodes[0], 3);
    for n in 0..3 {
        let other = (n + 1) % 3;
        let load = Load::start(nodes[other].http[0], 2, &["/bytes/100"], Duration::from_millis(1));
        if in_role(&status(&nodes[n]), &["leader"]) == [(n + 1).to_string()] {
            make_leader(&nodes[other], &(other + 1).to_string());
        }
        nodes[n].signal(Signal::TERM);
        assert!(nodes[n].wait(Duration::from_secs(40)).success());
        let changed = run_with(nodes[other].admin, &["apply", "-f", "-"], &texts[(n + 1) % 2]);
        assert!(changed.good, "{changed:?}");
        nodes[n] = start(&dir, ["a", "b", "c"][n], &[]);
        settled(&nodes[n], 3);
        load.wait_for(20);
        load.stop().expect_no_failures(50);
        let expected = ["one", "two"][(n + 1) % 2];
        assert_eq!(server(nodes[n].http[0]).as_deref(), Some(expected));
    }
}

/// Checks that a node persists a configuration change before it shuts down, even if no other node
/// is left from which it could get the change again.
#[test]
#[ignore = "ci: needs Node.js"]
fn a_change_just_before_shutdown_is_stored() {
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let join = token(&first);
    let second = start(&dir, "b", &["--join", &join]);
    let mut third = start(&dir, "c", &["--join", &join]);
    settled(&first, 3);
    apply_soon(third.admin, &manifests(&[one.addr], "", ""));
    third.signal(Signal::TERM);
    third.wait(Duration::from_secs(40));
    drop(third);
    kill(first);
    kill(second);
    let third = start(&dir, "c", &[]);
    assert_eq!(server(third.http[0]).as_deref(), Some("one"));
}

#[test]
#[ignore = "ci: needs Node.js"]
fn a_listener_whose_port_is_in_use_opens_once_it_is_free() {
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let at = free_address();
    let other = bind_again(at);
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    let gateway = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: default}}\nspec:\n  \
         listeners:\n  - {{name: a, port: {}, protocol: HTTP}}\n  - {{name: b, port: {}, protocol: \
         HTTP}}\n",
        node.http[0].port(),
        at.port()
    );
    let text = manifests(&[one.addr], "", &gateway);
    let output = run_with(node.admin, &["apply", "-f", "-"], &text);
    let fault = format!("a Gateway's listener on port {}", at.port());
    assert!(output.good && output.err.contains(&fault), "{output:?}");
    assert_eq!(server(node.http[0]).as_deref(), Some("one"), "the rest is served");
    assert!(must(node.admin, &["status"]).contains(&fault));
    assert!(must(node.admin, &["get", "gateway", "default", "-o", "yaml"]).contains(&fault));
    drop(other);
    eventually("it listens as soon as it can", SOON, || server(at).as_deref() == Some("one"));
    eventually("the fault is cleared", SOON, || !must(node.admin, &["status"]).contains(&fault));

    // A port in use does not prevent a start either.
    kill(node);
    let other = bind_again(at);
    let node = start(&dir, "a", &[]);
    assert!(node.output().contains(&fault), "{}", node.output());
    assert!(must(node.admin, &["status"]).contains(&fault));
    drop(other);
    eventually("it listens as soon as it can", SOON, || server(at).as_deref() == Some("one"));
}

fn bind_again(at: SocketAddr) -> TcpListener {
    let mut bound = None;
    eventually("the port is free again", SOON, || {
        bound = TcpListener::bind(at).ok();
        bound.is_some()
    });
    bound.expect("bound")
}

#[test]
#[ignore = "ci: needs Node.js"]
fn an_expired_certificate_does_not_prevent_startup() {
    let one = http_peers::node("one", 0, Duration::from_secs(5));
    let (authority, dir) = (Authority::new(), Folder::new());
    let (plain, secure) = (free_address(), free_address());
    let expired = authority.issue_expired("old");
    let indented = |path: &std::path::Path| {
        let text = fs::read_to_string(path).expect("read");
        text.lines().map(|line| format!("    {line}\n")).collect::<String>()
    };
    let text = format!(
        "{}---\napiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: default}}\nspec:\n  \
         listeners:\n  - {{name: http, port: {}, protocol: HTTP}}\n  - {{name: a, port: {}, \
         protocol: HTTPS, tls: {{certificateRefs: [{{name: old}}]}}}}\n\
         ---\napiVersion: v1\nkind: Secret\nmetadata: {{name: old}}\ntype: kubernetes.io/tls\n\
         stringData:\n  tls.crt: |\n{}  tls.key: |\n{}",
        manifests(&[one.addr], "", ""),
        plain.port(),
        secure.port(),
        indented(&expired.certificate),
        indented(&expired.key)
    );
    let file = dir.write("config.yaml", &text);
    let check = |node: &Node| {
        assert_eq!(server(plain).as_deref(), Some("one"), "the rest is served");
        let status = must(node.admin, &["status"]);
        assert!(status.contains("the certificate has expired"), "{status}");
        assert!(node.output().contains("the certificate has expired"), "{}", node.output());
    };
    check(&Node::start_with(configured(Options::default(), &file)));
    let node = start(&dir, "a", &[]);
    let output = run_with(node.admin, &["apply", "-f", "-"], &text);
    assert!(output.good && output.err.contains("the certificate has expired"), "{output:?}");
    kill(node);
    check(&start(&dir, "a", &[]));
}

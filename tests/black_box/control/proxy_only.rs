//! Nodes that join with `--proxy-only`, and what a removed node reports.

use support::commands::{apply_soon, must, refused, run_with};
use support::http_node::Folder;
use support::{Node, Options, eventually, http};

use super::control_plane::{SOON, in_role, settled, start, status, token};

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

    eventually("it is removed", SOON, || {
        let output = run_with(first.admin, &["cluster", "remove", "2"], "");
        output.good || output.err.contains("there is no node")
    });
    eventually("it says so", SOON, || {
        http::get(proxy.admin, "/readyz").2 == "removed from the cluster\n"
            && run_with(proxy.admin, &["status"], "").out.contains("node_removed")
    });
}

//! Tests of a rate limit that two clusters enforce together, and of the right that this needs.

use support::commands::{apply, apply_soon, must, run_with};
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::http_server::Upstream;
use support::sidecar::LIMIT;
use support::{Node, eventually, http_peers};

use super::{await_status, cluster, instance, try_get};

const QUOTA: i64 = 8;

fn policy(other: &str, targets: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {{name: quota}}\n\
         spec: {{targetRefs: [{targets}], limits: [{{name: quota, rate: {QUOTA}, period: 1000h, \
         scope: cluster, key: ['query:k'], sharedWith: [{other}], giveUpAfter: 1h}}]}}\n"
    )
}

/// Returns whether `cost` tokens were granted, and how many are left.
fn throttle(node: &Node, key: &str, cost: i64) -> (bool, i64) {
    let reply = node.client().call(&format!("CL.THROTTLE quota:{key} 0 1 1 {cost}"));
    (reply.items()[0].int() == 0, reply.items()[2].int())
}

fn await_explanation(node: &Node, text: &str) {
    eventually(text, LIMIT, || must(node.admin, &["limit", "explain", "quota"]).contains(text));
}

#[test]
#[ignore = "ci: slow"]
fn two_clusters_share_a_quota_while_they_have_the_right() {
    let dir = Folder::new();
    let (east, west) = (cluster(&dir, "east", &[]), cluster(&dir, "west", &[]));
    let (_program, api) = instance(&west, "api", "");
    let web = support::sidecar::Sidecar::start(&west, "web", "--upstream 0=api");
    await_status(web.upstream("api"), "/head", 200);
    let plain = must(west.admin, &["cluster", "export", "west"]);
    apply(east.admin, &plain);
    let output = run_with(east.admin, &["apply", "-f", "-"], &policy("west", ""));
    assert!(!output.good && output.err.contains("--share limits"), "{output:?}");

    for (from, name, to) in [(&west, "west", &east), (&east, "east", &west)] {
        apply_soon(to.admin, &must(from.admin, &["cluster", "export", name, "--share", "limits"]));
    }
    let listed = must(east.admin, &["get", "RemoteCluster", "west", "-o", "yaml"]);
    assert!(listed.contains("***") && !listed.contains("role-"), "{listed}");
    apply_soon(east.admin, &policy("west", ""));
    apply_soon(west.admin, &policy("east", "").replace("1000h", "999h"));
    let differs = || must(east.admin, &["status"]).contains("shared_limit_differs: Limit quota");
    eventually("the other period is a problem", LIMIT, differs);

    apply_soon(west.admin, &policy("east", "{kind: Service, name: api}"));
    await_explanation(&east, "west confirms");
    assert!(!differs());
    await_explanation(&west, "east confirms");

    assert_eq!(throttle(&east, "a", 3), (true, QUOTA - 3));
    eventually("west knows the usage", LIMIT, || throttle(&west, "a", 0).1 == QUOTA - 3);
    eventually("a sidecar spends the rest", LIMIT, || {
        try_get(web.upstream("api"), "/head?k=a").is_some_and(|response| response.status == 429)
            && throttle(&east, "a", 0).1 == 0
    });
    assert!(!throttle(&east, "a", 1).0);
    drop(api);

    // Without confirmations, a cluster gets half of a quota.
    must(west.admin, &["cluster", "revoke", "cluster/west", "--share", "limits"]);
    await_explanation(&east, "--share limits");
    await_explanation(&west, "this cluster rejects its token");
    let admitted = (0..QUOTA).filter(|_| throttle(&east, "b", 1).0).count();
    assert_eq!((admitted as i64, throttle(&west, "b", 0).1), (QUOTA / 2, QUOTA));
    // Nor does east's usage come back with the responses to west's own calls.
    assert_eq!((0..QUOTA).filter(|_| throttle(&west, "b", 1).0).count() as i64, QUOTA / 2);
    assert_eq!(throttle(&east, "b", 0).1, QUOTA / 2);

    apply_soon(east.admin, &must(west.admin, &["cluster", "export", "west", "--share", "limits"]));
    eventually("the usage is summed", LIMIT, || {
        [&east, &west].iter().all(|node| throttle(node, "b", 0).1 == 0)
    });
}

#[test]
#[ignore = "ci: slow"]
fn envoy_spends_a_shared_quota_through_the_rate_limit_service() {
    let (dir, backend) = (Folder::new(), Upstream::start());
    let (east, west) = (cluster(&dir, "east", &["--rls=127.0.0.1:0"]), cluster(&dir, "west", &[]));
    for (from, name, to) in [(&west, "west", &east), (&east, "east", &west)] {
        apply_soon(to.admin, &must(from.admin, &["cluster", "export", name, "--share", "limits"]));
        apply_soon(to.admin, &policy(name, "").replace("quota", "per-user"));
    }
    let output = east.output();
    let rls = output.lines().find_map(|line| line.strip_prefix("rls listening on "));
    let envoy = http_peers::envoy(backend.addr, rls.and_then(|address| address.parse().ok()));
    let left = |node: &Node, cost| {
        node.client().call(&format!("CL.THROTTLE per-user:ann 0 1 1 {cost}")).items()[2].int()
    };
    assert_eq!(left(&west, 3), QUOTA - 3);
    eventually("east knows the usage", LIMIT, || left(&east, 0) == QUOTA - 3);
    let mut client = HttpClient::connect(envoy.addr);
    eventually("Envoy spends the rest", LIMIT, || {
        client.send("GET /bytes/2 HTTP/1.1\r\nHost: a\r\nx-user: ann\r\n\r\n");
        client.response().status == 429 && left(&west, 0) == 0
    });
}

//! Quotas in sidecars through restarts, and what the commands say about them.

use std::net::SocketAddr;

use rustix::process::Signal;
use support::commands::{apply, must, refused, run_with};
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::sidecar::{LIMIT, Sidecar, service_token};
use support::{comes_about, eventually};

use super::{apply_policy, await_status, cluster, instance, program};

/// The window of this quota does not end during a test.
pub(super) fn quota(scope: &str) -> String {
    format!(
        "limits: [{{name: quota, algorithm: slidingLog, rate: 5, period: 1000h, scope: {scope}}}]"
    )
}

pub(super) fn admitted(address: SocketAddr, requests: usize) -> usize {
    (0..requests).filter(|_| HttpClient::connect(address).get("/bytes/1").status == 200).count()
}

#[test]
#[ignore = "ci: slow"]
fn a_sidecar_continues_a_quota_of_the_cluster_and_reports_its_usage() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let (_program, api) = instance(&node, "api", "");
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    apply_policy(&node, &api, "RateLimitPolicy", &quota("cluster"));

    // A request that the node answers too late counts twice, so such an attempt is repeated.
    eventually("two requests leave three", 8 * LIMIT, || {
        must(node.admin, &["limit", "reset", "quota"]);
        let responses = [(); 2].map(|()| HttpClient::connect(web.upstream("api")).get("/bytes/1"));

        responses[1].field("ratelimit").is_some_and(|level| level.contains(";r=3;"))
    });

    node.signal(Signal::STOP);
    let alone = admitted(web.upstream("api"), 6);
    node.signal(Signal::CONT);
    assert_eq!(alone, 3);

    eventually("the node has the usage", 2 * LIMIT, || {
        must(node.admin, &["limit", "get", "quota"]).contains("0 of 5 left")
    });
}

#[test]
#[ignore = "ci: slow"]
fn an_outage_leaves_no_concurrency_slot_taken() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let (_program, api) = instance(&node, "api", "");
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    let limit = "{name: slots, algorithm: concurrency, rate: 5, period: 1h, scope: cluster}";
    apply_policy(&node, &api, "RateLimitPolicy", &format!("limits: [{limit}]"));

    let is_left = |slots: u32| {
        let level = run_with(node.admin, &["limit", "get", "slots"], "").out;
        level.contains(&format!("{slots} of 5 left"))
    };

    // A node whose own shard misses a deadline loses the ticket, so such an attempt is repeated.
    eventually("all slots return", 8 * LIMIT, || {
        run_with(node.admin, &["limit", "reset", "slots"], "");
        let mut upload = HttpClient::connect(web.upstream("api"));
        upload.send("POST /head HTTP/1.1\r\nHost: api\r\nContent-Length: 1\r\n\r\n");
        if !comes_about(LIMIT / 5, || is_left(4)) {
            return false;
        }

        // The node grants this request's slot too late, and misses the upload's release.
        node.signal(Signal::STOP);
        admitted(web.upstream("api"), 1);
        upload.send("x");
        upload.response();
        node.signal(Signal::CONT);

        comes_about(LIMIT / 5, || is_left(5))
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_quota_of_an_instance_survives_its_restart() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let program = program();
    let token = service_token(&node, "api");
    let data_dir = dir.path("api");
    let flags = format!("--port 80:{}/http --data-dir {}", program.addr.port(), data_dir.display());
    let mut api = Sidecar::spawn(&token, &flags).ready();
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    apply_policy(&node, &api, "RateLimitPolicy", &quota("node"));
    assert_eq!(admitted(web.upstream("api"), 3), 3);

    assert!(must(node.admin, &["limit", "explain", "quota"]).contains("on each instance"));
    for command in ["get", "reset"] {
        assert!(refused(node.admin, &["limit", command, "quota"]).contains("its own sidecar"));
    }

    api.signal(Signal::TERM);
    assert!(api.wait().success());
    let _api = Sidecar::spawn(&token, &flags).ready();
    await_status(web.upstream("api"), "/bytes/1", 200);
    assert_eq!(admitted(web.upstream("api"), 5), 1);
}

#[test]
fn a_limit_of_a_route_and_of_sidecars_is_reset_with_a_warning() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let _instance = instance(&node, "api", "");
    let documents = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: shop}}\n\
         spec: {{rules: [{{backendRefs: [{{url: 'http://127.0.0.1:9'}}]}}]}}\n---\n\
         apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {{name: api}}\n\
         spec: {{targetRefs: [{{kind: Service, name: api}}, {{kind: HTTPRoute, name: shop}}], {}}}\n",
        quota("node")
    );
    apply(node.admin, &documents);

    for command in ["get", "reset"] {
        let run = || run_with(node.admin, &["limit", command, "quota"], "");
        eventually("the node has the limit", LIMIT, || run().good);

        let output = run();
        assert!(output.good && output.out.contains("5 of 5 left"), "{output:?}");
        assert!(output.err.starts_with("warning: each instance counts"), "{output:?}");
    }
}

//! Tests of two mesh clusters with separate CAs: Services exported to the other cluster, the mesh
//! gateway, and failover.

use std::process::Command;

use support::commands::{apply, must, run_with};
use support::http_node::Folder;
use support::sidecar::{LIMIT, Sidecar};
use support::{Node, eventually, tools};

use super::{await_status, cluster, instance, try_get};

const EXPORT: &str =
    "apiVersion: multicluster.x-k8s.io/v1alpha1\nkind: ServiceExport\nmetadata: {name: api}\n";
const FAILOVER: &str = "apiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {name: api}\n\
    spec: {targetRefs: [{kind: Service, name: api}], failover: [east]}\n";

fn access(rule: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {{name: api}}\n\
         spec: {{targetRefs: [{{kind: Service, name: api}}], rules: [{rule}]}}\n"
    )
}

/// Returns whether the `api` service of the cluster `east` accepts a client certificate that
/// `issuer` has signed for the SPIFFE ID `id`.
fn accepts(api: &Sidecar, dir: &Folder, issuer: &Node, id: &str) -> bool {
    let files = dir.path("issued");
    must(
        issuer.admin,
        &["certificate", "issue", "--name", id, "--out", &files.display().to_string()],
    );
    let (name, port) = ("80.api.default.svc.east.test", api.inbound().port());
    let mut curl = Command::new("curl");
    curl.args(["-sfk", "--cert", "tls.crt", "--key", "tls.key"]).current_dir(files);
    curl.args([
        "--resolve",
        &format!("{name}:{port}:127.0.0.1"),
        &format!("https://{name}:{port}/head"),
    ]);
    tools::run(&mut curl, LIMIT).status.success()
}

#[test]
#[ignore = "ci: slow"]
fn a_service_fails_over_to_another_cluster() {
    let dir = Folder::new();
    let west = cluster(&dir, "west", &[]);
    let east = cluster(&dir, "east", &["--mesh-gateway", "127.0.0.1:0"]);
    let (of_west, of_east) = (
        must(west.admin, &["cluster", "export", "west"]),
        must(east.admin, &["cluster", "export", "east"]),
    );
    apply(west.admin, &of_east);
    apply(east.admin, &of_west);
    for duplicate in [of_west, of_east.replace("name: east", "name: again")] {
        let output = run_with(west.admin, &["apply", "-f", "-"], &duplicate);
        assert!(!output.good && output.err.contains("trust domain"), "{output:?}");
    }

    let (local, remote) = (instance(&west, "api", ""), instance(&east, "api", ""));
    let web = Sidecar::start(&west, "web", "--upstream 0=api");
    let upstream = web.upstream("api");
    assert!(
        !accepts(&remote.1, &dir, &west, "spiffe://west.test/ns/default/sa/web"),
        "not exported"
    );
    apply(east.admin, EXPORT);
    apply(west.admin, FAILOVER);
    await_status(upstream, "/head", 200);
    assert!(local.0.requests() > 0 && remote.0.requests() == 0, "local instances come first");

    drop(local);
    let head = await_status(upstream, "/head", 200).text();
    assert!(head.contains("URI=spiffe://west.test/ns/default/sa/web"), "{head}");
    assert!(accepts(&remote.1, &dir, &west, "spiffe://west.test/ns/default/sa/web"));
    assert!(accepts(&remote.1, &dir, &east, "spiffe://east.test/ns/default/sa/web"));
    assert!(!accepts(&remote.1, &dir, &west, "spiffe://east.test/ns/default/sa/web"));

    apply(east.admin, &access("{workloads: [web]}"));
    await_status(upstream, "/head", 403);
    apply(east.admin, &access("{identities: ['spiffe://west.test/ns/default/sa/web']}"));
    await_status(upstream, "/head", 200);
    must(east.admin, &["delete", "serviceexport", "api"]);
    eventually("the export has ended", LIMIT, || {
        try_get(upstream, "/head").is_some_and(|response| response.status >= 500)
    });
}

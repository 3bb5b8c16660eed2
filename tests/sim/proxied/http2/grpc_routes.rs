//! The precedence and the health checks of GRPCRoutes.

use super::raw::{RawPeer, WINDOW, headers};
use super::scene_with;
use super::versions::{VERSIONS, connected_with};

const ROUTE: &str =
    "apiVersion: gateway.networking.k8s.io/v1\nkind: GRPCRoute\nmetadata: {name: r}\n";

#[test]
fn a_service_wins_over_a_method_and_a_method_over_no_match() {
    for version in VERSIONS {
        let rules = "spec:\n  rules:\n  - backendRefs: [{name: s, port: 80}]\n  \
                     - matches: [{method: {method: Get}}]\n  \
                     - matches: [{method: {service: a.B}}]\n    backendRefs: [{name: s, port: 80}]\n";
        let (mut scene, client) = connected_with(version, &format!("{ROUTE}{rules}"), "grpc");
        let call = |stream, path| {
            headers(stream, &format!(":method=POST :scheme=http :path={path} :authority=a"), true)
        };
        client.send(&mut scene, &[call(1, "/a.B/Get"), call(3, "/a.C/Get"), call(5, "/a.C/Put")]);
        let forwarded = RawPeer::backend(&mut scene, &[]).receive(&mut scene);
        assert_eq!(forwarded, ["HEADERS 1 :path=/a.B/Get END", "HEADERS 3 :path=/a.C/Put END"]);
        assert_eq!(client.receive(&mut scene)[0], "HEADERS 3 :status=500");
    }
}

#[test]
fn an_http_health_check_behind_a_grpc_route_uses_http2() {
    let documents = format!(
        "{ROUTE}spec: {{rules: [{{backendRefs: [{{name: s, port: 80}}]}}]}}\n---\n\
         apiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {{name: p}}\n\
         spec: {{targetRefs: [{{name: s}}], healthCheck: {{path: /up, timeout: 1m}}}}\n"
    );
    let mut scene = scene_with(&documents, "http", WINDOW, 1);
    scene.pass(1);
    assert_eq!(RawPeer::backend(&mut scene, &[]).receive(&mut scene), ["HEADERS 1 :path=/up END"]);
}

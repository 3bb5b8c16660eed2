//! HTTP/2 and HTTP/3 in the simulator: frame by frame, and in seeded runs.

mod backends;
mod clients;
mod conversations;
mod errors;
mod grpc_routes;
mod http3;
mod neighbours;
mod peers;
mod private_connections;
mod quic;
mod raw;
mod seeds;
mod shortage;
mod translation;
mod versions;
mod windows;

use super::scene::Scene;

/// A route for all requests to the Service `s`.
const ROUTE: &str = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: r}\n\
                     spec: {rules: [{backendRefs: [{name: s, port: 80}]}]}\n";

/// Creates a node that routes all requests to one Service whose `appProtocol` is `protocol`.
fn scene(protocol: &str, window: usize, seed: u64) -> Scene {
    scene_with(ROUTE, protocol, window, seed)
}

/// Creates a node with `documents` and the Service `s`, whose `appProtocol` is `protocol`.
fn scene_with(documents: &str, protocol: &str, window: usize, seed: u64) -> Scene {
    Scene::configured(&with_service(documents, protocol), window, seed)
}

/// Appends the Service `s`, whose `appProtocol` is `protocol`, to `documents`.
fn with_service(documents: &str, protocol: &str) -> String {
    format!(
        "{documents}---\napiVersion: v1\nkind: Service\nmetadata: {{name: s}}\n\
         spec: {{ports: [{{port: 80, appProtocol: {protocol}}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv4\n\
         metadata: {{name: s, labels: {{kubernetes.io/service-name: s}}}}\n\
         endpoints: [{{addresses: [127.0.1.1]}}]\nports: [{{port: 9000}}]\n"
    )
}

/// Accepts the next connection that the node has opened to its backend.
fn accept(scene: &mut Scene) -> Option<usize> {
    let (link, _) = scene.0.net.borrow_mut().next_connect()?;
    scene.0.net.borrow_mut().answer_connect(link, true);
    scene.settle();
    Some(link)
}

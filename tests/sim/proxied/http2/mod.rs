//! HTTP/2 in the simulator: frame by frame, and in seeded runs against the `h2` crate.

mod backends;
mod clients;
mod errors;
mod grpc_routes;
mod peers;
mod private_connections;
mod raw;
mod seeds;
mod translation;
mod windows;

use super::scene::Scene;

/// Creates a node that routes all requests to one Service whose `appProtocol` is `protocol`.
fn scene(protocol: &str, window: usize, seed: u64) -> Scene {
    let route = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: r}\n\
                 spec: {rules: [{backendRefs: [{name: s, port: 80}]}]}\n";
    scene_with(route, protocol, window, seed)
}

/// Creates a node with `documents` and the Service `s`, whose `appProtocol` is `protocol`.
fn scene_with(documents: &str, protocol: &str, window: usize, seed: u64) -> Scene {
    let yaml = format!(
        "{documents}---\napiVersion: v1\nkind: Service\nmetadata: {{name: s}}\n\
         spec: {{ports: [{{port: 80, appProtocol: {protocol}}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv4\n\
         metadata: {{name: s, labels: {{kubernetes.io/service-name: s}}}}\n\
         endpoints: [{{addresses: [127.0.1.1]}}]\nports: [{{port: 9000}}]\n"
    );
    Scene::configured(&yaml, window, seed)
}

/// Accepts the next connection that the node has opened to its backend.
fn accept(scene: &mut Scene) -> Option<usize> {
    let (link, _) = scene.0.net.borrow_mut().next_connect()?;
    scene.0.net.borrow_mut().answer_connect(link, true);
    scene.settle();
    Some(link)
}

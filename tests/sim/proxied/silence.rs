//! Tests peers that vanish, connections that are never accepted, and waits that must not be blamed
//! on either peer.

use driver::sim::Read;

use super::scene::Scene;

const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// The YAML of a Service with the load balancing algorithm `balance` and two endpoints in
/// `127.0.NETWORK.0/24`.
pub(super) fn service(name: &str, network: u8, balance: &str, policy: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Service\nspec: {{ports: [{{port: 80}}]}}\n\
         metadata: {{name: {name}, annotations: {{corelane.dev/balance: {balance}}}}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv4\n\
         metadata: {{name: {name}, labels: {{kubernetes.io/service-name: {name}}}}}\n\
         endpoints: [{{addresses: [127.0.{network}.1]}}, {{addresses: [127.0.{network}.2]}}]\n\
         ports: [{{port: 9000}}]\n---\n\
         apiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {{name: {name}}}\n\
         spec: {{targetRefs: [{{name: {name}}}], {policy}}}\n"
    )
}

fn scene(policy: &str) -> Scene {
    let route = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: r}\n\
                 spec: {rules: [{backendRefs: [{name: s, port: 80}]}]}\n";
    Scene::configured(&(route.to_owned() + &service("s", 1, "round-robin", policy)), 1 << 20, 1)
}

/// Accepts the node's next connection to a backend, and returns it with the request on it.
fn accept(scene: &mut Scene) -> (usize, Vec<u8>) {
    let (link, _) = scene.0.net.borrow_mut().next_connect().expect("a connection");
    scene.0.net.borrow_mut().answer_connect(link, true);
    scene.settle();
    (link, scene.read(link).0)
}

#[test]
fn a_request_to_a_vanished_backend_is_retried() {
    let mut scene = scene("");
    let client = scene.connect();
    let [pooled, _] = [(); 2].map(|()| {
        scene.write(client, GET);
        let (backend, _) = accept(&mut scene);
        scene.write(backend, OK);
        scene.read(client);
        backend
    });
    scene.0.net.borrow_mut().vanish(pooled);
    scene.write(client, GET);
    scene.pass(29);
    assert!(scene.0.net.borrow_mut().next_connect().is_none());
    scene.pass(2);
    let (other, _) = accept(&mut scene);
    scene.write(other, OK);
    assert!(scene.read(client).0.starts_with(b"HTTP/1.1 200 "));
}

#[test]
fn a_stream_to_a_vanished_client_ends() {
    let upgrade = "Connection: Upgrade\r\nUpgrade: x\r\n";
    for (status, headers) in [(200, ""), (101, upgrade)] {
        let mut scene = scene("");
        let client = scene.connect();
        scene.write(client, format!("GET / HTTP/1.1\r\nHost: a\r\n{headers}\r\n").as_bytes());
        let (backend, _) = accept(&mut scene);
        scene.write(backend, format!("HTTP/1.1 {status} OK\r\n{headers}\r\n").as_bytes());
        scene.read(client);
        scene.0.net.borrow_mut().vanish(client);
        let seconds = (0..100).position(|_| {
            scene.write(backend, b"event");
            scene.pass(1);
            scene.read(backend).1 != Read::Open
        });
        assert!(seconds.is_some_and(|it| (59..=70).contains(&it)), "{status}: {seconds:?}");
    }
}

#[test]
fn impatient_clients_get_an_unreachable_endpoint_ejected() {
    let mut scene = scene("");
    let mut unreachable_connects = 0;
    for _ in 0..20 {
        let client = scene.connect();
        scene.write(client, GET);
        let (link, address) = scene.0.net.borrow_mut().next_connect().expect("a connection");
        if address.to_string() == "127.0.1.1:9000" {
            unreachable_connects += 1;
            scene.pass(1);
        } else {
            scene.0.net.borrow_mut().answer_connect(link, true);
            scene.settle();
        }
        scene.0.net.borrow_mut().reset(client, false);
        scene.settle();
    }
    assert_eq!(unreachable_connects, 5);
}

#[test]
fn an_injected_delay_counts_against_neither_client_nor_backend() {
    let mut scene = scene("faultInjection: {delay: {fixedDelay: 70s}}");
    let client = scene.connect();
    scene.write(client, b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc");
    scene.pass(71);
    let (backend, request) = accept(&mut scene);
    assert!(request.ends_with(b"\r\n\r\nabc"));
    scene.write(backend, OK);
    assert!(scene.read(client).0.starts_with(b"HTTP/1.1 200 "));
}

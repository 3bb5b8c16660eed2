//! Heavy work does not hold a shard: beside each kind of it, light requests are answered in every
//! turn, and no turn does more of it than fits into 2 ms by estimate.

use driver::sim::{Direction, Rng};
use proxy::{EndpointRegistry, Purge};

use super::quic::{QuicClient, quic_scene};
use super::raw::{GET, RawPeer, WINDOW, headers};
use super::{Scene, accept, with_service};
use crate::proxied::lua::activate;

/// The longest estimated time of a turn, in microseconds.
const MAX_TURN_US: u64 = 2_000;
const LIGHT_REQUEST: &[u8] = b"GET /light HTTP/1.1\r\nHost: a\r\n\r\n";

/// A route that responds to `/light` itself, and passes all else through `filters` to a backend.
fn manifests(filters: &str) -> String {
    let route = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: r}}\n\
         spec: {{rules: [{{matches: [{{path: {{value: /light}}}}], \
         filters: [{{type: DirectResponse, directResponse: {{status: 200, body: ok}}}}]}}, \
         {{filters: [{filters}], backendRefs: [{{name: s, port: 80}}]}}]}}\n"
    );
    with_service(&route, "http")
}

fn connect_all(scene: &mut Scene, count: usize) -> Vec<usize> {
    (0..count).map(|_| scene.connect()).collect()
}

/// Puts bytes on the wire without running the node.
fn put(scene: &Scene, link: usize, bytes: &[u8]) {
    assert_eq!(scene.0.net.borrow_mut().write(link, bytes), bytes.len());
}

/// Appends what the node has sent on a connection to `bytes`, without running the node.
fn take(scene: &Scene, link: usize, bytes: &mut Vec<u8>) {
    let mut net = scene.0.net.borrow_mut();
    net.deliver(link, Direction::Down, usize::MAX);
    net.read(link, usize::MAX, bytes);
}

fn run_turn(scene: &mut Scene) {
    let moving: Vec<_> = scene.0.net.borrow().moving().collect();
    for (link, direction) in moving {
        scene.0.net.borrow_mut().deliver(link, direction, usize::MAX);
    }

    if !scene.0.is_dozing(0) {
        scene.0.step(0);
    }
    scene.0.step(0);
}

/// The work of a neighbour, in units such as responses or bytes.
struct Work {
    total: u64,
    /// The number of units that take about a millisecond.
    per_millisecond: u64,
}

/// Runs turns until `progress` has reached the total of `work`. Each turn gets a light request.
fn run_beside(
    scene: &mut Scene,
    light: usize,
    work: &Work,
    mut progress: impl FnMut(&Scene) -> u64,
) {
    let max_per_turn = work.per_millisecond * MAX_TURN_US / 1_000;
    let mut done = 0;

    for _ in 0..5_000 {
        put(scene, light, LIGHT_REQUEST);
        run_turn(scene);

        let mut response = Vec::new();
        take(scene, light, &mut response);
        assert!(response.ends_with(b"\r\n\r\nok"), "the light request waits after {done}");

        let before = std::mem::replace(&mut done, progress(scene));
        assert!(done - before <= max_per_turn, "one turn went from {before} to {done}");
        if done >= work.total {
            return;
        }
    }
    panic!("the work has stopped at {done} of {}", work.total);
}

/// Lets `count` clients wait for their backends. Returns the clients and the backends.
fn forward_requests(scene: &mut Scene, count: usize, encoding: &str) -> (Vec<usize>, Vec<usize>) {
    let clients = connect_all(scene, count);
    let request = format!("GET / HTTP/1.1\r\nHost: a\r\nAccept-Encoding: {encoding}\r\n\r\n");

    let forward = |client: &usize| {
        scene.write(*client, request.as_bytes());
        accept(scene).expect("a connection to the backend")
    };
    let backends = clients.iter().map(forward).collect();
    (clients, backends)
}

/// A cacheable response whose body cannot be compressed.
fn noise_response(len: usize) -> Vec<u8> {
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nCache-Control: max-age=60\r\n\
         Content-Length: {len}\r\n\r\n"
    );
    let mut rng = Rng::new(1);
    head.bytes().chain((0..len).map(|_| rng.below(256) as u8)).collect()
}

/// Collects what clients receive, and returns its total length.
fn receive_all(scene: &Scene, clients: &[usize], received: &mut [Vec<u8>]) -> u64 {
    clients.iter().zip(&mut *received).for_each(|(client, bytes)| take(scene, *client, bytes));
    received.iter().map(|bytes| bytes.len() as u64).sum()
}

#[test]
fn short_bodies_are_compressed_a_few_at_a_time_and_leave_in_one_send() {
    let mut scene = Scene::configured(&manifests("{type: Compression}"), WINDOW, 1);
    let light = scene.connect();

    // The pool has no room for so many Brotli encoders.
    let (clients, backends) = forward_requests(&mut scene, 64, "br");
    let response = noise_response(6_000);
    backends.iter().for_each(|backend| put(&scene, *backend, &response));

    let mut received = vec![Vec::new(); clients.len()];
    run_beside(&mut scene, light, &Work { total: 64, per_millisecond: 8 }, |scene| {
        receive_all(scene, &clients, &mut received);

        let begun = || received.iter().filter(|bytes| !bytes.is_empty());
        assert!(begun().all(|bytes| bytes.ends_with(b"\r\n0\r\n\r\n")), "not one chunked whole");
        begun().count() as u64
    });
}

/// As with io_uring, a send leaves only when it is submitted, at the latest by the next poll.
#[test]
fn light_requests_and_responses_leave_before_a_backlog_of_heavy_work() {
    let mut scene = Scene::configured(&manifests("{type: Compression}"), WINDOW, 1);
    let (light, light_backend) = forward_requests(&mut scene, 1, "identity");
    let (clients, mut backends) = forward_requests(&mut scene, 32, "br");
    scene.0.net.borrow_mut().rates.sends_at_once = false;

    let response = noise_response(6_000);
    backends.iter().for_each(|backend| put(&scene, *backend, &response));
    run_turn(&mut scene);

    put(&scene, light_backend[0], b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
    run_turn(&mut scene);
    let mut response = Vec::new();
    take(&scene, light[0], &mut response);
    assert!(response.ends_with(b"\r\n\r\nok"), "the light response waits");

    put(&scene, light[0], b"GET /next HTTP/1.1\r\nHost: a\r\n\r\n");
    run_turn(&mut scene);
    backends.extend(light_backend);
    let mut requests = Vec::new();
    backends.iter().for_each(|backend| take(&scene, *backend, &mut requests));
    assert!(String::from_utf8_lossy(&requests).contains("GET /next"), "the light request waits");

    let mut received = vec![Vec::new(); clients.len()];
    receive_all(&scene, &clients, &mut received);
    assert!(received.iter().any(Vec::is_empty), "the backlog has ended too early");

    scene.settle();
    receive_all(&scene, &clients, &mut received);
    assert!(received.iter().all(|bytes| bytes.ends_with(b"\r\n0\r\n\r\n")));
}

#[test]
fn long_bodies_are_compressed_a_few_steps_at_a_time() {
    const LEN: u64 = 64 << 10;

    let mut scene = Scene::configured(&manifests("{type: Compression}"), WINDOW, 1);
    let light = scene.connect();
    let (clients, backends) = forward_requests(&mut scene, 16, "br");
    let response = noise_response(LEN as usize);
    backends.iter().for_each(|backend| put(&scene, *backend, &response));

    let mut received = vec![Vec::new(); clients.len()];
    let work = Work { total: 16 * LEN, per_millisecond: 50_000 };
    run_beside(&mut scene, light, &work, |scene| receive_all(scene, &clients, &mut received));
}

#[test]
#[ignore = "ci: slow"]
fn downloads_are_sent_a_few_at_a_time() {
    const LEN: u64 = 256 << 10;

    let mut scene = Scene::configured(&manifests("{type: Cache}"), WINDOW, 1);
    let light = scene.connect();
    let (first, backend) = forward_requests(&mut scene, 1, "identity");
    scene.write(backend[0], &noise_response(LEN as usize));
    scene.read(first[0]);

    let clients = connect_all(&mut scene, 64);
    clients.iter().for_each(|client| put(&scene, *client, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"));

    let mut received = vec![Vec::new(); clients.len()];
    let work = Work { total: 64 * LEN, per_millisecond: 4_000_000 };
    run_beside(&mut scene, light, &work, |scene| receive_all(scene, &clients, &mut received));
}

#[test]
fn a_purge_removes_a_few_responses_at_a_time() {
    const RESPONSES: u64 = 1_000;

    let mut scene = Scene::configured(&manifests("{type: Cache}"), WINDOW, 1);
    let light = scene.connect();
    let (clients, backends) = forward_requests(&mut scene, 1, "identity");

    let response = noise_response(10);
    scene.write(backends[0], &response);
    for number in 1..RESPONSES {
        scene.write(clients[0], format!("GET /{number} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes());
        scene.read(backends[0]);
        scene.write(backends[0], &response);
        scene.read(clients[0]);
    }

    let entries = |scene: &Scene| scene.0.response_cache().usage().entries;
    assert_eq!(entries(&scene), RESPONSES);

    scene.0.start_purge(Purge::prefix("a/").unwrap());
    let work = Work { total: RESPONSES, per_millisecond: 200 };
    run_beside(&mut scene, light, &work, |scene| RESPONSES - entries(scene));
}

#[test]
fn output_that_waits_for_the_quota_counts_as_pending() {
    const LEN: u64 = 4_000;
    const CLIENTS: usize = 64;
    const REQUESTS: usize = 20;

    let body = format!("body: {}", "x".repeat(LEN as usize));
    let mut scene = Scene::configured(&manifests("").replace("body: ok", &body), WINDOW, 1);
    let clients = connect_all(&mut scene, CLIENTS);
    clients.iter().for_each(|client| put(&scene, *client, &LIGHT_REQUEST.repeat(REQUESTS)));

    let mut received = vec![Vec::new(); CLIENTS];
    for _ in 0..200 {
        run_turn(&mut scene);

        let written = scene.0.proxy_count("http_requests", None) * LEN;
        let pending = scene.0.proxy_count("http_pending_bytes", None);
        let sent = receive_all(&scene, &clients, &mut received);
        assert!(sent + pending >= written, "of {written}, {sent} are sent and {pending} pending");
    }

    assert_eq!(scene.0.proxy_count("http_requests", None), (CLIENTS * REQUESTS) as u64);
    assert_eq!(scene.0.proxy_count("http_pending_bytes", None), 0);
}

#[test]
fn a_burst_of_streams_is_dialled_a_few_at_a_time() {
    let mut scene = Scene::configured(&manifests(""), WINDOW, 1);
    let light = scene.connect();
    let clients: Vec<_> = (0..8).map(|_| RawPeer::client(&mut scene, &[])).collect();

    let burst: Vec<_> = (0..100).flat_map(|n| headers(2 * n + 1, GET, true)).collect();
    clients.iter().for_each(|client| put(&scene, client.link, &burst));

    let mut dials = 0;
    run_beside(&mut scene, light, &Work { total: 800, per_millisecond: 40 }, |scene| {
        dials += std::iter::from_fn(|| scene.0.net.borrow_mut().next_connect()).count() as u64;
        dials
    });
}

/// The input exceeds the amount at which the client is paused.
#[test]
fn deferred_frames_keep_their_order_and_precede_the_eof() {
    let mut scene = Scene::configured(&manifests(""), WINDOW, 1);
    let client = RawPeer::client(&mut scene, &[]);

    let fields = ":method=GET :scheme=http :path=/light :authority=a";
    let burst: Vec<_> = (0..4_000).flat_map(|n| headers(2 * n + 1, fields, true)).collect();
    assert!(burst.len() > 64 << 10);
    put(&scene, client.link, &burst);
    scene.0.net.borrow_mut().finish(client.link);
    scene.settle();

    let responses = (0..4_000).map(|n| 2 * n + 1).flat_map(|stream| {
        [format!("HEADERS {stream} :status=200"), format!("DATA {stream} 2 END")]
    });
    let expected: Vec<_> = responses.chain(["EOF".to_owned()]).collect();
    assert!(client.receive(&mut scene) == expected);
}

#[test]
fn pipelines_are_served_a_part_at_a_time() {
    let mut scene = Scene::configured(&manifests(""), WINDOW, 1);
    let light = scene.connect();
    let clients = connect_all(&mut scene, 8);
    clients.iter().for_each(|client| put(&scene, *client, &LIGHT_REQUEST.repeat(400)));

    let mut light_requests = 0;
    run_beside(&mut scene, light, &Work { total: 3_200, per_millisecond: 500 }, |scene| {
        light_requests += 1;
        scene.0.proxy_count("http_requests", None) - light_requests
    });
}

#[test]
fn looping_scripts_run_a_few_slices_at_a_time() {
    // A run takes about 0.4 ms, and its last slice is not tiny. Otherwise even a short turn
    // would end many runs.
    let filter = "{type: Lua, lua: {request: 'for n = 1, 110000 do end req.respond(204)'}}";
    let served = activate(&mut EndpointRegistry::new(1), &manifests(filter), 1);
    let mut scene = Scene::serving(served, WINDOW, 1);
    let light = scene.connect();
    let clients = connect_all(&mut scene, 32);
    clients.iter().for_each(|client| put(&scene, *client, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"));

    let mut turns = 0;
    run_beside(&mut scene, light, &Work { total: 32, per_millisecond: 3 }, |scene| {
        turns += 1;
        scene.0.proxy_count("http_lua_runs", Some(("result", "ok")))
    });
    assert!(turns * MAX_TURN_US >= 32 * 400, "{turns} turns");
}

#[test]
fn quic_handshakes_begin_a_few_at_a_time() {
    let mut scene = quic_scene(&manifests(""), WINDOW, 1);
    let light = scene.connect();

    for index in 0..32 {
        let mut client = QuicClient::new(&scene, 1 << 16);
        client.address.set_port(2_000 + index);
        client.send(&scene);
    }

    let others = scene.0.proxy_count("http_connections", Some(("side", "client")));
    run_beside(&mut scene, light, &Work { total: 32, per_millisecond: 6 }, |scene| {
        scene.0.proxy_count("http_connections", Some(("side", "client"))) - others
    });
}

//! How far the proxy reads ahead when the node lacks the memory for all of its requests to stall,
//! and what it refuses without any room.

use dataplane::shard::MemoryLimits;
use driver::RECEIVE_BUFFER_BYTES;
use driver::sim::Read;
use shards::room::{Room, with_source};

use super::scene::Scene;

const ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: site}
spec: {rules: [{backendRefs: [{url: 'http://10.0.0.1:80'}]}]}
";
pub(super) const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
/// More open requests than the lowest limit affords.
const CROWD: usize = 4;
/// More short responses than a new backend connection receives one buffer at a time.
const WARM_UP_RESPONSES: usize = 8;

/// A node that is mostly filled with keys, and has this many KiB left. Work stops at 4,096.
pub(super) fn free_kib<const KIB: u64>() -> Option<Room> {
    Some(Room { free: KIB << 10, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
}

/// The number of `no_memory` errors.
pub(super) fn refusals(scene: &Scene) -> u64 {
    scene.0.causes().filter(|(cause, _)| *cause == "no_memory").map(|(_, count)| count).sum()
}

pub(super) fn scene(seed: u64) -> Scene {
    let scene = Scene::configured(ROUTE, 1 << 20, seed);
    // Like io_uring, deliver several buffers in one turn.
    scene.0.net.borrow_mut().rates.sends_at_once = false;
    // Only such a network has receive modes.
    scene.0.net.borrow_mut().can_splice = true;

    scene
}

fn limit_unsent(scene: &Scene, http_unsent: u64) {
    scene.0.handle(0).memory_pressure.set(MemoryLimits { http_unsent, ..MemoryLimits::default() });
}

/// Sends a request over new connections. Returns those of the client and the backend.
pub(super) fn request(scene: &mut Scene) -> (usize, usize) {
    let client = scene.connect();
    scene.write(client, REQUEST);

    let (backend, _) = scene.0.net.borrow_mut().next_connect().expect("the backend is called");
    scene.0.net.borrow_mut().answer_connect(backend, true);
    scene.settle();

    assert!(scene.read(backend).0.starts_with(b"GET"));
    (client, backend)
}

/// Like [`request`], but over connections that have already carried short responses.
fn request_after_warm_up(scene: &mut Scene) -> (usize, usize) {
    let (client, backend) = request(scene);

    for _ in 0..WARM_UP_RESPONSES {
        scene.write(backend, b"HTTP/1.1 204 No Content\r\n\r\n");
        assert!(scene.read(client).0.starts_with(b"HTTP/1.1 204"));

        scene.write(client, REQUEST);
        assert!(scene.read(backend).0.starts_with(b"GET"));
    }
    (client, backend)
}

/// Sends a long response. Returns how many bytes arrive before the proxy can pause the backend.
pub(super) fn first_receive(scene: &mut Scene, backend: usize) -> usize {
    let received =
        |scene: &Scene| scene.0.proxy_count("http_received_bytes", Some(("side", "upstream")));
    let before = received(scene);

    // An incomplete head is never followed by a splice.
    let response = format!("HTTP/1.1 200 OK\r\nA: {}", "a".repeat(RECEIVE_BUFFER_BYTES));
    scene.0.net.borrow_mut().write(backend, response.as_bytes());

    let moving: Vec<_> = scene.0.net.borrow().moving().collect();
    for (link, way) in moving {
        scene.0.net.borrow_mut().deliver(link, way, usize::MAX);
    }

    while received(scene) == before {
        assert!(scene.0.is_runnable(0));
        scene.0.step(0);
    }
    (received(scene) - before) as usize
}

/// The first receives of a new and of a pooled backend connection, beside other open requests.
fn first_receives(http_unsent: u64, seed: u64) -> [usize; 2] {
    let mut scene = scene(seed);
    let (client, pooled) = request_after_warm_up(&mut scene);
    limit_unsent(&scene, http_unsent);

    for _ in 0..CROWD {
        request(&mut scene);
    }
    let (_, new) = request(&mut scene);

    scene.write(pooled, b"HTTP/1.1 204 No Content\r\n\r\n");
    scene.write(client, REQUEST);
    assert!(scene.read(pooled).0.starts_with(b"GET"));

    [new, pooled].map(|backend| {
        scene.settle();
        first_receive(&mut scene, backend)
    })
}

#[test]
fn a_response_begins_with_one_buffer_while_the_memory_is_short() {
    for seed in 0..16 {
        assert_eq!(first_receives(1, seed), [RECEIVE_BUFFER_BYTES; 2], "seed {seed}");
    }
}

#[test]
fn only_a_pooled_connection_begins_with_several_buffers_while_the_memory_suffices() {
    for http_unsent in [0, 100 << 20] {
        let takes_several = |seed| {
            let [new, pooled] = first_receives(http_unsent, seed);
            assert_eq!(new, RECEIVE_BUFFER_BYTES, "seed {seed}");

            pooled > RECEIVE_BUFFER_BYTES
        };

        assert!((0..64).any(takes_several), "with a limit of {http_unsent}");
    }
}

#[test]
fn a_pooled_connection_is_not_paced_after_the_shortage() {
    let takes_several = |seed| {
        let mut scene = scene(seed);
        let (client, pooled) = request_after_warm_up(&mut scene);

        // Pacing begins above 32 open requests.
        limit_unsent(&scene, 1);
        for _ in 0..40 {
            request(&mut scene);
        }
        first_receive(&mut scene, pooled);
        scene.write(pooled, b"\r\nContent-Length: 0\r\n\r\n");
        assert!(scene.read(client).0.starts_with(b"HTTP/1.1 200"));

        limit_unsent(&scene, 0);
        scene.write(client, REQUEST);
        assert!(scene.read(pooled).0.starts_with(b"GET"));

        scene.settle();
        first_receive(&mut scene, pooled) > RECEIVE_BUFFER_BYTES
    };

    assert!((0..64).any(takes_several));
}

#[test]
fn pipelined_requests_without_room_get_503_and_their_connection_lives_on() {
    let mut scene = scene(1);
    let client = scene.connect();

    // A backend connection alone would still have room.
    with_source(free_kib::<4_100>, || scene.write(client, &REQUEST.repeat(3)));

    let (responses, state) = scene.read(client);
    assert_eq!(String::from_utf8(responses).unwrap().matches("HTTP/1.1 503").count(), 3);
    assert_eq!(state, Read::Open);
    assert_eq!(refusals(&scene), 3);

    with_source(free_kib::<5_000>, || scene.write(client, REQUEST));
    assert!(scene.0.net.borrow_mut().next_connect().is_some());
}

#[test]
fn incomplete_heads_are_reset_without_room() {
    let mut scene = scene(1);
    let clients = [(); 8].map(|()| scene.connect());
    let head = format!("GET / HTTP/1.1\r\nCookie: {}", "c".repeat(10_000));

    clients.iter().for_each(|client| scene.write(*client, head.as_bytes()));
    assert!(clients.iter().all(|client| scene.read(*client).1 == Read::Open));

    with_source(free_kib::<0>, || {
        for client in clients {
            scene.0.net.borrow_mut().write(client, &[b'c'; 10_000]);
            scene.settle();
        }
    });
    assert!(clients.iter().all(|client| scene.read(*client).1 != Read::Open));
}

#[test]
fn idle_backend_connections_close_soon_while_the_memory_is_short() {
    let is_kept = |source: fn() -> Option<Room>| {
        let mut scene = scene(1);
        limit_unsent(&scene, 1);

        with_source(source, || {
            let (_, backend) = request(&mut scene);
            scene.write(backend, b"HTTP/1.1 204 No Content\r\n\r\n");
            scene.pass(2);

            scene.read(backend).1 == Read::Open
        })
    };

    assert!(is_kept(free_kib::<10_000>));
    assert!(!is_kept(free_kib::<7_000>));
}

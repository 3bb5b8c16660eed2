//! With `spool`, no backend waits for a client, and every byte arrives.

use driver::sim::{Read, Rng};
use shards::room::with_source;

use super::scene::Scene;
use super::short_memory::{free_kib, refusals};
use super::silence::service;

const WINDOW: usize = 32 << 10;
const LONG: usize = 3 << 20;
const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// A node whose first rule has the `spool` settings, and hands requests on to the rule `@other`.
fn scene(spool: &str) -> Scene {
    let route = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: r}}\nspec:\n  rules:\n  \
         - backendRefs: [{{name: s, port: 80}}]\n    \
           filters: [{{type: RequestOptions, requestOptions: {{accelRedirect: true, spool: {spool}}}}}]\n  \
         - name: other\n    backendRefs: [{{name: other, port: 80}}]\n    \
           filters: [{{type: RequestOptions, requestOptions: {{visibility: Named}}}}]\n"
    );
    let services = service("s", 1, "round-robin", "") + &service("other", 2, "round-robin", "");
    Scene::configured(&(route + &services), WINDOW, 1)
}

fn content(len: usize) -> Vec<u8> {
    let pattern: Vec<u8> = (0..251).collect();
    let mut bytes = pattern.repeat(len / pattern.len() + 1);
    bytes.truncate(len);
    bytes
}

fn chunked(body: &[u8], trailers: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for chunk in body.chunks(50_000) {
        bytes.extend([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
    }
    [&bytes[..], b"0\r\n", trailers.as_bytes(), b"\r\n"].concat()
}

fn split(message: &[u8]) -> (String, &[u8]) {
    let end = message.windows(4).position(|it| it == b"\r\n\r\n").expect("a head") + 4;
    (String::from_utf8_lossy(&message[..end]).into(), &message[end..])
}

fn accept(scene: &mut Scene) -> usize {
    let (link, _) = scene.0.net.borrow_mut().next_connect().expect("a connection");
    scene.0.net.borrow_mut().answer_connect(link, true);
    scene.settle();
    link
}

fn has_dialled(scene: &mut Scene) -> bool {
    scene.0.net.borrow_mut().next_connect().is_some()
}

/// Writes what the node takes without anyone reading. Returns that length.
fn offer(scene: &mut Scene, link: usize, bytes: &[u8]) -> usize {
    let mut taken = 0;
    while taken < bytes.len() {
        let len = scene.0.net.borrow_mut().write(link, &bytes[taken..]);
        scene.settle();
        if len == 0 {
            break;
        }
        taken += len;
    }
    taken
}

/// Sends a GET and the head of its response. Returns the client and the backend.
fn download(scene: &mut Scene, headers: &str) -> [usize; 2] {
    let client = scene.connect();
    scene.write(client, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n");

    let backend = accept(scene);
    scene.read(backend);
    scene.write(backend, format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n").as_bytes());
    [client, backend]
}

fn begin_upload(scene: &mut Scene, headers: &str) -> usize {
    let client = scene.connect();
    scene.write(client, format!("POST / HTTP/1.1\r\nHost: a\r\n{headers}\r\n\r\n").as_bytes());
    client
}

#[test]
fn a_backend_is_done_before_its_client_reads() {
    let mut scene = scene("{}");
    let body = content(LONG);
    let [client, backend] = download(&mut scene, &format!("Content-Length: {LONG}"));
    assert_eq!(offer(&mut scene, backend, &body), LONG);

    scene.pass(30);
    assert!(split(&scene.read(client).0).1 == body);
}

#[test]
#[ignore = "ci: slow"]
fn a_response_is_whole_at_any_pace_and_beyond_its_limit() {
    let body = content(LONG);
    for seed in 0..6 {
        let mut rng = Rng::new(seed);
        let is_limited = seed % 2 == 1;
        let mut scene = scene(if is_limited { "{maxResponseSize: 1200kb}" } else { "{}" });
        let [client, backend] = download(&mut scene, &format!("Content-Length: {LONG}"));

        let mut sent = if seed < 2 { offer(&mut scene, backend, &body) } else { 0 };
        assert!(seed >= 2 || (sent < LONG) == is_limited, "seed {seed}: {sent}");

        let mut received = Vec::new();
        while sent < LONG {
            let len = (1 + rng.below(200_000)).min(LONG - sent);
            sent += offer(&mut scene, backend, &body[sent..sent + len]);
            scene.0.net.borrow_mut().read(client, 1 + rng.below(40_000), &mut received);
            scene.settle();
        }

        received.extend(scene.read(client).0);
        assert!(split(&received).1 == body, "seed {seed}");
    }
}

#[test]
fn an_event_is_not_delayed() {
    let mut scene = scene("{}");
    let [client, backend] = download(&mut scene, "Transfer-Encoding: chunked");
    scene.read(client);

    for _ in 0..3 {
        scene.write(backend, b"9\r\ndata: 1\n\n\r\n");
        assert_eq!(scene.read(client).0, b"9\r\ndata: 1\n\n\r\n");
    }
}

#[test]
fn a_backend_can_ask_for_its_clients_pace() {
    let mut scene = scene("{}");
    let headers = format!("X-Accel-Buffering: no\r\nContent-Length: {LONG}");
    let [_, backend] = download(&mut scene, &headers);

    assert!(offer(&mut scene, backend, &content(LONG)) < LONG / 2);
}

#[test]
fn a_long_upload_gets_its_length_and_can_be_handed_on() {
    let mut scene = scene("{}");
    let body = content(LONG);
    let wire = chunked(&body, "");
    let client = begin_upload(&mut scene, "Transfer-Encoding: chunked");

    let (most, end) = wire.split_at(wire.len() - 5);
    scene.write(client, most);
    assert!(!has_dialled(&mut scene));
    scene.write(client, end);

    let hand_on = b"HTTP/1.1 200 OK\r\nX-Accel-Redirect: @other\r\nContent-Length: 0\r\n\r\n";
    for response in [&hand_on[..], OK] {
        let backend = accept(&mut scene);
        // The client is not to blame for a backend that reads late.
        scene.pass(45);

        let request = scene.read(backend).0;
        let (head, received) = split(&request);
        assert!(head.contains(&format!("Content-Length: {LONG}\r\n")), "{head}");
        assert!(received == body, "{} bytes", received.len());
        scene.write(backend, response);
    }

    let (response, state) = scene.read(client);
    assert!(response.starts_with(b"HTTP/1.1 200 ") && state == Read::Open);
}

#[test]
fn an_early_response_keeps_the_clients_connection_usable() {
    let mut scene = scene("{}");
    let client = begin_upload(&mut scene, &format!("Content-Length: {LONG}"));
    scene.write(client, &content(LONG));

    let backend = accept(&mut scene);
    scene.write(backend, b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n");
    assert!(scene.read(client).0.starts_with(b"HTTP/1.1 403 "));

    scene.write(client, b"GET /next HTTP/1.1\r\nHost: a\r\n\r\n");
    let backend = accept(&mut scene);
    assert!(scene.read(backend).0.starts_with(b"GET /next "));
}

#[test]
fn an_upload_over_its_limit_reaches_no_backend() {
    let mut scene = scene("{maxRequestSize: 2mb}");

    let announced = begin_upload(&mut scene, &format!("Content-Length: {LONG}"));
    let unannounced = begin_upload(&mut scene, "Transfer-Encoding: chunked");
    offer(&mut scene, unannounced, &chunked(&content(LONG), ""));

    for client in [announced, unannounced] {
        assert!(scene.read(client).0.starts_with(b"HTTP/1.1 413 "));
    }
    assert!(!has_dialled(&mut scene));
}

#[test]
fn trailers_reach_the_backend() {
    let mut scene = scene("{}");
    begin_upload(&mut scene, "Transfer-Encoding: chunked\r\nTrailer: X-Sum");
    assert!(has_dialled(&mut scene), "announced trailers are not waited for");

    let client = begin_upload(&mut scene, "Transfer-Encoding: chunked");
    scene.write(client, &chunked(&content(200_000), "X-Sum: 1\r\n"));
    let backend = accept(&mut scene);
    assert!(scene.read(backend).0.ends_with(b"\r\n0\r\nX-Sum: 1\r\n\r\n"));
}

#[test]
fn an_upload_is_not_collected_without_room() {
    let mut scene = scene("{}");
    let client = begin_upload(&mut scene, "Content-Length: 60000");

    with_source(free_kib::<0>, || scene.write(client, &content(3_000)));

    assert!(scene.read(client).0.starts_with(b"HTTP/1.1 503"));
    assert_eq!(refusals(&scene), 1);
    assert!(!has_dialled(&mut scene));
}

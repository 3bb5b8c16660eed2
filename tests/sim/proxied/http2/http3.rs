//! What only HTTP/3 has: datagrams and their faults, addresses, and its own errors.

use std::net::SocketAddr;

use dataplane::http::h3::{self, ErrorCode};
use driver::sim::{DatagramFaults, Read};
use quinn_proto::{Dir, VarInt};
use shards::time::Nanos;
use support::rng::Rng;

use super::peers::{Http1, Pipe, Tasks};
use super::quic::{ClientCas, Part, QuicClient, quic_scene, request_stream, set_client_cas};
use super::raw::WINDOW;
use super::{ROUTE, Scene, accept, with_service};
use crate::seeds::wanted;

const GET: &str = "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n";
const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
const STREAM_WINDOW: u32 = 1 << 20;

fn scene(seed: u64) -> Scene {
    quic_scene(&with_service(ROUTE, "http"), WINDOW, seed)
}

fn connected() -> (Scene, QuicClient) {
    let mut scene = scene(1);
    let client = QuicClient::connect(&mut scene, STREAM_WINDOW);
    (scene, client)
}

fn request(head: &str, body: &[u8]) -> Vec<u8> {
    let mut frames = Vec::new();
    h3::write::request(&mut frames, head.as_bytes());
    h3::write::data(&mut frames, body);
    frames
}

/// Sends a GET, and returns the new backend connection with the request that it has got.
fn get(scene: &mut Scene, client: &mut QuicClient, index: u64) -> (usize, String) {
    client.write(index, &request(GET, b""), true);
    client.settle(scene);

    let backend = accept(scene).expect("a new backend connection");
    (backend, String::from_utf8(scene.read(backend).0).unwrap())
}

fn expect_hello(client: &QuicClient, index: u64) {
    assert_eq!(client.parts(index)[1..], [Part::Data(b"hello".to_vec()), Part::End]);
}

fn reset(code: ErrorCode) -> Part {
    Part::Reset(code.0.into())
}

fn clients(scene: &Scene) -> u64 {
    scene.0.proxy_count("http_connections", Some(("side", "client")))
}

fn echo_with_faults(seed: u64) {
    let mut rng = Rng::new(seed);
    let mut scene = scene(seed);
    let mut client = QuicClient::connect(&mut scene, *rng.pick(&[20_000, STREAM_WINDOW]));
    scene.0.net.borrow_mut().datagrams.faults =
        DatagramFaults { loss: 5, duplicates: 5, reordering: 10, max_bytes: None };

    let mut bodies = Vec::new();
    for index in 0..rng.between(1, 6) {
        let len = *rng.pick(&[1, 20_000, 700_000]);
        let body: Vec<u8> = (0..len).map(|at: usize| ((at + index) % 251) as u8).collect();

        let head = "POST / HTTP/1.1\r\nHost: localhost\r\nX-Echo: a\r\n\r\n";
        client.write(index as u64, &request(head, &body), true);
        bodies.push(body);
    }

    let tasks = Tasks::default();
    let deadline = scene.now().after(Nanos(60 * Nanos::SECOND.0));
    while (0..bodies.len() as u64).any(|index| client.parts(index).last() != Some(&Part::End)) {
        assert!(scene.now() < deadline, "requests are stuck");
        while let Some(link) = accept(&mut scene) {
            tasks.spawn(Http1(Pipe(scene.0.net.clone(), link), Vec::new()).echo());
        }

        tasks.poll_all();
        if !client.step(&mut scene) {
            scene.0.net.borrow_mut().advance(Nanos::MILLISECOND);
        }
    }
    for (index, body) in (0..).zip(bodies) {
        assert!(client.parts(index)[1] == Part::Data(body), "stream {index}");
    }

    tasks.clear();
    scene.pass(300);
    assert_eq!(clients(&scene), 0);
}

#[test]
#[ignore = "sampled: seeds"]
fn http3_seeds() {
    for seed in wanted(0..12) {
        let result = std::panic::catch_unwind(|| echo_with_faults(seed));
        assert!(result.is_ok(), "SIM_SEEDS={seed} ./test quick --in sim http3_seeds");
    }
}

#[test]
fn a_path_with_the_smallest_mtu_works() {
    let mut scene = scene(1);
    scene.0.net.borrow_mut().datagrams.faults.max_bytes = Some(1_200);
    let mut client = QuicClient::connect(&mut scene, STREAM_WINDOW);

    let (backend, _) = get(&mut scene, &mut client, 0);
    scene.write(backend, b"HTTP/1.1 200 OK\r\nContent-Length: 50000\r\n\r\n");
    scene.write(backend, &[7; 50_000]);
    client.pass(&mut scene, 2);
    assert!(client.parts(0)[1..] == [Part::Data(vec![7; 50_000]), Part::End]);
}

#[test]
fn responses_over_tcp_announce_http3() {
    let mut scene = scene(1);
    let client = scene.connect();
    scene.write(client, b"GET / HTTP/1.1\r\nHost: a:8443\r\n\r\n");
    let backend = accept(&mut scene).unwrap();
    scene.write(backend, OK);

    let response = String::from_utf8(scene.read(client).0).unwrap();
    assert!(response.contains("\r\nAlt-Svc: h3=\":8443\"; ma=86400\r\n"), "{response}");
}

#[test]
fn a_host_with_its_own_client_cas_answers_421() {
    let mut scene = scene(1);
    set_client_cas(&mut scene, ClientCas::OnHost);
    let mut client = QuicClient::connect(&mut scene, STREAM_WINDOW);

    client.write(0, &request(GET, b""), true);
    client.settle(&mut scene);

    let head = &client.parts(0)[0];
    assert!(matches!(head, Part::Headers(text) if text.starts_with("HTTP/1.1 421")), "{head:?}");
    assert_eq!(accept(&mut scene), None);
}

#[test]
fn the_client_cas_of_a_listener_keep_out_clients_without_a_certificate() {
    let mut scene = scene(1);
    set_client_cas(&mut scene, ClientCas::OnListener);

    let mut client = QuicClient::new(&scene, STREAM_WINDOW);
    client.settle(&mut scene);

    assert!(client.connection.is_closed());
    assert_eq!(clients(&scene), 0);
}

#[test]
fn requests_have_the_address_that_a_client_has_moved_to() {
    let (mut scene, mut client) = connected();
    let (first, text) = get(&mut scene, &mut client, 0);
    assert!(text.contains("X-Forwarded-For: 127.0.0.2\r\n"), "{text}");

    client.address = SocketAddr::from(([127, 0, 0, 3], 2_000));
    client.connection.ping();
    client.pass(&mut scene, 1);
    let (_, text) = get(&mut scene, &mut client, 1);
    assert!(text.contains("X-Forwarded-For: 127.0.0.3\r\n"), "{text}");

    scene.write(first, OK);
    client.settle(&mut scene);
    expect_hello(&client, 0);
}

#[test]
fn a_forged_address_is_not_attributed_to_requests() {
    let (mut scene, mut client) = connected();
    client.settle(&mut scene);

    // The client gets no packet at this address.
    client.address = SocketAddr::from(([127, 0, 0, 9], 2_000));
    for index in 0..3 {
        client.write(index, &request(GET, b""), true);
        client.send(&scene);
        scene.settle();

        let backend = accept(&mut scene).unwrap();
        let text = String::from_utf8(scene.read(backend).0).unwrap();
        assert!(text.contains("X-Forwarded-For: 127.0.0.2\r\n"), "{text}");
    }
}

#[test]
fn a_silent_address_gets_at_most_three_times_its_bytes() {
    let mut scene = scene(1);
    let received = QuicClient::new(&scene, STREAM_WINDOW).send(&scene);
    scene.pass(20);

    let mut net = scene.0.net.borrow_mut();
    let sent: usize = std::iter::from_fn(|| net.datagrams.next_sent()).map(|it| it.1.len()).sum();
    assert!((1..=3 * received).contains(&sent), "{sent} bytes for {received}");
    assert_eq!(clients(&scene), 0);
}

#[test]
fn forged_addresses_get_at_most_three_times_the_bytes_of_their_connection() {
    let (mut scene, mut client) = connected();
    client.settle(&mut scene);

    let mut received = 0;
    for port in 0..200 {
        client.address = SocketAddr::from(([127, 0, 0, 9], 2_000 + port));
        client.connection.ping();
        received += client.send(&scene);
        scene.settle();
    }

    let mut net = scene.0.net.borrow_mut();
    let datagrams = std::iter::from_fn(|| net.datagrams.next_sent());
    let forged = datagrams.filter(|(path, _)| path.remote.ip() == client.address.ip());
    let sent: usize = forged.map(|(_, datagram)| datagram.len()).sum();
    let saved_up = 16 << 10; // the most that a connection can save up
    assert!((1..=3 * received + saved_up).contains(&sent), "{sent} bytes for {received}");
}

#[test]
fn floods_of_resets_and_of_control_frames_end_only_their_connection() {
    let (mut scene, mut other) = connected();
    other.settle(&mut scene);
    let excessive_load = Some(ErrorCode::EXCESSIVE_LOAD.0.into());

    let mut resetting = QuicClient::connect(&mut scene, STREAM_WINDOW);
    for _ in 0..30 {
        while let Some(id) = resetting.connection.streams().open(Dir::Bi) {
            resetting.connection.send_stream(id).reset(VarInt::from_u32(0)).unwrap();
        }
        resetting.settle(&mut scene);
    }
    assert_eq!(resetting.close_code, excessive_load);

    let mut chatty = QuicClient::connect(&mut scene, STREAM_WINDOW);
    let empty_unknown_frame = b"\x21\x00";
    chatty.write(0, &empty_unknown_frame.repeat(2_000), false);
    chatty.settle(&mut scene);
    assert_eq!(chatty.close_code, excessive_load);

    let (backend, _) = get(&mut scene, &mut other, 0);
    scene.write(backend, OK);
    other.settle(&mut scene);
    expect_hello(&other, 0);
}

#[test]
#[ignore = "ci: slow"]
fn a_flood_of_handshakes_gets_retries_and_keeps_no_client_out() {
    let mut scene = scene(1);
    for port in 0..300 {
        let mut silent = QuicClient::new(&scene, STREAM_WINDOW);
        silent.address.set_port(10_000 + port);
        silent.send(&scene);
        scene.settle();
    }
    assert_eq!(clients(&scene), 256);
    assert!(scene.0.proxy_count("http3_handshakes", Some(("outcome", "retry"))) >= 44);

    let mut client = QuicClient::connect(&mut scene, STREAM_WINDOW);
    let (_, text) = get(&mut scene, &mut client, 0);
    assert!(text.contains("Via: 3.0 corelane\r\n"), "{text}");
}

#[test]
fn a_malformed_request_ends_its_stream_and_a_wrong_frame_the_connection() {
    let (mut scene, mut client) = connected();
    let (backend, _) = get(&mut scene, &mut client, 0);

    let head = "POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n";
    client.write(1, &request(head, b"too long"), true);
    client.settle(&mut scene);
    assert_eq!(client.parts(1), [reset(ErrorCode::MESSAGE_ERROR)]);

    scene.write(backend, OK);
    client.settle(&mut scene);
    expect_hello(&client, 0);

    client.write(2, b"\x00\x01x", true);
    client.settle(&mut scene);
    assert_eq!(client.close_code, Some(ErrorCode::FRAME_UNEXPECTED.0.into()));
    assert_eq!(clients(&scene), 0);
}

#[test]
fn a_cancelled_request_frees_its_backend_and_a_truncated_response_is_reset() {
    let (mut scene, mut client) = connected();
    let (first, _) = get(&mut scene, &mut client, 0);
    let (second, _) = get(&mut scene, &mut client, 1);

    let code = VarInt::from_u32(ErrorCode::REQUEST_CANCELLED.0);
    client.connection.recv_stream(request_stream(0)).stop(code).unwrap();
    client.settle(&mut scene);
    assert_ne!(scene.read(first).1, Read::Open);

    scene.write(second, &OK[..OK.len() - 1]);
    scene.0.net.borrow_mut().finish(second);
    client.pass(&mut scene, 1);
    assert_eq!(
        client.parts(1)[1..],
        [Part::Data(b"hell".to_vec()), reset(ErrorCode::INTERNAL_ERROR)]
    );
}

#[test]
fn slow_heads_unread_responses_and_idle_connections_time_out() {
    let mut scene = scene(1);
    let mut client = QuicClient::connect(&mut scene, 1_000);
    client.is_reading = false;

    client.write(0, &request(GET, b"")[..4], false);
    let (backend, _) = get(&mut scene, &mut client, 1);
    scene.write(backend, b"HTTP/1.1 200 OK\r\nContent-Length: 5000\r\n\r\n");
    scene.write(backend, &[0; 5_000]);
    client.pass(&mut scene, 65);

    client.is_reading = true;
    client.settle(&mut scene);
    assert_eq!(client.parts(0), [reset(ErrorCode::REQUEST_REJECTED)]);
    assert_eq!(client.parts(1), [reset(ErrorCode::REQUEST_CANCELLED)]);

    client.pass(&mut scene, 80);
    assert_eq!(client.control.goaway(), Some(8));
    assert_eq!(client.close_code, Some(ErrorCode::NO_ERROR.0.into()));
}

#[test]
#[ignore = "ci: slow"]
fn an_upload_is_discarded_after_an_early_response_until_it_ends_or_times_out() {
    let (mut scene, mut client) = connected();
    let body = vec![0; 3_000_000];
    let head = "POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3000000\r\n\r\n";
    let frames = request(head, &body);
    let (start, rest) = frames.split_at(1_000);

    for index in 0..2 {
        client.write(index, start, false);
        client.settle(&mut scene);
        let backend = accept(&mut scene).unwrap();
        scene.write(backend, OK);
    }
    client.write(0, rest, true);
    client.pass(&mut scene, 20);
    expect_hello(&client, 0);
    expect_hello(&client, 1);
    assert_eq!(client.stopped, [0; 0]);

    client.pass(&mut scene, 60);
    assert_eq!(client.stopped, [1]);
}

#[test]
fn a_slow_download_outlasts_the_timeouts_of_an_idle_connection() {
    const LEN: usize = 600_000;
    let settings = "apiVersion: corelane.dev/v1\nkind: ProxySettings\nmetadata: {name: default}\n\
                    spec: {keepAliveTimeout: 1s, sendTimeout: 2s}\n---\n";
    let mut scene = quic_scene(&with_service(&format!("{settings}{ROUTE}"), "http"), WINDOW, 1);
    let mut client = QuicClient::connect(&mut scene, STREAM_WINDOW);

    let (backend, _) = get(&mut scene, &mut client, 0);
    scene.write(backend, format!("HTTP/1.1 200 OK\r\nContent-Length: {LEN}\r\n\r\n").as_bytes());
    scene.write(backend, &vec![7; LEN]);

    let started = scene.now();
    for _ in 0..100 {
        if client.parts(0).last() == Some(&Part::End) {
            break;
        }
        scene.pass(1);
        client.step(&mut scene);
    }
    assert!(client.parts(0)[1..] == [Part::Data(vec![7; LEN]), Part::End]);
    assert!(scene.now().since(started).0 > 4 * Nanos::SECOND.0, "the download was slow");
}

#[test]
fn a_client_that_pings_but_acknowledges_nothing_is_closed() {
    let (mut scene, mut client) = connected();
    let (backend, _) = get(&mut scene, &mut client, 0);
    scene.write(backend, OK);

    for _ in 0..150 {
        client.connection.ping();
        client.send(&scene);
        scene.pass(1);
    }
    assert_eq!(clients(&scene), 0);
}

#[test]
fn a_shutdown_serves_the_requests_in_flight() {
    let (mut scene, mut client) = connected();
    scene.0.drain();
    client.settle(&mut scene);
    assert_eq!(client.control.goaway(), Some(h3::write::MAX_REQUEST_STREAM));

    let (backend, _) = get(&mut scene, &mut client, 0);
    client.pass(&mut scene, 2);
    assert_eq!(client.control.goaway(), Some(4));

    client.write(1, &request(GET, b""), true);
    client.settle(&mut scene);
    assert_eq!(client.parts(1), [reset(ErrorCode::REQUEST_REJECTED)]);

    scene.write(backend, OK);
    client.pass(&mut scene, 1);
    expect_hello(&client, 0);
    assert_eq!(client.close_code, Some(ErrorCode::NO_ERROR.0.into()));
}

#[test]
fn a_shutdown_leaves_time_to_read_an_acknowledged_response() {
    let (mut scene, mut client) = connected();
    let (backend, _) = get(&mut scene, &mut client, 0);
    scene.write(backend, b"HTTP/1.1 200 OK\r\nContent-Length: 40000\r\n\r\n");
    scene.write(backend, &[7; 40_000]);
    client.pass(&mut scene, 1);

    scene.0.drain();
    client.pass(&mut scene, 5);
    assert_eq!(client.control.goaway(), Some(4));
    assert_eq!(client.close_code, None);

    client.pass(&mut scene, 6);
    assert_eq!(client.close_code, Some(ErrorCode::NO_ERROR.0.into()));
}

#[test]
fn a_delete_whose_end_comes_late_has_no_body() {
    let (mut scene, mut client) = connected();
    let mut head = Vec::new();
    h3::write::request(&mut head, GET.replace("GET", "DELETE").as_bytes());

    client.write(0, &head, false);
    client.settle(&mut scene);
    client.write(0, b"", true);
    client.settle(&mut scene);

    let backend = accept(&mut scene).unwrap();
    let text = String::from_utf8(scene.read(backend).0).unwrap();
    assert!(text.starts_with("DELETE") && !text.contains("chunked"), "{text}");
}

#[test]
fn a_stream_without_a_byte_waits_for_the_other_requests() {
    let (mut scene, mut client) = connected();
    client.write(0, b"", false);
    let (backend, _) = get(&mut scene, &mut client, 1);
    client.pass(&mut scene, 30);
    assert!(client.parts(0).is_empty());

    scene.write(backend, OK);
    client.pass(&mut scene, 15);
    assert_eq!(client.parts(0), [reset(ErrorCode::REQUEST_REJECTED)]);
}

//! Seeded runs in all combinations of HTTP/1.1 and HTTP/2, with the `h2` crate as the peer.
//!
//! Windows, sizes and network fragmentation are random. Some streams are cancelled and some are
//! never read. All other requests must be echoed unchanged, without the help of any timeout.

use std::cell::Cell;
use std::rc::Rc;

use dataplane::http::Sender;
use h2::client::SendRequest;
use hyper::body::Bytes;
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Request};
use support::rng::Rng;

use super::peers::{self, Http1, Pipe, Tasks};
use super::{Scene, accept, scene};
use crate::seeds::wanted;

const MAX_ROUNDS: usize = 100_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Read,
    Cancelled,
    NeverRead,
}

#[derive(Clone)]
struct Call {
    echo: String,
    body: Vec<u8>,
    has_trailers: bool,
    fate: Fate,
}

impl Call {
    fn draw(rng: &mut Rng, max_body: usize) -> Self {
        let echo_len = *rng.pick(&[1, 20, 300, 300, 18_000]);
        let body_len = *rng.pick(&[0, 10, 20_000, max_body]);
        let first = rng.draw() as usize;
        Self {
            echo: (0..echo_len).map(|_| char::from(rng.between(33, 126) as u8)).collect(),
            body: (0..rng.below(body_len + 1)).map(|n| ((first % 251 + n) % 251) as u8).collect(),
            has_trailers: rng.chance(30),
            fate: *rng.pick(&[
                Fate::Read,
                Fate::Read,
                Fate::Read,
                Fate::Cancelled,
                Fate::NeverRead,
            ]),
        }
    }

    async fn over_http2(self, client: SendRequest<Bytes>, open: Rc<Cell<usize>>) {
        let request = Request::post("http://a/").header("x-echo", &self.echo).body(()).unwrap();
        let (response, mut stream) =
            client.ready().await.unwrap().send_request(request, false).unwrap();
        stream.send_data(self.body.clone().into(), false).unwrap();
        let trailer = ("x-end".parse().unwrap(), HeaderValue::from_static("yes"));
        let trailers = self.has_trailers.then(|| HeaderMap::from_iter([trailer]));
        peers::end_body(&mut stream, trailers.clone()).unwrap();
        let mut response = response.await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["x-echo"], self.echo);
        if self.fate == Fate::Read {
            assert!(peers::read_body(response.body_mut()).await.unwrap() == (self.body, trailers));
        }
        open.set(open.get() - 1);
        if self.fate == Fate::NeverRead {
            std::future::pending::<()>().await;
        }
    }

    async fn over_http1(self, connection: &mut Http1) {
        let trailers: &[u8] = if self.has_trailers { b"x-end: yes\r\n\r\n" } else { b"\r\n" };
        let message = [self.echo.into_bytes(), self.body, trailers.to_vec()];
        connection.write("POST / HTTP/1.1\r\nHost: a\r\nTE: trailers", &message).await.unwrap();
        assert!(connection.read(Sender::Server).await == Some(message));
    }
}

fn spawn_client(
    scene: &mut Scene,
    tasks: &Tasks,
    rng: &mut Rng,
    calls: Vec<Call>,
    open: Rc<Cell<usize>>,
) {
    let pipe = Pipe(scene.0.net.clone(), scene.connect());
    open.set(open.get() + calls.len());
    if rng.chance(30) {
        return tasks.spawn(async move {
            let mut connection = Http1(pipe, Vec::new());
            for call in calls {
                call.over_http1(&mut connection).await;
                open.set(open.get() - 1);
            }
        });
    }
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(*rng.pick(&[2_000, 65_535, 1 << 20]))
        .initial_connection_window_size(1 << 30);
    builder.header_table_size(*rng.pick(&[0, 4_096])).max_concurrent_reset_streams(1_000);
    let spawner = tasks.clone();
    tasks.spawn(async move {
        let (client, connection) = builder.handshake(pipe).await.unwrap();
        for call in calls {
            spawner.spawn(call.over_http2(client.clone(), open.clone()));
        }
        connection.await
    });
}

fn run(seed: u64) {
    let mut rng = Rng::new(seed);
    let (is_http2, window) = (rng.chance(65), *rng.pick(&[700, 10_000, 1 << 20]));
    let mut scene = scene(if is_http2 { "kubernetes.io/h2c" } else { "http" }, window, seed);
    let (tasks, open) = (Tasks::default(), Rc::new(Cell::new(0)));
    for _ in 0..rng.between(1, 3) {
        let calls =
            (0..rng.between(1, 12)).map(|_| Call::draw(&mut rng, (100 * window).min(600_000)));
        let calls = calls.collect();
        spawn_client(&mut scene, &tasks, &mut rng, calls, open.clone());
    }
    for round in 0.. {
        assert!(round < MAX_ROUNDS, "{} requests are stuck", open.get());
        while let Some(link) = accept(&mut scene) {
            let pipe = Pipe(scene.0.net.clone(), link);
            let mut builder = h2::server::Builder::new();
            builder
                .max_concurrent_streams(*rng.pick(&[2, 100]))
                .initial_window_size(*rng.pick(&[2_000, 1 << 20]));
            match is_http2 {
                true => tasks.spawn(peers::h2_backend(
                    pipe,
                    builder,
                    *rng.pick(&[3, 1_000]),
                    tasks.clone(),
                )),
                false => tasks.spawn(Http1(pipe, Vec::new()).echo()),
            }
        }
        tasks.poll_all();
        scene.settle();
        if open.get() == 0 {
            break;
        }
    }
    tasks.clear();
    scene.pass(300);
    for gauge in [("http_connections", "client"), ("http_connections", "upstream")] {
        assert_eq!(scene.0.proxy_count(gauge.0, Some(("side", gauge.1))), 0, "{gauge:?}");
    }
}

#[test]
#[ignore = "sampled: seeds"]
fn http2_seeds() {
    for seed in wanted(0..60) {
        let result = std::panic::catch_unwind(|| run(seed));
        assert!(result.is_ok(), "SIM_SEEDS={seed} ./test quick --in sim http2_seeds");
    }
}

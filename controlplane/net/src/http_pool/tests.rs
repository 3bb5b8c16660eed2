//! Tests of the pooled client against a scripted server.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
/// Makes the server close the connection without a response.
const NOTHING: &str = "";

/// The responses on each connection. The server closes a connection after its last response.
type Script = &'static [&'static [&'static str]];

/// A client, and a server that follows a [`Script`].
struct Fixture {
    client: Client,
    origin: Origin,
    runtime: tokio::runtime::Runtime,
    /// The number of the connection and the head of each request.
    requests: mpsc::Receiver<(usize, String)>,
}

impl Fixture {
    fn new(script: Script) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (seen, requests) = mpsc::channel();

        std::thread::spawn(move || {
            for (number, responses) in script.iter().enumerate() {
                let (stream, _) = listener.accept().unwrap();
                let seen = seen.clone();
                std::thread::spawn(move || {
                    let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
                    for response in *responses {
                        let head: Vec<_> = lines.by_ref().take_while(|it| !it.is_empty()).collect();
                        if head.is_empty() {
                            return;
                        }
                        seen.send((number, head.join("|"))).unwrap();
                        (&stream).write_all(response.as_bytes()).unwrap();
                    }
                });
            }
        });

        Self {
            client: Client::new(Arc::new(|| Err("no TLS".into()))),
            origin: Origin { host: "127.0.0.1".into(), port, tls_name: None },
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap(),
            requests,
        }
    }

    /// The body of the response, or `None` if the exchange fails.
    fn send(&self, request: Request<Bytes>, resend: Resend) -> Option<Vec<u8>> {
        self.runtime.block_on(async {
            self.client.send(&self.origin, request, resend).await.ok()?.bytes(10).await.ok()
        })
    }

    fn succeeds(&self, resend: Resend) -> bool {
        self.send(Request::default(), resend).is_some_and(|body| body == b"ok")
    }

    fn connections(&self) -> Vec<usize> {
        self.requests.try_iter().map(|(number, _)| number).collect()
    }
}

#[test]
fn a_connection_is_reused_unless_the_server_ends_it() {
    const LAST: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nok";
    let fixture = Fixture::new(&[&[OK, OK, LAST], &[OK]]);

    assert!((0..4).all(|_| fixture.succeeds(Resend::Once)));
    assert_eq!(fixture.connections(), [0, 0, 0, 1]);
}

#[test]
fn a_request_is_sent_again_only_once_and_only_without_any_response() {
    let cases: [(Script, bool, &[usize]); 3] = [
        (&[&[OK, NOTHING], &[OK]], true, &[0, 0, 1]),
        (&[&[OK, NOTHING], &[NOTHING], &[OK]], false, &[0, 0, 1]),
        (&[&[OK, "HTTP/1.1 2"], &[OK]], false, &[0, 0]),
    ];
    for (script, succeeds, connections) in cases {
        let fixture = Fixture::new(script);

        assert!(fixture.succeeds(Resend::Once));
        assert_eq!(fixture.succeeds(Resend::Once), succeeds);
        assert_eq!(fixture.connections(), connections);
    }
}

#[test]
fn a_request_that_must_not_be_repeated_arrives_once() {
    // On a slow machine, the second request avoids the first connection.
    let fixture = Fixture::new(&[&[OK, NOTHING], &[NOTHING]]);

    assert!(fixture.succeeds(Resend::Never));
    assert!(!fixture.succeeds(Resend::Never));
    assert_eq!(fixture.connections().len(), 2);
}

#[test]
fn such_a_request_avoids_a_connection_that_has_been_idle() {
    let fixture = Fixture::new(&[&[OK, NOTHING], &[OK]]);

    assert!(fixture.succeeds(Resend::Never));
    std::thread::sleep(SAFE_IDLE_TIME);
    assert!(fixture.succeeds(Resend::Never));
    assert_eq!(fixture.connections(), [0, 1]);
}

#[test]
fn a_truncated_or_long_body_is_an_error() {
    let fixture = Fixture::new(&[
        &["HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok"],
        &["HTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\n0123456789a"],
    ]);
    assert!((0..2).all(|_| fixture.send(Request::default(), Resend::Once).is_none()));
}

#[test]
fn an_empty_post_has_a_length_and_the_callers_user_agent_wins() {
    let fixture = Fixture::new(&[&[OK, OK]]);
    fixture.send(Request::default(), Resend::Once);
    let post = Request::post("/").header(USER_AGENT, "mine").body(Bytes::new()).unwrap();
    fixture.send(post, Resend::Once);

    let heads: Vec<_> = fixture.requests.try_iter().map(|(_, head)| head).collect();
    let get = format!("GET / HTTP/1.1|user-agent: {DEFAULT_USER_AGENT}");
    assert_eq!(heads, [&get, "POST / HTTP/1.1|user-agent: mine|content-length: 0"]);
}

#[test]
fn retry_after_has_seconds_or_a_date() {
    let millis = |text: &str| {
        let headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]);
        retry_after(&headers, Timestamp::UNIX_EPOCH).map(|delay| delay.as_millis())
    };
    let valid = ["120", "0.5", "Thu, 01 Jan 1970 00:01:00 GMT"].map(millis);
    assert_eq!(valid, [120_000, 500, 60_000].map(Some));
    assert_eq!(["-1", "soon", "NaN", "Wed, 31 Dec 1969 00:00:00 GMT"].map(millis), [None; 4]);
}

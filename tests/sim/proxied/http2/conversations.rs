//! The same conversations over HTTP/1.1, HTTP/2 and HTTP/3, with an HTTP/1.1 backend.

use dataplane::http::Version;
use driver::sim::Read;
use support::http::header;

use super::raw::{WINDOW, data, headers};
use super::versions::{StreamClient, connected_with};
use super::{ROUTE, Scene, accept, scene_with};
use Step::{BackendCloses, BackendGets, BackendLacks, BackendSends, Body, Drain, Head, Pass, Sees};

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
const HALF: &str = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhel";
const CACHEABLE: &str =
    "HTTP/1.1 200 OK\r\nCache-Control: max-age=600\r\nContent-Length: 5\r\n\r\n";

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The method, the path, and headers as `name=value`. Only a POST has a body.
    Head(&'static str),
    /// A part of a body with a length of 4, and whether it is the last one.
    Body(&'static str, bool),
    BackendGets(&'static str),
    BackendLacks(&'static str),
    BackendSends(&'static str),
    BackendCloses,
    /// Lets this many seconds pass.
    Pass(u64),
    Drain,
    /// The status, the length of a successful body so far, and `end` or `cut`.
    Sees(&'static str),
}

const GET: Step = Head("GET /");
const POST: Step = Head("POST / content-length=4");

const CONVERSATIONS: &[(&str, &[Step])] = &[
    (
        "a response arrives in parts",
        &[GET, BackendSends(HALF), Sees("200 3"), BackendSends("lo"), Sees("200 5 end")],
    ),
    (
        "an upload is streamed",
        &[
            POST,
            Body("ab", false),
            BackendGets("\r\n\r\nab"),
            Body("cd", true),
            BackendGets("\r\n\r\nabcd"),
            BackendSends(OK),
            Sees("200 5 end"),
        ],
    ),
    (
        "a DELETE gets no body",
        &[
            Head("DELETE /"),
            BackendGets("DELETE / HTTP/1.1\r\n"),
            BackendLacks("Transfer-Encoding"),
        ],
    ),
    (
        "an untrusted client cannot name its address",
        &[
            Head(
                "GET / x-forwarded-for=192.168.1.1 x-real-ip=192.168.1.1 forwarded=for=192.168.1.1",
            ),
            BackendGets("X-Forwarded-For: "),
            BackendLacks("192.168.1.1"),
        ],
    ),
    ("the backend gets the normal path", &[Head("GET /a/../%62"), BackendGets("GET /b HTTP/1.1")]),
    (
        "an early response reaches an uploading client",
        &[
            POST,
            Body("ab", false),
            BackendSends("HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n"),
            Sees("413 end"),
        ],
    ),
    (
        "a truncated response does not look complete",
        &[GET, BackendSends(HALF), BackendCloses, Pass(1), Sees("200 3 cut")],
    ),
    (
        "a backend closes without a response",
        &[POST, Body("abcd", true), BackendCloses, Sees("502 end")],
    ),
    (
        "a backend is silent",
        &[GET, BackendGets("GET"), Pass(59), Sees(""), Pass(2), Sees("504 end")],
    ),
    (
        "a response stalls",
        &[GET, BackendSends(HALF), Pass(59), Sees("200 3"), Pass(3), Sees("200 3 cut")],
    ),
    ("an upload stalls", &[POST, Body("ab", false), BackendGets("ab"), Pass(62), Sees("408 end")]),
    (
        "a shutdown lets an upload and its response end",
        &[
            POST,
            Body("ab", false),
            BackendGets("ab"),
            Drain,
            Pass(2),
            Body("cd", true),
            BackendSends(OK),
            Sees("200 5 end"),
        ],
    ),
    (
        "a range waits for as long as the cache's fill advances",
        &[
            Head("GET /cached range=bytes=4-"),
            BackendSends(CACHEABLE),
            Pass(40),
            BackendSends("he"),
            Pass(40),
            BackendSends("ll"),
            Pass(40),
            BackendSends("o"),
            Sees("206 1 end"),
        ],
    ),
];

enum Connection {
    /// The link, and all that it has received.
    Http1(usize, String),
    Stream(StreamClient),
}

/// What a client knows of its response.
#[derive(Default)]
struct Response {
    status: String,
    body_bytes: usize,
    ending: Option<&'static str>,
}

impl Response {
    fn of_http1(text: &str, is_closed: bool) -> Self {
        let Some((_, body)) = text.split_once("\r\n\r\n") else { return Self::default() };
        let is_whole = header(text, "content-length") == Some(&body.len().to_string());

        let ending = is_whole.then_some("end").or(is_closed.then_some("cut"));
        Self { status: text[9..12].into(), body_bytes: body.len(), ending }
    }

    /// Takes a line of [`StreamClient::receive`].
    fn add_frame(&mut self, frame: &str) {
        match frame.split(' ').collect::<Vec<_>>()[..] {
            ["HEADERS", _, status, ..] => self.status = status.replace(":status=", ""),
            ["DATA", _, len, ..] => self.body_bytes += len.parse::<usize>().unwrap(),
            ["RST", ..] | ["EOF"] => self.ending = self.ending.or(Some("cut")),
            _ => {}
        }
        if frame.ends_with(" END") {
            self.ending = Some("end");
        }
    }

    fn describe(&self) -> String {
        let len = self.status.starts_with('2').then(|| self.body_bytes.to_string());
        let parts = [Some(&*self.status), len.as_deref(), self.ending];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}

struct Conversation {
    scene: Scene,
    client: Connection,
    response: Response,
    backend: Option<usize>,
    forwarded: String,
}

impl Conversation {
    fn new(version: Version) -> Self {
        let rules = "[{matches: [{path: {value: /cached}}], filters: [{type: Cache}], \
                     backendRefs: [{name: s, port: 80}]}, {backendRefs";
        let route = ROUTE.replace("[{backendRefs", rules);

        let (scene, client) = if matches!(version, Version::Http2 | Version::Http3) {
            let (scene, client) = connected_with(version, &route, "http");
            (scene, Connection::Stream(client))
        } else {
            let mut scene = scene_with(&route, "http", WINDOW, 1);
            let link = scene.connect();
            (scene, Connection::Http1(link, String::new()))
        };
        Self {
            scene,
            client,
            response: Response::default(),
            backend: None,
            forwarded: String::new(),
        }
    }

    /// Sends the bytes for HTTP/1.1, or else the frame.
    fn send(&mut self, text: &str, frame: Vec<u8>) {
        match &self.client {
            Connection::Http1(link, _) => self.scene.write(*link, text.as_bytes()),
            Connection::Stream(client) => client.send(&mut self.scene, &[frame]),
        }
    }

    fn send_head(&mut self, words: &str) {
        let words: Vec<_> = words.split(' ').collect();
        let [method, path, fields @ ..] = &words[..] else { panic!("{words:?}") };

        let lines: String = fields.iter().map(|it| it.replacen('=', ": ", 1) + "\r\n").collect();
        let pseudo = format!(":method={method} :scheme=http :path={path} :authority=a");
        self.send(
            &format!("{method} {path} HTTP/1.1\r\nHost: a\r\n{lines}\r\n"),
            headers(1, &format!("{pseudo} {}", fields.join(" ")), *method != "POST"),
        );
    }

    /// The backend's connection, from which all has been read.
    fn backend(&mut self) -> usize {
        let link = self.backend.or_else(|| accept(&mut self.scene)).expect("a backend connection");
        self.backend = Some(link);

        self.forwarded += &String::from_utf8(self.scene.read(link).0).unwrap();
        link
    }

    fn receive(&mut self) -> String {
        match &mut self.client {
            Connection::Http1(link, text) => {
                let (bytes, state) = self.scene.read(*link);
                text.push_str(&String::from_utf8(bytes).unwrap());
                self.response = Response::of_http1(text, state != Read::Open);
            }
            Connection::Stream(client) => {
                for frame in client.receive(&mut self.scene) {
                    self.response.add_frame(&frame);
                }
            }
        }
        self.response.describe()
    }

    fn play(&mut self, step: Step, context: &str) {
        match step {
            Head(words) => self.send_head(words),
            Body(text, is_last) => self.send(text, data(1, text.as_bytes(), is_last)),
            BackendGets(text) | BackendLacks(text) => {
                self.backend();
                let is_expected = matches!(step, BackendGets(_));
                assert_eq!(
                    self.forwarded.contains(text),
                    is_expected,
                    "{context}\n{}",
                    self.forwarded
                );
            }
            BackendSends(text) => {
                let link = self.backend();
                self.scene.write(link, text.as_bytes());
            }
            BackendCloses => {
                let link = self.backend();
                self.scene.0.net.borrow_mut().finish(link);
                self.scene.settle();
            }
            Pass(seconds) => match &self.client {
                Connection::Http1(..) => self.scene.pass(seconds),
                Connection::Stream(client) => client.pass(&mut self.scene, seconds),
            },
            Drain => self.scene.0.drain(),
            Sees(expected) => assert_eq!(self.receive(), expected, "{context}"),
        }

        // A client reads at once, and so never counts as slow.
        self.receive();
    }
}

fn play_all(version: Version) {
    for (title, steps) in CONVERSATIONS {
        let mut conversation = Conversation::new(version);
        for step in *steps {
            conversation.play(*step, &format!("{title}: {step:?}"));
        }
    }
}

#[test]
fn over_http1() {
    play_all(Version::Http11);
}

#[test]
fn over_http2() {
    play_all(Version::Http2);
}

#[test]
#[ignore = "ci: slow"]
fn over_http3() {
    play_all(Version::Http3);
}

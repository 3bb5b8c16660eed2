//! Request and response smuggling: the node must never frame bytes differently from its peers.
//!
//! Plays `proxy_smuggling/requests.txt`, whole and byte by byte, and `replies.txt` against the
//! binary. An independent strict parser reads everything that the node sends.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use support::http_node::counter;
use support::proxy_script::server::{Seen, Server};
use support::proxy_script::text::unescape;
use support::strict_http_reader::{From, Message, ParseResult, read};
use support::{BUSY, Node, Options, eventually};

const LIMIT: Duration = Duration::from_secs(5);
const EVIL: &str = "GET /evil HTTP/1.1\\r\\nHost: x.test\\r\\n\\r\\n";
const AFTER: &str = "GET /after HTTP/1.1\r\nHost: x.test\r\n\r\n";

struct Case {
    name: String,
    wanted: String,
    bytes: Vec<u8>,
}

fn cases(text: &str, short: &[(&str, &str)]) -> Vec<Case> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let case = |line: &str| {
        let parts: Vec<&str> = line.split(" | ").collect();
        let [name, section, wanted, bytes] = parts[..] else { panic!("four columns: {line}") };
        assert!(section.contains(|letter: char| letter.is_ascii_digit()), "which rule? {line}");
        let long = short.iter().fold(bytes.to_owned(), |text, (a, b)| text.replace(a, b));
        Case { name: name.into(), wanted: wanted.into(), bytes: unescape(&long) }
    };
    lines.map(case).collect()
}

fn requests() -> Vec<Case> {
    let short = [
        ("{P}", "POST / HTTP/1.1\\r\\nHost: x.test\\r\\n"),
        ("{G}", "GET / HTTP/1.1\\r\\nHost: x.test\\r\\n"),
        ("{E}", EVIL),
    ];
    cases(include_str!("../../proxy_smuggling/requests.txt"), &short)
}

/// Summarizes a request as method, target and body.
fn request_summary(message: &Message) -> String {
    let content = match message.content.as_slice() {
        [] => "-".to_owned(),
        content => content.iter().map(|byte| char::from(*byte)).collect(),
    };
    format!("{} {} {content}", message.word(0), message.word(1))
}

fn response(content: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", content.len());
    [head.as_bytes(), content].concat()
}

fn node(driver: &str, server: SocketAddr) -> Node {
    let options = Options::driver(driver).arg("--proxy").arg(format!("http://{server}"));
    Node::start_with(options.arg("--shards").arg("1"))
}

/// A client that parses responses strictly.
struct Asker {
    stream: TcpStream,
    bytes: Vec<u8>,
    ended: bool,
}

impl Asker {
    fn connect(to: SocketAddr) -> Self {
        let stream = TcpStream::connect_timeout(&to, LIMIT * BUSY).expect("connect");
        stream.set_nodelay(true).expect("no delay");
        stream.set_read_timeout(Some(Duration::from_millis(20))).expect("a limit");
        Self { stream, bytes: Vec::new(), ended: false }
    }

    /// Sends bytes, ignoring errors because the node may close early.
    fn send(&mut self, bytes: &[u8], one_by_one: bool) {
        let size = if one_by_one { 1 } else { bytes.len().max(1) };
        for piece in bytes.chunks(size) {
            if self.stream.write_all(piece).is_err() {
                return;
            }
        }
    }

    /// Reads once. Returns `false` if the connection has ended.
    fn receive(&mut self) -> bool {
        let mut buffer = [0; 16 << 10];
        match self.stream.read(&mut buffer) {
            Ok(0) => self.ended = true,
            Ok(n) => self.bytes.extend_from_slice(&buffer[..n]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => self.ended = true,
        }
        !self.ended
    }

    /// Reads the next final response. Returns `None` if the connection ends first.
    fn response(&mut self) -> Result<Option<Message>, String> {
        let end = Instant::now() + LIMIT * BUSY;
        loop {
            match read(&self.bytes, false, false) {
                ParseResult::Message(message) => {
                    self.bytes.drain(..message.len);
                    if !message.word(1).starts_with('1') {
                        return Ok(Some(message));
                    }
                    continue;
                }
                ParseResult::Bad(reason) => {
                    return Err(format!("an answer that is none: {reason}"));
                }
                ParseResult::More(_) if self.ended => return Ok(None),
                ParseResult::More(_) => {}
            }
            if Instant::now() > end {
                return Err(format!("no answer, and no end; {:?}", self.bytes));
            }
            self.receive();
        }
    }

    /// Checks that the connection ends without further bytes.
    fn end(&mut self) -> Result<(), String> {
        // This is shorter than the time for which the node lingers on a client that keeps sending.
        let end = Instant::now() + LIMIT * 5;
        while self.receive() && self.bytes.is_empty() && Instant::now() < end {}
        match (self.ended, self.bytes.is_empty()) {
            (true, true) => Ok(()),
            _ => Err(format!("no end, but {:?}", String::from_utf8_lossy(&self.bytes))),
        }
    }
}

/// Summarizes a response: the body of a 200, otherwise the status and cause.
fn response_summary(message: &Message) -> String {
    let content: String = message.content.iter().map(|byte| char::from(*byte)).collect();
    match message.word(1) {
        "200" => content,
        status => {
            let cause = content.split("urn:corelane:").nth(1).and_then(|c| c.split('"').next());
            format!("{status} {}", cause.unwrap_or("?"))
        }
    }
}

fn play_request(case: &Case, node: &Node, server: &Server, one_by_one: bool) -> Result<(), String> {
    let before = support::proxy_script::sockets::errors(node);
    let (mut replies, mut seen) = (Vec::new(), Vec::new());
    let (mut cut, mut open, mut closed) = (None, false, false);
    for wanted in case.wanted.split(" ; ") {
        let mut rest = wanted;
        for (word, flag) in [("open ", &mut open), ("closed ", &mut closed)] {
            if let Some(behind) = rest.strip_prefix(word) {
                (rest, *flag) = (behind, true);
            }
        }
        match rest.strip_prefix("cut ") {
            Some(line) => cut = Some(format!("{line} HTTP/1.1")),
            None => replies.push(String::from_utf8_lossy(&unescape(rest)).into_owned()),
        }
    }
    let refused = replies.last().is_some_and(|last| last.starts_with(|c: char| c.is_ascii_digit()));
    if !(refused || open || closed) {
        replies.push("GET /after -".into());
    }
    seen.extend(replies.iter().filter(|a| !a.starts_with(|c: char| c.is_ascii_digit())).cloned());
    let mut requester = Asker::connect(node.http[0]);
    requester.send(&case.bytes, one_by_one);
    if open {
        requester.stream.shutdown(std::net::Shutdown::Write).expect("half-close");
    } else {
        requester.send(AFTER.as_bytes(), one_by_one);
    }
    for wanted in &replies {
        let Some(got) = requester.response()? else { return Err(format!("the end, not {wanted}")) };
        if response_summary(&got) != *wanted {
            return Err(format!("the client got {:?}, not {wanted:?}", response_summary(&got)));
        }
    }
    if refused || open || closed {
        requester.end()?;
    }
    drop(requester);
    let mut probe = Asker::connect(node.http[0]);
    probe.send(b"GET /probe HTTP/1.1\r\nHost: x.test\r\n\r\n", false);
    let got = probe.response()?.ok_or("the probe is not answered")?;
    if response_summary(&got) != "GET /probe -" {
        return Err(format!("the probe got {:?}", response_summary(&got)));
    }
    seen.push("GET /probe -".into());
    if cut.is_some() {
        eventually("the end of what was cut is seen", LIMIT, || {
            server.open() == counter(node, "corelane_http_idle_upstreams", &[])
        });
    }
    judge(&server.take(), &seen, cut.as_deref())?;
    counted(node, &before, &replies, open)
}

/// Checks that the backend has received exactly the `wanted` requests, and nothing malformed. `cut`
/// is the start line of a request that may arrive truncated.
fn judge(seen: &[Seen], wanted: &[String], cut: Option<&str>) -> Result<(), String> {
    let mut requests = Vec::new();
    for one in seen {
        match one {
            Seen::Request(_, message) => requests.push(request_summary(message)),
            // It is unspecified how much of a request is forwarded before it is rejected.
            Seen::Cut(line) if Some(line.as_str()) == cut => {}
            Seen::Cut(line) => return Err(format!("a request was aborted: {line}")),
            Seen::Bad(reason) => {
                return Err(format!("the server got what is no request: {reason}"));
            }
        }
    }
    if requests == wanted {
        Ok(())
    } else {
        Err(format!("the server saw {requests:?}, not {wanted:?}"))
    }
}

/// Checks that the node's error counters have grown from `before` by exactly the proxy-generated
/// errors in `replies`.
fn counted(
    node: &Node,
    before: &BTreeMap<String, u64>,
    replies: &[String],
    gone: bool,
) -> Result<(), String> {
    let mut wanted = before.clone();
    for response in replies {
        if let Some((status, cause)) = response.split_once(' ')
            && status.parse::<u16>().is_ok()
        {
            *wanted.entry(cause.into()).or_default() += 1;
        }
    }
    if gone {
        *wanted.entry("client_gone".into()).or_default() += 1;
    }
    let end = Instant::now() + LIMIT * BUSY;
    loop {
        let now = support::proxy_script::sockets::errors(node);
        if now == wanted {
            return Ok(());
        }
        if Instant::now() > end {
            return Err(format!("counted are {now:?}, not {wanted:?}"));
        }
    }
}

fn no_request_is_smuggled(driver: &str) {
    let server = Server::start(
        From::Node,
        Arc::new(|message| (response(request_summary(message).as_bytes()), false)),
    );
    let node = node(driver, server.at);
    let (mut wrong, cases) = (Vec::new(), requests());
    for case in &cases {
        for one_by_one in [false, true] {
            if let Err(reason) = play_request(case, &node, &server, one_by_one) {
                wrong.push(format!("{} (one by one: {one_by_one}): {reason}", case.name));
                drop(server.take());
            }
        }
    }
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), 2 * cases.len(), wrong.join("\n"));
    assert!(cases.len() > 150, "{} cases", cases.len());
}

/// Sends a smuggling test case's bytes as the backend's response to `/first`, and checks that the
/// next response is unaffected.
fn play_answer(case: &Case, node: &Node, server: &Server) -> Result<(), String> {
    drop(server.take());
    let (wanted, second) = case.wanted.rsplit_once(' ').expect("WANTED same or other");
    let mut requester = Asker::connect(node.http[0]);
    requester.send(b"GET /first HTTP/1.1\r\nHost: x.test\r\n\r\n", false);
    let got = match requester.response()? {
        None => "cut".to_owned(),
        Some(message) => match message.word(1) {
            "502" => "502".into(),
            status if message.content.is_empty() => format!("{status} -"),
            status => format!("{status} {}", String::from_utf8_lossy(&message.content)),
        },
    };
    let wanted = String::from_utf8_lossy(&unescape(wanted)).into_owned();
    if got != wanted {
        return Err(format!("the client got {got:?}, not {wanted:?}"));
    }
    if got == "cut" {
        requester = Asker::connect(node.http[0]);
    }
    requester.send(b"GET /second HTTP/1.1\r\nHost: x.test\r\n\r\n", false);
    let next = requester.response()?.ok_or("the end instead of the second answer")?;
    if response_summary(&next) != "GET /second -" {
        return Err(format!("the second answer is {:?}", response_summary(&next)));
    }
    let seen = server.take();
    let wanted = ["GET /first -", "GET /second -"].map(str::to_owned);
    judge(&seen, &wanted, None)?;
    let connections: Vec<usize> = seen
        .iter()
        .filter_map(|seen| if let Seen::Request(n, _) = seen { Some(*n) } else { None })
        .collect();
    match (connections[0] == connections[1], second) {
        (true, "same") | (false, "other") => Ok(()),
        _ => Err(format!("over connections {connections:?}, not {second}")),
    }
}

fn no_response_is_smuggled(driver: &str) {
    let short = [
        ("{O}", "HTTP/1.1 200 OK\\r\\n"),
        ("{A}", "HTTP/1.1 200 OK\\r\\nContent-Length: 4\\r\\n\\r\\nevil"),
    ];
    let cases = cases(include_str!("../../proxy_smuggling/answers.txt"), &short);
    let next: Arc<Mutex<Vec<u8>>> = Arc::default();
    let first = Arc::clone(&next);
    let server = Server::start(
        From::Node,
        Arc::new(move |message| match message.word(1) {
            "/first" => (first.lock().expect("nobody has failed").clone(), false),
            _ => (response(request_summary(message).as_bytes()), false),
        }),
    );
    let node = node(driver, server.at);
    let mut wrong = Vec::new();
    for case in &cases {
        next.lock().expect("nobody has failed").clone_from(&case.bytes);
        if let Err(reason) = play_answer(case, &node, &server) {
            wrong.push(format!("{}: {reason}", case.name));
        }
    }
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), cases.len(), wrong.join("\n"));
    assert!(cases.len() > 40, "{} cases", cases.len());
}

on_each_driver!(
    #[ignore = "ci: slow"]
    no_request_is_smuggled,
    no_response_is_smuggled,
);

#[test]
fn the_backend_check_rejects_unexpected_requests() {
    let evil = Message { line: "GET /evil HTTP/1.1".into(), ..Message::default() };
    let cut = || Seen::Cut("POST / HTTP/1.1".into());
    let wanted = ["GET /evil -".to_owned()];
    assert!(judge(&[Seen::Request(0, evil.clone())], &wanted, None).is_ok());
    assert!(judge(&[Seen::Request(0, evil.clone())], &[], None).is_err(), "one too many");
    assert!(judge(&[], &wanted, None).is_err(), "one too few");
    assert!(judge(&[Seen::Bad("x".into())], &[], None).is_err(), "no request");
    assert!(judge(&[cut()], &[], Some("POST / HTTP/1.1")).is_ok());
    assert!(judge(&[cut()], &[], Some("POST /a HTTP/1.1")).is_err(), "another one");
    assert!(judge(&[cut()], &[], None).is_err(), "it broke off");
}

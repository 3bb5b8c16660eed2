//! Generates the responses of a simulated backend, with the faults that interrupt them.

use driver::sim::Rng;

use super::plan::{Event, Plan};
use super::request_log::{ANSWERED, RequestInfo, content};

/// A fault with which a simulated backend interrupts or follows a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Close,
    Reset,
    Stall,
}

/// A generated response, and the backend's behaviour while sending it.
#[derive(Clone, Debug)]
pub struct Response {
    pub bytes: Vec<u8>,
    pub status: u16,
    pub content: Vec<u8>,
    /// Whether the response is valid, so that the proxy must accept it.
    pub sound: bool,
    /// Whether surplus bytes follow the `len` bytes of the response.
    pub excess: bool,
    pub len: usize,
    /// The byte offset at which a fault interrupts the response, and that fault.
    pub stop: Option<(usize, Action)>,
    /// Whether the backend closes the connection gracefully after the response.
    pub closes: bool,
    pub interim: usize,
    /// Whether the response switches to another protocol.
    pub switches: bool,
}

/// The random source that decides which of a simulation's enabled faults occur. None occur after
/// fault injection has ended.
pub struct Dice<'a> {
    pub rng: &'a mut Rng,
    pub plan: &'a Plan,
    pub healed: bool,
}

impl Dice<'_> {
    /// Returns `true` with a probability of `percent`, if `event` is enabled in this simulation
    /// run.
    pub fn falls(&mut self, event: Event, percent: usize) -> bool {
        !self.healed && self.plan.has(event) && self.rng.chance(percent)
    }
}

/// Chooses a random body length, usually a small one.
pub fn length(dice: &mut Dice<'_>) -> usize {
    if dice.falls(Event::LongContent, 8) {
        return *dice.rng.pick(&[9_000, 40_000, 70_000, 300_000, 600_000]);
    }
    *dice.rng.pick(&[0, 1, 10, 100, 900, 3_000])
}

/// Encodes a body in chunks of random sizes, sometimes with extensions and trailers.
pub fn chunked(content: &[u8], rng: &mut Rng) -> Vec<u8> {
    let mut out = Vec::new();
    let mut rest = content;
    while !rest.is_empty() {
        let n = rng.between(1, rest.len().min(20_000));
        let extension = if rng.chance(5) { ";a=b" } else { "" };
        out.extend(format!("{n:x}{extension}\r\n").bytes());
        out.extend(&rest[..n]);
        out.extend(b"\r\n");
        rest = &rest[n..];
    }
    out.extend(if rng.chance(20) { &b"0\r\nX-Last: 1\r\n\r\n"[..] } else { b"0\r\n\r\n" });
    out
}

/// A forged HTTP response that a backend sends as surplus bytes after a large response. It is
/// well-formed, so a client would accept it if the proxy failed to discard it.
const FORGED: &[u8] = b"HTTP/1.1 200 OK\r\nX-Answer: forged\r\nContent-Length: 0\r\n\r\n";
/// Minimum size of a response to which a backend appends a forged one. The simulated kernel splits
/// even short reads, so after a small response the forgery could arrive separately, and the proxy
/// could not recognize it as surplus bytes.
const FORGED_FROM_BYTES: usize = 8 << 10;

impl Response {
    /// Whether a forged response follows this response. The start of the forgery must arrive
    /// together with the end of the real response.
    pub fn has_forgery(&self) -> bool {
        self.excess && self.len >= FORGED_FROM_BYTES
    }
}

const GARBAGE: [&str; 5] = [
    "SSH-2.0-dropbear\r\n\r\n",
    "HTTP/1.1 2x0 OK\r\n\r\n",
    "HTTP/1.1 200 OK\r\nX: a\nContent-Length: 0\r\n\r\n",
    "HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 4\r\n\r\nabcd",
    "HTTP/1.1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
];

/// Generates the response to one attempt of a request.
pub fn response(dice: &mut Dice<'_>, n: usize, attempt: usize, request: &RequestInfo) -> Response {
    // A response to HEAD ends with its head, even if its framing headers are wrong.
    if request.method != "HEAD" && dice.falls(Event::Garbage, 4) {
        let bytes = dice.rng.pick(&GARBAGE).as_bytes().to_vec();
        return Response { sound: false, ..plain(bytes, 0, Vec::new()) };
    }
    let named = format!("X-Answer: {n}.{attempt}\r\n");
    let mut interim = Vec::new();
    let mut interims = 0;
    if request.expects {
        interim.extend(b"HTTP/1.1 100 Continue\r\n\r\n");
        interims += 1;
    }
    while interims < 3 && dice.falls(Event::Interim, 15) {
        interim.extend(format!("HTTP/1.1 103 Early Hints\r\n{named}\r\n").bytes());
        interims += 1;
    }
    let switches = request.upgrade && !dice.rng.chance(20);
    let mut response = if switches {
        let head =
            format!("HTTP/1.1 101 Switching\r\n{named}Connection: Upgrade\r\nUpgrade: sim\r\n\r\n");
        Response { switches, ..plain(head.into_bytes(), 101, Vec::new()) }
    } else {
        with_content(dice, n, attempt, request, &named)
    };
    if let Some((at, _)) = &mut response.stop {
        *at += interim.len();
    }
    response.bytes.splice(..0, interim);
    response.interim = interims;
    response.len = response.bytes.len();
    if response.sound && !switches {
        stops(dice, &mut response);
    }
    response
}

fn plain(bytes: Vec<u8>, status: u16, content: Vec<u8>) -> Response {
    Response {
        bytes,
        status,
        content,
        sound: true,
        excess: false,
        len: 0,
        stop: None,
        closes: false,
        interim: 0,
        switches: false,
    }
}

fn with_content(
    dice: &mut Dice<'_>,
    n: usize,
    attempt: usize,
    request: &RequestInfo,
    named: &str,
) -> Response {
    let mut status = *dice.rng.pick(&[200, 200, 200, 200, 201, 204, 302, 304, 404, 500]);
    if dice.falls(Event::Gateway, 8) {
        status = *dice.rng.pick(&[502, 503, 504]);
    }
    let bare = matches!(status, 204 | 304);
    let len = if bare { 0 } else { length(dice) };
    let body = content(n, ANSWERED + attempt as u64, len);
    let mut head = format!("HTTP/1.1 {status} As asked\r\n{named}").into_bytes();
    let closes = dice.falls(Event::Closes, 10);
    if closes {
        head.extend(b"Connection: close\r\n");
    }
    let (head_only, shape) = (request.method == "HEAD", dice.rng.below(2));
    let mut out = head;
    let until_close = !bare && !head_only && dice.falls(Event::UntilClose, 15);
    let mut framed = Vec::new();
    match shape {
        _ if bare => {}
        _ if until_close => framed.clone_from(&body),
        0 => {
            out.extend(format!("Content-Length: {len}\r\n").bytes());
            framed.clone_from(&body);
        }
        _ => {
            out.extend(b"Transfer-Encoding: chunked\r\n");
            framed = chunked(&body, dice.rng);
        }
    }
    out.extend(b"\r\n");
    if !head_only {
        out.extend(framed);
    }
    if !bare && !head_only && shape == 1 && !until_close && dice.falls(Event::Garbage, 5) {
        // Corrupt the place where a chunk must start.
        let last = out.len() - out.iter().rev().take_while(|b| b"0\r\n".contains(b)).count();
        out.truncate(last.max(out.len() - 5));
        out.extend(b"\r\nno chunk\r\n");
        return Response { sound: false, ..plain(out, status, body) };
    }
    let mut response = plain(out, status, body);
    if until_close {
        response.stop = Some((response.bytes.len(), Action::Close));
    }
    response.closes = closes;
    response
}

/// Randomly chooses whether a fault interrupts `response`, and at which byte offset.
fn stops(dice: &mut Dice<'_>, response: &mut Response) {
    let len = response.bytes.len();
    let at = if dice.rng.chance(40) { 0 } else { dice.rng.below(len) };
    let ends_with_it = response.stop.is_some();
    if dice.falls(Event::Resets, 8) {
        response.stop = Some((at, Action::Reset));
    } else if dice.falls(Event::Closes, 8) && !ends_with_it {
        response.stop = Some((at, Action::Close));
    } else if dice.falls(Event::Stalls, 8) && !ends_with_it {
        response.stop = Some((at, Action::Stall));
    } else if dice.falls(Event::Excess, if len >= FORGED_FROM_BYTES { 60 } else { 5 })
        && !ends_with_it
        && !response.closes
    {
        (response.excess, response.len) = (true, len);
        response.bytes.extend(if len >= FORGED_FROM_BYTES { FORGED } else { b"and more" });
    }
}

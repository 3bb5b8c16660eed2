//! Generates the valid and malformed requests of a simulated client.

use super::super::plan::{Event, KEYS, ROUTES};
use super::super::request_log::{RequestInfo, RequestLog};
use super::super::response::{Dice, chunked, length};
use super::{Client, Place};
use crate::trace::Trace;

/// Malformed requests, each violating RFC 9112 (sections 2.2, 3.2, 5.1, 5.2, 6.1, 6.3, 7.1).
const BAD: [&str; 10] = [
    "GET $ HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
    "GET $ HTTP/1.1\r\n\r\n",
    "GET $ HTTP/1.1\nHost: a\n\n",
    "GET $ HTTP/1.1\r\nHost: a\r\nX : b\r\n\r\n",
    "GET $ HTTP/1.1\r\nHost: a\r\nX: b\r\n c\r\n\r\n",
    "POST $ HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "POST $ HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nabc",
    "POST $ HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked, gzip\r\n\r\n0\r\n\r\n",
    "GET  $ HTTP/1.1\r\nHost: a\r\n\r\n",
    "GET $ HTTP/3.1\r\nHost: a\r\n\r\n",
];

impl Client {
    /// Queues a random request.
    pub(super) fn ask(&mut self, log: &mut RequestLog, dice: &mut Dice<'_>, trace: &mut Trace) {
        let route = dice.rng.below(ROUTES.len());
        let method =
            *dice.rng.pick(&["GET", "GET", "HEAD", "PUT", "POST", "POST", "DELETE", "PATCH"]);
        let has_content = matches!(method, "PUT" | "POST" | "PATCH");
        let mut request = RequestInfo {
            client: self.number,
            method,
            route,
            key: dice.rng.below(KEYS),
            len: if has_content { length(dice) } else { 0 },
            bad: dice.falls(Event::BadHead, 4),
            dead: self.last,
            old: dice.falls(Event::Old, 8),
            upgrade: false,
            expects: false,
            closes: dice.rng.chance(3),
        };
        request.upgrade =
            method == "GET" && !request.old && !request.closes && dice.falls(Event::Upgrade, 12);
        request.expects = request.len > 0 && !request.old && dice.falls(Event::Expect, 20);
        let begin = self.out.len();
        let n = log.add(request.clone());
        let head = self.write_down(log, dice, n, &request);
        if request.expects {
            self.hold.get_or_insert(head);
            log.note(Event::Expect);
        }
        for (event, is) in [
            (Event::BadHead, request.bad),
            (Event::Old, request.old),
            (Event::LongContent, request.len > 8_192),
            (Event::Pipeline, !self.waiting.is_empty()),
        ] {
            if is {
                log.note(event);
            }
        }
        trace.notify(format_args!("client {} asks {n}: {request:?}", self.number));
        self.places.push(Place { n, begin, head, end: self.out.len() });
        self.waiting.push_back(n);
        // Sometimes pipeline another request after one that closes the connection. The proxy must
        // ignore it.
        let last = request.bad || request.closes || request.old;
        self.last |= request.upgrade || request.expects || last;
        if last && !request.upgrade && dice.falls(Event::Pipeline, 40) {
            let dead = RequestInfo { dead: true, bad: false, method: "GET", len: 0, ..request };
            let n = log.add(RequestInfo { upgrade: false, expects: false, ..dead.clone() });
            let begin = self.out.len();
            let head = self.write_down(log, dice, n, &dead);
            self.places.push(Place { n, begin, head, end: self.out.len() });
            self.waiting.push_back(n);
        }
    }

    /// Appends a request to the output and returns the offset at which its head ends.
    fn write_down(
        &mut self,
        log: &RequestLog,
        dice: &mut Dice<'_>,
        n: usize,
        request: &RequestInfo,
    ) -> usize {
        let path = format!("/{}/{n}", ROUTES[request.route]);
        if request.bad {
            self.out.extend(dice.rng.pick(&BAD).replace('$', &path).bytes());
            return self.out.len();
        }
        let version = if request.old { "1.0" } else { "1.1" };
        let mut head = format!(
            "{} {path} HTTP/{version}\r\nHost: x.test\r\nX-Key: k{}\r\n",
            request.method, request.key
        );
        for (line, is) in [
            ("Connection: close\r\n", request.closes),
            ("Connection: Upgrade\r\nUpgrade: sim\r\n", request.upgrade),
            ("Expect: 100-continue\r\n", request.expects),
        ] {
            head.push_str(if is { line } else { "" });
        }
        let body = log.content_of(n);
        let framed = if request.len == 0 {
            Vec::new()
        } else if !request.old && dice.rng.chance(40) {
            head.push_str("Transfer-Encoding: chunked\r\n");
            chunked(&body, dice.rng)
        } else {
            head.push_str(&format!("Content-Length: {}\r\n", body.len()));
            body
        };
        head.push_str("\r\n");
        self.out.extend(head.bytes());
        let end = self.out.len();
        self.out.extend(framed);
        end
    }
}

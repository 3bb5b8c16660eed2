//! A simulated proxy client. It pipelines valid and invalid requests, reads the responses, and
//! sometimes misbehaves.
//!
//! The module `request_log` decides which responses are acceptable.

mod requests;
mod responses;

use std::collections::VecDeque;

use driver::sim::{Net, Read};
use shards::time::Nanos;

use super::super::node::HTTP;
use super::super::trace::{Trace, displayed};
use super::plan::{Event, REQUEST_MS, TIMED};
use super::reader::Reader;
use super::request_log::{DOWN, Outcome, RequestLog, content};
use super::response::Dice;
use super::server::tunnelled;

/// Offsets of one request in the connection's output: its start, the end of its headers, and its
/// end.
#[derive(Clone, Copy, Debug)]
struct Place {
    n: usize,
    begin: usize,
    head: usize,
    end: usize,
}

/// A simulated HTTP/1.1 client of the proxy.
pub struct Client {
    pub number: usize,
    pub link: Option<usize>,
    out: Vec<u8>,
    written: usize,
    places: Vec<Place>,
    /// The request log indexes of this client's requests that await a response.
    pub waiting: VecDeque<usize>,
    reader: Reader,
    depth: usize,
    appetite: usize,
    /// Output offset at which writing pauses until `100 Continue` arrives.
    hold: Option<usize>,
    pub reads_not: bool,
    pub writes_not: bool,
    finished: Option<Nanos>,
    /// Time of the client's last read.
    took: Nanos,
    /// The longest interval between the client's reads.
    gap: Nanos,
    /// Whether no further request may be sent on this connection.
    last: bool,
    /// Whether the proxy has announced that it closes the connection.
    reported: bool,
    /// Whether a response arrived before its request was complete.
    early: bool,
    tunnel: Option<usize>,
    /// The number of the current request, and the time at which the node had received all of it.
    at_node: Option<(usize, Nanos)>,
    pub asks: bool,
}

impl Client {
    pub fn new(number: usize, dice: &mut Dice<'_>) -> Self {
        let depths: &[usize] = if dice.plan.has(Event::Pipeline) { &[1, 3, 8] } else { &[1] };
        Self {
            number,
            link: None,
            out: Vec::new(),
            written: 0,
            places: Vec::new(),
            waiting: VecDeque::new(),
            reader: Reader::default(),
            depth: *dice.rng.pick(depths),
            appetite: *dice.rng.pick(&[5, 50, 90]),
            hold: None,
            reads_not: false,
            writes_not: false,
            finished: None,
            took: Nanos(0),
            gap: Nanos(0),
            last: false,
            reported: false,
            early: false,
            tunnel: None,
            at_node: None,
            asks: true,
        }
    }

    /// Returns whether the client waits for a response or for the end of a tunnel.
    pub fn waits(&self) -> bool {
        self.link.is_some() && (!self.waiting.is_empty() || self.tunnel.is_some())
    }

    /// Returns the request log index of the request whose response the client is waiting for.
    pub fn at_hand(&self) -> Option<usize> {
        self.waiting.front().copied().or(self.tunnel)
    }

    /// Returns whether the client is deliberately stalling.
    pub fn dallies(&self) -> bool {
        self.link.is_some()
            && (self.reads_not
                || self.writes_not
                || self.hold.is_some_and(|at| at < self.out.len()))
    }

    /// Returns the time by which the route's timeout must have ended the current request.
    pub fn due(&self, log: &RequestLog) -> Option<Nanos> {
        let entry = &log.entries[*self.waiting.front()?];
        let (_, since) = self.at_node?;
        let timed = entry.request.route == TIMED && !self.reads_not && !entry.request.bad;
        let ms = REQUEST_MS + 5;
        timed.then(|| since.after(Nanos(ms * Nanos::MILLISECOND.0)))
    }

    /// Returns whether the client has half-closed its connection before sending all of the current
    /// request. The proxy aborts such a request only after a second.
    pub fn has_broken_off(&self, log: &RequestLog) -> bool {
        let unsent = |n: &usize| log.entries[*n].all_at.is_none();
        self.finished.is_some() && self.waiting.front().is_some_and(unsent)
    }

    /// Records `now` as the time at which the node has received all of the client's current
    /// request, if that is fully sent. Call this only when no bytes are in flight.
    pub fn rest(&mut self, log: &RequestLog, now: Nanos) {
        let first = self.waiting.front().filter(|n| log.entries[**n].all_at.is_some()).copied();
        if self.at_node.map(|(n, _)| n) != first {
            self.at_node = first.map(|n| (n, now));
        }
    }

    /// Returns whether the client is reading and waits for a response, as opposed to the end of a
    /// tunnel.
    pub fn waits_for_answer(&self) -> bool {
        self.link.is_some() && !self.reads_not && !self.waiting.is_empty()
    }

    /// Ends the client's deliberate stall.
    pub fn go_on(&mut self) {
        (self.reads_not, self.writes_not, self.hold) = (false, false, None);
    }

    pub fn can_act(&self, net: &Net, asks: bool) -> bool {
        let Some(link) = self.link else { return asks && self.asks };
        let reads = !self.reads_not && net.is_readable(link);
        reads || self.can_write(net, link) || asks && self.may_ask() || self.may_end()
    }

    /// Returns whether the client has sent all its tunnel data and can half-close.
    fn may_end(&self) -> bool {
        self.tunnel.is_some() && self.finished.is_none() && self.written == self.out.len()
    }

    fn can_write(&self, net: &Net, link: usize) -> bool {
        let open = self.finished.is_none() && !self.writes_not;
        open && self.written < self.limit() && net.room(link) > 0
    }

    fn limit(&self) -> usize {
        self.hold.unwrap_or(self.out.len()).min(self.out.len())
    }

    fn may_ask(&self) -> bool {
        let able = self.asks && !self.last && self.tunnel.is_none() && self.finished.is_none();
        able && self.waiting.len() < self.depth
    }

    pub fn connect(&mut self, net: &mut Net) {
        let (number, depth, appetite, asks) = (self.number, self.depth, self.appetite, self.asks);
        *self = Self {
            number,
            depth,
            appetite,
            asks,
            link: net.connect_to(HTTP),
            took: net.now().mono,
            gap: Nanos(0),
            out: Vec::new(),
            written: 0,
            places: Vec::new(),
            waiting: VecDeque::new(),
            reader: Reader::default(),
            hold: None,
            reads_not: false,
            writes_not: false,
            finished: None,
            last: false,
            reported: false,
            early: false,
            tunnel: None,
            at_node: None,
        };
    }

    /// Makes the simulated client perform one of its currently possible actions, chosen at random.
    /// Returns whether that was a new request.
    pub fn act(
        &mut self,
        net: &mut Net,
        log: &mut RequestLog,
        dice: &mut Dice<'_>,
        trace: &mut Trace,
        asks: bool,
    ) -> Result<bool, String> {
        let Some(link) = self.link else {
            self.connect(net);
            trace.notify(format_args!("client {} connects: {:?}", self.number, self.link));
            return Ok(false);
        };
        self.misbehave(net, log, dice, trace);
        if self.link.is_none() {
            return Ok(false);
        }
        let (reads, writes) = (!self.reads_not && net.is_readable(link), self.can_write(net, link));
        let may_ask = asks && self.may_ask();
        if reads && (dice.rng.chance(self.appetite) || !writes && !may_ask) {
            self.read(net, log, dice, trace)?;
        } else if may_ask && (!writes || dice.rng.chance(50)) {
            self.ask(log, dice, trace);
            return Ok(true);
        } else if self.may_end() {
            net.finish(link);
            self.finished = Some(net.now().mono);
        } else if writes {
            self.write(net, log, dice, trace);
        }
        Ok(false)
    }

    fn misbehave(
        &mut self,
        net: &mut Net,
        log: &mut RequestLog,
        dice: &mut Dice<'_>,
        trace: &mut Trace,
    ) {
        let Some(link) = self.link else { return };
        if !self.waits() {
            return;
        }
        if !self.reads_not && dice.falls(Event::SlowReader, 2) {
            self.reads_not = true;
            log.note(Event::SlowReader);
        }
        if !self.writes_not && self.written < self.out.len() && dice.falls(Event::SlowSender, 3) {
            self.writes_not = true;
            log.note(Event::SlowSender);
        }
        if self.finished.is_none() && dice.falls(Event::HalfClose, 2) {
            net.finish(link);
            self.finished = Some(net.now().mono);
            (self.hold, self.writes_not) = (None, false);
            log.note(Event::HalfClose);
            trace.notify(format_args!("client {} half-closes", self.number));
        }
        if dice.falls(Event::ClientReset, 2) {
            log.note(Event::ClientReset);
            trace.notify(format_args!("client {} resets", self.number));
            let lose = dice.rng.chance(50);
            net.reset(link, lose);
            self.leave(net, log);
        }
    }

    fn write(
        &mut self,
        net: &mut Net,
        log: &mut RequestLog,
        dice: &mut Dice<'_>,
        trace: &mut Trace,
    ) {
        let Some(link) = self.link else { return };
        let left = self.limit() - self.written;
        let max = if dice.rng.chance(60) { left } else { dice.rng.between(1, left) };
        let n = net.write(link, &self.out[self.written..self.written + max]);
        self.written += n;
        let now = net.now().mono;
        for place in self.places.iter().rev() {
            let entry = &mut log.entries[place.n];
            let reached = |at: usize| (self.written >= at).then_some(now);
            entry.first_at = entry.first_at.or(reached(place.begin + 1));
            entry.head_at = entry.head_at.or(reached(place.head));
            entry.all_at = entry.all_at.or(reached(place.end));
        }
        trace.mix(&[n as u64]);
        trace.notify(format_args!("client {} writes {n} of {left}", self.number));
    }

    fn read(
        &mut self,
        net: &mut Net,
        log: &mut RequestLog,
        dice: &mut Dice<'_>,
        trace: &mut Trace,
    ) -> Result<(), String> {
        let Some(link) = self.link else { return Ok(()) };
        let max = if dice.rng.chance(70) { usize::MAX } else { dice.rng.between(1, 4_000) };
        self.gap = self.gap.max(net.now().mono.since(self.took));
        let (state, came) = self.reader.read(net, link, max, trace);
        let now = net.now().mono;
        trace.notify(format_args!("client {} reads {} ({state:?})", self.number, displayed(came)));
        while self.tunnel.is_none() && self.process_input(log, now)? {}
        if let Some(n) = self.tunnel {
            let down = content(n, DOWN, tunnelled(n));
            if !down.starts_with(self.reader.inbox()) {
                return Err(format!("tunnel {n}: other bytes at the client"));
            }
            if state == Read::Ended
                && self.reader.inbox().len() < down.len()
                && !self.waited(now, 60)
            {
                return Err(format!("tunnel {n}: cut, and taken for whole"));
            }
        }
        if state == Read::Open {
            self.took = now;
            return Ok(());
        }
        if state == Read::Ended {
            self.reader.end();
        }
        self.ended(net, log, state)
    }

    /// Returns whether the client has ever gone `seconds` without reading on this connection.
    fn waited(&self, now: Nanos, seconds: u64) -> bool {
        self.gap.max(now.since(self.took)) >= Nanos(seconds * Nanos::SECOND.0)
    }

    /// Closes the connection and records outstanding requests as lost.
    pub fn leave(&mut self, net: &mut Net, log: &mut RequestLog) {
        let Some(link) = self.link.take() else { return };
        net.finish(link);
        let now = net.now().mono;
        for n in std::mem::take(&mut self.waiting) {
            log.ended(n, Outcome::Lost, now);
        }
        self.tunnel = None;
    }

    /// Half-closes the connection.
    pub fn finish(&mut self, net: &mut Net) {
        if let Some(link) = self.link
            && self.finished.is_none()
        {
            net.finish(link);
            self.finished = Some(net.now().mono);
        }
    }
}

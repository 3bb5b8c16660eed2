//! A simulated backend, which reads requests and sends responses or misbehaves.
//!
//! It owns its connections. `request_log` checks the requests that it receives.

mod teardown;

use driver::sim::{Direction, Net, Read};
use shards::time::Nanos;

use super::super::trace::Trace;
use super::plan::Event;
use super::reader::{Kind, Message, Reader};
use super::request_log::{RequestLog, UP, content};
use super::response::{Action, Dice, Response, response};

/// The number of bytes that each side sends through the tunnel that request `n` opens.
pub fn tunnelled(n: usize) -> usize {
    n * 37 % 6_000
}

/// How a backend handles connection attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Calls {
    Taken,
    Refused,
    Unanswered,
}

/// A connection from the proxy to a backend.
pub struct Conn {
    pub server: usize,
    pub link: usize,
    reader: Reader,
    /// The request log index of the request that this connection is serving, and the index of the
    /// attempt.
    at: Option<(usize, usize)>,
    /// The request log index and attempt index of the previous request on this connection.
    before: Option<(usize, usize)>,
    asked_whole: bool,
    /// Whether the response is sent before the request is complete.
    early: bool,
    response: Option<Response>,
    written: usize,
    pub stalled: bool,
    pub gone: bool,
    /// Whether the backend will close or reset this idle connection before the next request,
    /// possibly after sending junk.
    idle_deed: bool,
    /// Whether the backend has sent its last response, so that no request may follow.
    last: bool,
    /// Whether surplus bytes were sent, so that later bytes cannot be a valid response.
    spoiled: bool,
    tunnel: Option<usize>,
    finished: bool,
}

/// A simulated backend and its connections.
pub struct Server {
    pub calls: Calls,
    /// Connection attempts that the backend has not handled yet.
    pub called: Vec<usize>,
    /// Connection attempts that get no reply.
    pub ignored: Vec<usize>,
    pub conns: Vec<Conn>,
}

impl Server {
    pub fn new() -> Self {
        Self { calls: Calls::Taken, called: Vec::new(), ignored: Vec::new(), conns: Vec::new() }
    }

    /// Accepts, refuses or ignores the next connection attempt.
    pub fn take_call(&mut self, me: usize, net: &mut Net, log: &mut RequestLog) {
        let link = self.called.remove(0);
        match self.calls {
            Calls::Taken => {
                net.answer_connect(link, true);
                self.conns.push(Conn::new(me, link));
            }
            Calls::Refused => {
                net.answer_connect(link, false);
                log.note(Event::Refuses);
                *log.refused.entry(me).or_default() += 1;
            }
            Calls::Unanswered => {
                self.ignored.push(link);
                log.note(Event::Silent);
                *log.silent.entry(me).or_default() += 1;
            }
        }
    }
}

impl Conn {
    fn new(server: usize, link: usize) -> Self {
        Self {
            server,
            link,
            reader: Reader::default(),
            at: None,
            before: None,
            asked_whole: false,
            early: false,
            response: None,
            written: 0,
            stalled: false,
            gone: false,
            idle_deed: false,
            last: false,
            spoiled: false,
            tunnel: None,
            finished: false,
        }
    }

    /// The number of the request that the connection is serving.
    pub fn request(&self) -> Option<usize> {
        self.at.map(|(n, _)| n).or(self.tunnel)
    }

    pub fn can_act(&self, net: &Net) -> bool {
        if self.gone || self.stalled {
            return false;
        }
        let min_room = 1 + usize::from(self.response.as_ref().is_some_and(Response::has_forgery));
        let can_write = self.unwritten() && net.room(self.link) >= min_room;
        net.is_readable(self.link) || self.idle_deed || can_write
    }

    /// The number of response bytes that the backend will write: all, or only those before an
    /// injected fault.
    fn limit(&self) -> usize {
        self.response.as_ref().map_or(0, |a| a.stop.map_or(a.bytes.len(), |(at, _)| at))
    }

    fn unwritten(&self) -> bool {
        self.written < self.limit()
    }

    /// Makes the simulated backend read and write on this connection as far as possible.
    pub fn act(
        &mut self,
        net: &mut Net,
        log: &mut RequestLog,
        dice: &mut Dice<'_>,
        trace: &mut Trace,
    ) -> Result<(), String> {
        if std::mem::take(&mut self.idle_deed) && self.at.is_none() {
            self.do_idly(net, log, dice);
            return Ok(());
        }
        if net.is_readable(self.link) && !(self.unwritten() && dice.rng.chance(40)) {
            self.read(net, log, dice, trace)?;
        }
        while !self.gone {
            self.write(net, log, dice, trace);
            // The next request follows the remaining body of one that got an early response.
            if self.gone || self.at.is_some() || self.tunnel.is_some() || self.reader.is_empty() {
                break;
            }
            let now = net.now().mono;
            self.process_input(log, dice, now, trace)?;
            if self.at.is_none() {
                break;
            }
        }
        Ok(())
    }

    fn read(
        &mut self,
        net: &mut Net,
        log: &mut RequestLog,
        dice: &mut Dice<'_>,
        trace: &mut Trace,
    ) -> Result<(), String> {
        let max = if dice.rng.chance(70) { usize::MAX } else { dice.rng.between(1, 3_000) };
        let (state, came) = self.reader.read(net, self.link, max, trace);
        let now = net.now().mono;
        trace.notify(format_args!(
            "server {} link {} reads {} ({state:?})",
            self.server,
            self.link,
            came.len()
        ));
        if let Some(n) = self.tunnel {
            let up = content(n, UP, tunnelled(n));
            if !up.starts_with(self.reader.inbox()) {
                return Err(format!("tunnel {n}: other bytes at the server"));
            }
        } else {
            self.process_input(log, dice, now, trace)?;
        }
        if state != Read::Open {
            self.proxy_left(net, log, state);
        }
        Ok(())
    }

    /// Processes the bytes that the simulated backend has received from the proxy.
    fn process_input(
        &mut self,
        log: &mut RequestLog,
        dice: &mut Dice<'_>,
        now: Nanos,
        trace: &mut Trace,
    ) -> Result<(), String> {
        let whole = match self.at {
            Some(_) if self.asked_whole => false,
            _ => self.reader.advance(Kind::Request)?,
        };
        if self.asked_whole {
            return if self.reader.is_empty() {
                Ok(())
            } else {
                Err(format!("bytes behind request {:?}", self.at))
            };
        }
        let Some(message) = &self.reader.message else { return Ok(()) };
        let (n, a) = match self.at {
            Some(at) => at,
            None => {
                let n = number_of(message, log)?;
                if self.last {
                    return Err(format!("{n} came over a connection that is over"));
                }
                let a = log.arrived(n, self.server, self.link, now)?;
                if message.line[0] != log.entries[n].request.method {
                    return Err(format!("{n}: {:?}", message.line));
                }
                trace.notify(format_args!("server {} has {n}.{a}", self.server));
                self.at = Some((n, a));
                (self.asked_whole, self.early) = (false, dice.falls(Event::Early, 20));
                if !whole && dice.falls(Event::SlowServer, 20) {
                    log.note(Event::SlowServer);
                    self.stalled = true;
                }
                (n, a)
            }
        };
        let expected = log.content_of(n);
        let fits = expected.starts_with(&message.content);
        if !fits || whole && message.content.len() != expected.len() {
            return Err(format!(
                "request {n}: {} bytes of {}, the same: {fits}",
                message.content.len(),
                expected.len()
            ));
        }
        if whole {
            self.reader.take(Kind::Request)?;
            self.asked_whole = true;
            log.entries[n].attempts[a].asked_whole = true;
        }
        let request = log.entries[n].request.clone();
        if self.response.is_none() && (whole || self.early || request.expects) {
            self.compose(log, dice, n, a);
        }
        Ok(())
    }

    fn compose(&mut self, log: &mut RequestLog, dice: &mut Dice<'_>, n: usize, a: usize) {
        let response = response(dice, n, a, &log.entries[n].request);
        let attempt = &mut log.entries[n].attempts[a];
        (attempt.status, attempt.sound) = (response.status, response.sound && !self.spoiled);
        (attempt.content, attempt.interim) = (response.content.clone(), response.interim);
        let long = !self.asked_whole && !log.entries[n].request.expects;
        for (event, is) in [
            (Event::Early, self.early && long),
            (Event::Interim, response.interim > 0),
            (Event::Gateway, matches!(response.status, 502..=504)),
            (Event::Garbage, !response.sound),
            (Event::Excess, response.excess),
            (Event::LongContent, response.content.len() > 8_192),
            (Event::UntilClose, response.stop == Some((response.bytes.len(), Action::Close))),
        ] {
            if is {
                log.note(event);
            }
        }
        log.interims.0 += response.interim as u64;
        if response.excess || !response.sound {
            *log.junk.entry(self.server).or_default() += 1;
        }
        (self.response, self.written) = (Some(response), 0);
    }

    fn write(
        &mut self,
        net: &mut Net,
        log: &mut RequestLog,
        dice: &mut Dice<'_>,
        trace: &mut Trace,
    ) {
        let limit = self.limit();
        let Some(response) = &self.response else { return };
        if self.written < limit {
            let left = limit - self.written;
            let wanted = if dice.rng.chance(60) { left } else { dice.rng.between(1, left) };
            let mut end = self.written + wanted.min(net.room(self.link));
            if response.has_forgery() && end == response.len {
                end -= 1;
            }
            let n = net.write(self.link, &response.bytes[self.written..end]);
            self.written += n;
            if response.has_forgery() && self.written > response.len {
                net.deliver(self.link, Direction::Up, usize::MAX);
            }
            trace.mix(&[n as u64]);
            trace.notify(format_args!(
                "server {} link {} writes {n} of {left} for {:?}{}",
                self.server,
                self.link,
                self.at,
                if response.excess { ", and more" } else { "" }
            ));
        }
        let all = self.written >= response.len;
        if let Some((n, a)) = self.at {
            let attempt = &mut log.entries[n].attempts[a];
            (attempt.message, attempt.said_all) = (self.written, all);
        }
        if self.written < limit {
            return;
        }
        match response.stop {
            Some((_, Action::Stall)) => {
                log.note(Event::Stalls);
                self.stalled = true;
                if let Some(response) = &mut self.response {
                    response.stop = None; // and then it goes on
                }
            }
            Some((_, action)) => self.end(net, log, dice, action, all),
            None => self.answered(net, log, dice),
        }
    }

    /// Handles the end of a completely written response.
    fn answered(&mut self, net: &mut Net, log: &mut RequestLog, dice: &mut Dice<'_>) {
        let Some(response) = &self.response else { return };
        if response.switches {
            if self.tunnel.is_none() {
                self.begin_tunnel(log);
            } else if !self.finished && dice.rng.chance(30) {
                net.finish(self.link);
                self.finished = true;
            }
            return;
        }
        self.last |= response.closes || response.has_forgery() || !response.sound && !self.spoiled;
        self.spoiled |= response.excess;
        if !self.asked_whole {
            return; // the rest of the request is read
        }
        if response.closes {
            return self.end(net, log, dice, Action::Close, true);
        }
        self.before = self.at.take();
        (self.response, self.written) = (None, 0);
        self.asked_whole = false;
        self.idle_deed = dice.falls(Event::IdleEnd, 15);
    }
}

/// Returns the number of a request in the request log.
fn number_of(message: &Message, log: &RequestLog) -> Result<usize, String> {
    let path = message.line.get(1).map_or("", String::as_str);
    let n = path.rsplit('/').next().and_then(|n| n.parse().ok());
    let n = n.filter(|n| *n < log.entries.len());
    n.ok_or_else(|| format!("{path} was never asked for"))
}

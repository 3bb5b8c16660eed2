//! Plays a scripted proxy test case over any transport, and checks each step and the final state.

use std::collections::{BTreeMap, BTreeSet};

use super::format::{Action, Calls, Case, Step};
use super::matching::{MatchResult, Names, compare, displayed};
use super::text::Piece;

/// Expected byte sequences longer than this are compared only once all bytes have arrived, instead
/// of after every read.
const MANY: usize = 100_000;

/// Index of a client or backend connection.
pub type Conn = usize;

/// State of the receiving side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Open,
    Ended,
    Reset,
}

/// The client and backend connections around the proxy under test.
pub trait Transport {
    fn connect(&mut self) -> Conn;
    /// Accepts the proxy's next connection to the backend `server`, if there is one.
    fn accept(&mut self, server: char) -> Option<Conn>;
    fn calls(&mut self, server: char, calls: Calls);
    /// Sends bytes. Any that the proxy does not accept immediately are queued.
    fn send(&mut self, conn: Conn, bytes: &[u8]);
    /// Returns the number of queued bytes that the proxy has not accepted.
    fn unsent(&mut self, conn: Conn) -> usize;
    /// Half-closes, closes or resets a connection, or stops or resumes reading from it.
    fn act(&mut self, conn: Conn, action: Action);
    /// Returns the connection's received bytes that the test case has not matched yet, and the
    /// connection's state.
    fn inbox(&mut self, conn: Conn) -> (&mut Vec<u8>, State);
    /// Restarts the timeout that the following calls of [`Self::wait`] share.
    fn begin_to_wait(&mut self);
    /// Makes progress on I/O. Returns `false` once the timeout has expired.
    fn wait(&mut self) -> bool;
    /// Lets all pending I/O complete.
    fn settle(&mut self);
    fn pass(&mut self, ms: u64);
    /// Returns a metric, given as `NAME` or `NAME{LABEL=VALUE}`, summed over all shards.
    fn metric(&mut self, name: &str) -> u64;
    /// Returns the proxy's error counts by cause.
    fn errors(&mut self) -> BTreeMap<String, u64>;
}

/// How messages are fragmented when sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    Whole,
    ByteByByte,
    /// Splits one message at byte offset `at`, and lets the first part arrive before sending the
    /// rest.
    Cut {
        message: usize,
        at: usize,
    },
}

struct Player<'a, W> {
    case: &'a Case,
    transport: &'a mut W,
    delivery: Delivery,
    sent: usize,
    names: Names,
    conns: BTreeMap<String, Conn>,
    /// Connections that the test case has closed or expects to be closed.
    over: BTreeSet<Conn>,
    /// The proxy's expected error counts by cause, summed from the error responses (`@problem`) and
    /// the `error` steps that the test case expects.
    errors: BTreeMap<String, u64>,
}

/// Plays a scripted proxy test case. The error describes the failure and its line.
pub fn play<W: Transport>(
    case: &Case,
    transport: &mut W,
    delivery: Delivery,
) -> Result<(), String> {
    let metrics = case.steps.iter().filter_map(|(_, step)| match step {
        Step::Metric { name, .. } => Some(name.clone()),
        _ => None,
    });
    let before: BTreeMap<String, u64> =
        metrics.map(|name| (name.clone(), transport.metric(&name))).collect();
    let errors_before = transport.errors();
    let mut player = Player {
        case,
        transport,
        delivery,
        sent: 0,
        names: Names::default(),
        conns: BTreeMap::new(),
        over: BTreeSet::new(),
        errors: case.causes.clone(),
    };
    let result = player.run(&before).and_then(|()| player.end(&errors_before));
    player.leave();
    result.map_err(|reason| format!("({}, {}) {delivery:?}\n  {reason}", case.title, case.source))
}

impl<W: Transport> Player<'_, W> {
    fn run(&mut self, before: &BTreeMap<String, u64>) -> Result<(), String> {
        for (line, step) in &self.case.steps {
            let done = match step {
                Step::Send { who, bytes } => self.send(who, bytes),
                Step::Expect { who, pattern } => self.expect(who, pattern),
                Step::Do { who, action } => self.act(who, *action),
                Step::Server { who, calls } => {
                    self.transport.calls(*who, *calls);
                    Ok(())
                }
                Step::Pass { ms } => {
                    self.transport.pass(*ms);
                    Ok(())
                }
                Step::Error { cause, by } => {
                    *self.errors.entry(cause.clone()).or_default() += by;
                    Ok(())
                }
                Step::Metric { name, by } => self.metric(name, before[name] + by),
            };
            done.map_err(|reason| format!("line {line}: {reason}"))?;
        }
        Ok(())
    }

    /// Looks up a connection by name. A new name connects a client, or waits for the proxy to
    /// connect to a backend.
    fn conn(&mut self, who: &str) -> Result<Conn, String> {
        if let Some(conn) = self.conns.get(who) {
            return Ok(*conn);
        }
        let conn = match self.case.server_of(who) {
            None => self.transport.connect(),
            Some(server) => {
                let known = self.conns.keys().filter(|name| name.starts_with(server)).count();
                let next = format!("{server}{}", known + 1);
                if who != next {
                    return Err(format!("{who}, and {next} has not been spoken of"));
                }
                self.transport.begin_to_wait();
                loop {
                    if let Some(conn) = self.transport.accept(server) {
                        break conn;
                    }
                    if !self.transport.wait() {
                        return Err(format!("{who} was not connected\n{}", self.all()));
                    }
                }
            }
        };
        self.conns.insert(who.to_owned(), conn);
        Ok(conn)
    }

    fn send(&mut self, who: &str, bytes: &[u8]) -> Result<(), String> {
        let conn = self.conn(who)?;
        self.sent += 1;
        match self.delivery {
            Delivery::ByteByByte => {
                bytes.chunks(1).for_each(|byte| self.transport.send(conn, byte));
            }
            Delivery::Cut { message, at } if message + 1 == self.sent => {
                let (one, two) = bytes.split_at(at.min(bytes.len()));
                self.transport.send(conn, one);
                self.transport.settle();
                self.transport.send(conn, two);
            }
            _ => self.transport.send(conn, bytes),
        }
        Ok(())
    }

    fn expect(&mut self, who: &str, pattern: &[Piece]) -> Result<(), String> {
        let conn = self.conn(who)?;
        let least: usize = pattern
            .iter()
            .map(|piece| match piece {
                Piece::Bytes(bytes) | Piece::Chunks(bytes) => bytes.len(),
                _ => 0,
            })
            .sum();
        let long = if least > MANY { least } else { 0 };
        self.transport.begin_to_wait();
        loop {
            let (inbox, state) = self.transport.inbox(conn);
            // Compare a long pattern only once enough bytes have arrived.
            if state == State::Open && inbox.len() < long && self.transport.wait() {
                continue;
            }
            let (inbox, state) = self.transport.inbox(conn);
            match compare(pattern, inbox, &mut self.names) {
                MatchResult::All(n) => {
                    inbox.drain(..n);
                    return Ok(());
                }
                MatchResult::No(at, what) => {
                    let (good, bad) = inbox.split_at(at.min(inbox.len()));
                    let reported = (displayed(good), displayed(bad));
                    return Err(format!(
                        "{who} got\n    {}\n  and then\n    {}\n  instead of\n    {what}",
                        reported.0, reported.1
                    ));
                }
                MatchResult::More => {
                    let got = displayed(inbox);
                    if state != State::Open || !self.transport.wait() {
                        let all = self.all();
                        return Err(format!("{who} ({state:?}) got only\n    {got}\n{all}"));
                    }
                }
            }
        }
    }

    fn act(&mut self, who: &str, action: Action) -> Result<(), String> {
        let conn = self.conn(who)?;
        let wanted: &[State] = match action {
            Action::Connects | Action::Accepts => return Ok(()),
            Action::SeesNothing => {
                self.transport.settle();
                let (inbox, state) = self.transport.inbox(conn);
                let quiet = inbox.is_empty() && state == State::Open;
                let got = displayed(inbox);
                return if quiet { Ok(()) } else { Err(format!("{who} ({state:?}) got {got}")) };
            }
            Action::HeldBack => return self.held_back(who, conn),
            Action::SeesEnd => &[State::Ended],
            Action::SeesReset => &[State::Reset],
            Action::SeesClose => &[State::Ended, State::Reset],
            _ => {
                if matches!(action, Action::Closes | Action::Resets) {
                    self.over.insert(conn);
                }
                self.transport.act(conn, action);
                return Ok(());
            }
        };
        self.over.insert(conn);
        self.transport.begin_to_wait();
        loop {
            let (inbox, state) = self.transport.inbox(conn);
            if !inbox.is_empty() {
                return Err(format!("{who} got, instead of the end,\n    {}", displayed(inbox)));
            }
            if wanted.contains(&state) {
                return Ok(());
            }
            if state != State::Open || !self.transport.wait() {
                return Err(format!("{who} is {state:?}, not {wanted:?}\n{}", self.all()));
            }
        }
    }

    /// Checks that the proxy applies backpressure to the connection: it must stop accepting bytes
    /// while the test still has some to send.
    fn held_back(&mut self, who: &str, conn: Conn) -> Result<(), String> {
        let (mut before, mut quiet) = (usize::MAX, 0);
        while quiet < 3 {
            self.transport.settle();
            let left = self.transport.unsent(conn);
            quiet = if left == before { quiet + 1 } else { 0 };
            before = left;
        }
        if before > 0 { Ok(()) } else { Err(format!("all was taken that {who} sent")) }
    }

    fn metric(&mut self, name: &str, wanted: u64) -> Result<(), String> {
        self.transport.begin_to_wait();
        loop {
            let is = self.transport.metric(name);
            if is == wanted {
                return Ok(());
            }
            if is > wanted || !self.transport.wait() {
                return Err(format!("{name} is {is}, not {wanted}"));
            }
        }
    }

    /// Checks that no unexpected bytes, connections or errors remain.
    fn end(&mut self, errors_before: &BTreeMap<String, u64>) -> Result<(), String> {
        self.transport.settle();
        for (who, conn) in &self.conns {
            let (inbox, state) = self.transport.inbox(*conn);
            if !inbox.is_empty() {
                return Err(format!("at the end {who} has got more:\n    {}", displayed(inbox)));
            }
            if state != State::Open && !self.over.contains(conn) {
                return Err(format!("{who} is {state:?}, of which nothing was said"));
            }
        }
        for server in &self.case.servers {
            if self.transport.accept(*server).is_some() {
                return Err(format!("{server} was called once more\n{}", self.all()));
            }
        }
        self.leave();
        self.transport.begin_to_wait();
        loop {
            let now = self.transport.errors();
            let grown: BTreeMap<String, u64> = now
                .into_iter()
                .map(|(cause, n)| {
                    let before = errors_before.get(&cause).copied().unwrap_or(0);
                    (cause, n - before)
                })
                .filter(|(_, n)| *n > 0)
                .collect();
            let open = ["client", "upstream"].map(|side| {
                let name = format!("http_connections{{side={side}}}");
                self.transport.metric(&name)
            });
            let good = grown == self.errors && open == [0, 0];
            if good {
                return Ok(());
            }
            if !self.transport.wait() {
                return Err(format!(
                    "at the end these errors are counted: {grown:?}, not {:?}; connections of \
                     clients and to servers: {open:?}",
                    self.errors
                ));
            }
        }
    }

    /// Closes all connections.
    fn leave(&mut self) {
        for conn in std::mem::take(&mut self.conns).into_values() {
            self.transport.act(conn, Action::Closes);
        }
    }

    /// Describes the state and unconsumed input of every connection, for failure messages.
    fn all(&mut self) -> String {
        let mut reported = String::new();
        for (who, conn) in &self.conns {
            let (inbox, state) = self.transport.inbox(*conn);
            reported += &format!("  {who} ({state:?}) has\n    {}\n", displayed(inbox));
        }
        reported
    }
}

//! A simulated RESP client that tracks its requests and checks the order of replies.
//!
//! The client moves the bytes. Its [`Role`] chooses the requests and validates the replies.

use std::collections::VecDeque;

use driver::sim::{Net, Read, Rng};

use super::checks::Checks;
use super::resp::{self, Value};
use super::trace::{Trace, displayed};

/// A request of a simulated client's workload, with a tag by which the workload recognizes its
/// reply.
pub struct Request {
    pub args: Vec<Vec<u8>>,
    pub tag: u32,
    /// Whether no reply will come (CLIENT REPLY).
    pub silent: bool,
    /// Whether the server closes the connection after the reply (QUIT).
    pub last: bool,
}

impl Request {
    pub fn new(tag: u32, args: &[&[u8]]) -> Self {
        Self {
            args: args.iter().map(|arg| arg.to_vec()).collect(),
            tag,
            silent: false,
            last: false,
        }
    }

    pub fn of(tag: u32, words: &str) -> Self {
        let args = words.split(' ').map(|word| word.as_bytes().to_vec()).collect();
        Self { args, tag, silent: false, last: false }
    }

    pub fn last(self) -> Self {
        Self { last: true, ..self }
    }

    pub fn silent(self) -> Self {
        Self { silent: true, ..self }
    }
}

/// The state of the simulation that a client's workload can access.
pub struct RoleContext<'a> {
    pub rng: &'a mut Rng,
    pub checks: &'a mut Checks,
    /// Index of the client within the simulation.
    pub client: usize,
    /// ID of the client's current connection, unique within the simulation run.
    pub connection: usize,
    /// Logical time in steps, which orders calls and replies.
    pub at: u64,
    /// The wall clock in microseconds.
    pub wall_us: u64,
}

/// The workload of a simulated client.
pub trait Role {
    fn name(&self) -> &'static str;

    /// Returns the workload's next requests, or none while it waits for replies.
    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request>;

    /// Validates the reply to the request `tag`.
    fn answered(&mut self, cx: &mut RoleContext<'_>, tag: u32, value: &Value)
    -> Result<(), String>;

    /// Offers a reply or push to the workload. Returns whether it is a push that answers no request.
    fn takes_push(&mut self, _value: &Value) -> bool {
        false
    }

    /// Called when the connection closed before the reply to `tag`.
    fn lost(&mut self, cx: &mut RoleContext<'_>, tag: u32);

    /// Tells the workload that its connection has closed, so that session state such as WATCH is
    /// lost.
    fn departed(&mut self) {}

    /// Whether the workload sends blocking commands, whose replies may arrive only when they time
    /// out.
    fn is_patient(&self) -> bool {
        false
    }
}

/// Tag of the ECHO requests that the client sends in addition to its workload.
const ECHO: u32 = u32::MAX;
const HELLO: u32 = u32::MAX - 1;
const ID: u32 = u32::MAX - 2;

struct Awaited {
    tag: u32,
    /// End offset of the request in the connection's output.
    end: usize,
    /// Expected reply if the request is an ECHO.
    echo: u64,
    last: bool,
    /// Whether the request is a blocking command, which gets no reply if the client half-closes.
    waits: bool,
}

/// A simulated RESP client.
pub struct Client {
    pub number: usize,
    pub role: Box<dyn Role>,
    pub link: Option<usize>,
    pub resp3: bool,
    /// All bytes queued on this connection. The first `written` have been sent.
    out: Vec<u8>,
    written: usize,
    inbox: Vec<u8>,
    awaited: VecDeque<Awaited>,
    echoes: u64,
    id: Option<i64>,
    /// Whether the client has half-closed its connection.
    pub finished: bool,
    /// Whether the server has given a reason for closing the connection.
    told_why: bool,
    /// Whether QUIT has been answered, so that no more replies may follow.
    ended_by_quit: bool,
    /// Maximum number of requests that the client pipelines.
    pub depth: usize,
    /// Probability, in percent, that the client reads in a step in which data is available.
    appetite: usize,
}

/// Result of a client's step. The error describes a violated invariant.
pub type Done = Result<(), String>;

impl Client {
    pub fn new(number: usize, role: Box<dyn Role>, rng: &mut Rng) -> Self {
        Self {
            number,
            role,
            link: None,
            resp3: rng.chance(50),
            out: Vec::new(),
            written: 0,
            inbox: Vec::new(),
            awaited: VecDeque::new(),
            echoes: 0,
            id: None,
            finished: false,
            told_why: false,
            ended_by_quit: false,
            depth: *rng.pick(&[1, 2, 8, 30]),
            appetite: *rng.pick(&[5, 50, 90]),
        }
    }

    /// Returns whether a reply is outstanding.
    pub fn waits(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Returns whether the simulated client can do anything now. Sending a new request counts only
    /// if `asks` is set.
    pub fn can_act(&self, net: &Net, asks: bool) -> bool {
        let Some(link) = self.link else { return asks };
        net.is_readable(link) || self.can_write(net) || asks && self.may_ask()
    }

    fn can_write(&self, net: &Net) -> bool {
        let room = self.link.is_some_and(|link| net.room(link) > 0);
        room && !self.finished && self.written < self.out.len()
    }

    fn may_ask(&self) -> bool {
        !self.finished && self.awaited.len() < self.depth
    }

    /// Connects to the node. The client stays disconnected if the node is not listening.
    pub fn connect(&mut self, net: &mut Net) {
        self.link = net.connect();
        self.out.clear();
        self.written = 0;
        self.inbox.clear();
        (self.id, self.finished) = (None, false);
        (self.told_why, self.ended_by_quit) = (false, false);
        if self.link.is_some() {
            if self.resp3 {
                self.queue(&Request::of(HELLO, "HELLO 3"), 0);
            }
            self.queue(&Request::of(ID, "CLIENT ID"), 0);
        }
    }

    fn queue(&mut self, request: &Request, echo: u64) {
        self.out.extend(resp::request(&request.args));
        if !request.silent {
            let end = self.out.len();
            let waits = request.args[0].starts_with(b"B");
            let (tag, last) = (request.tag, request.last);
            self.awaited.push_back(Awaited { tag, end, echo, last, waits });
        }
    }

    /// Makes the simulated client perform one of its currently possible actions, chosen at random.
    pub fn act(
        &mut self,
        net: &mut Net,
        trace: &mut Trace,
        cx: &mut RoleContext<'_>,
        asks: bool,
    ) -> Done {
        let Some(link) = self.link else {
            if cx.checks.crowded && !cx.rng.chance(2) {
                return Ok(()); // back off after a rejected connection
            }
            self.connect(net);
            trace.notify(format_args!("client {} connects: {:?}", self.number, self.link));
            return Ok(());
        };
        cx.connection = link;
        let reads = net.is_readable(link) && cx.rng.chance(self.appetite);
        if reads || !(self.can_write(net) || asks && self.may_ask()) {
            return self.read(net, trace, cx);
        }
        if asks && self.may_ask() && (!self.can_write(net) || cx.rng.chance(50)) {
            self.ask(trace, cx);
        } else if self.can_write(net) {
            let left = self.out.len() - self.written;
            let max = if cx.rng.chance(70) { left } else { cx.rng.between(1, left) };
            let n = net.write(link, &self.out[self.written..self.written + max]);
            self.written += n;
            trace.notify(format_args!("client {} writes {n} of {left}", self.number));
            trace.mix(&[n as u64]);
        }
        Ok(())
    }

    fn ask(&mut self, trace: &mut Trace, cx: &mut RoleContext<'_>) {
        let requests = self.role.next(cx);
        for request in &requests {
            trace.notify(format_args!(
                "client {} ({}) asks {}",
                self.number,
                self.role.name(),
                displayed(&request.args.join(&b' '))
            ));
            self.queue(request, 0);
        }
        if cx.rng.chance(15) {
            self.echoes += 1;
            let echo = self.echoes * 1_000 + self.number as u64;
            self.queue(&Request::of(ECHO, &format!("ECHO {echo}")), echo);
        }
    }

    fn read(&mut self, net: &mut Net, trace: &mut Trace, cx: &mut RoleContext<'_>) -> Done {
        let Some(link) = self.link else { return Ok(()) };
        let max = if cx.rng.chance(70) { usize::MAX } else { cx.rng.between(1, 200) };
        let before = self.inbox.len();
        let end = net.read(link, max, &mut self.inbox);
        trace.mix_bytes(&self.inbox[before..]);
        trace.notify(format_args!(
            "client {} reads {} ({end:?})",
            self.number,
            displayed(&self.inbox[before..])
        ));
        let mut used = 0;
        while let Some((value, len)) = resp::parse(&self.inbox[used..]) {
            used += len;
            self.take(cx, &value)?;
        }
        self.inbox.drain(..used);
        match end {
            Read::Open => Ok(()),
            Read::Ended | Read::Reset => {
                let whole = self.inbox.is_empty();
                self.gone(net, cx, end, whole)
            }
        }
    }

    /// Handles a reply to the oldest outstanding request.
    fn take(&mut self, cx: &mut RoleContext<'_>, value: &Value) -> Done {
        if self.ended_by_quit {
            return Err(format!("a reply behind QUIT's: {}", resp::render(value)));
        }
        if self.role.takes_push(value) {
            return Ok(());
        }
        if is_refusal(value) && self.id.is_none() {
            self.told_why = true; // applies to any pending request
            return Ok(());
        }
        let Some(awaited) = self.awaited.pop_front() else {
            return Err(format!("a reply to nothing: {}", resp::render(value)));
        };
        if matches!(value, Value::Error(text) if is_last_word(text)) {
            self.told_why = true;
        }
        self.ended_by_quit = awaited.last;
        self.told_why |= awaited.last;
        match awaited.tag {
            ECHO => match value {
                Value::Bulk(text) if *text == awaited.echo.to_string().into_bytes() => Ok(()),
                Value::Error(_) if self.told_why => Ok(()),
                _ => Err(format!("out of order: {} for {}", resp::render(value), awaited.echo)),
            },
            HELLO => match value {
                Value::Map(_) => Ok(()),
                _ => Err(format!("HELLO 3: {}", resp::render(value))),
            },
            ID => {
                let Value::Int(id) = value else {
                    return Err(format!("CLIENT ID: {}", resp::render(value)));
                };
                self.id = Some(*id);
                cx.checks.connected(cx.client, *id)
            }
            tag => self.role.answered(cx, tag, value),
        }
    }

    /// Handles the server closing the connection. Fails unless there is a valid reason, such as
    /// CLIENT KILL, or the client had half-closed and every complete request was answered.
    fn gone(&mut self, net: &mut Net, cx: &mut RoleContext<'_>, end: Read, whole: bool) -> Done {
        let killed = self.id.is_some_and(|id| cx.checks.killed.contains(&id));
        // A rejected client may miss the error, because its unread requests cause a reset.
        let refused = cx.checks.crowded && self.id.is_none();
        let excused = killed || refused || self.told_why || cx.checks.draining;
        if !excused {
            if !self.finished || end == Read::Reset {
                return Err(format!("closed without a reason ({end:?})"));
            }
            if !whole {
                return Err(format!("ended amid a reply: {}", displayed(&self.inbox)));
            }
            if let Some(lost) = self.awaited.front()
                && lost.end <= self.written
                && !lost.waits
            {
                return Err(format!("half-closed, and not answered: tag {}", lost.tag));
            }
        }
        self.leave(net, cx);
        Ok(())
    }

    /// Closes the connection and reports outstanding requests as lost.
    fn leave(&mut self, net: &mut Net, cx: &mut RoleContext<'_>) {
        if let Some(link) = self.link.take() {
            cx.connection = link;
            net.finish(link);
            if let Some(id) = self.id {
                cx.checks.departed(id);
            }
            for awaited in std::mem::take(&mut self.awaited) {
                if !matches!(awaited.tag, ECHO | HELLO | ID) {
                    self.role.lost(cx, awaited.tag);
                }
            }
            self.role.departed();
        }
    }

    /// Queues the workload's next requests, ignoring the pipeline depth.
    pub fn query_all(&mut self, cx: &mut RoleContext<'_>) {
        for request in self.role.next(cx) {
            self.queue(&request, 0);
        }
    }

    /// Writes as many queued bytes as the network accepts.
    pub fn write_all(&mut self, net: &mut Net) {
        if let Some(link) = self.link {
            self.written += net.write(link, &self.out[self.written..]);
        }
    }

    /// Resets the connection.
    pub fn reset(&mut self, net: &mut Net, cx: &mut RoleContext<'_>) {
        if let Some(link) = self.link {
            let lose = cx.rng.chance(50);
            net.reset(link, lose);
            self.leave(net, cx);
        }
    }

    /// Half-closes the connection, possibly in the middle of a request.
    pub fn finish(&mut self, net: &mut Net) {
        if let Some(link) = self.link {
            net.finish(link);
            self.finished = true;
        }
    }
}

/// Returns whether a reply is the `maxclients` rejection.
fn is_refusal(value: &Value) -> bool {
    matches!(value, Value::Error(text) if text == b"ERR max number of clients reached")
}

/// Returns whether the server closes the connection after the error `text`.
fn is_last_word(text: &[u8]) -> bool {
    text.starts_with(b"OOM the system has no memory left")
}

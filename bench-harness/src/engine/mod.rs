//! One load thread: its connections, requests in flight and results.
//!
//! It runs on the data plane's I/O driver. `open` and `closed` decide when to send; this module
//! sends, reads replies and reopens lost connections. Every request is recorded, with its latency
//! or with the time it had waited when it was abandoned.

mod closed;
mod drain;
mod events;
mod link;
mod open;
mod outage;
mod pauses;
mod results;
mod routing;
mod turns;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use driver::{ConnKey, Driver, Event, Payload, Wait, clock};
use rustix::net::SocketAddrUnix;
use shards::time::Nanos;

use crate::clients::Client;
use crate::interrupt::Interrupt;
use crate::progress::LiveCounts;
use crate::record::{Pause, PauseSource, Record, Window};
use crate::socket::BlockingSocket;
use crate::tls::{self, ClientTls};
use link::{Link, LinkState, Role, Waiting};
use outage::Outages;
use pauses::PauseDetector;
use routing::Unrouted;

pub(crate) use turns::Turns;

/// Timeout of the initial connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for connections to close at the end of a run.
const CLOSE_TIMEOUT: Nanos = Nanos::SECOND;
/// Maximum wait for outstanding replies after an interrupt.
const INTERRUPTED_DRAIN: Nanos = Nanos(250_000_000);
/// Maximum sleep while replies are outstanding in a run that watches for pauses. The start of a pause
/// is only known to within this time.
const WATCHED_SLEEP: Nanos = Nanos::MILLISECOND;
/// Interval between checks for timeouts.
const CHECK_INTERVAL: Nanos = Nanos(50_000_000);

/// The settings of one load generator thread: its servers, connections and timeouts.
#[derive(Clone, Debug)]
pub(crate) struct ThreadLoad {
    /// The server, or the nodes of a cluster. The connections are divided among them.
    pub(crate) nodes: Vec<SocketAddr>,
    /// The Unix socket to connect to instead of the server's TCP address, if any.
    pub(crate) unix_socket: Option<PathBuf>,
    /// TLS settings, if the server uses TLS.
    pub(crate) tls: Option<ClientTls>,
    pub(crate) connections: usize,
    /// Maximum requests in flight per connection, or `None` for no limit.
    pub(crate) depth: Option<usize>,
    /// Timeout of a reply.
    pub(crate) timeout: Nanos,
    /// Deadline for sending requests that fell behind the schedule, relative to the start of the
    /// run.
    pub(crate) send_deadline: Nanos,
    /// Whether a timeout closes the connection. Otherwise it is only counted.
    pub(crate) closes_on_timeout: bool,
    /// Whether the thread has a core of its own, and may poll instead of sleeping.
    pub(crate) may_spin: bool,
    /// Whether only the last request of a pipelined batch is timed.
    pub(crate) batch_latency: bool,
    /// For each request template of the workload, the index of its row in the report's statistics
    /// by request name.
    pub(crate) name_rows: Arc<[u16]>,
    pub(crate) interrupt: Interrupt,
    /// Whether the run watches for pauses, and the server or the load of another one may run on this
    /// thread's core.
    pub(crate) shares_core_with_server: bool,
}

impl ThreadLoad {
    fn node(&self, connection: usize) -> SocketAddr {
        self.nodes[connection % self.nodes.len()]
    }

    /// Opens a non-blocking connection, and waits until it is established.
    fn connect_blocking(&self, address: SocketAddr) -> io::Result<OwnedFd> {
        BlockingSocket::connect(
            address,
            self.unix_socket.as_deref(),
            CONNECT_TIMEOUT,
            &self.interrupt,
        )
        .map(BlockingSocket::into_fd)
    }

    /// The deadline for the last replies of a run: `planned`, or sooner after an interrupt.
    fn drain_deadline(&self, planned: Nanos, now: Nanos) -> Nanos {
        if self.interrupt.is_set() { planned.min(now.after(INTERRUPTED_DRAIN)) } else { planned }
    }

    /// Whether a request has timed out on a connection that was kept open.
    fn is_overdue<A>(&self, waiting: &Waiting<A>, now: Nanos) -> bool {
        !self.closes_on_timeout && now > waiting.sent.after(self.timeout)
    }
}

/// The event loop of one load thread.
pub(crate) struct Engine<'a, D, C: Client> {
    driver: D,
    client: C,
    share: ThreadLoad,
    links: Vec<Link<C>>,
    /// Maps the driver's connection index to an index into `links`.
    by_key: Vec<u32>,
    /// Round-robin queue of connections that can accept a request. Entries may be stale.
    ready: VecDeque<u32>,
    /// The time since which `ready` has been non-empty.
    ready_since: Nanos,
    unrouted: Unrouted<C::InFlight>,
    /// Unprocessed requests from a draining connection, waiting to be resent. They count as
    /// outstanding.
    retries: VecDeque<Waiting<C::InFlight>>,
    /// Reused buffer for the requests of one `Client::ask`.
    batch: Vec<C::InFlight>,
    outstanding: u64,
    /// Whether the server has replied to any benchmark request yet.
    has_replies: bool,
    /// Whether any connection is waiting to move to the server address that the user's Lua script
    /// has chosen.
    has_retired_links: bool,
    last_sent: Nanos,
    checked_at: Nanos,
    pauses: PauseDetector,
    outages: Outages,
    start: Nanos,
    record: Record,
    stop: &'a AtomicBool,
    live: &'a LiveCounts,
}

impl<'a, D: Driver, C: Client> Engine<'a, D, C> {
    /// Opens all connections and sends their handshakes.
    pub(crate) fn connect(
        mut driver: D,
        client: C,
        share: ThreadLoad,
        record: Record,
        stop: &'a AtomicBool,
        live: &'a LiveCounts,
    ) -> io::Result<Self> {
        driver.hint_sends(1);
        let mut engine = Self {
            driver,
            client,
            links: Vec::with_capacity(share.connections),
            by_key: Vec::new(),
            ready: VecDeque::with_capacity(share.connections),
            ready_since: Nanos(0),
            unrouted: Unrouted::default(),
            retries: VecDeque::new(),
            batch: Vec::new(),
            outstanding: 0,
            has_replies: false,
            has_retired_links: false,
            last_sent: Nanos(0),
            checked_at: Nanos(0),
            pauses: PauseDetector::new(Nanos(0)),
            outages: Outages::default(),
            start: Nanos(0),
            record,
            stop,
            live,
            share,
        };
        if engine.share.tls.is_some() {
            engine.connect_tls()?;
            return Ok(engine);
        }
        for index in 0..engine.share.connections {
            let address = engine.share.node(index);
            let started = clock::monotonic();
            let socket = engine.share.connect_blocking(address)?;
            let connected = clock::monotonic();
            let key = engine.driver.open(socket.into())?;
            engine.links.push(Link::new(key, address, started));
            engine.name(key, index);
            engine.opened(index, connected);
        }
        Ok(engine)
    }

    /// Opens all TLS connections, and returns once their handshakes are complete.
    fn connect_tls(&mut self) -> io::Result<()> {
        for index in 0..self.share.connections {
            let address = self.share.node(index);
            let started = clock::monotonic();
            let key = self.dial(address)?;
            self.links.push(Link::new(key, address, started));
            self.name(key, index);
        }
        let (started, mut events) = (clock::monotonic(), Vec::new());
        while self.links.iter().any(|link| link.state != LinkState::Open) {
            self.driver.turn(Wait::AtMost(CHECK_INTERVAL.0), &mut events)?;
            let now = clock::monotonic();
            if now.since(started).0 > CONNECT_TIMEOUT.as_nanos() as u64
                || self.share.interrupt.is_set()
            {
                return Err(io::ErrorKind::TimedOut.into());
            }
            for event in events.drain(..) {
                match event {
                    Event::Reset(_, error) => return Err(tls::explain(error)),
                    event => self.handle(event, now).map_err(io::Error::other)?,
                }
            }
        }
        Ok(())
    }

    /// Starts a non-blocking connect.
    fn dial(&mut self, address: SocketAddr) -> io::Result<ConnKey> {
        let key = match &self.share.unix_socket {
            Some(path) => self.driver.connect_unix(&SocketAddrUnix::new(path.as_path())?, None)?,
            None => self.driver.connect(address)?,
        };
        if let Some(tls) = &self.share.tls {
            self.driver.secure(key, tls.security(address))?;
        }
        Ok(key)
    }

    fn start_pause_detector(&mut self) {
        self.pauses = PauseDetector::new(clock::monotonic());
        if self.share.shares_core_with_server {
            self.pauses.watch_run_queue();
        }
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed) || self.client.is_stopped()
    }

    /// Whether the load has stalled: no reply came for longer than a request timeout plus a
    /// reconnect. Sends are no progress, since each timeout frees a connection for another one.
    fn is_stalled(&self, now: Nanos) -> bool {
        let silence = self.since_start(now).since(self.record.last_reply);
        silence > Nanos(2 * self.share.timeout.0).after(Nanos::SECOND)
    }

    /// Records that a request or a connection attempt has failed without a reply.
    fn record_outage(&mut self, now: Nanos) {
        // The start time is not known while the first connections are opened.
        if self.start > Nanos(0) {
            let now = self.since_start(now);
            self.outages.record_failure(now, self.record.last_reply, self.record.measured);
        }
    }

    /// Converts a clock time to an offset from the start of the run.
    fn since_start(&self, at: Nanos) -> Nanos {
        at.since(self.start)
    }

    fn name(&mut self, key: ConnKey, index: usize) {
        let place = key.index as usize;
        if self.by_key.len() <= place {
            self.by_key.resize(place + 1, 0);
        }
        self.by_key[place] = index as u32;
    }

    fn index(&self, key: ConnKey) -> Option<usize> {
        let index = *self.by_key.get(key.index as usize)? as usize;
        (self.links[index].key == key).then_some(index)
    }

    /// Pops a connection that can accept a request from the ready queue.
    fn next_ready(&mut self) -> Option<usize> {
        while let Some(index) = self.ready.pop_front() {
            let link = &mut self.links[index as usize];
            link.is_queued = false;
            if link.takes(self.share.depth) {
                return Some(index as usize);
            }
        }
        None
    }

    /// Adds a connection to the ready queue if it can accept another request.
    fn mark_ready(&mut self, index: usize, now: Nanos) {
        let link = &mut self.links[index];
        if !link.is_queued && link.takes(self.share.depth) {
            link.is_queued = true;
            if self.ready.is_empty() {
                self.ready_since = now;
            }
            self.ready.push_back(index as u32);
        }
    }

    /// Queues the next request (or a Lua script's next batch) on connection `index`, and returns
    /// the number of requests queued. Latency is measured from the scheduled time `due`, or without
    /// one from when the request was generated.
    fn write(&mut self, index: usize, due: Option<Nanos>, now: Nanos) -> Result<usize, String> {
        let link = &mut self.links[index];
        let script_start = self.client.runs_script().then(clock::monotonic);
        self.client
            .ask(&mut link.reader, &mut link.queued, &mut self.batch)
            .map_err(|error| error.to_string())?;
        let mut sent = now;
        if let Some(script_start) = script_start {
            sent = clock::monotonic();
            self.record.counts.script_ns += sent.since(script_start).0;
            self.pauses.record_work(sent.since(script_start));
        }
        let count = self.batch.len();
        self.pauses.record_requests(count);
        for (position, in_flight) in self.batch.drain(..).enumerate() {
            let is_timed = !self.share.batch_latency || position + 1 == count;
            let role = if is_timed { Role::Timed } else { Role::Untimed };
            link.waiting.push_back(Waiting { in_flight, due: due.unwrap_or(sent), sent, role });
        }
        self.outstanding += count as u64;
        self.record.counts.sent += count as u64;
        Ok(count)
    }

    /// Passes a connection's queued bytes to the kernel.
    fn flush(&mut self, index: usize) {
        let link = &mut self.links[index];
        while !link.sending && link.state == LinkState::Open {
            C::write_pending(&mut link.reader, &mut link.queued);
            if link.queued.is_empty() {
                return;
            }
            let bytes = std::mem::take(&mut link.queued);
            self.pauses.record_send(bytes.len());
            match self.driver.send(link.key, Payload::new(bytes, Vec::new())) {
                Some(payload) => link.queued = payload.into_buffer(),
                None => link.sending = true,
            }
        }
    }

    /// Polls the driver once and handles its events.
    fn turn(&mut self, wait: Wait, events: &mut Vec<Event>) -> Result<(), String> {
        let is_watching = self.record.is_watched() && self.outstanding > 0;
        let wait = match wait {
            Wait::AtMost(ns) if is_watching => Wait::AtMost(ns.min(WATCHED_SLEEP.0)),
            wait => wait,
        };
        self.driver.turn(wait, events).map_err(|error| format!("the driver failed: {error}"))?;
        let now = clock::monotonic();
        self.record_pauses(wait, events, now);
        let is_check_due = now > self.checked_at.after(CHECK_INTERVAL);
        if is_check_due {
            self.pauses.forget_short_waits();
        }
        for event in events.drain(..) {
            self.handle(event, now)?;
        }
        if self.client.runs_script() {
            self.follow_script_address(now);
        }
        self.send_retries(now)?;
        if !self.unrouted.pending.is_empty() {
            self.route_pending(now);
        }
        if is_check_due {
            self.checked_at = now;
            self.close_overdue(now);
        }
        self.live.note(&self.record, self.outstanding);
        Ok(())
    }

    /// Records the delay of the iteration that has ended at `now`, if it is a pause.
    fn record_pauses(&mut self, wait: Wait, events: &[Event], now: Nanos) {
        if C::USES_QUIC {
            for event in events {
                if let Event::Received(_, buffer) = event {
                    self.pauses.record_quic_receive(self.driver.bytes(*buffer).len());
                }
            }
        }

        let iteration = self.pauses.observe(wait, events.len(), now);
        let (length, to) = (iteration.delay, now.since(self.start));
        if iteration.is_spin() {
            self.record.counts.spin_ns += length.0;
        } else if iteration.is_host_pause() {
            let window = Window { from: to.since(length), to };
            self.record.record_pause(Pause { window, length, source: PauseSource::LoadThread });
        }
        // Replies that arrived during a pause were read late, through no fault of the server. A
        // closed loop has no lateness, so its pauses would be the only samples.
        if iteration.is_long() && self.outstanding > 0 && !self.record.lateness.is_empty() {
            let measured = to.since(self.record.measured.from);
            if measured > Nanos(0) {
                self.record.lateness.record(length.min(measured));
            }
        }
    }

    /// Ends the run. Requests still in flight are recorded with their wait so far.
    fn finish(mut self) -> Record {
        let now = clock::monotonic();
        self.expire_parked(now, now);
        std::mem::take(&mut self.retries).iter().for_each(|waiting| self.abandon(waiting, now));
        if self.client.is_stopped() {
            self.record.stopped_at = Some(now.since(self.start));
        }

        // Without a failure, the connections are only in their handshakes.
        let counts = &self.record.counts;
        let has_failures = counts.sockets.connect > 0 || counts.unanswered > 0;
        let is_disconnected =
            has_failures && self.links.iter().all(|link| link.state != LinkState::Open);
        if is_disconnected {
            // Not `now`: this thread may have been descheduled since it last polled.
            self.record_outage(self.checked_at);
        }

        let keys: Vec<_> = self.links.iter().map(|link| link.key).collect();
        for link in std::mem::take(&mut self.links) {
            for waiting in link.waiting {
                self.record.counts.sockets.timeout +=
                    u64::from(self.share.is_overdue(&waiting, now));
                self.abandon(&waiting, now);
            }
            self.driver.close(link.key);
        }

        let mut measured = self.record.measured;
        measured.to = measured.to.min(self.since_start(now));
        let is_unresponsive = is_disconnected || self.is_stalled(now);
        self.record.counts.downtime =
            self.outages.downtime(self.record.last_reply, measured, is_unresponsive);

        self.wait_until_closed(&keys);
        self.record.finish_merging();
        self.record
    }

    /// Polls until the kernel has released the closed connections. An io_uring driver that is
    /// dropped earlier leaks their descriptors and its buffers, which adds up over many runs.
    fn wait_until_closed(&mut self, keys: &[ConnKey]) {
        let deadline = clock::monotonic().after(CLOSE_TIMEOUT);
        for key in keys {
            while self.driver.raw_fd(*key).is_some() {
                let polled = self.driver.turn(Wait::Poll, &mut Vec::new());
                if polled.is_err() || clock::monotonic() > deadline {
                    return;
                }
            }
        }
    }
}

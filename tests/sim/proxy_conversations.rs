//! Plays the scripted proxy test cases in process, on one and two shards.
//!
//! The files and the player are those of the black-box tests, and only the transport is simulated.
//! Virtual time makes it cheap to wait for long timeouts and to split each message at every offset.

use std::cell::{LazyCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use dataplane::publish::publication;
use driver::sim::Read;
use proxy::EndpointRegistry;
use routing::config::CompiledConfig;
use shards::time::Nanos;

use super::node::HTTP;
use super::proxy_script::format::{Action, Calls, Step};
use super::proxy_script::manifests::manifests;
use super::proxy_script::play::{Conn, State, Transport};
use super::proxy_script::{Case, Delivery, File, parse, play};
use super::seeds::wanted;
use super::trace::Trace;
use super::world::World;

/// Timeout of each wait, in virtual time.
const TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);
/// Timeout of each wait in those test cases that run only in the simulator. It is short, because
/// they advance time explicitly.
const NONE: Nanos = Nanos(10 * Nanos::MILLISECOND.0);
/// A number of bytes that exceeds all buffers of the proxy and of the simulated network for one
/// connection, so that sending it causes backpressure.
const LONG: usize = 2_000_000;
/// Maximum total size of a test case that is also played with its messages split at every offset.
const CUT: usize = 2_000;

struct Talker {
    link: usize,
    inbox: Vec<u8>,
    outbox: VecDeque<u8>,
    state: State,
    stalled: bool,
    /// Whether the test has closed the connection. Further data triggers a reset.
    gone: bool,
}

struct Server {
    name: char,
    at: SocketAddr,
    calls: Calls,
    /// Connections from the proxy that a backend has accepted and that no step of the test case has
    /// used yet.
    created: VecDeque<usize>,
}

struct Wired<'a> {
    world: World<'a>,
    servers: Vec<Server>,
    talkers: Vec<Talker>,
    timeout: Nanos,
    /// Time remaining for the current wait.
    left: Nanos,
}

impl Wired<'_> {
    /// Runs until idle without advancing time. Returns whether anything happened.
    fn turn(&mut self) -> bool {
        let before = self.world.trace.steps;
        let mut any = false;
        loop {
            let mut moved = self.take_calls();
            for talker in &mut self.talkers {
                moved |= talker.turn(&self.world);
            }
            self.world.settle();
            if !moved {
                return any || self.world.trace.steps != before;
            }
            any = true;
        }
    }

    fn take_calls(&mut self) -> bool {
        let mut net = self.world.node.net.borrow_mut();
        let mut any = false;
        while let Some((link, to)) = net.next_connect() {
            any = true;
            let server = self.servers.iter_mut().find(|server| server.at == to);
            let server = server.unwrap_or_else(|| panic!("{to} was called, who is nobody"));
            match server.calls {
                Calls::Taken => {
                    net.answer_connect(link, true);
                    server.created.push_back(link);
                }
                Calls::Refused => net.answer_connect(link, false),
                Calls::Unanswered => {}
            }
        }
        any
    }

    fn talk_over(&mut self, link: usize) -> Conn {
        self.talkers.push(Talker {
            link,
            inbox: Vec::new(),
            outbox: VecDeque::new(),
            state: State::Open,
            stalled: false,
            gone: false,
        });
        self.talkers.len() - 1
    }
}

impl Talker {
    /// Writes and reads as much as possible. Returns whether any data or close was transferred.
    fn turn(&mut self, world: &World<'_>) -> bool {
        let mut net = world.node.net.borrow_mut();
        let mut moved = false;
        if !self.outbox.is_empty() {
            let n = net.write(self.link, self.outbox.make_contiguous());
            self.outbox.drain(..n);
            moved |= n > 0;
        }
        if self.gone {
            let news = self.state == State::Open && net.is_readable(self.link);
            if news {
                let mut lost = Vec::new();
                self.state = match net.read(self.link, usize::MAX, &mut lost) {
                    Read::Open => State::Open,
                    _ => State::Ended,
                };
                if !lost.is_empty() {
                    net.reset(self.link, false);
                    self.state = State::Reset;
                }
            }
            return moved || news;
        }
        if self.state == State::Open && !self.stalled {
            let before = self.inbox.len();
            let state = net.read(self.link, usize::MAX, &mut self.inbox);
            self.state = match state {
                Read::Open => State::Open,
                Read::Ended => State::Ended,
                Read::Reset => State::Reset,
            };
            moved |= self.inbox.len() > before || self.state != State::Open;
        }
        moved
    }
}

impl Transport for Wired<'_> {
    fn connect(&mut self) -> Conn {
        let link = self.world.node.net.borrow_mut().connect_to(HTTP).expect("the node listens");
        self.talk_over(link)
    }

    fn accept(&mut self, server: char) -> Option<Conn> {
        let server = self.servers.iter_mut().find(|other| other.name == server)?;
        let link = server.created.pop_front()?;
        Some(self.talk_over(link))
    }

    fn calls(&mut self, server: char, calls: Calls) {
        let server = self.servers.iter_mut().find(|other| other.name == server);
        server.expect("a server of the case").calls = calls;
    }

    fn send(&mut self, conn: Conn, bytes: &[u8]) {
        self.talkers[conn].outbox.extend(bytes);
        self.turn();
    }

    fn unsent(&mut self, conn: Conn) -> usize {
        self.talkers[conn].outbox.len()
    }

    fn act(&mut self, conn: Conn, action: Action) {
        self.turn();
        let talker = &mut self.talkers[conn];
        let mut net = self.world.node.net.borrow_mut();
        match action {
            Action::HalfCloses => net.finish(talker.link),
            Action::Closes => {
                net.finish(talker.link);
                talker.gone = true;
            }
            Action::Resets => {
                net.reset(talker.link, false);
                (talker.gone, talker.state) = (true, State::Reset);
            }
            Action::Stalls => talker.stalled = true,
            Action::Reads => talker.stalled = false,
            other => panic!("{other:?} is nothing to do"),
        }
        drop(net);
        self.turn();
    }

    fn inbox(&mut self, conn: Conn) -> (&mut Vec<u8>, State) {
        let talker = &mut self.talkers[conn];
        (&mut talker.inbox, talker.state)
    }

    fn begin_to_wait(&mut self) {
        self.left = self.timeout;
        self.turn();
    }

    fn wait(&mut self) -> bool {
        if self.turn() {
            return true;
        }
        let now = self.world.node.net.borrow().now().mono;
        let Some(span) = self.world.node.next_deadline().map(|at| at.since(now)) else {
            return false;
        };
        let span = Nanos(span.0.max(1));
        if span > self.left {
            return false;
        }
        self.left = Nanos(self.left.0 - span.0);
        self.world.node.net.borrow_mut().advance(span);
        self.turn();
        true
    }

    fn settle(&mut self) {
        self.turn();
    }

    /// Advances time one deadline at a time, so that timers fire in order.
    fn pass(&mut self, ms: u64) {
        self.turn();
        let end = self.world.node.net.borrow().now().mono.after(Nanos(ms * Nanos::MILLISECOND.0));
        loop {
            let now = self.world.node.net.borrow().now().mono;
            if now >= end {
                return;
            }
            let next = self.world.node.next_deadline().unwrap_or(end).min(end);
            let span = Nanos(next.since(now).0.max(1));
            self.world.node.net.borrow_mut().advance(span);
            self.turn();
        }
    }

    fn metric(&mut self, name: &str) -> u64 {
        let (name, label) = name.split_once('{').unwrap_or((name, ""));
        self.world.node.proxy_count(name, label.trim_end_matches('}').split_once('='))
    }

    fn errors(&mut self) -> BTreeMap<String, u64> {
        let mut all = BTreeMap::new();
        for (cause, count) in self.world.node.causes() {
            *all.entry(cause.to_owned()).or_default() += count;
        }
        all
    }
}

/// The parameters with which a scripted proxy test case is run: shard count, seed and message
/// fragmentation.
#[derive(Clone, Copy, Debug)]
struct Way {
    shards: u16,
    seed: u64,
    delivery: Delivery,
    /// Whether the network delivers bytes in random fragments.
    crumbled: bool,
}

/// Returns the name and address of each backend of a scripted proxy test case.
fn places(case: &Case) -> impl Iterator<Item = (char, SocketAddr)> {
    let place = |(name, n): (&char, u8)| (*name, SocketAddr::from(([127, 0, 1, n], 9_000)));
    case.servers.iter().zip(1u8..).map(place)
}

/// Compiles the proxy configuration of a scripted test case.
fn configuration(file: &File, case: &Case) -> CompiledConfig {
    let text = manifests(file, case, &places(case).collect::<Vec<_>>());
    let loaded = documents::load_text("case", &text, 1).unwrap_or_else(|faults| {
        panic!(
            "{}: {:?}\n{text}",
            case.title,
            faults.iter().map(ToString::to_string).collect::<Vec<_>>()
        )
    });
    loaded.config
}

fn hold(config: CompiledConfig, case: &Case, way: Way) -> Result<(), String> {
    let server = |(name, at)| Server { name, at, calls: Calls::Taken, created: VecDeque::new() };
    let servers = places(case).map(server).collect();
    let served =
        EndpointRegistry::new(way.shards.into()).activate(config, &[None]).expect("it is served");
    let mut trace = Trace::new(false);
    let mut world = World::proxied(way.shards, way.seed, publication(served), &mut trace);
    (world.frozen, world.healed) = (true, !way.crumbled);
    let timeout = if case.is_for("sockets", 1) { TIMEOUT } else { NONE };
    let mut wired = Wired { world, servers, talkers: Vec::new(), timeout, left: timeout };
    let held = play(case, &mut wired, way.delivery);
    held.map_err(|reason| format!("{} shards, seed {}, {reason}", way.shards, way.seed))
}

/// Parses all files of scripted proxy test cases, and returns them with their names.
fn files() -> Vec<(String, File)> {
    let dir = support::root().join("tests/proxy_conversations");
    let listed = std::fs::read_dir(dir).unwrap();
    let mut paths: Vec<_> = listed.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let read = |path: &std::path::PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        (name, parse(&std::fs::read_to_string(path).unwrap(), LONG))
    };
    paths.iter().map(read).collect()
}

/// Plays every case once for each parameter set that `ways` returns, and returns the number of
/// runs. `CORELANE_TALK` filters cases by title.
fn all_hold(ways: impl Fn(&Case) -> Vec<Way>) -> usize {
    let words = std::env::var("CORELANE_TALK").unwrap_or_default();
    let (mut wrong, mut played) = (Vec::new(), 0);
    for (name, file) in files() {
        for case in file.cases.iter().filter(|case| case.title.contains(&words)) {
            // Compile once, because many cases run hundreds of times.
            let config = LazyCell::new(|| configuration(&file, case));
            for way in ways(case).into_iter().filter(|way| case.is_for("sim", way.shards)) {
                played += 1;
                if let Err(reason) = hold(config.clone(), case, way) {
                    wrong.push(format!("{name}, {reason}"));
                    break; // one failure per case is enough
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{} do not hold:\n{}", wrong.len(), wrong.join("\n"));
    played
}

fn ways(seed: u64, delivery: Delivery, crumbled: bool) -> [Way; 2] {
    [1, 2].map(|shards| Way { shards, seed, delivery, crumbled })
}

#[test]
#[ignore = "ci: slow"]
fn proxy_conversations_hold_in_process() {
    all_hold(|_| ways(1, Delivery::Whole, false).to_vec());
}

#[test]
#[ignore = "all: slow"]
fn conversations_hold_byte_by_byte() {
    all_hold(|case| {
        let all = ways(2, Delivery::ByteByByte, false).to_vec();
        if case.may_be_cut() { all } else { Vec::new() }
    });
}

#[test]
#[ignore = "all: slow"]
fn conversations_hold_with_random_fragmentation() {
    all_hold(|case| {
        let all = wanted(0..8).flat_map(|seed| ways(seed, Delivery::Whole, true));
        if case.may_be_cut() { all.collect() } else { Vec::new() }
    });
}

/// Replays the scripted proxy test cases with their messages split at every offset. To save time,
/// each split runs with only one of the two shard counts, and CI draws a sample of the offsets.
#[test]
#[ignore = "ci: slow"]
fn conversations_hold_when_split_at_every_offset() {
    // Each offset costs a whole run, so the sample is far smaller than one of seeds.
    let one_in = support::tier::sample_divisor().pow(3) as usize;
    let rng = RefCell::new(support::rng::Rng::new(1));
    let played = all_hold(|case| {
        let messages = case.steps.iter().filter_map(|(_, step)| match step {
            Step::Send { bytes, .. } => Some(bytes.len()),
            _ => None,
        });
        let messages: Vec<usize> = messages.collect();
        if !case.may_be_cut() || messages.iter().sum::<usize>() > CUT {
            return Vec::new();
        }
        let cuts = messages.iter().enumerate();
        let cuts = cuts.flat_map(|(message, len)| (1..*len).map(move |at| (message, at)));
        let way = |(message, at): (usize, usize)| Way {
            shards: if case.is_for("sim", 2) { 1 + (at % 2) as u16 } else { 1 },
            seed: at as u64,
            delivery: Delivery::Cut { message, at },
            crumbled: false,
        };
        cuts.filter(|_| rng.borrow_mut().below(one_in) == 0).map(way).collect()
    });
    println!("{played} cuts");
}

//! Random mixes of consumers fill a node in a cgroup, where an overrun kills it. The node must then
//! restart, and have an equal copy on an equal node.
//!
//! `MIX_SEEDS=from..to` selects the seeds, and `MIX_THREADS` how many run at once. Each takes up to
//! 1.5 GiB. `MIX_DIR` is the place of the nodes' data.

mod consumers;
mod crowds;
mod job_requests;
mod long_commands;
mod tasks;

use std::net::SocketAddr;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use base::rng::Rng;
use base::room::Room;
use rustix::process::Signal;
use support::commands::{apply_soon, run_with};
use support::http_node::Folder;
use support::http_server::Upstream;
use support::machines::isolated;
use support::memory_group::MemoryGroup;
use support::{Node, Options, Value, comes_about};

use crate::cache::replication::{StopOnDrop, try_call};
use crate::control::control_plane::token;
use consumers::{CONSUMERS, Consumer, FILLERS};
use crowds::{CROWDS, Crowd, MEMCACHED_PORT};

const SOON: Duration = Duration::from_secs(120);
/// The pause between two requests to a node.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The load ends once the node has been full for this long.
const TIME_AT_LIMIT: Duration = Duration::from_secs(2);
/// The multiple of its limit with which a node can decode any of its values for `cluster verify`.
const VERIFICATION_FACTOR: u64 = 3;
/// Each seed has a network of its own.
const TCP_ROUTE: &str = "127.0.0.1:7000";

/// What a seed has chosen.
#[derive(Debug)]
struct Mix {
    seed: u64,
    mebibytes: u64,
    shards: usize,
    evicts: bool,
    /// The first one fills the keys.
    consumers: [Consumer; 4],
    /// Whether two replicas join before the load. Otherwise one resyncs after it.
    is_replicated: bool,
    writes_during_resync: bool,
    /// Whether [`Consumer::Bookkeeping`] runs beside the others.
    has_bookkeeping: bool,
    /// Whether tasks take a quarter of the memory before the load.
    has_backlog: bool,
    crowd: Option<Crowd>,
}

impl Mix {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);

        Self {
            seed,
            mebibytes: *rng.pick(&[128, 128, 256]),
            shards: *rng.pick(&[1, 4]),
            evicts: rng.chance(35),
            consumers: [&FILLERS[..], &CONSUMERS, &CONSUMERS, &CONSUMERS].map(|it| *rng.pick(it)),
            is_replicated: rng.chance(30),
            writes_during_resync: rng.chance(30),
            has_bookkeeping: rng.chance(30),
            has_backlog: rng.chance(20),
            crowd: rng.chance(50).then(|| *rng.pick(&CROWDS)),
        }
    }

    fn replicas(&self) -> usize {
        if self.is_replicated { 2 } else { 1 }
    }

    fn keyspace(&self, cluster: &str) -> String {
        let eviction = format!("maxmemory: {}mb, eviction: allkeys-lru", self.mebibytes);
        let fields = [if self.evicts { &eviction } else { "" }, cluster];
        let spec: Vec<_> = fields.into_iter().filter(|field| !field.is_empty()).collect();

        document("corelane.dev/v1", "Keyspace", "default", &spec.join(", "))
    }
}

/// A node with a journal in a container.
struct Container {
    node: Node,
    options: Options,
    group: MemoryGroup,
    _data: Folder,
}

impl Container {
    fn start(mix: &Mix, number: usize, join: Option<String>) -> Self {
        // The temporary directory may be a tmpfs, which counts as memory.
        let parent = std::env::var("MIX_DIR").unwrap_or(env!("CARGO_TARGET_TMPDIR").into());
        // Tests that run at once may use the same seed.
        static STARTED: AtomicU64 = AtomicU64::new(0);
        let name = format!("mix-{}-{}", std::process::id(), STARTED.fetch_add(1, Relaxed));
        let data = Folder(Path::new(&parent).join(name));
        let group = MemoryGroup::new(mix.mebibytes);

        let flags = [
            ("--data-dir", data.0.display().to_string()),
            ("--shards", mix.shards.to_string()),
            ("--key-shards", mix.shards.to_string()),
            ("--peer", format!("127.0.0.1:{}", 7901 + number)),
            ("--memcached", format!("127.0.0.1:{}", MEMCACHED_PORT + number as u16)),
        ];
        let flags = flags.into_iter().chain(join.map(|token| ("--join", token)));
        let options = flags.fold(Options::default(), |it, flag| it.arg(flag.0).arg(flag.1));
        let options = group.confine(options);

        Self { node: Node::start_with(options.clone()), options, group, _data: data }
    }

    fn kill(&mut self) {
        self.node.signal(Signal::KILL);
        self.node.wait(SOON);
    }

    fn start_again(&mut self) {
        self.node = Node::start_with(self.options.clone());
    }

    /// Waits for a state, and fails at once if the node has been killed.
    #[track_caller]
    fn expect(&self, what: &str, mut is_reached: impl FnMut() -> bool) {
        let has_come = comes_about(SOON, || {
            thread::sleep(POLL_INTERVAL);
            self.group.kills() > 0 || is_reached()
        });

        assert_eq!(self.group.kills(), 0, "killed before {what}");
        assert!(has_come, "never: {what}\n{}", run_with(self.node.admin, &["status"], "").out);
    }

    fn call(&self, words: &str) -> Value {
        let mut reply = None;
        self.expect(words, || {
            reply = try_call(self.node.resp, words);
            reply.is_some()
        });
        reply.expect("a reply")
    }

    /// Returns to the limit of `mix`, or as near as the node allows: it need not give back what it
    /// took under a higher limit. Waits until the node knows the new limit.
    fn restore_limit(&self, mix: &Mix) {
        // The kernel's own memory for the node, such as its page tables, takes over a unit.
        let needed = self.group.anonymous_bytes() + 3 * Room::unit_of(mix.mebibytes << 20);
        let mebibytes = mix.mebibytes.max(needed.div_ceil(1 << 20));
        self.group.lower_limit(mebibytes);

        let limit = mebibytes << 20;
        let metric = format!("\ncorelane_memory_available_bytes {limit}\n");
        self.expect("the node has read its limit", || {
            support::http::get(self.node.admin, "/metrics").2.contains(&metric)
        });
    }

    /// Whether the node has refused a small write or evicted a key.
    fn is_full(&self) -> bool {
        let is_refused =
            try_call(self.node.resp, "EVAL return(redis.pcall('set','probe',1).err) 0")
                .is_some_and(
                    |reply| matches!(reply, Value::Bulk(text) if text.starts_with(b"OOM")),
                );
        let stats = try_call(self.node.resp, "INFO stats").map(|stats| stats.text());

        is_refused || stats.is_some_and(|stats| !stats.contains("\nevicted_keys:0\r"))
    }
}

/// How far the load has filled the node.
#[derive(Clone, Copy, Debug)]
enum Phase {
    Filling,
    HalfFull,
    Full,
}

/// The addresses that the consumers use, and their common state.
struct Target {
    resp: SocketAddr,
    http: SocketAddr,
    admin: SocketAddr,
    is_over: AtomicBool,
    phase: AtomicU8,
    /// The number of the next key.
    keys: AtomicU64,
}

impl Target {
    fn new(node: &Node, phase: Phase) -> Self {
        Self {
            resp: node.resp,
            http: node.http[0],
            admin: node.admin,
            is_over: AtomicBool::new(false),
            phase: AtomicU8::new(phase as u8),
            keys: AtomicU64::new(0),
        }
    }

    fn goes_on(&self) -> bool {
        !self.is_over.load(Relaxed)
    }

    fn has_reached(&self, phase: Phase) -> bool {
        self.phase.load(Relaxed) >= phase as u8
    }

    fn reach(&self, phase: Phase) {
        self.phase.fetch_max(phase as u8, Relaxed);
    }
}

fn document(api: &str, kind: &str, name: &str, spec: &str) -> String {
    format!("---\napiVersion: {api}\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n")
}

fn documents(backend: SocketAddr) -> String {
    const GATEWAY: &str = "gateway.networking.k8s.io/v1";
    let route = |name: &str, filters: &str| {
        let rule = format!(
            "matches: [{{path: {{value: /{name}}}}}], backendRefs: [{{url: 'http://{backend}'}}], \
             filters: [{filters}]"
        );
        document(GATEWAY, "HTTPRoute", name, &format!("rules: [{{{rule}}}]"))
    };
    let job = format!("http: {{url: 'http://{backend}/echo', method: POST}}");

    [
        route("pages", "{type: Cache}"),
        route("downloads", ""),
        route("spooled", "{type: RequestOptions, requestOptions: {spool: {}}}"),
        document("corelane.dev/v1", "ScheduledJob", "mail", &job),
        crowds::documents(backend),
        tasks::documents(backend),
    ]
    .concat()
}

/// Runs the consumers until the node has been full for a while. Returns the least free memory.
fn load(mix: &Mix, container: &Container) -> u64 {
    let limit = mix.mebibytes << 20;
    let target = &Target::new(&container.node, Phase::Filling);

    thread::scope(|scope| {
        let stop = StopOnDrop(&target.is_over);
        let bookkeeping = mix.has_bookkeeping.then_some(Consumer::Bookkeeping);
        for (number, consumer) in mix.consumers.into_iter().chain(bookkeeping).enumerate() {
            scope.spawn(move || consumer.run(target, Rng::new(mix.seed * 8 + number as u64)));
        }
        if let Some(crowd) = mix.crowd {
            scope.spawn(move || crowd.run(target));
        }

        let least_free = scope.spawn(move || {
            let mut least_free = limit;
            while target.goes_on() {
                least_free =
                    least_free.min(limit.saturating_sub(container.group.anonymous_bytes()));
                if least_free < limit / 2 {
                    target.reach(Phase::HalfFull);
                }
                thread::sleep(Duration::from_millis(5));
            }
            least_free
        });

        container.expect("the node is full", || container.is_full());
        target.reach(Phase::Full);
        thread::sleep(TIME_AT_LIMIT);

        drop(stop);
        least_free.join().expect("the group can be read")
    })
}

/// Adds two equal nodes, and replicates the keys.
fn replicate(mix: &Mix, first: &Container) -> [Container; 2] {
    let others = [1, 2].map(|number| Container::start(mix, number, Some(token(&first.node))));
    let keyspace = mix.keyspace(&format!("cluster: {{replicas: {}}}", mix.replicas()));

    first.expect("three nodes vote", || {
        thread::sleep(4 * POLL_INTERVAL);
        run_with(first.node.admin, &["apply", "-f", "-"], &keyspace).good
    });
    others
}

#[track_caller]
fn expect_in_sync(mix: &Mix, first: &Container, others: &[Container]) {
    let in_sync = format!("\ncorelane_replication_in_sync_copies {}\n", 1 + mix.replicas());

    first.expect("all copies are in sync", || {
        assert!(others.iter().all(|it| it.group.kills() == 0), "a replica was killed");

        // The metric is missing until the node replicates.
        let (_, _, metrics) = support::http::get(first.node.admin, "/metrics");
        thread::sleep(2 * POLL_INTERVAL);
        metrics.contains(&in_sync)
    });
}

/// Compares the values. A full node cannot read the largest ones, so the nodes then get more memory
/// meanwhile.
#[track_caller]
fn expect_equal_copies(mix: &Mix, first: &Container, others: &[Container]) {
    let mut is_raised = false;

    first.expect("the copies are equal", || {
        let verified = run_with(first.node.admin, &["cluster", "verify"], "");
        assert!(others.iter().all(|it| it.group.kills() == 0), "a replica was killed");

        if (verified.out + &verified.err).contains("too little free memory") {
            for container in others.iter().chain([first]) {
                container.group.raise_limit(VERIFICATION_FACTOR * mix.mebibytes);
            }
            is_raised = true;
        }
        verified.good
    });

    if is_raised {
        others.iter().chain([first]).for_each(|container| container.restore_limit(mix));
    }
}

/// Fills the first node, kills it, and starts it again. Returns the least free memory under load.
fn fill_and_restart(mix: &Mix, first: &mut Container) -> u64 {
    let least_free = load(mix, first);
    assert_eq!(first.group.kills(), 0, "killed under load");
    let keys = first.call("DBSIZE").int();

    first.kill();
    first.start_again();
    assert!(first.call("DBSIZE").int() > 0, "the keys are back");
    println!("{keys} keys, at least {} KiB free", least_free >> 10);

    least_free
}

/// Starts the first node, and the backend of its routes.
fn start(mix: &Mix) -> (Container, Upstream) {
    // The kernel would otherwise hold whole downloads for the node, outside a cgroup of version 1.
    std::fs::write("/proc/sys/net/ipv4/tcp_wmem", "4096 16384 262144").expect("a sysctl");

    let backend = Upstream::with("127.0.0.1:0".parse().expect("an address"), consumers::serve);
    let first = Container::start(mix, 0, None);
    let routes = documents(backend.addr) + &consumers::tcp_route(backend.addr);

    apply_soon(first.node.admin, &(routes + &mix.keyspace("")));
    (first, backend)
}

fn run(mix: &Mix) {
    let (mut first, _backend) = start(mix);
    let replicas = mix.is_replicated.then(|| replicate(mix, &first));
    if let Some(replicas) = &replicas {
        expect_in_sync(mix, &first, replicas);
    }

    if mix.has_backlog {
        tasks::enqueue(&first, tasks::BACKLOG, mix.mebibytes / 4);
    }

    let least_free = fill_and_restart(mix, &mut first);
    assert!(least_free >= Room::unit_of(mix.mebibytes << 20), "only {least_free} bytes were free");

    let target = Target::new(&first.node, Phase::Full);
    let replicas = thread::scope(|scope| {
        let _stop = StopOnDrop(&target.is_over);
        if mix.writes_during_resync {
            scope.spawn(|| Consumer::Churn.run(&target, Rng::new(mix.seed)));
        }

        let replicas = replicas.unwrap_or_else(|| replicate(mix, &first));
        expect_in_sync(mix, &first, &replicas);
        replicas
    });
    expect_equal_copies(mix, &first, &replicas);
    tasks::expect_equal(&first, &replicas);

    first.call("FLUSHALL");
    first.call("SET after 1");
    expect_in_sync(mix, &first, &replicas);
}

#[test]
#[ignore = "all: slow, needs root"]
fn no_mix_of_consumers_kills_the_node() {
    let number = |text: &str| text.parse::<u64>().expect("a number");
    let seeds = std::env::var("MIX_SEEDS").map_or(0..4, |text| {
        let (from, to) = text.split_once("..").expect("MIX_SEEDS=from..to");
        number(from)..number(to)
    });
    let threads = std::env::var("MIX_THREADS").map_or(1, |text| number(&text));

    let seeds = Mutex::new(seeds);
    let next_seed = || seeds.lock().expect("no panic under the lock").next();
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(mix) = next_seed().map(Mix::new) {
                    let began = Instant::now();
                    if catch_unwind(|| isolated(|| run(&mix))).is_ok() {
                        println!("passed in {} s: {mix:?}", began.elapsed().as_secs());
                    } else {
                        println!("failed: {mix:?}");
                        failed.lock().expect("no panic under the lock").push(mix.seed);
                    }
                }
            });
        }
    });

    assert_eq!(failed.into_inner().expect("no panic under the lock"), [0; 0], "failed seeds");
}

/// These mixes have one shard and no replica, so that a busy machine does not decide their outcome.
#[test]
#[ignore = "ci: needs root"]
fn a_full_node_survives_some_mixes_and_restarts() {
    use Consumer::*;
    let mixes = [
        [LargeValues, Replies, Pages, Subscribers],
        [LargeValues, StalledTcp, Transactions, Snapshots],
        [LongElements, Replies, StalledHttp, Snapshots],
    ];

    for (seed, consumers) in (1_000_000..).zip(mixes) {
        let mix = Mix {
            mebibytes: 128,
            shards: 1,
            evicts: false,
            consumers,
            has_bookkeeping: false,
            crowd: None,
            ..Mix::new(seed)
        };

        isolated(|| {
            let (mut first, _backend) = start(&mix);
            fill_and_restart(&mix, &mut first);
            first.call("FLUSHALL");
            first.call("SET after 1");
        });
    }
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_full_node_survives_each_crowd() {
    use Consumer::*;

    for (seed, crowd) in (3_000_000..).zip(CROWDS) {
        let mix = Mix {
            mebibytes: 128,
            shards: 1,
            evicts: false,
            consumers: [SmallKeys, SmallKeys, SmallKeys, Snapshots],
            has_bookkeeping: false,
            crowd: Some(crowd),
            ..Mix::new(seed)
        };

        isolated(|| {
            let (mut first, _backend) = start(&mix);
            println!("{crowd:?}");
            fill_and_restart(&mix, &mut first);
            first.call("SAVE");
            first.call("FLUSHALL");
            first.call("SET after 1");
        });
    }
}

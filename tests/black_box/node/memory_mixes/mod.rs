//! Random mixes of consumers fill a node in a cgroup, where an overrun kills it. The node must then
//! restart, and have equal copies on two equal nodes.
//!
//! `MIX_SEEDS=from..to` selects the seeds, and `MIX_THREADS` how many run at once. Each takes up to
//! 768 MiB.

mod consumers;

use std::net::SocketAddr;
use std::ops::Range;
use std::panic::catch_unwind;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use base::rng::Rng;
use base::room::Room;
use rustix::process::Signal;
use support::commands::{apply_soon, run_with};
use support::http_node::Folder;
use support::http_server::Upstream;
use support::machines::Machines;
use support::memory_group::MemoryGroup;
use support::{Node, Options, Value, comes_about};

use crate::cache::replication::{StopOnDrop, try_call};
use crate::control::control_plane::{settled, token};
use consumers::{CONSUMERS, Consumer};

const SOON: Duration = Duration::from_secs(120);
/// The load ends once the node has been near its limit for this long.
const TIME_AT_LIMIT: Duration = Duration::from_secs(4);
const MAX_LOAD_TIME: Duration = Duration::from_secs(25);
/// Each seed has a network of its own.
const TCP_ROUTE: &str = "127.0.0.1:7000";

/// What a seed has chosen.
#[derive(Debug)]
struct Mix {
    seed: u64,
    mebibytes: u64,
    shards: usize,
    evicts: bool,
    /// Whether the replicas join before the load, instead of resyncing after it.
    is_replicated: bool,
    /// The first one fills the keys.
    consumers: [Consumer; 4],
}

impl Mix {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let filler = *rng.pick(&CONSUMERS[..3]);

        Self {
            seed,
            mebibytes: *rng.pick(&[128, 256]),
            shards: *rng.pick(&[1, 4]),
            evicts: rng.chance(35),
            consumers: [
                filler,
                *rng.pick(&CONSUMERS),
                *rng.pick(&CONSUMERS),
                *rng.pick(&CONSUMERS),
            ],
            is_replicated: rng.chance(35),
        }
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
    fn start(mix: &Mix, number: u16, join: Option<String>) -> Self {
        // The temporary directory may be a tmpfs, which counts as memory.
        let name = format!("mix-{}-{}-{number}", std::process::id(), mix.seed);
        let data = Folder(std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(name));
        let group = MemoryGroup::new(mix.mebibytes);

        let flags = [
            format!("--data-dir={}", data.0.display()),
            format!("--key-shards={}", mix.shards),
            format!("--peer=127.0.0.1:{}", 7901 + number),
        ];
        let options = Options::default().arg("--shards").arg(mix.shards.to_string());
        let options = flags.into_iter().fold(options, Options::arg);
        let options = join.into_iter().fold(options, |it, token| it.arg("--join").arg(token));
        let options = group.confine(options);

        Self { node: Node::start_with(options.clone()), options, group, _data: data }
    }

    /// Waits for a state, and fails at once if the node has been killed.
    #[track_caller]
    fn expect(&self, what: &str, mut is_reached: impl FnMut() -> bool) {
        let has_come = comes_about(SOON, || self.group.kills() > 0 || is_reached());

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
}

/// The addresses that the consumers use, and their common state.
struct Target {
    resp: SocketAddr,
    http: SocketAddr,
    admin: SocketAddr,
    is_over: AtomicBool,
    /// Whether the node has come near its limit.
    is_full: AtomicBool,
    /// The number of the next key.
    keys: AtomicU64,
}

impl Target {
    fn goes_on(&self) -> bool {
        !self.is_over.load(Relaxed)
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
        route("bytes", "{type: Cache}"),
        route("close", ""),
        document("corelane.dev/v1", "ScheduledJob", "mail", &job),
    ]
    .concat()
}

/// Runs the consumers until the node has been at its limit for a while. Returns the least free memory.
fn load(mix: &Mix, container: &Container) -> u64 {
    let Container { node, group, .. } = container;
    let limit = mix.mebibytes << 20;
    let target = &Target {
        resp: node.resp,
        http: node.http[0],
        admin: node.admin,
        is_over: AtomicBool::new(false),
        is_full: AtomicBool::new(false),
        keys: AtomicU64::new(0),
    };

    thread::scope(|scope| {
        let _stop = StopOnDrop(&target.is_over);
        for (number, consumer) in mix.consumers.into_iter().enumerate() {
            scope.spawn(move || consumer.run(target, Rng::new(mix.seed * 8 + number as u64)));
        }

        let mut end = Instant::now() + MAX_LOAD_TIME;
        let mut least_free = limit;
        while Instant::now() < end && group.kills() == 0 {
            least_free = least_free.min(limit.saturating_sub(group.anonymous_bytes()));
            if least_free < 10 * Room::unit_of(limit) {
                target.is_full.store(true, Relaxed);
                end = end.min(Instant::now() + TIME_AT_LIMIT);
            }
            thread::sleep(Duration::from_millis(2));
        }
        least_free
    })
}

/// Adds two equal nodes, and replicates the keys.
fn replicate(mix: &Mix, first: &Container) -> [Container; 2] {
    let replicas = [1, 2].map(|number| Container::start(mix, number, Some(token(&first.node))));

    settled(&first.node, 3);
    apply_soon(first.node.admin, &mix.keyspace("cluster: {}"));
    expect_equal_copies(first, &replicas);
    replicas
}

#[track_caller]
fn expect_equal_copies(first: &Container, replicas: &[Container]) {
    first.expect("three copies are equal", || {
        assert!(replicas.iter().all(|it| it.group.kills() == 0), "a replica was killed");

        first.node.metric("corelane_replication_in_sync_copies") == 3.0
            && run_with(first.node.admin, &["cluster", "verify"], "").good
    });
}

fn run(mix: &Mix) {
    let backend = Upstream::start();
    let mut first = Container::start(mix, 0, None);
    apply_soon(first.node.admin, &(documents(backend.addr) + &mix.keyspace("")));
    apply_soon(first.node.admin, &consumers::tcp_route(backend.addr));
    let replicas = mix.is_replicated.then(|| replicate(mix, &first));

    let least_free = load(mix, &first);
    assert_eq!(first.group.kills(), 0, "killed under load");
    assert!(least_free >= Room::unit_of(mix.mebibytes << 20), "only {least_free} bytes were free");
    let keys = first.call("DBSIZE").int();

    first.node.signal(Signal::KILL);
    first.node.wait(SOON);
    first.node = Node::start_with(first.options.clone());
    assert_eq!(first.call("DBSIZE").int() > 0, keys > 0, "the keys are back");

    let replicas = replicas.unwrap_or_else(|| replicate(mix, &first));
    expect_equal_copies(&first, &replicas);

    first.call("FLUSHALL");
    first.call("SET after 1");
    expect_equal_copies(&first, &replicas);
    println!("{keys} keys, at least {} KiB free: {mix:?}", least_free >> 10);
}

fn run_seeds(usual: Range<u64>) {
    let number = |text: &str| text.parse::<u64>().expect("a number");
    let seeds = std::env::var("MIX_SEEDS").map_or(usual, |text| {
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
                    if catch_unwind(|| Machines::new(1).on(0, || run(&mix))).is_err() {
                        eprintln!("failed: {mix:?}");
                        failed.lock().expect("no panic under the lock").push(mix.seed);
                    }
                }
            });
        }
    });

    assert_eq!(failed.into_inner().expect("no panic under the lock"), [0; 0], "failed seeds");
}

#[test]
#[ignore = "all: slow, needs root"]
fn no_mix_of_consumers_kills_the_node() {
    run_seeds(0..2);
}

//! Tests that the cache neither allocates nor waits on a futex in steady state, on both I/O
//! drivers: GET, same-size SET, INCR, EXPIRE, CL.THROTTLE and misses, with and without pipelining.
//! With several shards, it covers single requests, pipelines, and commands with many keys.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};

use dataplane::publish::publication;
use dataplane::shard::links::{BATCHES_PER_LINK, MeshEndpoint, ShardLinkStats};
use dataplane::shard::{ProtocolSetup, RunState, Setup, ShardHandle, ShardRunner};
use driver::net::listen_on;
use driver::select::{self, DriverPreference};
use driver::{DriverKind, Service, Waker};
use shards::session::ServerMode;
use shards::settings::Settings;
use shards::time::Nanos;

use super::counting::{alone, count_allocations, count_futexes, during, node_info};

/// The handles of a running shard thread.
struct Running {
    control: Arc<ShardHandle>,
    waker: Waker,
    thread: Option<std::thread::JoinHandle<()>>,
}

struct Server {
    address: SocketAddr,
    shards: Vec<Running>,
    mesh: Vec<Arc<ShardLinkStats>>,
}

impl Server {
    /// Starts a server with `shards` shards, in standalone or cluster mode.
    fn start(driver: DriverKind, face: ServerMode, shards: u16) -> Self {
        let listener = listen_on("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let node: Arc<[Arc<ShardHandle>]> = (0..shards).map(|_| Arc::default()).collect();
        let mut listeners = vec![(OwnedFd::from(listener), Service::Resp(face))];
        let budget = Arc::new(shards::memory_budget::MemoryBudget::new(shards));
        // Disable the slow log, which would allocate whenever a busy machine delays a command.
        let settings = publication(Settings { slowlog_slower_than: -1, ..Settings::default() });
        let mut ends = MeshEndpoint::between(shards, BATCHES_PER_LINK).into_iter();
        let mut server = Self { address, shards: Vec::new(), mesh: Vec::new() };
        for control in node.iter() {
            let mesh = ends.next().filter(|_| shards > 1);
            server.mesh.extend(mesh.as_ref().map(|ends| ends.stats.clone()));
            let setup = Setup {
                listeners: std::mem::take(&mut listeners),
                open_listeners: Vec::new(),
                protocols: ProtocolSetup::default(),
                mesh,
                budget: budget.clone(),
                node: node.clone(),
                settings: settings.clone(),
                seed: 1,
                node_info: node_info(),
                control: control.clone(),
                spin: Nanos(0),
            };
            let (started, start) = mpsc::channel();
            let thread = std::thread::spawn(move || {
                let (driver, _) = select::open(DriverPreference::Only(driver)).unwrap();
                let mut server = ShardRunner::new(driver, setup).unwrap();
                started.send(server.waker()).unwrap();
                count_futexes();
                count_allocations(true);
                server.run().unwrap();
                count_allocations(false);
            });
            let waker = start.recv().unwrap();
            let (control, thread) = (control.clone(), Some(thread));
            server.shards.push(Running { control, waker, thread });
        }
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for Running { control, waker, .. } in &self.shards {
            control.order(RunState::Stop, waker);
        }
        for shard in &mut self.shards {
            shard.thread.take().unwrap().join().unwrap();
        }
    }
}

fn request(out: &mut Vec<u8>, words: &str) {
    let words: Vec<&str> = words.split(' ').collect();
    write!(out, "*{}\r\n", words.len()).unwrap();
    for word in words {
        write!(out, "${}\r\n{word}\r\n", word.len()).unwrap();
    }
}

/// Number of requests that [`steps`] returns.
const STEPS: usize = 11;

/// Creates the rate limit buckets that [`steps`] uses, and empties those that must reject requests.
fn prime(client: &mut TcpStream) {
    let replies = "*5\r\n:0\r\n:1\r\n:0\r\n:-1\r\n:5000000000\r\n\
                   *5\r\n:0\r\n:1000000000\r\n:999999999\r\n:-1\r\n:0\r\n";
    for key in 0..100 {
        let mut hits = Vec::new();
        request(&mut hits, &format!("CL.THROTTLE out:{key:03} 0 1 5000000000"));
        request(&mut hits, &format!("CL.THROTTLE in:{key:03} 999999999 1000000000 1"));
        let mut buffer = Vec::new();
        exchange(client, &hits, replies.len(), &mut buffer);
        assert_eq!(String::from_utf8_lossy(&buffer), replies);
    }
}

/// Returns one request of each kind that must not allocate in steady state, with the length of its
/// reply.
fn steps(n: usize) -> [(String, usize); STEPS] {
    let key = n % 100;
    [
        (format!("SET key:{key:03} {n:064}"), "+OK\r\n".len()),
        (format!("GET key:{key:03}"), "$64\r\n\r\n".len() + 64),
        (format!("SET exp:{key:03} {n:016} EX 1000"), "+OK\r\n".len()),
        (format!("EXPIRE key:{key:03} 500"), ":1\r\n".len()),
        (format!("SETRANGE num:{key:03} 0 00000"), ":5\r\n".len()),
        (format!("GET none:{key:03}"), "$-1\r\n".len()),
        (format!("SET cnt:{key:03} 1000"), "+OK\r\n".len()),
        (format!("INCR cnt:{key:03}"), ":1001\r\n".len()),
        ("PING".into(), "+PONG\r\n".len()),
        // The first bucket rejects for 158 years, since `prime` took its token. The second always
        // admits.
        (
            format!("CL.THROTTLE out:{key:03} 0 1 5000000000"),
            "*5\r\n:1\r\n:1\r\n:0\r\n:5000000000\r\n:5000000000\r\n".len(),
        ),
        (
            format!("CL.THROTTLE in:{key:03} 999999999 1000000000 1"),
            "*5\r\n:0\r\n:1000000000\r\n:999999999\r\n:-1\r\n:0\r\n".len(),
        ),
    ]
}

/// Returns the encoded requests of [`steps`] and the total length of their replies.
fn round(n: usize) -> (Vec<u8>, usize) {
    let (mut out, mut reply) = (Vec::new(), 0);
    for (words, expect) in steps(n) {
        request(&mut out, &words);
        reply += expect;
    }
    (out, reply)
}

fn exchange(client: &mut TcpStream, requests: &[u8], reply: usize, buffer: &mut Vec<u8>) {
    client.write_all(requests).unwrap();
    buffer.resize(reply, 0);
    client.read_exact(buffer).unwrap();
    let at_line_start = |n: usize| n == 0 || buffer[n - 1] == b'\n';
    let errors = (0..reply).filter(|n| buffer[*n] == b'-' && at_line_start(*n)).count();
    assert_eq!(errors, 0, "no errors");
}

/// Makes each client send `rounds` pipelines, each with `depth` repetitions of the test's request
/// sequence.
fn load(clients: &mut [TcpStream], rounds: usize, depth: usize) {
    let mut buffer = Vec::new();
    for n in 0..rounds {
        let (mut requests, mut reply) = (Vec::new(), 0);
        for deep in 0..depth {
            let (one, expect) = round(n * depth + deep);
            requests.extend(one);
            reply += expect;
        }
        for client in clients.iter_mut() {
            exchange(client, &requests, reply, &mut buffer);
        }
    }
}

fn connect(server: &Server, count: usize) -> Vec<TcpStream> {
    let client = |_| {
        let client = TcpStream::connect(server.address).unwrap();
        client.set_nodelay(true).unwrap();
        client
    };
    (0..count).map(client).collect()
}

fn nothing_is_allocated(driver: DriverKind, face: ServerMode) {
    let server = Server::start(driver, face, 1);
    let mut clients = connect(&server, 20);
    prime(&mut clients[0]);
    // The deepest pipeline exceeds a receive buffer, so that requests straddle two buffers.
    for depth in [1, 32, 128] {
        load(&mut clients, 40, depth);
        let spent = during(|| load(&mut clients, 60, depth));
        let requests = 60 * 20 * STEPS * depth;
        assert_eq!(spent, (0, 0), "in {requests} requests, {face:?}, pipeline {depth}");
    }
    // Check that the counter works: new keys and buckets must allocate sometimes.
    let mut requests = Vec::new();
    for n in 0..20_000 {
        request(&mut requests, &format!("SET fresh:{n} value"));
        request(&mut requests, &format!("CL.THROTTLE fresh:{n} 0 1 5000000000"));
    }
    let reply = "+OK\r\n*5\r\n:0\r\n:1\r\n:0\r\n:-1\r\n:5000000000\r\n".len();
    let spent = during(|| exchange(&mut clients[0], &requests, 20_000 * reply, &mut Vec::new()));
    assert!(spent.0 > 0, "the counter counts");
}

/// Repeats `work` until five consecutive runs neither allocate nor wait on a futex. Ignores runs in
/// which a shard ran out of preallocated buffers for cross-shard commands, which happens when
/// another shard's thread is descheduled.
fn until_steady(server: &Server, mut work: impl FnMut()) {
    let waits = || -> u64 { server.mesh.iter().map(|stats| stats.waits.get()).sum() };
    let mut windows = Vec::new();
    for _ in 0..1_000 {
        let before = waits();
        let spent = during(&mut work);
        if waits() == before {
            windows.push(spent);
        }
        if windows.ends_with(&[(0, 0); 5]) {
            return;
        }
        assert!(windows.len() < 60, "it never ends: {windows:?}");
    }
    panic!("the machine is too busy: {windows:?}");
}

/// Checks that single requests and pipelined reads across several shards neither allocate nor wait
/// on a futex in steady state.
fn nor_is_it_across(driver: DriverKind, shards: u16) {
    let server = Server::start(driver, ServerMode::Standalone, shards);
    let mut clients = connect(&server, 20);
    prime(&mut clients[0]);
    let mut buffer = Vec::new();
    let mut one_by_one = |clients: &mut [TcpStream], rounds: usize| {
        for n in 0..rounds {
            for client in clients.iter_mut() {
                for (words, reply) in steps(n) {
                    let mut out = Vec::new();
                    request(&mut out, &words);
                    exchange(client, &out, reply, &mut buffer);
                }
            }
        }
    };
    // Warm up every key, then measure with a client on each shard.
    one_by_one(&mut clients[..1], 100);
    until_steady(&server, || one_by_one(&mut clients[..3], 20));
    let sent = || server.mesh.iter().map(|stats| stats.requests.get()).sum::<u64>();
    let sent_alone = sent();
    assert!(sent_alone > 0, "single requests are forwarded");

    let mut buffer = Vec::new();
    for depth in [1, 32, 128] {
        let mut reads = |clients: &mut [TcpStream], rounds: usize| {
            let mut out = Vec::new();
            for n in 0..rounds {
                out.clear();
                (0..depth).for_each(|deep| {
                    request(&mut out, &format!("GET key:{:03}", (n + deep) % 100))
                });
                // Send on all clients first, so that both directions between shards are in use.
                clients.iter_mut().for_each(|client| client.write_all(&out).unwrap());
                for client in clients.iter_mut() {
                    exchange(client, &[], depth * ("$64\r\n\r\n".len() + 64), &mut buffer);
                }
            }
        };
        // The last batch is rarely used, so warming up takes a while.
        until_steady(&server, || reads(&mut clients, 50));
    }
    assert!(server.mesh.iter().all(|stats| stats.entries.get() >= 500), "pipelines use the log");
    one_step_operations_allocate_nothing(&server, &mut clients);
    // Each of 20 clients has sent at least 50 pipelines of 128 reads, about half of them for other shards.
    let pipelined = sent() - sent_alone;
    assert!(pipelined > 32_000, "pipelined reads count as forwarded: {pipelined}");
}

/// Checks MGET, MSET, EXISTS and pipelined writes whose keys belong to several shards.
fn one_step_operations_allocate_nothing(server: &Server, clients: &mut [TcpStream]) {
    let each_key = |text: fn(usize) -> String| (0..20).map(text).collect::<String>();
    let mut sets = Vec::new();
    (0..20).for_each(|n| request(&mut sets, &format!("SET key:{n:03} {n:064}")));
    let mut cases = vec![(sets, 20 * "+OK\r\n".len())];
    for (words, reply) in [
        (format!("MSET{}", each_key(|n| format!(" key:{n:03} {n:064}"))), "+OK\r\n".len()),
        (format!("MGET{}", each_key(|n| format!(" key:{n:03}"))), "*20\r\n".len() + 20 * 71),
        (format!("EXISTS{}", each_key(|n| format!(" key:{n:03}"))), ":20\r\n".len()),
    ] {
        let mut out = Vec::new();
        request(&mut out, &words);
        cases.push((out, reply));
    }
    let mut buffer = Vec::new();
    let entries_before: Vec<u64> = server.mesh.iter().map(|stats| stats.entries.get()).collect();
    until_steady(server, || {
        for (requests, reply) in cases.iter().cycle().take(40) {
            clients[..3].iter_mut().for_each(|it| exchange(it, requests, *reply, &mut buffer));
        }
    });
    for (stats, before) in server.mesh.iter().zip(entries_before) {
        assert!(stats.entries.get() >= before + 150, "they use the log");
    }
}

#[test]
#[ignore = "all: slow"]
fn neither_driver_allocates_or_waits_for_a_lock() {
    let _turn = alone();
    for driver in driver::test_support::kernel_drivers() {
        for face in [ServerMode::Standalone, ServerMode::Cluster] {
            nothing_is_allocated(driver, face);
        }
        for shards in [2, 3] {
            nor_is_it_across(driver, shards);
        }
    }
}

#[test]
fn sort_without_sorting_copies_only_its_page() {
    let _turn = alone();
    let server = Server::start(DriverKind::Epoll, ServerMode::Standalone, 1);
    let (mut client, mut reply) = (connect(&server, 1).remove(0), Vec::new());
    let members = |prefix: &str| (0..5_000).map(|n| format!(" {prefix}{n:04}")).collect::<String>();
    for fill in [format!("ZADD k{}", members("0 ")), format!("RPUSH k{}", members(""))] {
        let [mut write, mut sort, mut delete] = Default::default();
        request(&mut write, &fill);
        request(&mut sort, "SORT k BY nosort LIMIT 2500 1");
        request(&mut delete, "DEL k");
        exchange(&mut client, &write, ":5000\r\n".len(), &mut reply);
        let page = b"*1\r\n$4\r\n2500\r\n";
        let (allocations, _) = during(|| exchange(&mut client, &sort, page.len(), &mut reply));
        assert_eq!(reply, page);
        assert!(allocations < 500, "{allocations} allocations");
        exchange(&mut client, &delete, ":1\r\n".len(), &mut reply);
    }
}

//! Tests that the proxy neither allocates nor waits on a futex in steady state, with routes, a rate
//! limit and the access log: GET and POST, fixed-length and chunked, short and long, with and
//! without pipelining.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};

use dataplane::publish::publication;
use dataplane::shard::{ProtocolSetup, RunState, Setup, ShardHandle, ShardRunner};
use driver::net::listen_on;
use driver::select::{self, DriverPreference};
use driver::{DriverKind, Service, Waker};
use proxy::path_policy::PathPolicy;
use proxy::script_policy::{ScriptGrant, ScriptPolicy};
use proxy::{ActiveInputs, EndpointRegistry, access_log};
use routing::config::filters::{Filter, Filters};
use routing::config::input::{
    Backend, ConfigInput, Key, Limit, Listener, Match, Path, Route, Rule,
};
use shards::session::ServerMode;
use shards::settings::Settings;
use shards::time::Nanos;

use super::counting::{alone, count_allocations, count_futexes, during, node_info};

const ANSWER: &str = "HTTP/1.1 200 OK\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\n\
                      Content-Length: 5\r\n\r\nhello";
/// Size of a long response body.
const LONG: usize = 300_000;
const CHUNKED: &str = "HTTP/1.1 200 OK\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\n\
                       Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n";

/// Returns a response with a long body. Like all test responses, it ends in `hello`.
fn long() -> Vec<u8> {
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {LONG}\r\n\r\n");
    [head.as_bytes(), &vec![b'.'; LONG - 5], b"hello"].concat()
}

/// Makes a response cacheable by adding a `max-age` so long that it is fresh despite its old `Date`
/// header.
fn cacheable(response: &[u8]) -> Vec<u8> {
    let (status_line, rest) = response.split_at(b"HTTP/1.1 200 OK\r\n".len());
    [status_line, b"Cache-Control: max-age=2147483647\r\nVary: Accept\r\n", rest].concat()
}

/// Runs a backend that responds by path. A request body, if there is one, must end with `!`.
fn serve(listener: &TcpListener) {
    let long: Arc<[u8]> = long().into();
    for stream in listener.incoming() {
        let Ok(mut stream) = stream else { return };
        let long = long.clone();
        std::thread::spawn(move || {
            stream.set_nodelay(true).unwrap();
            let (mut seen, mut buffer) = (Vec::new(), [0; 4096]);
            while let Ok(n @ 1..) = stream.read(&mut buffer) {
                seen.extend_from_slice(&buffer[..n]);
                let has_content = seen.starts_with(b"POST");
                let whole = if has_content {
                    seen.ends_with(b"!") || seen.ends_with(b"!\r\n0\r\n\r\n")
                } else {
                    seen.ends_with(b"\r\n\r\n")
                };
                if whole {
                    let path = seen.split(|b| *b == b' ').nth(1).unwrap();
                    match path {
                        b"/cached" => stream.write_all(&cacheable(ANSWER.as_bytes())).unwrap(),
                        b"/cached/long" => stream.write_all(&cacheable(&long)).unwrap(),
                        b"/chunked" => stream.write_all(CHUNKED.as_bytes()).unwrap(),
                        b"/long" => stream.write_all(&long).unwrap(),
                        _ => stream.write_all(ANSWER.as_bytes()).unwrap(),
                    }
                    seen.clear();
                }
            }
        });
    }
}

pub(super) fn draft(endpoint: SocketAddr, is_http2: bool) -> ConfigInput {
    let rule = |path: &str, limits| Rule {
        matches: vec![Match { path: Path::Prefix(path.into()), ..Match::default() }],
        backends: vec![(1, Some(0))],
        limits,
        ..Rule::default()
    };
    let filters = Filters { list: vec![Filter::Cache(Default::default())], ..Filters::default() };
    let cached = Rule { filters: Some(filters), ..rule("/cached", vec![]) };
    ConfigInput {
        generation: 1,
        listeners: vec![Listener { name: "default".into(), ..Listener::default() }],
        routes: vec![Route {
            name: "default/all".into(),
            listeners: vec![0],
            rules: vec![rule("/", vec![]), rule("/limited", vec![0]), cached],
            ..Route::default()
        }],
        backends: vec![Backend {
            name: "b".into(),
            endpoints: vec![endpoint],
            is_http2,
            ..Backend::default()
        }],
        limits: vec![Limit {
            name: "per-client".into(),
            tokens: 1_000_000,
            period: Nanos::SECOND,
            burst: 1_000_000,
            cost: 1,
            keys: vec![Key::ClientAddress { v4: 32, v6: 64 }, Key::Path],
            ..Limit::default()
        }],
    }
}

/// Starts a backend that runs [`serve`], and returns its address.
pub(super) fn start_backend() -> SocketAddr {
    let backend = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = backend.local_addr().unwrap();
    std::thread::spawn(move || serve(&backend));
    endpoint
}

fn allow_lua() -> ActiveInputs {
    let scripts = ScriptPolicy { grants: vec![ScriptGrant::everything()], lacks_cache: false };
    let paths = Arc::new(PathPolicy { scripts, ..PathPolicy::unrestricted() });
    ActiveInputs { paths, ..ActiveInputs::default() }
}

fn start_counting(_: &mut ShardRunner) {
    count_futexes();
    count_allocations(true);
}

pub(super) struct Server {
    pub(super) http: SocketAddr,
    pub(super) redis: SocketAddr,
    pub(super) control: Arc<ShardHandle>,
    waker: Waker,
    thread: Option<std::thread::JoinHandle<()>>,
    log_handle: proxy::LogHandle,
}

impl Server {
    pub(super) fn start(driver: DriverKind) -> Self {
        Self::in_front_of(driver, start_backend(), false)
    }

    pub(super) fn in_front_of(driver: DriverKind, endpoint: SocketAddr, is_http2: bool) -> Self {
        Self::with_config(driver, draft(endpoint, is_http2), start_counting)
    }

    /// Starts a shard, whose thread calls `prepare` before the first turn.
    pub(super) fn with_config(
        driver: DriverKind,
        config: ConfigInput,
        prepare: fn(&mut ShardRunner),
    ) -> Self {
        let redis_listener = listen_on("127.0.0.1:0".parse().unwrap()).unwrap();
        let redis = redis_listener.local_addr().unwrap();
        let listener = listen_on("127.0.0.1:0".parse().unwrap()).unwrap();
        let http = listener.local_addr().unwrap();
        let node: Arc<[Arc<ShardHandle>]> = Arc::new([Arc::default()]);
        let control = node[0].clone();
        let snapshot = config.compile().unwrap();
        let served =
            EndpointRegistry::new(1).activate_with(snapshot, &[None], &allow_lua()).unwrap();
        let served = publication(served.listening(vec![Some(Arc::new(listener.into()))]));
        let (mut senders, writer, log_handle) = access_log(1).unwrap();
        let null = || std::fs::OpenOptions::new().write(true).open("/dev/null");
        std::thread::spawn(move || writer.run(null));
        let proxy = proxy::Setup {
            served,
            tasks: None,
            stats: control.protocols.http.clone(),
            causes: control.protocols.http_errors.clone(),
            log: senders.pop(),
            traces: None,
            body_storage: Arc::default(),
            descriptors: 2_000,
            seed: 1,
        };
        let setup = Setup {
            listeners: vec![(redis_listener.into(), Service::Resp(ServerMode::Standalone))],
            open_listeners: Vec::new(),
            protocols: ProtocolSetup { proxy: Some(proxy) },
            mesh: None,
            budget: Arc::new(shards::memory_budget::MemoryBudget::new(1)),
            node: node.clone(),
            settings: publication(Settings::default()),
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
            prepare(&mut server);
            server.run().unwrap();
            count_allocations(false);
        });
        let waker = start.recv().unwrap();
        Self { http, redis, control, waker, thread: Some(thread), log_handle }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.control.order(RunState::Stop, &self.waker);
        self.thread.take().unwrap().join().unwrap();
        self.log_handle.close();
    }
}

/// One HTTP request of each kind that must not allocate in steady state.
const REQUESTS: [&str; 6] = [
    "GET /cached HTTP/1.1\r\nHost: shop.example\r\nAccept: */*\r\n\r\n",
    "GET /plain?x=1 HTTP/1.1\r\nHost: shop.example\r\nUser-Agent: test\r\nAccept: */*\r\n\r\n",
    "GET /chunked HTTP/1.1\r\nHost: shop.example\r\n\r\n",
    "GET /limited/%61 HTTP/1.1\r\nHost: shop.example\r\nX-Request-Id: mine\r\n\r\n",
    "POST /plain HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 3\r\n\r\nab!",
    "POST /plain HTTP/1.1\r\nHost: shop.example\r\nTransfer-Encoding: chunked\r\n\r\n\
     3\r\nab!\r\n0\r\n\r\n",
];

/// Reads `count` responses, each with the body `hello`.
pub(super) fn replies(client: &mut TcpStream, count: usize, buffer: &mut Vec<u8>) {
    let end = |seen: &[u8]| seen.ends_with(b"hello") || seen.ends_with(b"hello\r\n0\r\n\r\n");
    buffer.clear();
    let mut piece = [0; 16_384];
    loop {
        let n = client.read(&mut piece).unwrap();
        assert!(n > 0, "it goes on");
        buffer.extend_from_slice(&piece[..n]);
        let heads = buffer.windows(9).filter(|w| w == b"HTTP/1.1 ").count();
        if heads == count && end(buffer) {
            break;
        }
    }
    let good = buffer.windows(12).filter(|w| w == b"HTTP/1.1 200").count();
    assert_eq!(good, count, "{}", String::from_utf8_lossy(buffer));
}

pub(super) fn load(clients: &mut [TcpStream], rounds: usize, depth: usize) {
    let mut buffer = Vec::new();
    for request in REQUESTS {
        let many = request.repeat(depth);
        for _ in 0..rounds {
            for client in clients.iter_mut() {
                client.write_all(many.as_bytes()).unwrap();
            }
            for client in clients.iter_mut() {
                replies(client, depth, &mut buffer);
            }
        }
    }
}

/// Requests long responses and reads them as they arrive.
pub(super) fn load_long(clients: &mut [TcpStream], rounds: usize) {
    let mut piece = vec![0; 64 << 10];
    for path in ["/long", "/cached/long"].repeat(rounds) {
        let request = format!("GET {path} HTTP/1.1\r\nHost: shop.example\r\n\r\n");
        for client in clients.iter_mut() {
            client.write_all(request.as_bytes()).unwrap();
        }
        for client in clients.iter_mut() {
            let (mut seen, mut last) = (0, 0);
            while last != b'o' {
                let n = client.read(&mut piece).unwrap();
                assert!(n > 0, "it goes on");
                (seen, last) = (seen + n, piece[n - 1]);
            }
            assert!(seen > LONG, "{seen} bytes");
        }
    }
}

fn nothing_is_allocated(driver: DriverKind) {
    let server = Server::start(driver);
    let connect = |_| {
        let client = TcpStream::connect(server.http).unwrap();
        client.set_nodelay(true).unwrap();
        client
    };
    let mut clients: Vec<TcpStream> = (0..10).map(connect).collect();
    for depth in [1, 8] {
        // Repeat until all buffers have reached their final size.
        let mut windows = Vec::new();
        while !windows.ends_with(&[(0, 0); 3]) {
            windows.push(during(|| load(&mut clients, 20, depth)));
            assert!(windows.len() < 30, "pipeline {depth}, it never ends: {windows:?}");
        }
    }
    let mut windows = Vec::new();
    while !windows.ends_with(&[(0, 0); 3]) {
        windows.push(during(|| load_long(&mut clients, 10)));
        assert!(windows.len() < 30, "long answers, it never ends: {windows:?}");
    }
    // Check that the counter works: new clients must allocate.
    let spent = during(|| {
        let mut fresh: Vec<TcpStream> = (0..10).map(connect).collect();
        load(&mut fresh, 1, 1);
    });
    assert!(spent.0 > 0, "the counter counts");
    assert!(server.control.protocols.http.logged.get() > 1_000, "the access log is on");
}

#[test]
#[ignore = "ci: slow"]
fn neither_driver_allocates_or_waits_for_a_lock() {
    let _turn = alone();
    driver::test_support::kernel_drivers().into_iter().for_each(nothing_is_allocated);
}

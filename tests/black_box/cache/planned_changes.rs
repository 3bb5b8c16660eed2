//! A stop or an upgrade leaves no executed command without its reply, and invents none.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::Signal;
use support::certificates::Authority;
use support::commands::must;
use support::http_node::Folder;
use support::peer::free_address;
use support::upgrade::Installation;
use support::{Client, Node, Options, Value, eventually, root, tools};

const SOON: Duration = Duration::from_secs(30);
/// Number of requests that a client keeps under way.
const WINDOW: usize = 8;

/// A request that adds 1 to a counter, and whose reply is one line.
#[derive(Clone, Copy)]
pub(crate) enum Increment {
    Redis,
    RedisOverTls,
    Memcached,
}

impl Increment {
    fn request(self, key: &str) -> String {
        match self {
            Self::Redis | Self::RedisOverTls => format!("INCR {key}\r\n"),
            Self::Memcached => format!("incr {key} 1\r\n"),
        }
    }

    /// Runs `talk` with the plain side of a connection.
    fn over(self, stream: TcpStream, talk: impl FnOnce(&mut dyn Read, &mut dyn Write)) {
        stream.set_nodelay(true).expect("a socket");
        if !matches!(self, Self::RedisOverTls) {
            stream.set_read_timeout(Some(SOON)).expect("a socket");
            return talk(&mut &stream, &mut &stream);
        }

        let (near, far) = UnixStream::pair().expect("a socket pair");
        let mut tunnel = Command::new(tools::python())
            .arg(root().join("tests/clients/tls_tunnel.py"))
            .stdin(OwnedFd::from(stream))
            .stdout(OwnedFd::from(far))
            .spawn()
            .expect("the tunnel starts");

        near.set_read_timeout(Some(SOON)).expect("a socket");
        talk(&mut &near, &mut &near);
        drop(near);
        tunnel.wait().expect("the tunnel ends");
    }
}

/// A client that always has increments under way, and reconnects when its connection ends.
pub(crate) struct Counter {
    key: String,
    confirmed: Arc<AtomicUsize>,
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Counter {
    /// Starts incrementing `key`, which must be 0.
    pub(crate) fn start(address: SocketAddr, key: &str, increment: Increment) -> Self {
        let confirmed = Arc::<AtomicUsize>::default();
        let is_stopped = Arc::<AtomicBool>::default();
        let request = increment.request(key);

        let thread = std::thread::spawn({
            let confirmed = confirmed.clone();
            let is_stopped = is_stopped.clone();
            move || {
                while !is_stopped.load(Ordering::Relaxed) {
                    if let Ok(stream) = TcpStream::connect(address) {
                        increment.over(stream, |replies, requests| {
                            count_replies(replies, requests, &request, &confirmed, &is_stopped)
                        });
                    }
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
        });
        Self { key: key.into(), confirmed, is_stopped, thread }
    }

    pub(crate) fn wait_for_progress(&self) {
        let before = self.confirmed.load(Ordering::Relaxed);

        eventually(&self.key, SOON, || self.confirmed.load(Ordering::Relaxed) > before + WINDOW);
    }

    /// Returns the key, and the number of increments whose replies have arrived.
    pub(crate) fn stop(self) -> (String, usize) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.join().expect("the client does not fail");

        (self.key, self.confirmed.load(Ordering::Relaxed))
    }
}

/// Sends a further request for each reply, and reads until all have one or the connection ends.
fn count_replies(
    replies: &mut dyn Read,
    requests: &mut dyn Write,
    request: &str,
    confirmed: &AtomicUsize,
    is_stopped: &AtomicBool,
) {
    // After a failed write, the replies to earlier requests can still be read.
    let _ = requests.write_all(request.repeat(WINDOW).as_bytes());
    let mut awaited = WINDOW;

    for line in BufReader::new(replies).lines().map_while(Result::ok) {
        if line.trim_start_matches(':').parse::<u64>().is_ok() {
            confirmed.fetch_add(1, Ordering::Relaxed);
        }

        if is_stopped.load(Ordering::Relaxed) {
            awaited -= 1;
        } else {
            let _ = requests.write_all(request.as_bytes());
        }
        if awaited == 0 {
            return;
        }
    }
}

/// A node with a journal and a port of each kind.
struct Server {
    node: Node,
    options: Options,
    proxy: SocketAddr,
    memcached: SocketAddr,
    _installation: Installation,
    _folder: Folder,
}

impl Server {
    fn start(shards: &str) -> Self {
        Self::start_with(shards, &[])
    }

    /// The node that `options` starts later lacks `flags`.
    fn start_with(shards: &str, flags: &[String]) -> Self {
        let installation = Installation::new();
        let folder = Folder::new();
        let proxy = free_address();
        let memcached = free_address();

        let options = installation
            .options(Options::default())
            .arg("--data-dir")
            .arg(folder.path("data").display().to_string())
            .arg("--shards")
            .arg(shards)
            .arg("--key-shards")
            .arg(shards);

        // Clients reconnect after a stop, so no other test may get these ports.
        let node = Node::start_with(
            flags
                .iter()
                .fold(options.clone(), Options::arg)
                .arg("--resp")
                .arg(free_address().to_string())
                .arg(format!("--resp-proxy={proxy}"))
                .arg(format!("--memcached={memcached}")),
        );

        Self { node, options, proxy, memcached, _installation: installation, _folder: folder }
    }

    fn start_counters(&self) -> [Counter; 3] {
        self.node.client().call("MSET direct 0 proxied 0 memcached 0");
        let counters = [
            Counter::start(self.node.resp, "direct", Increment::Redis),
            Counter::start(self.proxy, "proxied", Increment::Redis),
            Counter::start(self.memcached, "memcached", Increment::Memcached),
        ];

        counters.iter().for_each(Counter::wait_for_progress);
        counters
    }

    /// Blocks clients of the Redis port and of the proxy port, each behind a PING.
    fn block_clients(&self) -> Vec<Client> {
        let waits = [
            (self.node.resp, "BLPOP queue 0"),
            (self.node.resp, "BLPOP a b c d 0"),
            (self.node.resp, "XREAD BLOCK 0 STREAMS feed $"),
            (self.proxy, "BLMOVE {queue}a {queue}b LEFT LEFT 0"),
        ];
        let block = |(address, wait)| {
            let mut client = Client::connect(address);
            client.send(format!("PING\r\n{wait}\r\nSET never 1\r\n").as_bytes());
            client
        };

        let clients = waits.map(block).into();
        eventually("the clients are blocked", SOON, || self.node.info("blocked_clients") == "4");
        clients
    }
}

fn check_outcome(
    node: &Node,
    counts: impl IntoIterator<Item = (String, usize)>,
    blocked: Vec<Client>,
) {
    for mut client in blocked {
        assert_eq!(String::from_utf8_lossy(&client.until_closed()), "+PONG\r\n");
    }

    let mut client = node.client();
    eventually("the keys are loaded", SOON, || !client.call("DBSIZE").is_error());
    assert_eq!(client.call("EXISTS never"), Value::Int(0));
    for (key, confirmed) in counts {
        assert_eq!(client.call(&format!("GET {key}")).text(), confirmed.to_string(), "{key}");
    }
}

fn stop_under_load(shards: &str) {
    let mut server = Server::start(shards);
    let blocked = server.block_clients();
    let counters = server.start_counters();

    server.node.signal(Signal::TERM);
    assert_eq!(server.node.wait(SOON).code(), Some(0));
    let counts = counters.map(Counter::stop);

    check_outcome(&Node::start_with(server.options.clone()), counts, blocked);
}

#[test]
fn a_stop_replies_to_all_that_ran_and_to_no_blocked_command() {
    stop_under_load("1");
    stop_under_load("4");
}

#[test]
#[ignore = "ci: slow"]
fn an_upgrade_replies_to_all_that_ran_and_to_no_blocked_command() {
    let server = Server::start("4");
    let blocked = server.block_clients();
    let counters = server.start_counters();

    must(server.node.admin, &["upgrade"]);
    counters.iter().for_each(Counter::wait_for_progress);

    check_outcome(&server.node, counters.map(Counter::stop), blocked);
}

#[test]
#[ignore = "ci: slow, needs Python"]
fn an_upgrade_and_a_stop_reply_to_a_client_with_tls() {
    let authority = Authority::new();
    let certificate = authority.issue("node", "localhost");

    for is_upgrade in [true, false] {
        let address = free_address();
        let mut flags = vec![format!("--resp-tls={address}"), "--https=off".into()];
        flags.extend(certificate.flags());

        let mut server = Server::start_with("2", &flags);
        let counter = Counter::start(address, "count", Increment::RedisOverTls);
        counter.wait_for_progress();

        if is_upgrade {
            must(server.node.admin, &["upgrade"]);
            counter.wait_for_progress();
            check_outcome(&server.node, [counter.stop()], Vec::new());
        } else {
            server.node.signal(Signal::TERM);
            assert_eq!(server.node.wait(SOON).code(), Some(0));
            let count = counter.stop();
            check_outcome(&Node::start_with(server.options.clone()), [count], Vec::new());
        }
    }
}

#[test]
#[ignore = "ci: slow"]
fn an_upgrade_does_not_wait_for_a_reader_who_still_gets_its_reply() {
    const VALUE_BYTES: usize = 24 << 20;
    let server = Server::start("1");
    let mut reader = server.node.client();
    reader.command(&["SETRANGE", "long", &(VALUE_BYTES - 1).to_string(), "x"]);

    reader.send(b"GET long\r\n");
    assert_eq!(reader.stream.peek(&mut [0]).expect("the reply begins"), 1);
    must(server.node.admin, &["upgrade"]);
    assert_eq!(server.node.client().call("STRLEN long"), Value::Int(VALUE_BYTES as i64));

    // Closing the socket with this request unread would discard the rest of the reply.
    reader.send(b"PING\r\n");
    assert_eq!(reader.reply().text().len(), VALUE_BYTES);
    assert_eq!(reader.until_closed(), b"");
}

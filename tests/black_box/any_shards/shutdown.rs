//! SIGTERM and SHUTDOWN finish requests in flight and exit with 0. A second signal exits
//! immediately.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use support::resp::{self, Value};
use support::{Client, Node, Options, eventually};

/// Timeout for a prompt exit, well below the 30 s drain timeout.
const TIMEOUT: Duration = Duration::from_secs(5);

fn idle_clients_do_not_delay_shutdown(driver: &str) {
    for signal in [Signal::TERM, Signal::INT] {
        let mut node = Node::start(driver);
        let mut idle: Vec<_> = (0..50).map(|_| node.client()).collect();
        for client in &mut idle {
            client.call("PING");
        }
        node.signal(signal);
        assert_eq!(node.wait(TIMEOUT).code(), Some(0), "{signal:?}");
        for client in &mut idle {
            assert_eq!(client.until_closed(), b"", "closed without a word");
        }
        assert!(Client::try_connect(node.resp).is_err(), "nobody listens any more");
    }
}

/// SHUTDOWN closes the connection without a reply. A write that CLIENT PAUSE holds does not run,
/// and does not delay the exit.
fn the_shutdown_command_stops_the_node(driver: &str) {
    for words in ["SHUTDOWN", "SHUTDOWN NOSAVE NOW FORCE"] {
        let mut node = Node::start(driver);
        let (mut client, mut postponed) = (node.client(), node.client());
        assert_eq!(client.call("CLIENT PAUSE 100000 WRITE"), Value::ok());
        postponed.send(b"SET k v\r\n");
        postponed.expect_silence(Duration::from_millis(20));
        client.send(format!("{words}\r\n").as_bytes());
        assert_eq!(client.until_closed(), b"", "{words}");
        assert_eq!(node.wait(TIMEOUT).code(), Some(0), "{words}");
        assert_eq!(postponed.until_closed(), b"");
    }
}

fn unread_messages_do_not_delay_shutdown(driver: &str) {
    let mut node = Node::start_with(Options::driver(driver).arg("--drain-timeout=600"));
    let mut subscriber = node.client();
    subscriber.call("SUBSCRIBE news");

    let mut tracker = node.client();
    tracker.call("HELLO 3");
    assert_eq!(tracker.call("CLIENT TRACKING ON BCAST"), Value::ok());

    let mut publisher = node.client();
    let message = "m".repeat(1 << 20);
    for _ in 0..16 {
        assert_eq!(publisher.command(&["PUBLISH", "news", &message]), Value::Int(1));
        assert_eq!(publisher.command(&["SET", &message, "1"]), Value::ok());
    }

    // Its replies would keep the node for 30 s.
    node.signal(Signal::TERM);
    assert_eq!(node.wait(Duration::from_secs(25)).code(), Some(0));
}

/// Returns a client that has sent `requests` GETs for a value of `bytes` bytes and has read nothing
/// yet.
fn slow_reader(node: &Node, bytes: usize, requests: usize) -> Client {
    let value = "v".repeat(bytes);
    assert_eq!(node.client().command(&["SET", "big", &value]), Value::ok());
    let mut reader = node.client();
    reader.send(&resp::request(&["GET", "big"]).repeat(requests));
    // A draining node would reject a connection that it has not accepted yet.
    assert_eq!(reader.stream.peek(&mut [0]).expect("the first reply begins"), 1);
    std::thread::sleep(Duration::from_millis(100)); // let the replies queue up
    reader
}

/// Pending replies are sent completely before the node exits.
fn in_flight_requests_finish(driver: &str) {
    const COUNT: usize = 64;
    const BYTES: usize = 1 << 20;
    let mut node = Node::start(driver);
    let mut reader = slow_reader(&node, BYTES, COUNT);
    node.signal(Signal::TERM);
    std::thread::sleep(Duration::from_millis(200));
    assert!(node.try_wait().is_none(), "it does not end with replies unsent");
    for n in 0..COUNT {
        assert_eq!(reader.reply().text().len(), BYTES, "reply {n}");
    }
    assert_eq!(reader.until_closed(), b"");
    assert_eq!(node.wait(TIMEOUT).code(), Some(0));
}

/// Requests that the kernel received before the signal are executed, even if reading them takes
/// many event loop iterations without any output.
fn received_requests_get_replies(driver: &str) {
    // About 200 ms of work in 90 KB of requests, none of which involves another shard.
    const REQUEST: &[u8] = b"CONFIG GET *\r\n";
    const COUNT: usize = 6_500;
    let mut node = Node::start(driver);
    let mut client = node.client();
    client.call("PING");
    let mut script = b"CLIENT REPLY OFF\r\n".to_vec();
    script.extend(REQUEST.repeat(COUNT));
    script.extend(b"CLIENT REPLY ON\r\nECHO done\r\n");
    client.send(&script);
    eventually("the node's kernel has it", TIMEOUT, || client.is_received());
    node.signal(Signal::TERM);
    assert_eq!(client.until_closed(), b"+OK\r\n$4\r\ndone\r\n");
    assert_eq!(node.wait(TIMEOUT).code(), Some(0));
}

/// A client that never reads delays the exit until the drain timeout, but a second signal exits at
/// once.
fn a_second_signal_exits_immediately(driver: &str) {
    let mut node = Node::start(driver);
    let stuck = slow_reader(&node, 8 << 20, 16); // and never reads
    node.signal(Signal::TERM);
    // Wait for the first signal to be handled, because pending signals are merged.
    eventually("it drains", TIMEOUT, || node.output().contains("draining"));
    std::thread::sleep(Duration::from_millis(300));
    assert!(node.try_wait().is_none(), "it waits for the client");
    node.signal(Signal::TERM);
    node.wait(TIMEOUT);
    drop(stuck);
}

/// The node exits after the default drain timeout of 30 s.
fn the_default_drain_timeout_is_thirty_seconds(driver: &str) {
    let mut node = Node::start(driver);
    // This client never reads, but its pending replies stay below the output buffer limit.
    let stuck = slow_reader(&node, 8 << 20, 3);
    let start = Instant::now();
    node.signal(Signal::TERM);
    let status = node.wait(Duration::from_secs(40));
    assert_eq!(status.code(), Some(0));
    let took = start.elapsed();
    assert!(took > Duration::from_secs(28), "{took:?}: a client may be slow for 30 s");
    drop(stuck);
}

/// `--drain-timeout` shortens the drain, as needed for `docker stop`.
fn the_drain_timeout_is_configurable(driver: &str) {
    let options = Options::driver(driver).arg("--drain-timeout").arg("1");
    let mut node = Node::start_with(options);
    let stuck = slow_reader(&node, 8 << 20, 3);
    node.signal(Signal::TERM);
    assert_eq!(node.wait(TIMEOUT).code(), Some(0));
    assert!(node.output().contains("open requests have 1 s"), "{}", node.output());
    drop(stuck);
}

/// A draining node rejects new clients.
fn new_clients_are_refused_during_the_drain(driver: &str) {
    let mut node = Node::start(driver);
    let mut reader = slow_reader(&node, 8 << 20, 8);
    node.signal(Signal::TERM);
    eventually("the port is closed", TIMEOUT, || match Client::try_connect(node.resp) {
        Err(_) => true,
        Ok(mut late) => {
            late.stream.set_read_timeout(Some(Duration::from_millis(200))).expect("a limit");
            let written = io::Write::write_all(&mut late.stream, b"PING\r\n");
            written.is_err() || !matches!(late.try_reply(), Ok(Some(_)))
        }
    });
    reader.replies(8);
    assert_eq!(node.wait(TIMEOUT).code(), Some(0));
}

/// During a shutdown under load, all replies are complete, in order and not duplicated, and the
/// node exits in time.
fn shutdown_under_load(driver: &str) {
    let mut node = Node::start(driver);
    let replies = [const { AtomicU64::new(0) }; 8];
    let status = std::thread::scope(|scope| {
        for (worker, replies) in replies.iter().enumerate() {
            let mut client = node.client();
            scope.spawn(move || load(&mut client, worker, replies));
        }
        eventually("it is under load", Duration::from_secs(20), || {
            replies.iter().all(|replies| replies.load(Ordering::Relaxed) > 100)
        });
        std::thread::sleep(Duration::from_millis(300));
        node.signal(Signal::TERM);
        node.wait(Duration::from_secs(31))
    });
    assert_eq!(status.code(), Some(0));
}

/// Returns whether an error is the client's own timeout.
fn is_late(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// Sends pipelines of 16 INCRs until the node closes, and checks that the replies are consecutive.
/// Panics if the connection times out instead.
fn load(client: &mut Client, worker: usize, replies: &AtomicU64) {
    use std::io::Write;
    let request = resp::request(&["INCR", &format!("counter:{worker}")]).repeat(16);
    loop {
        if client.stream.write_all(&request).is_err() {
            return;
        }
        for _ in 0..16 {
            match client.try_reply() {
                Ok(Some(reply)) => {
                    let last = replies.fetch_add(1, Ordering::Relaxed);
                    assert_eq!(reply.int(), last as i64 + 1, "in order and none twice");
                }
                Err(error) if is_late(&error) => panic!("the connection has not ended: {error}"),
                _ => return,
            }
        }
    }
}

on_each_driver!(
    idle_clients_do_not_delay_shutdown,
    the_shutdown_command_stops_the_node,
    #[ignore = "ci: slow"]
    unread_messages_do_not_delay_shutdown,
    in_flight_requests_finish,
    #[ignore = "ci: slow"]
    received_requests_get_replies,
    a_second_signal_exits_immediately,
    #[ignore = "ci: slow"]
    the_default_drain_timeout_is_thirty_seconds,
    the_drain_timeout_is_configurable,
    new_clients_are_refused_during_the_drain,
    shutdown_under_load,
);

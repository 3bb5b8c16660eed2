//! Clients that keep sending while their commands cannot run.

use std::time::Duration;

use support::resp::request;
use support::{Node, Value, eventually};

const SOON: Duration = Duration::from_secs(60);

/// The node receives a pipeline that exceeds all socket buffers while its replies wait. redis-py
/// sends a whole pipeline before it reads.
fn a_pipeline_is_received_while_its_replies_wait(driver: &str) {
    const REQUESTS: usize = 6_000;
    let node = Node::start(driver);
    let mut client = node.client();
    let limit = ["CONFIG", "SET", "client-output-buffer-limit", "normal 0 1mb 0"];
    assert_eq!(client.command(&limit), Value::ok());
    // Every hundredth argument is large enough to be buffered separately.
    let text =
        |n: usize| format!("{n:08}").repeat(if n.is_multiple_of(100) { 12_000 } else { 700 });
    client.send(&(0..REQUESTS).flat_map(|n| request(&["ECHO", &text(n)])).collect::<Vec<u8>>());
    for n in 0..REQUESTS {
        assert!(client.reply().text() == text(n), "reply {n}");
    }
}

fn a_blocked_client_with_a_backlog_is_seen_to_close(driver: &str) {
    let node = Node::start(driver);
    let mut blocked = node.client();
    blocked.send(&[request(&["BLPOP", "jobs", "0"]), request(&["PING"]).repeat(100_000)].concat());
    eventually("the client is blocked", SOON, || node.info("blocked_clients") == "1");
    drop(blocked);
    eventually("the client has gone", SOON, || node.info("blocked_clients") == "0");
    let mut client = node.client();
    assert_eq!(client.call("RPUSH jobs one"), Value::Int(1));
    assert_eq!(client.call("LLEN jobs"), Value::Int(1));
}

on_each_driver!(
    #[ignore = "ci: slow"]
    a_pipeline_is_received_while_its_replies_wait,
    a_blocked_client_with_a_backlog_is_seen_to_close,
);

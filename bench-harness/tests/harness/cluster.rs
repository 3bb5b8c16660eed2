//! Tests of `--cluster` against mock nodes that redirect.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::support::{run, serve, unless_paused};

/// Starts a mock Redis Cluster node. `reply` builds each reply from the command, the name of the
/// previous command, and the node's own address.
fn node(
    reply: impl Fn(&[String], &str, SocketAddr) -> String + Clone + Send + 'static,
) -> SocketAddr {
    serve(move |stream| {
        let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let mut previous = String::new();
        while let Some(head) = lines.next() {
            let count: usize = head[1..].parse().unwrap();
            let command: Vec<String> = lines.by_ref().take(2 * count).skip(1).step_by(2).collect();
            let response = reply(&command, &previous, stream.local_addr().unwrap());
            if (&stream).write_all(response.as_bytes()).is_err() {
                return;
            }
            previous.clone_from(&command[0]);
        }
    })
}

/// A node that claims all slots, and redirects every command to `target`, or else to itself.
fn redirecting(kind: &'static str, target: Option<SocketAddr>) -> String {
    let address = node(move |command, _, own| {
        if command[0] == "CLUSTER" {
            let nodes = format!("a {own}@1 myself,master - 0 0 1 connected 0-16383\n");
            return format!("${}\r\n{nodes}\r\n", nodes.len());
        }
        let slot = shards::slot::slot_of(command[1].as_bytes()).get();
        format!("-{kind} {slot} {}\r\n", target.unwrap_or(own))
    });
    format!("redis://{address}")
}

const LOAD: [&str; 6] = ["--cluster", "--keys=1", "-c1", "-d1s", "--warmup=0", "-T30"];

#[test]
fn moved_changes_the_owner_of_a_slot() {
    let served = Arc::new(AtomicU64::new(0));
    let counter = served.clone();
    let owner = node(move |_, _, _| {
        counter.fetch_add(1, Ordering::Relaxed);
        "$1\r\nv\r\n".into()
    });
    let (_, document) =
        run(&[&LOAD[..], &["--closed", &redirecting("MOVED", Some(owner))]].concat());
    assert_eq!(document["redirected"], 1, "{document}");
    assert_eq!(document["error_rate"], 0.0, "{document}");
    assert!(served.load(Ordering::Relaxed) > 0);
}

#[test]
fn ask_redirects_single_commands() {
    let importing = node(|command, previous, _| match (command[0].as_str(), previous) {
        ("ASKING", _) => "+OK\r\n".into(),
        (_, "ASKING") => "$1\r\nv\r\n".into(),
        _ => "-ERR not asking\r\n".into(),
    });
    unless_paused(|| {
        let (_, document) =
            run(&[&LOAD[..], &["-R20", &redirecting("ASK", Some(importing))]].concat());
        assert_eq!(document["redirected"], 20, "{document}");
        assert_eq!(document["latency"]["requests"], 20, "{document}");
        assert_eq!(document["error_rate"], 0.0, "{document}");
    });
}

#[test]
fn endless_redirections_are_errors() {
    unless_paused(|| {
        let (output, document) = run(&[&LOAD[..], &["-R20", &redirecting("MOVED", None)]].concat());
        assert_eq!(output.status.code(), Some(2));
        assert_eq!((&document["redirected"], &document["error_rate"]), (&100.into(), &1.0.into()));
    });
}

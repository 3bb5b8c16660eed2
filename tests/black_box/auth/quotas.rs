//! Tests of large quotas under load, for which shards prefetch rate limit tokens and admit requests
//! locally.

use rustix::process::Signal;
use serde_json::json;
use support::http_node::Folder;
use support::{Client, Node, Options, eventually, resp};

use super::{LIMIT, Mock, policy, route, start};
use crate::control::limits::post;

const BATCH: usize = 500;

/// Sends one batch of rate limit requests for a bucket on each client, and returns the number
/// admitted.
fn offer(clients: &mut [Client], bucket: &str) -> usize {
    let batch = resp::request(&["CL.THROTTLE", bucket, "0", "1", "1"]).repeat(BATCH);
    clients.iter_mut().for_each(|client| client.send(&batch));
    let replies = clients.iter_mut().flat_map(|client| client.replies(BATCH));
    replies.filter(|reply| reply.items()[0].int() == 0).count()
}

/// Sends enough rate limit requests to make the shards prefetch tokens, unless the machine is slow.
/// Returns the number admitted.
fn offer_load(clients: &mut [Client], bucket: &str) -> usize {
    (0..10).map(|_| offer(clients, bucket)).sum()
}

#[test]
#[ignore = "ci: slow"]
fn a_quota_is_exact_after_load_and_a_restart() {
    const LARGE: usize = 100_000_000;
    const SMALL: usize = 10_000;
    let (dir, backend) = (Folder::new(), Mock::echo());
    let limit = |name, rate| {
        format!(
            "{{name: {name}, rate: {rate}, period: month, algorithm: fixedWindow, key: [path]}}"
        )
    };
    let limits = format!("limits: [{}, {}]", limit("large", LARGE), limit("small", SMALL));
    let documents = route(&backend) + &policy("RateLimitPolicy", &limits);
    let options =
        || Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let used = |node: &Node| {
        let (_, body) = post(node, "check", &json!({"limit": "large", "key": ["a"], "cost": 0}));
        LARGE - body["remaining"].as_u64().expect("a number") as usize
    };
    let mut node = start(&dir, options(), &documents);
    let mut clients = [node.client(), node.client()];
    let mut admitted = offer_load(&mut clients, "large:a");
    assert!((admitted..admitted + LARGE / 200).contains(&used(&node)));

    let rounds = SMALL / BATCH / clients.len() + 2;
    assert_eq!((0..rounds).map(|_| offer(&mut clients, "small:a")).sum::<usize>(), SMALL);
    eventually("an idle node returns its tokens", LIMIT, || used(&node) == admitted);

    admitted += offer_load(&mut clients, "large:a");
    node.signal(Signal::TERM);
    node.wait(LIMIT);
    assert_eq!(used(&start(&dir, options(), &documents)), admitted);
}

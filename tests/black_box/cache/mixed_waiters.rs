//! Blocked clients that cannot be served do not hold up others on the same key.

use std::time::Duration;

use support::resp::render;
use support::{Client, Node, Options, eventually};

/// Sends a blocking command, and returns its client once it waits.
fn block(node: &Node, command: &str) -> Client {
    let blocked = || node.info("blocked_clients").parse::<usize>().expect("a number");
    let before = blocked();
    let mut client = node.client();

    client.send(format!("{command}\r\n").as_bytes());
    eventually("the client waits", Duration::from_secs(30), || blocked() > before);
    client
}

#[track_caller]
fn assert_gets(client: &mut Client, text: &str) {
    let reply = render(&client.reply());
    assert!(reply.contains(text), "{reply}");
}

#[test]
fn a_key_serves_the_waiters_that_it_has_data_for() {
    let options = Options::default().arg("--shards").arg("4").arg("--key-shards").arg("4");
    let node = Node::start_with(options);
    let mut writer = node.client();

    // The keys `a` and `b` have different shards.
    let mut for_set = block(&node, "BZPOPMIN a 0");
    let mut for_list = block(&node, "BLMPOP 0 2 b a LEFT");
    writer.call("RPUSH a element");
    assert_gets(&mut for_list, "element");
    writer.call("ZADD a 1 member");
    assert_gets(&mut for_set, "member");

    let mut late = block(&node, "XREAD BLOCK 0 STREAMS a b 900 0");
    let mut early = block(&node, "XREAD BLOCK 0 STREAMS a 5");
    writer.call("XADD a 6 first 1");
    assert_gets(&mut early, "first");
    writer.call("XADD a 901 second 1");
    assert_gets(&mut late, "second");

    writer.call("XGROUP CREATE a g $");
    let mut plain = block(&node, "XREADGROUP GROUP g plain BLOCK 0 STREAMS a >");
    let _patient = block(&node, "XREADGROUP GROUP g patient BLOCK 0 CLAIM 3600000 STREAMS a >");
    let mut eager = block(&node, "XREADGROUP GROUP g eager BLOCK 0 CLAIM 50 STREAMS a >");
    writer.call("XADD a 902 third 1");
    assert_gets(&mut plain, "third");
    assert_gets(&mut eager, "third");
}

#[test]
fn a_pop_over_several_shards_uses_the_first_existing_key() {
    let options = Options::default().arg("--shards").arg("4").arg("--key-shards").arg("4");
    let node = Node::start_with(options);
    let mut client = node.client();
    client.call("RPUSH a first second");
    client.call("RPUSH b other");
    client.call("SET c string");

    assert!(render(&client.call("LMPOP 3 d a b RIGHT")).contains("second"));
    assert!(client.call("BLPOP d c a 0").text().starts_with("WRONGTYPE"));
    assert!(render(&client.call("BLPOP d a c 0")).contains("first"));
    assert!(client.call("LMPOP 3 a b LEFT").is_error());
    assert_eq!(client.call("LLEN b").int(), 1);
}

//! CLIENT TRACKING, MONITOR and the Unix socket. The keys are spread over all shards.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use support::http_node::Folder;
use support::{Client, Node, Options, Value, eventually, resp};

const KEYS: [&str; 3] = ["a", "b", "c"];

fn tracking(node: &Node, options: &str) -> Client {
    let mut client = node.client();
    client.call("HELLO 3");
    assert_eq!(client.call(format!("CLIENT TRACKING ON {options}").trim_end()), Value::ok());
    client
}

/// Asserts that the next message invalidates exactly `key`.
#[track_caller]
fn expect_invalidation(client: &mut Client, key: &str) {
    let message = resp::render(&client.reply());
    assert!(
        message.contains("invalidate") && message.ends_with(&format!("[\"{key}\"]]")),
        "{message}"
    );
}

#[test]
fn reads_are_invalidated_once() {
    let node = Node::start("epoll");
    let (mut reader, mut writer) = (tracking(&node, "NOLOOP"), node.client());
    for key in KEYS {
        reader.call(&format!("GET {key}"));
        writer.call(&format!("SET {key} 1"));
        expect_invalidation(&mut reader, key);
    }
    reader.call("MGET d e f");
    reader.call("SET d own");
    reader.command(&["EVAL", "return redis.call('get', KEYS[1])", "1", "g"]);
    writer.call("MSET a 2 b 2 c 2 g 2");
    expect_invalidation(&mut reader, "g");
    writer.call("RENAME a e");
    expect_invalidation(&mut reader, "e");
    writer.call("FLUSHALL");
    assert!(resp::render(&reader.reply()).contains("invalidate\" _"));
}

#[test]
fn optin_and_prefixes_select_keys() {
    let node = Node::start("epoll");
    let (mut optin, mut bcast) = (tracking(&node, "OPTIN"), tracking(&node, "BCAST PREFIX p:"));
    let mut writer = node.client();
    for key in KEYS {
        optin.call(&format!("GET {{{key}}}ignored"));
        optin.call("CLIENT CACHING YES");
        optin.call(&format!("GET p:{{{key}}}"));
        writer.call(&format!("MSET {{{key}}}ignored 1 p:{{{key}}} 1"));
        expect_invalidation(&mut optin, &format!("p:{{{key}}}"));
        expect_invalidation(&mut bcast, &format!("p:{{{key}}}"));
    }
    writer.call("SET p:short 1 PX 1");
    expect_invalidation(&mut bcast, "p:short");
}

#[test]
fn invalidations_are_redirected_to_a_subscriber() {
    let node = Node::start("epoll");
    let mut subscriber = node.client();
    let id = subscriber.call("CLIENT ID").int();
    subscriber.call("SUBSCRIBE __redis__:invalidate");
    let mut readers = KEYS.map(|_| tracking(&node, &format!("REDIRECT {id}")));
    for (reader, key) in readers.iter_mut().zip(KEYS) {
        reader.call(&format!("GET {key}"));
        reader.call(&format!("SET {key} 1"));
        expect_invalidation(&mut subscriber, key);
    }
}

#[test]
fn quit_breaks_a_redirect_while_the_socket_stays_open() {
    let node = Node::start("epoll");
    let (mut target, mut writer) = (node.client(), node.client());
    let id = target.call("CLIENT ID").int();
    let mut reader = tracking(&node, &format!("REDIRECT {id}"));
    reader.call("GET a");
    assert_eq!(target.call("QUIT"), Value::ok());
    // The reader's shard may learn of the QUIT after the target has received its reply.
    eventually("a broken redirect", Duration::from_secs(10), || {
        resp::render(&reader.call("CLIENT TRACKINGINFO")).contains("broken_redirect")
    });
    writer.call("SET a 1");
    assert!(resp::render(&reader.reply()).contains("tracking-redir-broken"));
}

#[test]
fn group_readers_count_as_blocked_on_nokey() {
    let node = Node::start("epoll");
    let (mut reader, mut popper, mut client) = (node.client(), node.client(), node.client());
    client.call("XGROUP CREATE s g $ MKSTREAM");
    reader.send(&resp::request(&[
        "XREADGROUP",
        "GROUP",
        "g",
        "c",
        "BLOCK",
        "0",
        "STREAMS",
        "s",
        ">",
    ]));
    popper.send(&resp::request(&["BLPOP", "list", "0"]));
    let expect = |client: &mut Client, all: u8, on_nokey: u8| {
        let lines = format!("total_blocking_keys:{all}\r\ntotal_blocking_keys_on_nokey:{on_nokey}");
        eventually(&lines, Duration::from_secs(10), || {
            client.call("INFO clients").text().contains(&lines)
        });
    };
    expect(&mut client, 2, 1);
    client.call("DEL s");
    expect(&mut client, 1, 0);
    assert!(client.call("INFO memory").text().contains("mem_not_counted_for_evict:"));
}

#[test]
fn a_monitor_sees_commands_scripts_and_transactions_in_order() {
    let node = Node::start("epoll");
    let (mut monitor, mut client) = (node.client(), node.client());
    assert_eq!(monitor.call("MONITOR"), Value::ok());
    let script = "return(redis.call('get',KEYS[1]))";
    for line in ["CONFIG GET port", "SET a 1", "MULTI", "GET b", "GET c", "EXEC"] {
        client.call(line);
    }
    client.command(&["EVAL", script, "1", "a"]);
    for expected in
        ["\"SET\" \"a\"", "MULTI", "\"b\"", "\"c\"", "EXEC", "EVAL", "[0 lua] \"get\" \"a\""]
    {
        let line = monitor.reply().text();
        assert!(line.contains(expected), "{line} instead of {expected}");
    }
}

fn the_unix_socket_serves_clients_and_is_replaced_after_a_crash(driver: &str) {
    let dir = Folder::new();
    let path = dir.path("resp.sock");
    drop(std::os::unix::net::UnixListener::bind(&path).expect("a stale socket"));
    // A child that another test has forked holds the listener until its exec.
    eventually("the socket is stale", Duration::from_secs(5), || {
        UnixStream::connect(&path).is_err()
    });
    let _node = Node::start_with(
        Options::driver(driver).arg("--resp-socket").arg(path.display().to_string()),
    );
    let mut socket = UnixStream::connect(&path).expect("the socket");
    socket.write_all(b"SET a 1\r\nCLIENT INFO\r\nQUIT\r\n").expect("the requests");
    socket.shutdown(std::net::Shutdown::Write).expect("the end of the requests");
    let mut replies = String::new();
    socket.read_to_string(&mut replies).expect("the replies");
    assert!(
        replies.starts_with("+OK")
            && replies.contains("resp.sock:0")
            && replies.contains("flags=U"),
        "{replies}"
    );
}

on_each_driver!(the_unix_socket_serves_clients_and_is_replaced_after_a_crash);

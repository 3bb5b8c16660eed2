//! Long-running scripts, and their effect on other clients. `tests/conversations` covers the
//! replies of scripts.

use std::time::Duration;

use support::resp::{self, Value};
use support::script_load::ScriptLoad;
use support::{Client, Node, eventually};

const SOON: Duration = Duration::from_secs(30);

/// Sends a script without waiting for its reply.
fn begin(client: &mut Client, script: &str, keys: &[&str]) {
    let count = keys.len().to_string();
    client.send(&resp::request(&[&["EVAL", script, count.as_str()][..], keys].concat()));
}

fn error_of(reply: &Value) -> String {
    match reply {
        Value::Error(text) => String::from_utf8_lossy(text).into_owned(),
        other => panic!("no error: {other:?}"),
    }
}

/// Starts a node that never replies BUSY, however slow the machine is.
fn node_without_busy_replies(driver: &str) -> Node {
    let node = Node::start(driver);
    assert_eq!(node.client().call("CONFIG SET busy-reply-threshold 600000"), Value::ok());
    node
}

/// Waits until a script has started.
fn runs(client: &mut Client) {
    eventually("a long script", SOON, || {
        client.call("INFO commandstats").text().contains("cmdstat_eval")
    });
}

/// A script that declares its keys locks only those.
fn a_long_script_locks_only_its_keys(driver: &str) {
    let node = node_without_busy_replies(driver);
    let (mut busy, mut client, mut waits) = (node.client(), node.client(), node.client());
    begin(&mut busy, "redis.call('get', KEYS[1]) while true do end", &["locked"]);
    runs(&mut client);
    for n in 0..100 {
        assert_eq!(client.call(&format!("SET free:{n} {n}")), Value::ok());
        assert_eq!(client.call(&format!("GET free:{n}")).text(), n.to_string());
    }
    assert_eq!(client.command(&["EVAL", "return KEYS[1]", "1", "other"]).text(), "other");
    assert_eq!(client.call("CONFIG RESETSTAT"), Value::ok());
    let counted = client.call("INFO commandstats").text();
    assert!(counted.contains("cmdstat_config|resetstat:calls=1,"), "{counted}");
    waits.send(&resp::request(&["SET", "locked", "late"]));
    waits.expect_silence(Duration::from_millis(300));
    assert_eq!(client.call("SCRIPT KILL"), Value::ok());
    assert!(error_of(&busy.reply()).contains("Script killed by user"));
    assert_eq!(waits.reply(), Value::ok());
    assert_eq!(client.call("GET locked").text(), "late");
    assert!(error_of(&client.call("SCRIPT KILL")).starts_with("NOTBUSY"));
}

/// No client sees a partial result of a script that may touch any key, however long it runs.
fn a_long_script_is_atomic(driver: &str) {
    let node = node_without_busy_replies(driver);
    let (mut busy, mut client) = (node.client(), node.client());
    let script = "for n = 1, 300 do
                      redis.call('incr', 'a:' .. n)
                      for m = 1, 3000 do end
                      redis.call('incr', 'b:' .. n)
                  end";
    for _ in 0..5 {
        begin(&mut busy, script, &[]);
        for n in [1, 300, 150] {
            let both = client.call(&format!("MGET a:{n} b:{n}"));
            assert_eq!(both.items()[0], both.items()[1]);
            let read = format!("return {{redis.call('get', 'a:{n}'), redis.call('get', 'b:{n}')}}");
            let both = client.command(&["EVAL", &read, "0"]);
            assert_eq!(both.items().first(), both.items().get(1));
        }
        busy.reply();
    }
    assert_eq!(client.call("GET b:300").text(), "5");
    assert_eq!(client.call("DBSIZE").int(), 600);
}

/// A client that needs a script's keys gets BUSY after a while. A script that has written cannot be
/// killed.
fn waiting_clients_get_busy(driver: &str) {
    // The script cannot be killed, so it should be no longer than this machine needs.
    let mut iterations = [20_000_000, 60_000_000, 200_000_000, 600_000_000, 2_000_000_000].iter();
    let has_outlasted = iterations.any(|count| check_busy_script(driver, *count));
    assert!(has_outlasted, "the script outlasts the commands");
}

/// Checks the BUSY replies during a long Lua script. Returns `false` if the script ended before the
/// check was done.
fn check_busy_script(driver: &str, iterations: u32) -> bool {
    let node = Node::start(driver);
    let (mut busy, mut client, mut waits) = (node.client(), node.client(), node.client());
    assert_eq!(client.call("CONFIG SET lua-time-limit 200"), Value::ok());
    let threshold = client.call("CONFIG GET busy-reply-threshold");
    assert_eq!(threshold.items()[1].text(), "200");
    let script =
        format!("redis.call('set', KEYS[1], 1) for n = 1, {iterations} do end return 'done'");
    begin(&mut busy, &script, &["held"]);
    runs(&mut client);
    let (read, write) = (waits.call("GET held"), client.call("INCR held"));
    assert_eq!(client.call("SET free 1"), Value::ok());
    let kill = error_of(&client.call("SCRIPT KILL"));
    assert_eq!(busy.reply().text(), "done");
    if kill.starts_with("NOTBUSY") {
        return false;
    }
    assert!(kill.starts_with("UNKILLABLE"), "{kill}");
    assert!(error_of(&read).starts_with("BUSY"), "{read:?}");
    assert!(error_of(&write).starts_with("BUSY"), "{write:?}");
    assert_eq!(client.call("INCR held").int(), 2);
    true
}

fn a_busy_function_refuses_ping_and_names_function_kill(driver: &str) {
    let node = Node::start(driver);
    let (mut busy, mut client) = (node.client(), node.client());
    assert_eq!(client.call("CONFIG SET busy-reply-threshold 10"), Value::ok());
    let code = "#!lua name=lib\nserver.register_function('spin', function() while true do end end)";
    assert_eq!(client.command(&["FUNCTION", "LOAD", code]).text(), "lib");
    busy.send(&resp::request(&["FCALL", "spin", "0"]));
    let is_busy = |error: &str| error.starts_with("BUSY") && error.contains("FUNCTION KILL");
    // Only shards with keys refuse PING, and the connection may still be moving between shards.
    eventually("BUSY for PING", SOON, || is_busy(&client.call("PING").text()));
    for line in ["GET a", "GET b", "GET c", "MGET a b c", "SCRIPT KILL"] {
        let error = error_of(&client.call(line));
        assert!(is_busy(&error), "{line}: {error}");
    }
    assert_eq!(client.call("FUNCTION KILL"), Value::ok());
    assert!(error_of(&busy.reply()).contains("FUNCTION KILL"));
    eventually("PONG", SOON, || client.call("PING").text() == "PONG");
}

fn function_locks_only_its_declared_keys(driver: &str) {
    let node = Node::start(driver);
    let (mut busy, mut client) = (node.client(), node.client());
    assert_eq!(client.call("CONFIG SET busy-reply-threshold 10"), Value::ok());
    let code = "#!lua name=lib
        server.register_function('spin', function(keys) while server.call('get', keys[1]) do end end)
        server.register_function('move', function(keys) return server.call('rename', keys[1], keys[2]) end)
        server.register_function('read', function(keys, args) return server.call('get', args[1]) end)";
    assert_eq!(client.command(&["FUNCTION", "LOAD", code]).text(), "lib");
    assert_eq!(client.call("MSET locked 1 a 2"), Value::ok());
    busy.send(&resp::request(&["FCALL", "spin", "1", "locked"]));
    eventually("BUSY for the key", SOON, || client.call("GET locked").text().starts_with("BUSY"));
    assert_eq!(client.call("PING").text(), "PONG");
    assert_eq!(client.call("FCALL move 2 a b"), Value::ok());
    assert_eq!(client.call("MGET a b c").items()[1].text(), "2");
    assert_eq!(client.call("FUNCTION KILL"), Value::ok());
    assert!(error_of(&busy.reply()).contains("FUNCTION KILL"));
    eventually("an undeclared key", SOON, || client.call("FCALL read 1 a b").text() == "2");
}

/// A script's push wakes a blocked client, and invalidates a WATCH.
fn a_script_wakes_blocked_clients(driver: &str) {
    let node = Node::start(driver);
    let (mut client, mut waits, mut watches) = (node.client(), node.client(), node.client());
    watches.call("SET watched 1");
    watches.call("WATCH watched");
    waits.send(&resp::request(&["BLPOP", "queue", "0"]));
    eventually("a client that waits", SOON, || {
        client.call("INFO clients").text().contains("blocked_clients:1\r\n")
    });
    let script = "redis.call('rpush', 'que' .. 'ue', 'x') redis.call('incr', 'wat' .. 'ched')";
    client.command(&["EVAL", script, "0"]);
    assert_eq!(waits.reply().items()[1].text(), "x");
    watches.call("MULTI");
    watches.call("GET watched");
    assert_eq!(watches.call("EXEC"), Value::NullArray);
}

/// A script runs to its end even if its client disconnects.
fn a_disconnect_does_not_stop_a_script(driver: &str) {
    let node = node_without_busy_replies(driver);
    let (mut gone, mut client) = (node.client(), node.client());
    begin(&mut gone, "for n = 1, 2e7 do end redis.call('set', KEYS[1], 1)", &["after"]);
    runs(&mut client);
    drop(gone);
    eventually("the end of the script", SOON, || client.call("EXISTS after").int() == 1);
}

fn a_queued_script_reaches_all_keys_after_a_flush(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    client.call("MULTI");
    client.command(&["EVAL", "return redis.call('mset', 'a', 1, 'b', 2, 'c', 3)", "0"]);
    assert_eq!(node.client().call("SCRIPT FLUSH"), Value::ok());
    assert_eq!(client.call("EXEC").items(), [Value::ok()]);
}

fn a_transaction_sees_its_own_changes_of_scripts(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    let script = |n| format!("redis.call('mset', 'a', 1, 'b', 2, 'c', 3) return {n}");
    let sha = client.command(&["SCRIPT", "LOAD", &script(1)]).text();
    client.call("SCRIPT FLUSH");
    client.call("MULTI");
    for change in [&["SCRIPT", "LOAD", &script(1)][..], &["SCRIPT", "FLUSH"]] {
        client.command(change);
        client.command(&["EVALSHA", &sha, "0"]);
    }
    let replies = client.call("EXEC");
    assert_eq!(replies.items()[1], Value::Int(1));
    assert!(error_of(&replies.items()[3]).starts_with("NOSCRIPT"));
    let sha = client.command(&["SCRIPT", "LOAD", "return(7)"]).text();
    let by_name = format!("EVALSHA {sha} 0");
    for line in ["MULTI", &by_name, "SCRIPT FLUSH", "EVAL return(7) 1 a", &by_name] {
        client.call(line);
    }
    assert_eq!(
        client.call("EXEC").items(),
        [Value::Int(7), Value::ok(), Value::Int(7), Value::Int(7)]
    );
    for n in [2, 3] {
        let library =
            format!("#!lua name=l\nredis.register_function('f', function() {} end)", script(n));
        client.call("MULTI");
        client.command(&["FUNCTION", "LOAD", "REPLACE", &library]);
        client.call("FCALL f 0");
        assert_eq!(client.call("EXEC").items()[1], Value::Int(n));
    }
}

fn a_write_does_not_overtake_a_long_script_of_its_client(driver: &str) {
    let node = node_without_busy_replies(driver);
    let (mut client, mut other) = (node.client(), node.client());
    // With two or three shards, the keys of a pair share one, and one pair is on a remote shard.
    for (key, later) in [("a", "foo"), ("b", "hello")] {
        let script = resp::request(&["EVAL", "while true do end", "1", key]);
        client.send(&[script, resp::request(&["SET", later, "1"])].concat());
        client.expect_silence(Duration::from_millis(100));
        assert_eq!(other.command(&["EXISTS", later]).int(), 0);
        eventually("the script is killed", SOON, || other.call("SCRIPT KILL") == Value::ok());
        assert!(client.reply().is_error());
        assert_eq!(client.reply(), Value::ok());
    }
}

fn a_busy_reply_to_exec_ends_the_transaction(driver: &str) {
    let node = Node::start(driver);
    let (mut busy, mut client) = (node.client(), node.client());
    assert_eq!(client.call("CONFIG SET busy-reply-threshold 10"), Value::ok());
    begin(&mut busy, "while true do end", &["locked"]);
    eventually("BUSY for the key", SOON, || client.call("GET locked").is_error());
    client.call("MULTI");
    client.command(&["EVAL", "return redis.call('get', 'locked')", "0"]);
    assert!(error_of(&client.call("EXEC")).starts_with("BUSY"));
    assert_eq!(client.call("SCRIPT KILL"), Value::ok(), "an open transaction would queue it");
}

fn overlapping_long_scripts_do_not_starve_dbsize(driver: &str) {
    let node = node_without_busy_replies(driver);
    let mut client = node.client();
    let _load = ScriptLoad::start(&node);
    assert_eq!(client.call("DBSIZE").int(), 3);
}

on_any_driver!(
    #[ignore = "ci: slow"]
    overlapping_long_scripts_do_not_starve_dbsize,
    a_busy_reply_to_exec_ends_the_transaction,
    a_write_does_not_overtake_a_long_script_of_its_client,
    a_transaction_sees_its_own_changes_of_scripts,
    a_queued_script_reaches_all_keys_after_a_flush,
    a_long_script_locks_only_its_keys,
    a_long_script_is_atomic,
    #[ignore = "ci: slow"]
    waiting_clients_get_busy,
    a_busy_function_refuses_ping_and_names_function_kill,
    function_locks_only_its_declared_keys,
    a_script_wakes_blocked_clients,
    #[ignore = "ci: slow"]
    a_disconnect_does_not_stop_a_script,
);

//! The commands that a tap reports. The keys are spread over all shards.

use std::time::Duration;

use serde_json::{Value, json};
use support::control_api::ControlApi;
use support::http_node::Folder;
use support::{Node, Options, eventually, resp};

const LIMIT: Duration = Duration::from_secs(10);
const SCRIPT: &str =
    "redis.call('get',KEYS[1]) redis.call('del',KEYS[2]) redis.call('lpop',KEYS[3])";

fn run_commands(node: &Node) {
    let (mut client, mut waiter) = (node.client(), node.client());
    for words in ["MULTI", "SET a x", "INCR a", "PING", "MSET b 1 c 1", "EXEC"] {
        client.call(words);
    }
    client.command(&["EVAL", SCRIPT, "3", "a", "b", "c"]);
    for words in ["WATCH a", "DEL a b c", "MULTI", "GET b", "STRLEN c", "EXEC"] {
        client.call(words);
    }
    waiter.send(&resp::request(&["BLPOP", "a", "b", "c", "0"]));
    eventually("the client is blocked", LIMIT, || node.info("blocked_clients") == "1");
    client.call("RPUSH c 1");
    waiter.reply();
}

#[test]
fn transactions_scripts_and_blocked_commands_are_reported_once() {
    let data = Folder::new();
    let options = Options::default().arg("--data-dir").arg(data.0.display().to_string());
    let node = Node::start_with(options.arg("--durability=none"));
    let api = ControlApi::new(node.admin, &data.0);
    let mut expected = [
        "MULTI,SET a,INCR a ERR,PING,MSET b,EXEC",
        "GET a,DEL b,LPOP c WRONGTYPE,EVAL a WRONGTYPE",
        "WATCH a,DEL a,MULTI,EXEC",
        "RPUSH c,BLPOP a",
    ]
    .iter()
    .flat_map(|lines| lines.split(','))
    .collect::<Vec<_>>();
    expected.sort_unstable();
    let line = |event: &Value| {
        let words = ["operation", "target", "error"].map(|name| event[name].as_str().unwrap_or(""));
        words.join(" ").trim_end().to_owned()
    };
    let mut id = 0;
    // On a busy machine, a shard can miss a poll, and a tap can expire.
    eventually("a tap is complete", LIMIT, || {
        id += 1;
        let poll = |last: bool| {
            api.post("/api/v1/tap", &json!({"id": id, "rate": 1_000, "last": last})).ok()
        };
        let first = poll(false);
        run_commands(&node);
        let Some((first, last)) = first.zip(poll(true)) else { return false };
        if first["stalled"] != json!([]) || last["stalled"] != json!([]) || last["started"] == true
        {
            return false;
        }
        let events = last["events"].as_array().expect("events").iter();
        let mut lines: Vec<_> = events.map(line).filter(|line| line != "INFO").collect();
        lines.sort_unstable();
        assert_eq!(lines, expected);
        true
    });
}

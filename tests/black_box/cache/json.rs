//! JSON documents: a real client, the journal, backups and the memory limit.

use std::process::Command;
use std::time::Duration;

use support::http_node::Folder;
use support::node::binary;
use support::{Node, Options, Value, root, tools};

use super::lasting_settings::durable;

const LIMIT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "ci: needs Python"]
fn redis_py_edits_documents_and_caches_keys() {
    let node = Node::start_with(Options::default());
    let script = root().join("tests/clients/redis_py_json.py");
    tools::must(Command::new(tools::python()).arg(script).arg(node.resp.port().to_string()), LIMIT);
}

#[test]
#[ignore = "ci: slow"]
fn edits_survive_a_crash_and_a_backup() {
    let expected = r#"{"z":2.5,"a":[0,1,{"b":"xy"}],"t":false,"m":{"n":1}}"#;
    let dir = Folder::new();
    let node = Node::start_with(durable(&dir));
    for words in [
        r#"JSON.SET draft $ {"z":1,"a":[1,2],"t":true,"gone":null}"#,
        "JSON.NUMINCRBY draft z 1.5",
        "SAVE",
        "JSON.ARRPOP draft a",
        r#"JSON.ARRAPPEND draft $.a {"b":"x"}"#,
        "JSON.ARRINSERT draft $.a 0 0",
        "RENAME draft doc",
        r#"JSON.STRAPPEND doc $..b "y""#,
        "JSON.TOGGLE doc $.t",
        r#"JSON.MERGE doc $ {"gone":null,"m":{"n":1}}"#,
    ] {
        assert!(!node.client().call(words).is_error(), "{words}");
    }
    assert_eq!(node.client().call("JSON.GET doc").text(), expected);
    drop(node);

    let node = Node::start_with(durable(&dir).arg("--shards").arg("3"));
    let (other, file) = (Node::start_with(Options::default()), dir.path("keys.rdb"));
    for (command, flag, node) in [("export", "--from", &node), ("import", "--to", &other)] {
        let address = node.resp.to_string();
        tools::must(Command::new(binary()).args([command, flag, &address]).arg(&file), LIMIT);
        assert_eq!(node.client().call("JSON.GET doc").text(), expected, "{command}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn documents_count_against_maxmemory_and_have_a_depth_limit() {
    let node = Node::start_with(Options::default().arg("--maxmemory").arg("32mb"));
    let mut client = node.client();
    let deep = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
    assert!(client.command(&["JSON.SET", "doc", "$", &deep]).is_error());
    assert_eq!(client.call("JSON.SET doc $ []"), Value::ok());
    let text = format!("\"{}\"", "x".repeat(1 << 20));
    let mut replies = (0..100).map(|_| client.command(&["JSON.ARRAPPEND", "doc", "$", &text]));
    assert!(replies.find(Value::is_error).is_some_and(|error| error.text().starts_with("OOM")));
}

//! Tests of cache settings that survive a restart: those from flags, from the Keyspace document,
//! and from CONFIG REWRITE.

use support::http_node::Folder;
use support::{Node, Options, Value};

/// Options for a node that keeps its keys in `dir` and acknowledges only durable writes.
pub(super) fn durable(dir: &Folder) -> Options {
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    options.arg("--durability").arg("always")
}

fn with_keyspace(dir: &Folder, spec: &str) -> Options {
    let head = "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {name: default}";
    let file = dir.write("keyspace.yaml", &format!("{head}\nspec: {{{spec}}}\n"));
    durable(dir).arg("--config").arg(file.display().to_string())
}

fn setting(node: &Node, name: &str) -> String {
    node.client().call(&format!("CONFIG GET {name}")).items()[1].text()
}

#[test]
#[ignore = "ci: slow"]
fn a_flag_wins_and_then_the_later_change() {
    let dir = Folder::new();
    let node = Node::start_with(with_keyspace(&dir, "settings: {timeout: 100}"));
    assert_eq!(setting(&node, "timeout"), "100");
    for words in [
        "CONFIG SET timeout 200 maxmemory 100mb notify-keyspace-events Ex",
        "CONFIG REWRITE",
        "CONFIG SET slowlog-max-len 7",
    ] {
        assert_eq!(node.client().call(words), Value::ok(), "{words}");
    }
    drop(node);

    let node = Node::start_with(with_keyspace(&dir, "settings: {timeout: 100}"));
    let names = ["timeout", "maxmemory", "notify-keyspace-events", "slowlog-max-len"];
    assert_eq!(names.map(|name| setting(&node, name)), ["200", "104857600", "xE", "128"]);
    drop(node);

    let options = with_keyspace(&dir, "settings: {timeout: 300}").arg("--maxmemory").arg("200mb");
    let node = Node::start_with(options);
    assert_eq!(names.map(|name| setting(&node, name)), ["300", "209715200", "xE", "128"]);
}

#[test]
fn passwords_and_the_parameters_of_one_node_are_left_out() {
    let dir = Folder::new();
    for name in ["requirepass", "bind", "nonsense"] {
        let error = Node::try_start(with_keyspace(&dir, &format!("settings: {{{name}: x}}"))).err();
        assert!(error.as_ref().is_some_and(|text| text.contains(name)), "{error:?}");
    }
}

#[test]
fn the_number_of_databases_can_be_raised() {
    let dir = Folder::new();
    let node = Node::start_with(with_keyspace(&dir, "settings: {databases: 40}"));
    let mut client = node.client();
    assert_eq!([client.call("SELECT 39"), client.call("SET k v")], [Value::ok(), Value::ok()]);
    assert!(client.call("SELECT 40").is_error());
    drop(node);
    let node = Node::start_with(durable(&dir));
    let mut client = node.client();
    assert_eq!(client.call("SELECT 39"), Value::ok(), "a database with keys stays");
    assert_eq!(client.call("GET k").text(), "v");
}

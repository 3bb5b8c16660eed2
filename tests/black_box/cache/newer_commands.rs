//! Tests of the Redis 8 commands that block or depend on stored state, and of how an import treats
//! ACL users.

use std::process::Command;
use std::time::Duration;

use support::http_node::Folder;
use support::node::binary;
use support::peer::{Kind, Peer};
use support::resp::render;
use support::{Client, Node, Options, tools};

#[test]
fn waitaof_makes_earlier_writes_and_their_producers_durable() {
    let dir = Folder::new();
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let node = Node::start_with(options.clone());
    let mut client = node.client();
    let early = client.call("XADD stream IDMP producer 1 * a b");
    client.call("SAVE");
    let late = client.call("XADD stream IDMPAUTO producer * a b");
    assert_eq!(render(&client.call("WAITAOF 1 0 0")), "[:1 :0]");
    drop(node);
    let node = Node::start_with(options);
    assert_eq!(node.client().call("XADD stream IDMP producer 1 * c d"), early);
    assert_eq!(node.client().call("XADD stream IDMPAUTO producer * a b"), late);
    assert_eq!(render(&node.client().call("WAITAOF 0 1 10")).get(3..), Some(" :0]"));
}

#[test]
fn a_blocked_reader_claims_an_entry_when_it_has_become_idle() {
    let node = Node::start_with(Options::default());
    let mut client = node.client();
    for key in ["a", "b", "c", "d"] {
        client.call(&format!("XGROUP CREATE {key} group 0 MKSTREAM"));
    }
    for (id, streams) in [("1-0", "d >"), ("2-0", "a b c d > > > >")] {
        client.call(&format!("XADD d {id} field value"));
        client.call("XREADGROUP GROUP group first STREAMS d >");
        let read = format!("XREADGROUP GROUP group second BLOCK 0 CLAIM 200 STREAMS {streams}");
        let reply = client.call(&read);
        let entry = reply.items()[0].items()[1].items()[0].items();
        assert!(entry[0].text() == id && entry[2].int() >= 200 && entry[3].int() == 1, "{reply:?}");
        client.call(&format!("XACKDEL d group IDS 1 {id}"));
    }
}

#[test]
#[ignore = "ci: needs Valkey"]
fn an_import_names_the_users_that_it_did_not_copy() {
    let (source, node) = (Peer::start(Kind::Valkey), Node::start_with(Options::default()));
    Client::connect(source.addr).call("ACL SETUSER billing on >secret ~* +get");
    let mut import = Command::new(binary());
    import.args(["import", &format!("redis://{}", source.addr), "--to", &node.resp.to_string()]);
    let output = tools::run(&mut import, Duration::from_secs(60));
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && warning.contains("users not copied: billing;"), "{warning}");
}

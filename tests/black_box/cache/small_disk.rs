//! A few keys can be overwritten without end on a volume that is smaller than the usual journal.

use std::process::Command;
use std::time::Duration;

use support::daemon::Daemon;
use support::http_node::Folder;
use support::node::{binary, fresh_dir, shards};
use support::peer::free_address;
use support::resp::Value;
use support::small_disk::SmallDisk;
use support::{Client, Node, Options, eventually};

const SOON: Duration = Duration::from_secs(30);

#[test]
#[ignore = "ci: needs root"]
fn snapshots_begin_before_the_journal_fills_the_disk() {
    let dir = fresh_dir();
    let _disk = SmallDisk::new(&dir, 60);
    let data = dir.join("data").display().to_string();
    let node = Node::start_with(Options::default().arg("--data-dir").arg(data));
    let (mut client, value) = (node.client(), "v".repeat(100_000));
    for round in 0..24 {
        for n in 0..50 {
            let reply = client.command(&["SET", &format!("page{}", n % 10), &value]);
            assert_eq!(reply, Value::ok(), "in round {round}");
        }
        let has_room =
            || rustix::fs::statvfs(&dir).is_ok_and(|it| it.f_bavail * it.f_frsize > 20 << 20);
        eventually("the journal is truncated", SOON, has_room);
    }
}

#[test]
#[ignore = "ci: needs root"]
fn redis_server_can_go_on_with_a_full_disk() {
    let (dir, logs, address) = (fresh_dir(), Folder::new(), free_address());
    let disk = SmallDisk::new(&dir, 20);
    let mut command = Command::new(binary());
    command.args(["redis-server", "--port", &address.port().to_string(), "--shards", &shards()]);
    let _server = Daemon::start(command.current_dir(&dir), logs.path("log"), &[address]);
    let (mut client, value) = (Client::connect(address), "v".repeat(100_000));
    let is_stored = |client: &mut Client| !client.command(&["SET", "page", &value]).is_error();
    eventually("the server has started", SOON, || is_stored(&mut client));
    disk.fill();
    eventually("writes are rejected", SOON, || (0..20).any(|_| !is_stored(&mut client)));

    assert_eq!(client.call("CONFIG SET stop-writes-on-bgsave-error no"), Value::ok());
    eventually("writes are accepted", SOON, || is_stored(&mut client));
    assert!((0..1_000).all(|_| is_stored(&mut client)), "more than the journal would buffer");
    disk.free();
    assert_eq!(client.call("SAVE"), Value::ok());
}

#[test]
#[ignore = "ci: needs root"]
fn a_node_starts_on_a_full_disk_and_serves_its_keys() {
    let dir = fresh_dir();
    let disk = SmallDisk::new(&dir, 20);
    let data = dir.join("data").display().to_string();
    let start = || {
        let options = Options::default().arg("--data-dir").arg(&data);
        let node = Node::start_with(options.arg("--durability").arg("always"));
        eventually("the keys are loaded", SOON, || !node.client().call("DBSIZE").is_error());
        node
    };
    assert_eq!(start().client().call("SET old 1"), Value::ok());

    // A start first removes the preallocated segment, which would make room for the next one.
    for entry in std::fs::read_dir(dir.join("data/journal")).expect("the journal") {
        let path = entry.expect("a segment").path();
        if path.extension().is_some_and(|it| it == "new") {
            std::fs::remove_file(path).expect("remove it");
        }
    }
    disk.fill();

    let node = start();
    let mut client = node.client();
    assert_eq!(client.call("GET old").text(), "1");
    assert!(client.call("SET new 1").text().starts_with("MISCONF"));

    disk.free();
    eventually("writes are accepted", SOON, || !client.call("SET new 1").is_error());
    drop(node);
    assert_eq!(start().client().call("EXISTS old new").int(), 2);
}

//! A few keys can be overwritten without end on a volume that is smaller than the usual journal.

use std::time::Duration;

use support::node::fresh_dir;
use support::resp::Value;
use support::small_disk::SmallDisk;
use support::{Node, Options, eventually};

#[test]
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
        eventually("the journal is truncated", Duration::from_secs(30), has_room);
    }
}

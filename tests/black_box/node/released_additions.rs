//! Tests that this release reads the records and files that were added to format version 1:
//! streams, the rename of a large value, and quotas.
//!
//! The archive was written once, by `./test quick released_additions::write_files --ignored`.

use std::time::Duration;

use rustix::process::Signal;
use support::commands::apply;
use support::http_node::Folder;
use support::{Client, Value, eventually};

use super::released::{archive, end, start, unpack};

/// The Git commit that wrote the archived data directory: the first one with these record types.
const RELEASE: &str = "4139c94b";
const ARCHIVE: &str = "additions.tar.gz";
const LARGE_BYTES: usize = 1 << 20;

/// A RateLimitPolicy with the maximum period, 11 years, so that the usage in the archived data
/// directory still counts until 2038.
const QUOTA: &str = "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {name: quota}\n\
    spec:\n  limits: [{name: quota, algorithm: slidingLog, rate: 10, period: 99999h}]\n";

/// Takes one token of the quota, and returns how many are left.
fn take_token(client: &mut Client) -> i64 {
    client.call("CL.THROTTLE quota 0 1 1").items()[2].int()
}

/// Writes a stream with the entries 2-0 and 3-0, of which 2-0 is pending in a consumer group.
fn write_stream(client: &mut Client, key: &str) {
    for command in [
        "XADD KEY 1-0 f a",
        "XADD KEY 2-0 f b",
        "XADD KEY 3-0 f c",
        "XGROUP CREATE KEY group 0",
        "XREADGROUP GROUP group ada COUNT 2 STREAMS KEY >",
        "XACK KEY group 1-0",
        "XDEL KEY 1-0",
    ] {
        assert!(!client.call(&command.replace("KEY", key)).is_error(), "{command}");
    }
}

#[test]
fn additions_open() {
    for shards in ["1", "3"] {
        let dir = unpack(RELEASE, ARCHIVE);
        let node = start(&dir, "data", &["--shards", shards]);
        let mut client = node.client();
        for key in ["in-snapshot", "in-journal"] {
            let ids =
                |reply: &Value| Vec::from_iter(reply.items().iter().map(|it| it.items()[0].text()));
            assert_eq!(ids(&client.call(&format!("XRANGE {key} - +"))), ["2-0", "3-0"]);
            assert_eq!(ids(&client.call(&format!("XPENDING {key} group - + 9 ada"))), ["2-0"]);
            let unread = client.call(&format!("XREADGROUP GROUP group bob STREAMS {key} >"));
            assert_eq!(ids(&unread.items()[0].items()[1]), ["3-0"]);
        }
        assert_eq!(client.call("STRLEN {large}new").int(), LARGE_BYTES as i64);
        assert_eq!(client.call("EXISTS {large}old").int(), 0);
        assert_eq!(take_token(&mut client), 6);
    }
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let (dir, limit) = (Folder::new(), Duration::from_secs(20));
    let node = start(&dir, "data", &["--shards", "1", "--durability", "always"]);
    let mut client = node.client();
    apply(node.admin, QUOTA);
    assert_eq!([(); 3].map(|()| take_token(&mut client)), [9, 8, 7]);
    write_stream(&mut client, "in-snapshot");
    assert_eq!(client.call("SAVE"), Value::ok());
    write_stream(&mut client, "in-journal");
    client.command(&["SET", "{large}old", &"x".repeat(LARGE_BYTES)]);
    assert_eq!(client.call("RENAME {large}old {large}new"), Value::ok());
    let quotas = dir.path("data").join("quotas");
    eventually("the quota is saved", limit, || quotas.metadata().is_ok_and(|file| file.len() > 8));
    end(node, Signal::KILL);
    archive(&dir, RELEASE, ARCHIVE);
}

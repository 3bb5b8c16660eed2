//! Tests that this release reads an earlier release's journal records that name a large value.
//!
//! The archive's snapshot has the values. Its journal renames, copies and moves them.

use super::released::{start, unpack};

/// The first Git commit with these records.
const RELEASE: &str = "cc32261d";

#[test]
#[ignore = "ci: slow"]
fn renamed_copied_and_moved_values_open() {
    for shards in ["1", "3"] {
        let dir = unpack(RELEASE, "moves.tar.gz");
        let node = start(&dir, "data", &["--shards", shards]);
        let mut client = node.client();
        let value = "x".repeat(100_000);
        assert_eq!(client.call("GET renamed").text(), value);
        assert_eq!(client.call("GET copy").text(), value + "!");
        assert_eq!(client.call("PEXPIRETIME copy").int(), 4_102_444_800_000);
        assert_eq!(client.call("EXISTS string list").int(), 0);
        client.call("SELECT 2");
        assert_eq!(client.call("LLEN list").int(), 100);
    }
}

//! Tests that this release reads an earlier release's memcached items, JSON documents, stored
//! settings and deduplication state of stream producers.
//!
//! The archive has each key twice: `in-snapshot:*` was written before a SAVE, and `in-journal:*`
//! after it.

use support::Client;
use support::peer::free_address;

use super::released::{start, unpack};

/// The Git commit that wrote the archived data directory: the first one with these record types.
const RELEASE: &str = "d2753f4a";
const DOCUMENT: &str = r#"{"n":2.5,"a":[0,3,null],"s":"xy","new":true}"#;

#[test]
fn items_documents_settings_and_producers_open() {
    for shards in ["1", "3"] {
        let (dir, memcached) = (unpack(RELEASE, "switching.tar.gz"), free_address());
        let flags = ["--shards", shards, "--memcached", &memcached.to_string()];
        let node = start(&dir, "data", &flags);
        let mut client = node.client();
        for place in ["in-snapshot", "in-journal"] {
            assert_eq!(client.call(&format!("JSON.GET {place}:doc")).text(), DOCUMENT);
            let repeated = client.call(&format!("XADD {place}:stream IDMP producer 1 * f v"));
            assert_eq!(repeated.text(), "9999999999999-2");
            let mut items = Client::connect(memcached);
            items.send(format!("mg {place}:item f c v\r\nquit\r\n").as_bytes());
            assert_eq!(items.until_closed(), b"VA 2 f7 c42\r\nhi\r\n");
        }
        for (name, value) in [("timeout", "500"), ("notify-keyspace-events", "xE")] {
            assert_eq!(client.call(&format!("CONFIG GET {name}")).items()[1].text(), value);
        }
    }
}

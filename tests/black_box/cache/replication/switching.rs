//! Stored settings, memcached items, JSON documents and the deduplication state of stream producers
//! survive a failover.

use super::*;
use crate::cache::memcached::ask;

fn memcached_address(n: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 11_211 + n as u16))
}

#[test]
#[ignore = "ci: needs root"]
fn settings_items_and_documents_survive_a_failover() {
    isolated(|| {
        let mut cluster = Cluster::start(|n, options| {
            options.arg("--memcached").arg(memcached_address(n).to_string())
        });
        cluster.replicate("");
        let (primary, item, entry) = cluster.undisturbed(|primary| {
            let (relay, address) =
                (cluster.node((primary + 1) % 3), memcached_address((primary + 1) % 3));
            let mut client = relay.client();
            for words in [
                "CONFIG SET notify-keyspace-events Ex",
                "CONFIG REWRITE",
                "JSON.SET doc $ {\"a\":[1]}",
                "JSON.SET doc $.b true",
            ] {
                assert_eq!(client.call(words), Value::ok(), "{words}");
            }
            let entry = client.call("XADD stream IDMP producer 1 * a b");
            assert_eq!(ask(address, "set item 7 0 2\r\nhi\r\n"), "STORED\r\n");
            let item = ask(address, "gets item\r\n");
            assert_eq!(resp::render(&client.call("WAITAOF 1 2 0")), "[:1 :2]");
            (primary, item, entry)
        });
        cluster.stop(primary, Signal::KILL);
        cluster.undisturbed(|primary| {
            let node = cluster.node(primary);
            assert_eq!(call(node, "CONFIG GET notify-keyspace-events").items()[1].text(), "xE");
            assert_eq!(call(node, "JSON.GET doc").text(), "{\"a\":[1],\"b\":true}");
            assert_eq!(call(node, "XADD stream IDMP producer 1 * a b"), entry);
            assert_eq!(ask(memcached_address(primary), "gets item\r\n"), item);
        });
    });
}

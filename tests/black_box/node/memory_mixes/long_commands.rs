//! A command that runs for a second keeps the room that it has claimed, while the proxies go on.

use std::io::Write;
use std::thread::sleep;
use std::time::Duration;

use support::http_node::allow_files;
use support::machines::isolated;
use support::resp::request;

use super::consumers::{connect, read_until};
use super::{Container, Mix, SOON, TCP_ROUTE, start};

/// Together they could take all of the node's free memory.
const DOWNLOADS: usize = 900;

/// Adds 100,000 members of about 160 bytes to the set `name`.
fn add_members(container: &Container, name: &str) {
    let padding = "v".repeat(150);

    for batch in 0..20 {
        let members: Vec<_> = (0..5_000).map(|n| format!("{name}{batch}-{n}{padding}")).collect();
        let added = container.call(&format!("SADD {name} {}", members.join(" ")));

        assert_eq!(added.int(), 5_000);
    }
}

#[test]
#[ignore = "all: slow, needs root"]
fn downloads_that_stall_during_a_long_command_leave_it_its_room() {
    let mix = Mix { mebibytes: 256, shards: 1, evicts: false, ..Mix::new(0) };
    allow_files(20_000);

    isolated(|| {
        let (container, backend) = start(&mix);
        add_members(&container, "a");
        add_members(&container, "b");
        for number in 0..10 {
            container.call(&format!("SETRANGE padding{number} 5000000 x"));
        }

        let route = TCP_ROUTE.parse().expect("an address");
        let mut downloads: Vec<_> = (0..DOWNLOADS).map(|_| connect(route).unwrap()).collect();
        container.expect("all are relayed", || backend.accepted() >= DOWNLOADS as u64);

        let mut client = connect(container.node.resp).unwrap();
        client.set_read_timeout(Some(SOON)).unwrap();
        client.write_all(&request(&["SUNIONSTORE", "union", "a", "b"])).unwrap();
        sleep(Duration::from_millis(5));

        for download in &mut downloads {
            let _ = download.write_all(b"GET /downloads/2000000 HTTP/1.1\r\nHost: a\r\n\r\n");
        }

        // Whichever is first gets the room.
        let reply = read_until(&mut client, "\r\n");
        assert_eq!(container.group.kills(), 0);

        let reply = reply.unwrap();
        assert!(reply == ":200000\r\n" || reply.starts_with("-OOM"), "{reply}");
    });
}

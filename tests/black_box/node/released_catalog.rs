//! Tests that this release reads an earlier release's records of ACL users, function libraries,
//! Bloom filters and Count-Min sketches.
//!
//! The archive was written once, by `./test quick released_catalog::write_files --ignored`.

use rustix::process::Signal;
use support::http_node::Folder;
use support::{Client, Value, resp};

use super::released::{archive, end, start, unpack};

/// The Git commit that wrote the archived data directory: the first one with these record types.
const RELEASE: &str = "3e083b7d";
const ARCHIVE: &str = "catalog.tar.gz";

fn write_all(client: &mut Client, name: &str) {
    for command in [
        "ACL SETUSER NAME on >secret ~NAME* +@all (~shared +get)",
        "ACL SETUSER removed",
        "ACL DELUSER removed",
        "FUNCTION LOAD #!lua\tname=NAME\nredis.register_function('NAME',function()return(7)end)",
        "BF.INSERT NAME:filter CAPACITY 2 ITEMS a b c",
        "CMS.INITBYDIM NAME:sketch 100 3",
        "CMS.INCRBY NAME:sketch a 5",
    ] {
        let command = command.replace("NAME", name);
        assert!(!client.command(&command.split(' ').collect::<Vec<_>>()).is_error(), "{command}");
    }
}

#[test]
fn the_catalog_opens() {
    for shards in ["1", "3"] {
        let dir = unpack(RELEASE, ARCHIVE);
        let node = start(&dir, "data", &["--shards", shards]);
        // Clients that are connected at the same time are on different shards.
        for mut client in [(); 3].map(|()| node.client()) {
            for name in ["snapshot", "journal"] {
                let mut call = |line: &str| resp::render(&client.call(&line.replace("NAME", name)));
                assert_eq!(call("AUTH NAME secret"), "+OK");
                assert_eq!(call("ACL USERS"), r#"["default" "journal" "snapshot"]"#);
                assert_eq!(call("GET shared"), "$-1");
                assert!(call("SET shared 1").starts_with("-NOPERM"));
                assert_eq!(call("FCALL NAME 0"), ":7");
                assert_eq!(call("BF.MEXISTS NAME:filter a b c d"), "[:1 :1 :1 :0]");
                assert_eq!(call("CMS.QUERY NAME:sketch a b"), "[:5 :0]");
            }
        }
    }
}

#[test]
#[ignore = "by hand: once"]
fn write_files() {
    let dir = Folder::new();
    let node = start(&dir, "data", &["--shards", "2", "--durability", "always"]);
    let mut client = node.client();
    write_all(&mut client, "snapshot");
    assert_eq!(client.call("SAVE"), Value::ok());
    write_all(&mut client, "journal");
    end(node, Signal::KILL);
    archive(&dir, RELEASE, ARCHIVE);
}

//! Upgrades in which the new process loads the keys while the old one serves, and their fallback.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use support::commands::{must, refused};
use support::held_file::HeldFile;
use support::http_node::Folder;
use support::upgrade::Installation;
use support::{Client, Node, Options, eventually};

const NOTE: &str = "note: Redis clients wait until the keys are loaded again";

fn stored_in(dir: &Folder) -> Options {
    Options::default().arg("--data-dir").arg(dir.path("data").display().to_string())
}

fn run(client: &mut Client, commands: &[&str]) {
    commands.iter().for_each(|it| assert!(!client.call(it).is_error(), "{it}"));
}

#[test]
#[ignore = "ci: needs Python"]
fn the_old_process_serves_while_the_new_one_loads() {
    let (installation, dir) = (Installation::new(), Folder::new());
    let node = Node::start_with(installation.options(stored_in(&dir)));
    let mut client = node.client();
    let long_field = format!("HSET wide field {}", "x".repeat(200));
    run(&mut client, &["CONFIG SET hash-max-listpack-value 300", &long_field]);
    run(&mut client, &["MSET kept 1 removed 1", "RPUSH list a", "SAVE", "RPUSH list b"]);
    let output = std::thread::scope(|scope| {
        let mut snapshot = HeldFile::snapshot_in(&dir.path("data"));
        let admin = node.admin;
        let upgrade = scope.spawn(move || must(admin, &["upgrade"]));
        snapshot.wait_for_reader();
        let changes =
            ["DEL removed", "RPUSH list c", "SAVE", "ACL SETUSER reader on nopass +get ~*"];
        run(&mut client, &changes);
        run(&mut client, &["CONFIG SET maxmemory 77mb", "SELECT 5", "SET timed 1 EXAT 4000000000"]);
        drop(snapshot);
        upgrade.join().expect("the upgrade succeeds")
    });
    assert!(output.starts_with("upgraded"), "{output}");

    let check = |node: &Node, list_len| {
        let mut client = node.client();
        assert_eq!(client.call("EXISTS kept removed").int(), 1);
        assert_eq!(client.call("LLEN list").int(), list_len);
        run(&mut client, &["SELECT 5"]);
        assert_eq!(client.call("EXPIRETIME timed").int(), 4_000_000_000);
        run(&mut client, &["AUTH reader any"]);
    };
    check(&node, 3);
    assert_eq!(node.info("maxmemory"), (77 << 20).to_string());
    assert_eq!(node.client().call("OBJECT ENCODING wide").text(), "listpack");
    eventually("the snapshot that was loaded is removed", Duration::from_secs(60), || {
        std::fs::read_dir(dir.path("data/snapshots")).expect("a directory").count() == 1
    });

    // The new process has continued the journal at its end.
    run(&mut node.client(), &["RPUSH list d", "WAITAOF 1 0 0"]);
    let pid = node.info("process_id").parse().ok().and_then(Pid::from_raw);
    kill_process(pid.expect("a process ID"), Signal::KILL).expect("kill");
    let mut restarted = None;
    eventually("the directory is free", Duration::from_secs(20), || {
        restarted = Node::try_start(stored_in(&dir)).ok();
        restarted.is_some()
    });
    check(&restarted.expect("a node"), 4);
}

#[test]
#[ignore = "ci: slow"]
fn a_pause_for_the_keys_is_announced() {
    let (installation, dir) = (Installation::new(), Folder::new());
    let node = Node::start_with(installation.options(Options::default()));
    let output = must(node.admin, &["upgrade"]);
    assert!(output.starts_with(NOTE) && output.contains("has no journal"), "{output}");

    let node = Node::start_with(installation.options(stored_in(&dir)));
    run(&mut node.client(), &["SET key 1"]);
    // The first start is the check, and the second one would load the keys.
    let starts = dir.path("starts").display().to_string();
    installation.install_script(&format!(
        r#"echo >> '{starts}'; [ "$(wc -l < '{starts}')" = 2 ] && exit 9; exec "$REAL" "$@""#
    ));
    let output = must(node.admin, &["upgrade"]);
    assert!(output.starts_with(NOTE) && output.contains("exit status: 9"), "{output}");
    assert_eq!(node.client().call("GET key").text(), "1");
}

#[test]
#[ignore = "ci: needs Python"]
fn a_configuration_that_breaks_during_the_load_aborts_the_upgrade() {
    let (installation, dir) = (Installation::new(), Folder::new());
    let config = dir.path("config.yaml");
    std::fs::write(&config, "").expect("write");
    let options = stored_in(&dir).arg("--config").arg(config.display().to_string());
    let node = Node::start_with(installation.options(options));
    let mut client = node.client();
    run(&mut client, &["SET key 1", "SAVE"]);
    let output = std::thread::scope(|scope| {
        let mut snapshot = HeldFile::snapshot_in(&dir.path("data"));
        let admin = node.admin;
        let upgrade = scope.spawn(move || refused(admin, &["upgrade"]));
        snapshot.wait_for_reader();
        std::fs::write(&config, "unclosed: [").expect("write");
        drop(snapshot);
        upgrade.join().expect("the upgrade is rejected")
    });
    assert!(output.contains("config.yaml"), "{output}");
    assert_eq!(client.call("GET key").text(), "1");
}

//! Tests of `cluster backup --all`, and of the recovery of a sharded cache.

use std::fs;

use support::commands::{Message, run_with};
use support::http_node::Folder;
use support::{Node, Options, Value, eventually};

use super::super::replication::try_call;
use super::super::transfer;
use super::{Cluster, SOON, data, isolated, unreplicated};

const LIBRARY: &str = "#!lua name=lib\nredis.register_function('seven',function()return(7)end)";
const JOB: &str = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: note}\n\
                   spec: {http: {url: 'http://127.0.0.1:1/'}}\n";

fn run(node: &Node, words: &str) -> Message {
    run_with(node.admin, &words.split(' ').collect::<Vec<_>>(), "")
}

/// The indexes of three nodes: the primaries of the first and the second replica set, and the node
/// that owns no slots.
fn by_role(cluster: &Cluster) -> [usize; 3] {
    let owner = |command| (0..3).find(|n| try_call(cluster.node(*n).resp, command).is_some());
    let [first, second] = ["GET d", "GET b"].map(|command| owner(command).expect("an owner"));
    assert_ne!(first, second);
    [first, second, 3 - first - second]
}

/// Restores the backup of a survivor, and adds the keys of an `older` one. The survivor's changes of
/// users and keys must stay.
fn check_survivor_comes_first(dir: &Folder, survivor: &str, older: &str) {
    let directory = dir.path("combined").display().to_string();
    let node = Node::start_with(Options::default().arg("--data-dir").arg(directory));
    let output = run(&node, &format!("cluster restore --all {survivor}"));
    assert!(output.good, "{output:?}");
    let (keys, to) = (format!("{older}/keys.rdb"), node.resp.to_string());
    transfer::must(&["import", &keys, "--skip", "--to", &to]);
    let mut client = node.client();
    assert_eq!(["GET d", "GET b"].map(|command| client.call(command).text()), ["newer", "older"]);
    assert!(client.call("AUTH former secret").is_error());
    assert_eq!(client.call("AUTH later secret"), Value::ok());
    assert!(run(&node, "get ScheduledJob note").good);
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_backup_and_a_survivor_rebuild_a_cache_that_lost_its_majority() {
    isolated(|| {
        let mut lost = Cluster::start(3, 6381);
        lost.apply(&unreplicated(2));
        lost.wait_until_balanced(2, 0);
        support::commands::apply_soon(lost.any().admin, JOB);
        data::fill(&mut lost.client());
        let samples = data::content(&mut lost.client());
        let [survivor, second, spare] = by_role(&lost);
        let mut client = lost.node(second).client();
        client.call("SET b older");
        client.call("ACL SETUSER app on >secret ~a* +@read (~b +set)");
        client.command(&["FUNCTION", "LOAD", LIBRARY]);
        let user = client.call("ACL GETUSER app");
        lost.node(survivor).client().call("ACL SETUSER former on >secret");
        let backup = lost.dir.path("backup").display().to_string();
        let output = run(lost.node(spare), &format!("cluster backup --all {backup}"));
        assert!(output.good && output.out.contains("3 users, 1 library"), "{output:?}");

        let mut client = lost.node(survivor).client();
        for command in ["SET d newer", "ACL DELUSER former", "ACL SETUSER later on >secret"] {
            assert!(!client.call(command).is_error(), "{command}");
        }
        lost.kill(second);
        lost.kill(spare);
        let newer = lost.dir.path("newer").display().to_string();
        lost.stop(survivor);
        let directory = lost.dir.path(&survivor.to_string()).display().to_string();
        transfer::must(&["cluster", "leave", &directory, "--keep-configuration"]);
        let alone = Node::start_with(Options::default().arg("--data-dir").arg(directory));
        let output = run(&alone, &format!("cluster backup --all {newer}"));
        assert!(output.good, "{output:?}");
        check_survivor_comes_first(&lost.dir, &newer, &backup);

        let (new, restore) = (Cluster::start(3, 6391), format!("cluster restore --all {backup}"));
        for entry in fs::read_dir(&backup).expect("a directory") {
            let path = entry.expect("a file").path();
            let original = fs::read(&path).expect("read");
            fs::write(&path, &original[..original.len() - 1]).expect("write");
            let output = run(new.any(), &restore);
            assert!(!output.good && output.err.contains("damaged"), "{path:?}: {output:?}");
            fs::write(&path, original).expect("write");
        }
        let output = run(new.node(1), &restore);
        assert!(output.good, "{output:?}");
        assert!(run(new.node(1), &restore).err.contains("--replace"));
        let newer = format!("{newer}/keys.rdb");
        transfer::must(&["import", &newer, "--replace", "--to", &new.any().resp.to_string()]);
        assert_eq!(new.client().call("GET d").text(), "newer");
        data::assert_content(&mut new.client(), &samples);
        assert_eq!(new.primaries().count(), 2);

        // The cache also fits into a single node, whose password stays.
        let single = Node::start_with(
            Options { password: Some("own".into()), ..Options::default() }
                .arg("--data-dir")
                .arg(new.dir.path("single").display().to_string()),
        );
        let output = run(&single, &restore);
        assert!(
            output.good && output.out.contains(&format!("{} keys", samples.len() + 1)),
            "{output:?}"
        );
        for node in new.primaries().chain([&single]) {
            let mut client = support::Client::connect(node.resp);
            client.call("AUTH own");
            assert_eq!(client.call("ACL GETUSER app"), user);
            assert_eq!(client.call("FCALL seven 0"), Value::Int(7));
            assert!(run(node, "get ScheduledJob note").good);
        }
        assert!(try_call(single.resp, "PING").is_none());

        let mut client = support::Client::connect(single.resp);
        ["AUTH own", "SELECT 2", "SET other 1"].iter().for_each(|command| _ = client.call(command));
        assert!(run(&single, &format!("cluster backup --all {backup}")).good);
        let output = run(new.any(), &format!("{restore} --replace"));
        assert!(!output.good && output.err.contains("nothing was restored"), "{output:?}");
    });
}

#[test]
#[ignore = "ci: needs root"]
fn an_export_waits_for_a_set_whose_node_returns_after_a_month() {
    isolated(|| {
        let clock_dir = Folder::new();
        let clock = clock_dir.write("clock", "-30d");
        let mut cluster = Cluster::start_with(3, 6381, |_, mut options| {
            let faketime = support::tools::faketime();
            let variables = [
                ("LD_PRELOAD", faketime.as_str()),
                ("FAKETIME_TIMESTAMP_FILE", &clock.display().to_string()),
                ("FAKETIME_CACHE_DURATION", "1"),
                ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ];
            options.env.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
            options
        });
        cluster.apply(&unreplicated(2));
        cluster.wait_until_balanced(2, 0);
        let [staying, absent, _] = by_role(&cluster);
        ["SET d 1", "SET b 2"].iter().for_each(|command| _ = cluster.client().call(command));
        cluster.node(absent).client().call("ACL SETUSER former on >secret");
        let knows_user = |node: &Node| try_call(node.resp, "AUTH former secret").is_some();
        eventually("the user is shared", SOON, || knows_user(cluster.node(staying)));
        cluster.stop(absent);

        fs::rename(clock_dir.write("next", "+0"), &clock).expect("the clock advances");
        eventually("the certificates are renewed", SOON, || {
            cluster.running().all(|node| node.output().contains("is renewed"))
        });
        assert_eq!(cluster.node(staying).client().call("ACL DELUSER former"), Value::Int(1));
        let (file, from) = (cluster.dir.path("keys.rdb"), cluster.node(staying).resp.to_string());
        let export =
            move || transfer::must(&["export", &file.display().to_string(), "--from", &from]);
        let export = std::thread::spawn(export);
        cluster.restart(absent);
        let output = export.join().expect("the export");
        assert!(output.starts_with("2 keys exported"), "{output}");
        cluster.wait_until_balanced(2, 0);
        eventually("the removal wins", SOON, || !cluster.primaries().any(knows_user));
    });
}

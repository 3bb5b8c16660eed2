//! Record-and-replay tests: the node must give the same replies as a reference server.
//!
//! The replies in `conversations/*.resp` and `conversations_cluster/*.resp` were recorded from the
//! server named in each file's first line. `conversations_extensions/*.resp` covers commands that
//! this server lacks, and each file names the source of its replies.
//!
//! `CORELANE_RECORD=1 ./test quick any_shards::conversations` records the replies again.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use support::conversation;
use support::format;
use support::peer::{Kind, Peer, version_of};
use support::peer_cluster::PeerCluster;
use support::{Client, Node, Options, root};

/// The directory of requests and replies recorded from a standalone server.
const STANDALONE: &str = "tests/conversations";
/// The directory of requests and replies recorded from a cluster node that owns all slots.
const CLUSTER: &str = "tests/conversations_cluster";

/// The directory of requests and expected replies that cannot be recorded from the reference
/// server, mostly for commands that it lacks.
const OWN: &str = "tests/conversations_extensions";

fn files(dir: &str) -> Vec<PathBuf> {
    let dir = root().join(dir);
    let entries = fs::read_dir(dir).expect("the folder of conversations");
    let mut files: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    files.sort();
    assert!(!files.is_empty(), "the conversations are there");
    files
}

fn all_files() -> Vec<PathBuf> {
    [files(STANDALONE), files(CLUSTER), files(OWN)].concat()
}

#[track_caller]
fn all_hold(dir: &str, addr: SocketAddr) {
    let mut wrong = Vec::new();
    for path in files(dir) {
        let file = format::parse(&fs::read_to_string(&path).expect("read a conversation"));
        let name = path.file_name().expect("a file").to_string_lossy().into_owned();
        wrong.extend(conversation::check(&file, addr).iter().map(|text| format!("{name} {text}")));
    }
    assert!(wrong.is_empty(), "{} replies differ:\n{}", wrong.len(), wrong.join("\n"));
}

fn same_replies_as_a_real_server(driver: &str) {
    let node = Node::start(driver);
    all_hold(STANDALONE, node.resp);
}

/// Commands that the reference server lacks give the replies listed in
/// `tests/conversations_extensions`.
fn same_replies_as_specified(driver: &str) {
    let node = Node::start(driver);
    all_hold(OWN, node.resp);
}

/// Cluster commands reply as on a real cluster. Uses a single shard, so that one cluster node owns
/// all slots.
fn same_replies_as_a_real_cluster(driver: &str) {
    let options = Options::driver(driver).arg("--shards").arg("1");
    let node = Node::start_with(options);
    all_hold(CLUSTER, node.cluster[0]);
}

on_any_driver!(
    #[ignore = "ci: slow"]
    same_replies_as_a_real_server,
    #[ignore = "ci: slow"]
    same_replies_as_a_real_cluster,
    same_replies_as_specified,
);

/// Replays the files of recorded requests and replies against Valkey, so that a hand-edited reply
/// cannot pass as recorded.
#[test]
#[ignore = "ci: needs Valkey"]
fn recorded_replies_match_valkey() {
    let peer = Peer::start(Kind::Valkey);
    record_and_check(STANDALONE, peer.addr);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn recorded_replies_match_a_valkey_cluster() {
    let peers = PeerCluster::start(1);
    record_and_check(CLUSTER, peers.addresses()[0]);
}

fn record_and_check(dir: &str, addr: SocketAddr) {
    if std::env::var_os("CORELANE_RECORD").is_some() {
        for path in files(dir) {
            let mut file = format::parse(&fs::read_to_string(&path).expect("read"));
            conversation::record(&mut file, addr);
            file.recorded_from = Some(version_of(&mut Client::connect(addr)));
            fs::write(&path, format::write(&file)).expect("write what was recorded");
        }
    }
    all_hold(dir, addr);
}

#[test]
fn every_file_names_its_source_and_round_trips() {
    for path in all_files() {
        let text = fs::read_to_string(&path).expect("read a conversation");
        let file = format::parse(&text);
        assert!(file.recorded_from.is_some(), "{}: recorded from what?", path.display());
        assert_eq!(format::write(&file), text, "{}: written as it was read", path.display());
    }
}

/// Persistence commands, which the record-and-replay tests omit because they run without
/// persistence. The `durability` and `transfer` tests cover them.
const ABOUT_FILES: [&str; 7] =
    ["bgrewriteaof", "bgsave", "cl.export", "lastsave", "replconf", "save", "sync"];

/// Every command in COMMAND LIST must appear in a file of recorded requests and replies.
#[test]
fn every_command_has_a_conversation() {
    let read = |path: &PathBuf| fs::read_to_string(path).expect("read");
    let text: String = all_files().iter().map(read).collect();
    let file = format::parse(&text);
    let mut spoken = std::collections::BTreeSet::new();
    for step in file.sections.iter().flat_map(|section| &section.steps) {
        if let format::Step::Exchange(exchange) = step
            && !exchange.args.is_empty()
        {
            let word = |n: usize| String::from_utf8_lossy(&exchange.args[n]).to_lowercase();
            spoken.insert(word(0));
            if exchange.args.len() > 1 {
                spoken.insert(format!("{}|{}", word(0), word(1)));
            }
        }
    }
    let node = Node::start("epoll");
    let list = node.client().call("COMMAND LIST");
    let names = list.items();
    assert!(names.len() > 200, "{names:?}");
    let mut missing: Vec<String> = names.iter().map(support::Value::text).collect();
    missing.retain(|name| !spoken.contains(name) && !ABOUT_FILES.contains(&name.as_str()));
    assert!(missing.is_empty(), "no conversation has: {missing:?}");
}

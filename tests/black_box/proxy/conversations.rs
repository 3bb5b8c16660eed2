//! Scripted conversations through the proxy, in which the test plays both sides and checks every
//! byte.
//!
//! Plays `proxy_conversations/*.http` against the binary on each driver: whole messages with one
//! and two shards, and byte by byte with one. The simulator (tests/sim) plays the same files.
//! `CORELANE_TALK=WORDS` selects the cases whose titles contain these words.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use support::proxy_script::sockets::Sockets;
use support::proxy_script::{Delivery, File};
use support::{DRIVERS, root};

fn dir() -> PathBuf {
    root().join("tests/proxy_conversations")
}

fn read(name: &str) -> File {
    let text = fs::read_to_string(dir().join(format!("{name}.http"))).expect("a conversation");
    support::proxy_script::parse(&text, support::proxy_script::sockets::long())
}

/// Runs all scripted client and backend exchanges in the file `name` against a node with the given
/// I/O driver.
#[track_caller]
fn hold(name: &str, driver: &str) {
    let file = read(name);
    let words = std::env::var("CORELANE_TALK").unwrap_or_default();
    let (mut wrong, mut played) = (Vec::new(), 0);
    for shards in [1, 2] {
        let mut sockets = Sockets::start(driver, shards);
        for case in file.cases.iter().filter(|case| case.title.contains(&words)) {
            if !case.is_for("sockets", shards) {
                continue;
            }
            // The simulator covers fragmentation with two shards.
            let cut = case.may_be_cut() && shards == 1;
            let bytes = cut.then_some(Delivery::ByteByByte);
            for delivery in [Some(Delivery::Whole), bytes].into_iter().flatten() {
                played += 1;
                if !case.limits.is_empty() {
                    sockets = Sockets::start(driver, shards); // a new node has full buckets
                }
                if let Err(reason) = sockets.play(&file, case, delivery) {
                    wrong.push(format!("{name}.http, {driver}, {shards} shards, {reason}"));
                }
            }
            assert!(sockets.node.try_wait().is_none(), "the node ended in {}", case.title);
        }
    }
    assert!(wrong.is_empty(), "{} of {played} do not hold:\n{}", wrong.len(), wrong.join("\n"));
    assert!(played > 0, "none was played");
}

/// Generates one test for each file of scripted HTTP exchanges and each I/O driver.
macro_rules! files {
    ($($(#[$mark:meta])? $name:ident),* $(,)?) => {
        const FILES: &[&str] = &[$(stringify!($name)),*];
        $(mod $name {
            #[test]
            $(#[$mark])?
            fn uring() {
                super::hold(stringify!($name), support::DRIVERS[0]);
            }
            #[test]
            #[ignore = "ci: repeats with epoll"]
            fn epoll() {
                super::hold(stringify!($name), support::DRIVERS[1]);
            }
        })*
    };
}

files!(
    #[ignore = "ci: slow"]
    access,
    #[ignore = "ci: slow"]
    bodiless,
    #[ignore = "ci: slow"]
    broken_off,
    #[ignore = "ci: slow"]
    buffering,
    #[ignore = "ci: slow"]
    chunked,
    #[ignore = "ci: slow"]
    client_gone,
    #[ignore = "ci: slow"]
    filters,
    #[ignore = "ci: slow"]
    forwarded,
    #[ignore = "ci: slow"]
    framing,
    #[ignore = "ci: slow"]
    hops,
    #[ignore = "ci: slow"]
    interim,
    #[ignore = "ci: slow"]
    keep_alive,
    #[ignore = "ci: slow"]
    lengths,
    #[ignore = "ci: slow"]
    limits,
    #[ignore = "ci: slow"]
    odd_answers,
    #[ignore = "ci: slow"]
    old,
    #[ignore = "ci: slow"]
    policies,
    #[ignore = "ci: slow"]
    reroute,
    #[ignore = "ci: slow"]
    responses,
    #[ignore = "ci: slow"]
    retry,
    #[ignore = "ci: slow"]
    reuse,
    #[ignore = "ci: slow"]
    routing,
    #[ignore = "ci: slow"]
    targets,
    #[ignore = "ci: slow"]
    timeouts,
    #[ignore = "ci: slow"]
    upgrade,
    #[ignore = "ci: slow"]
    upstream_faults,
);

#[test]
#[ignore = "ci: slow"]
fn every_file_is_played_and_titles_are_unique() {
    let entries = fs::read_dir(dir()).expect("the folder");
    let names = entries.map(|entry| entry.expect("an entry").path());
    let names: BTreeSet<String> =
        names.map(|path| path.file_stem().expect("a name").to_string_lossy().into()).collect();
    assert_eq!(names, FILES.iter().map(|name| (*name).to_owned()).collect());
    assert_eq!(DRIVERS, ["uring", "epoll"]);
    let mut titles = BTreeSet::new();
    for name in FILES {
        for case in read(name).cases {
            assert!(titles.insert(case.title.clone()), "twice: {}", case.title);
        }
    }
}

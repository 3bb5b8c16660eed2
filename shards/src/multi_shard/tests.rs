//! Tests of operations on a simulated node: replies match those of one shard, and operations are
//! isolated.

mod actors;
mod checks;
mod groups;
mod isolation;
mod journal;
mod lines;
mod memory;
mod node;
mod replica;
mod scripts;
mod seat;
mod tree;

use crate::command::{COMMANDS, Flags, Group, RequestPolicy};

/// Each multi-key or keyspace-wide command must have a multi-shard request policy.
#[test]
fn multi_key_commands_have_a_request_policy() {
    for spec in COMMANDS {
        let (name, keys) = (spec.name, spec.keys);
        // Unsubscribing runs on the client's shard.
        let many = !keys.is_single() && !spec.name.ends_with("unsubscribe");
        let one_place =
            matches!(spec.request_policy, RequestPolicy::Home | RequestPolicy::Connection);
        assert!(!many || !one_place, "{name} has several keys and runs in one place");
        let one = keys.first != 0 && keys.is_single();
        assert_eq!(one, spec.request_policy == RequestPolicy::Home, "{name}: one key, one home");
        // Functions are no keys, though their commands write.
        let data = (spec.flags.has(Flags::WRITE) || spec.flags.has(Flags::READONLY))
            && spec.group != Group::Scripting;
        if data && keys.is_none() {
            let spread = spec.request_policy;
            assert!(
                matches!(spread, RequestPolicy::AllShards(_) | RequestPolicy::Cursor),
                "{name}: {spread:?}"
            );
        }
        if spec.flags.has(Flags::CONTAINER) {
            assert_eq!(
                spec.request_policy,
                RequestPolicy::Connection,
                "{name}: its subcommands have their own"
            );
        }
    }
}

#[test]
fn only_keys_and_scan_count_as_scans() {
    let scans = COMMANDS.iter().filter(|spec| spec.scans_keys());
    assert!(scans.map(|spec| spec.name).eq(["keys", "scan"]));
}

/// Checks the list of commands that may yield to the event loop between steps, such as KEYS and
/// WAIT.
#[test]
fn long_commands_are_those_that_walk_over_keys_or_wait() {
    let long = COMMANDS.iter().filter(|spec| spec.flags.has(Flags::INCREMENTAL));
    assert!(long.map(|spec| spec.name).eq([
        "blmove",
        "blmpop",
        "blpop",
        "brpop",
        "brpoplpush",
        "bzmpop",
        "bzpopmax",
        "bzpopmin",
        "keys",
        "scan",
        "cl.export",
        "save",
        "shutdown",
        "sync",
        "wait",
        "waitaof",
        "cluster"
    ]));
}

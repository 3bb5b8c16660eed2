//! Operations on a simulated node: the same replies as of one shard, and isolation.

mod actors;
mod isolation;
mod journal;
mod lines;
mod looks;
mod memory;
mod node;
mod runs;
mod scripts;
mod seat;
mod tree;

use crate::command::{COMMANDS, Flags, Group, RequestPolicy};

/// What concerns several shards is divided; the rest says why it need not be.
#[test]
fn every_command_of_many_keys_or_of_all_has_its_way_over_shards() {
    for spec in COMMANDS {
        let (name, keys) = (spec.name, spec.keys);
        // A client stops listening where it is connected.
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

/// A command that is put off between steps says so, and no other stands in EXEC's way.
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
        "sync",
        "wait",
        "cluster"
    ]));
}

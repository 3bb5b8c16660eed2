//! Table entries of the cluster commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::forwarding::{ProxyRoute, RelayRoute};
use crate::command::server::{cluster, failover, introspect};
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("asking", 1, "", cluster::asking)
        .is(Group::Cluster, &[Flags::FAST], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .doc("3.0.0", "O(1)", "Accepted without an effect, because slots move atomically."),
    command("cluster", -2, "", introspect::help)
        .is(Group::Cluster, &[Flags::CONTAINER, Flags::INCREMENTAL], KeySpec::NONE)
        .doc("3.0.0", "Depends on the subcommand", "Returns information about the cluster that \
            the shards of the node, or the nodes of a sharded cache, form."),
    command("cluster|count-failure-reports", 3, "<node-id>", cluster::count_failure_reports)
        .is(Group::Cluster, &[Flags::ADMIN, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("3.0.0", "O(1)", "Returns 0, because nodes do not report failures."),
    command("cluster|countkeysinslot", 3, "<slot>", cluster::countkeysinslot)
        .is(Group::Cluster, &[Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .doc("3.0.0", "O(1)", "Counts the keys of a slot on this node."),
    command("cluster|failover", -2, "[ FORCE | TAKEOVER ]", failover::cluster_failover)
        .is(Group::Cluster, &[Flags::ADMIN, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .doc("3.0.0", "O(1)", "Asks the primary to hand over to this replica."),
    command("cluster|getkeysinslot", 4, "<slot> <count>", cluster::getkeysinslot)
        .is(Group::Cluster, &[Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("3.0.0", "O(N) in the number of keys returned", "Returns some keys of a slot on \
            this node."),
    command("cluster|help", 2, "", cluster::help)
        .is(Group::Cluster, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("5.0.0", "O(1)", "Returns the subcommands."),
    command("cluster|info", 2, "", cluster::info)
        .is(Group::Cluster, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("3.0.0", "O(1)", "Returns the state of the cluster."),
    command("cluster|keyslot", 3, "<key>", cluster::keyslot)
        .is(Group::Cluster, &[Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .doc("3.0.0", "O(N) in the length of the key", "Returns the slot of a key."),
    command("cluster|links", 2, "", cluster::links)
        .is(Group::Cluster, &[Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("7.0.0", "O(1)", "Returns an empty list, because there is no cluster bus."),
    command("cluster|myid", 2, "", cluster::myid)
        .is(Group::Cluster, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .doc("3.0.0", "O(1)", "Returns the identity of the node."),
    command("cluster|myshardid", 2, "", cluster::myshardid)
        .is(Group::Cluster, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("7.2.0", "O(1)", "Returns the identity of the group of the node and its replicas."),
    command("cluster|nodes", 2, "", cluster::nodes)
        .is(Group::Cluster, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("3.0.0", "O(N) in the number of nodes", "Lists the nodes and their slots, one on \
            each line."),
    command("cluster|replicas", 3, "<node-id>", cluster::replicas)
        .is(Group::Cluster, &[Flags::ADMIN, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("5.0.0", "O(1)", "Lists the replicas of a primary."),
    command("cluster|shards", 2, "", cluster::shards)
        .is(Group::Cluster, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("7.0.0", "O(N) in the number of nodes", "Returns the slots and the nodes that serve them."),
    command("cluster|slaves", 3, "<node-id>", cluster::replicas)
        .is(Group::Cluster, &[Flags::ADMIN, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("3.0.0", "O(1)", "Old name of CLUSTER REPLICAS."),
    command("cluster|slots", 2, "", cluster::slots)
        .is(Group::Cluster, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("3.0.0", "O(N) in the number of nodes", "Returns ranges of slots and their nodes."),
    command("readonly", 1, "", cluster::readonly)
        .is(Group::Cluster, &[Flags::LOADING, Flags::STALE, Flags::FAST], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Primary)
        .doc("3.0.0", "O(1)", "Lets a replica of a sharded cache serve this client's reads."),
    command("readwrite", 1, "", cluster::readwrite)
        .is(Group::Cluster, &[Flags::LOADING, Flags::STALE, Flags::FAST], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Primary)
        .doc("3.0.0", "O(1)", "Ends the effect of READONLY."),
];

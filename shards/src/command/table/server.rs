//! Table entries of the server commands.

#![forbid(unsafe_code)]

use super::{SECOND_KEY, command};
use crate::command::forwarding::{Combine, ProxyRoute, RelayRoute};
use crate::command::policy::{RequestPolicy, ResponsePolicy};
use crate::command::server::disk_wait;
use crate::command::server::stored_settings;
use crate::command::server::{
    config, export, info, introspect, latency, memory, replication, saving, slow_log,
};
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::keys;

const EXPORT: &[Flags] = &[Flags::ADMIN, Flags::NOSCRIPT, Flags::NO_MULTI, Flags::INCREMENTAL];
const LATENCY: &[Flags] = &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE];
const LATENCY_TIPS: &[&str] =
    &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"];

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("bgrewriteaof", 1, "", saving::bgrewriteaof)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("1.0.0", "O(1)", "Starts a snapshot and truncates the journal after it."),
    command("bgsave", -1, "[ SCHEDULE ]", saving::bgsave)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::NO_MULTI], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("1.0.0", "O(1)", "Starts a snapshot of all keys."),
    command("cl.export", 1, "", export::next_chunk)
        .is(Group::Server, EXPORT, KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .tips(&["nondeterministic_output"])
        .doc("0.2.0", "O(N) in the size of the chunk", "Returns the next chunk of an RDB file, or null \
            after the last one. The file has all keys as they were at the first call."),
    command("command", -1, "", introspect::command)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE, Flags::CONTAINER], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .tips(&["nondeterministic_output_order"])
        .doc("2.8.13", "O(N) in the number of commands", "Returns information about all commands."),
    command("command|count", 2, "", introspect::count)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("2.8.13", "O(N) in the number of commands", "Counts the commands."),
    command("command|docs", -2, "[ <command-name> ... ]", introspect::docs)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .tips(&["nondeterministic_output_order"])
        .doc("7.0.0", "O(N) in the number of commands", "Returns the documentation of commands."),
    command("command|getkeys", -3, "<command> [ <arg> ... ]", introspect::getkeys)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("2.8.13", "O(N) in the number of commands", "Returns the keys of a command line."),
    command("command|getkeysandflags", -3, "<command> [ <arg> ... ]", introspect::getkeysandflags)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("7.0.0", "O(N) in the number of commands", "Returns the keys of a command line and \
            how the command uses them."),
    command("command|help", 2, "", introspect::help)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("5.0.0", "O(N) in the number of commands", "Returns the subcommands."),
    command("command|info", -2, "[ <command-name> ... ]", introspect::info)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .tips(&["nondeterministic_output_order"])
        .doc("2.8.13", "O(N) in the number of commands", "Returns information about some \
            commands."),
    command("command|list", -2, "[ FILTERBY ( MODULE <module-name> | ACLCAT <category> | PATTERN <pattern> ) ]", introspect::list)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .tips(&["nondeterministic_output_order"])
        .doc("7.0.0", "O(N) in the number of commands", "Lists the names of commands."),
    command("commandlog", -2, "", introspect::help)
        .is(Group::Server, &[Flags::CONTAINER], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("8.1.0", "Depends on the subcommand", "Returns slow commands, long requests and long replies."),
    command("commandlog|get", 4, "<count> ( SLOW | LARGE-REQUEST | LARGE-REPLY )", slow_log::commandlog_get)
        .is(Group::Server, &[Flags::ADMIN, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .request_policy(RequestPolicy::FirstShard)
        .tips(&["request_policy:all_nodes", "nondeterministic_output"])
        .doc("8.1.0", "O(N) in the number of entries returned", "Returns the latest commands of a log. \
            CONFIG GET commandlog-* shows what is logged."),
    command("commandlog|help", 2, "", introspect::help)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("8.1.0", "O(1)", "Returns the subcommands."),
    command("commandlog|len", 3, "( SLOW | LARGE-REQUEST | LARGE-REPLY )", slow_log::commandlog_len)
        .is(Group::Server, &[Flags::ADMIN, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .request_policy(RequestPolicy::FirstShard)
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"])
        .doc("8.1.0", "O(1)", "Returns the number of commands in a log."),
    command("commandlog|reset", 3, "( SLOW | LARGE-REQUEST | LARGE-REPLY )", slow_log::commandlog_reset)
        .is(Group::Server, &[Flags::ADMIN, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .request_policy(RequestPolicy::FirstShard)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("8.1.0", "O(N) in the number of entries", "Removes all commands from a log."),
    command("config", -2, "", introspect::help)
        .is(Group::Server, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("2.0.0", "Depends on the subcommand", "Reads and changes settings."),
    command("config|get", -3, "<pattern> ...", config::config_get)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("2.0.0", "O(N) in the number of settings", "Returns settings."),
    command("config|help", 2, "", introspect::help)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("5.0.0", "O(1)", "Returns the subcommands."),
    command("config|resetstat", 2, "", config::config_resetstat)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::DoneIndependently))
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("2.0.0", "O(1)", "Resets the statistics."),
    command("config|rewrite", 2, "", stored_settings::rewrite)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("2.8.0", "O(1)", "Keeps the changes of CONFIG SET through a restart and a failover, or \
            fails."),
    command("config|set", -4, "( <parameter> <value> ) ...", config::config_set)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Opaque)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("2.0.0", "O(N) in the number of settings", "Changes settings. After an error none \
            of them changes."),
    command("dbsize", 1, "", keys::dbsize)
        .is(Group::Server, &[Flags::READONLY, Flags::FAST, Flags::KEYSPACE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::Sum), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Count))
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"])
        .doc("1.0.0", "O(1)", "Counts the keys of the database."),
    command("failover", -1, "[ TO <host> <port> [ FORCE ] ] [ ABORT ] [ TIMEOUT <milliseconds> ]", crate::command::server::failover::failover)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("6.2.0", "O(1)", "Makes the primary hand over to an in-sync replica, without losing a write."),
    command("flushall", -1, "[ ASYNC | SYNC ]", keys::flushall)
        .is(Group::Server, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::DANGEROUS, Flags::KEYSPACE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Done))
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .doc("1.0.0", "O(1)", "Deletes all keys of all databases. The memory is released in the \
            background."),
    command("flushdb", -1, "[ ASYNC | SYNC ]", keys::flushdb)
        .is(Group::Server, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::DANGEROUS, Flags::KEYSPACE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Done))
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .doc("1.0.0", "O(1)", "Deletes all keys of the database. The memory is released in the \
            background."),
    command("info", -1, "[ <section> ... ]", info::info)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE, Flags::DANGEROUS], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::Info), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Info))
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .doc("1.0.0", "O(N) in the number of connections", "Returns information about the server."),
    command("lastsave", 1, "", saving::lastsave)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE, Flags::FAST, Flags::ADMIN, Flags::DANGEROUS], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .tips(&["nondeterministic_output"])
        .doc("1.0.0", "O(1)", "Returns the time of the last snapshot in seconds since 1970."),
    command("latency", -2, "", introspect::help)
        .is(Group::Server, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("2.8.13", "Depends on the subcommand", "Returns how long commands take."),
    command("latency|doctor", 2, "", latency::doctor)
        .is(Group::Server, LATENCY, KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .tips(LATENCY_TIPS)
        .doc("2.8.13", "O(1)", "Returns a report about slow commands."),
    command("latency|graph", 3, "<event>", latency::graph)
        .is(Group::Server, LATENCY, KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .tips(LATENCY_TIPS)
        .doc("2.8.13", "O(1)", "Returns the times of LATENCY HISTORY as a graph of text."),
    command("latency|help", 2, "", introspect::help)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("2.8.13", "O(1)", "Returns the subcommands."),
    command("latency|histogram", -2, "[ <command> ... ]", latency::histogram)
        .is(Group::Server, LATENCY, KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .tips(LATENCY_TIPS)
        .doc("7.0.0", "O(N) in the number of commands", "Returns for each command how many calls ended \
            within 1, 2, 4 and so on microseconds."),
    command("latency|history", 3, "<event>", latency::history)
        .is(Group::Server, LATENCY, KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .tips(LATENCY_TIPS)
        .doc("2.8.13", "O(1)", "Returns when commands took longer than latency-monitor-threshold. The \
            event is command, fast-command or expire-cycle."),
    command("latency|latest", 2, "", latency::latest)
        .is(Group::Server, LATENCY, KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .tips(LATENCY_TIPS)
        .doc("2.8.13", "O(1)", "Returns the latest and the longest time above \
            latency-monitor-threshold for each event."),
    command("latency|reset", -2, "[ <event> ... ]", latency::reset)
        .is(Group::Server, LATENCY, KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum"])
        .doc("2.8.13", "O(1)", "Forgets the times of some events, or of all."),
    command("lolwut", -1, "[ VERSION <version> ]", config::lolwut)
        .is(Group::Server, &[Flags::FAST], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("5.0.0", "O(1)", "Returns the version of Redis whose commands these are."),
    command("memory", -2, "", introspect::help)
        .is(Group::Server, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("4.0.0", "Depends on the subcommand", "Returns information about the memory use."),
    command("memory|doctor", 2, "", memory::doctor)
        .is(Group::Server, &[], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .doc("4.0.0", "O(1)", "Returns a report about the memory use."),
    command("memory|help", 2, "", introspect::help)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("4.0.0", "O(1)", "Returns the subcommands."),
    command("memory|malloc-stats", 2, "", memory::malloc_stats)
        .is(Group::Server, &[Flags::LOADING], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .doc("4.0.0", "O(1)", "Returns the memory that keys and values of the connection's shard use, and \
            what waits to be returned to the system."),
    command("memory|purge", 2, "", memory::purge)
        .is(Group::Server, &[Flags::LOADING], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .doc("4.0.0", "O(1)", "Does nothing, because unused memory returns to the system by itself."),
    command("memory|stats", 2, "", memory::stats)
        .is(Group::Server, &[], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Memory))
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .doc("4.0.0", "O(N) in the number of connections", "Returns details of the memory use."),
    command("memory|usage", -3, "<key> [ SAMPLES <count> ]", keys::memory_usage)
        .is(Group::Server, &[Flags::READONLY], SECOND_KEY)
        .forward(ProxyRoute::Keys, RelayRoute::Primary)
        .key_access(&["RO"])
        .doc("4.0.0", "O(1)", "Returns the memory of a key and its value in bytes. The result is \
            always exact."),
    command("module", -2, "", introspect::help)
        .is(Group::Server, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("4.0.0", "Depends on the subcommand", "Returns information about modules."),
    command("module|help", 2, "", introspect::help)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("5.0.0", "O(1)", "Returns the subcommands."),
    command("module|list", 2, "", config::module_list)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .tips(&["nondeterministic_output_order"])
        .doc("4.0.0", "O(1)", "Returns an empty list, because there are no modules."),
    command("replconf", -1, "[ <option> <value> ... ]", export::replconf)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("3.0.0", "O(1)", "Accepts the options capa and rdb-only, which backup tools send before SYNC."),
    command("replicaof", 3, "NO ONE", config::replicaof)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("5.0.0", "O(1)", "Accepts only NO ONE. The Keyspace turns replication on."),
    command("role", 1, "", replication::role)
        .is(Group::Server, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST, Flags::ADMIN, Flags::DANGEROUS], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("2.8.12", "O(1)", "Returns the role and offset of the node that serves the client, with its replicas or its primary."),
    command("save", 1, "", saving::save)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::NO_MULTI, Flags::INCREMENTAL], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("1.0.0", "O(N) in the number of keys", "Takes a snapshot of all keys and replies \
            when it is stored. Other clients continue meanwhile."),
    command("sentinel", -2, "( MASTERS | ( GET-MASTER-ADDR-BY-NAME | MASTER | REPLICAS | SENTINELS | FAILOVER ) <name> )", replication::sentinel)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .doc("2.8.4", "O(N) in the number of nodes", "Tells Sentinel clients where the primary of a \
            replicated cache is. Its name is `default`."),
    command("shutdown", -1, "[ ABORT | ( [ NOSAVE | SAVE ] [ NOW ] [ FORCE ] [ SAFE ] ) ]", saving::shutdown)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::NO_MULTI, Flags::ALLOW_BUSY, Flags::INCREMENTAL], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("1.0.0", "O(N) in the number of connections", "Ends the node like SIGTERM. Stored keys are \
            on the disk then."),
    command("slaveof", 3, "NO ONE", config::replicaof)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("1.0.0", "O(1)", "The same as REPLICAOF."),
    command("slowlog", -2, "", introspect::help)
        .is(Group::Server, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("2.2.12", "Depends on the subcommand", "Returns slow commands."),
    command("slowlog|get", -2, "[ <count> ]", slow_log::slowlog_get)
        .is(Group::Server, &[Flags::ADMIN, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .tips(&["request_policy:all_nodes", "nondeterministic_output"])
        .doc("2.2.12", "O(N) in the number of entries returned", "Returns the latest commands that took \
            longer than slowlog-log-slower-than."),
    command("slowlog|help", 2, "", introspect::help)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("6.2.0", "O(1)", "Returns the subcommands."),
    command("slowlog|len", 2, "", slow_log::slowlog_len)
        .is(Group::Server, &[Flags::ADMIN, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"])
        .doc("2.2.12", "O(1)", "Returns the number of slow commands in the log."),
    command("slowlog|reset", 2, "", slow_log::slowlog_reset)
        .is(Group::Server, &[Flags::ADMIN, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("2.2.12", "O(N) in the number of entries", "Removes all slow commands from the log."),
    command("swapdb", 3, "<index1> <index2>", keys::swapdb)
        .is(Group::Server, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST, Flags::DANGEROUS, Flags::KEYSPACE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Done))
        .doc("4.0.0", "O(1), and O(N) in the number of keys watched", "Swaps two databases."),
    command("sync", 1, "", export::sync)
        .is(Group::Server, EXPORT, KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("1.0.0", "O(N) in the size of all keys", "Sends all keys of one point in time as an RDB \
            file and closes the connection. No stream of changes follows."),
    command("time", 1, "", config::time)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE, Flags::FAST], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("2.6.0", "O(1)", "Returns the time in seconds since 1970 and microseconds."),
    command("wait", 3, "<numreplicas> <timeout>", replication::wait)
        .is(Group::Connection, &[Flags::INCREMENTAL], KeySpec::NONE)
        .forward(ProxyRoute::AllUnshared(Combine::Minimum), RelayRoute::Primary)
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .doc("3.0.0", "O(1)", "Waits until so many in-sync replicas have all earlier writes, and returns \
            how many do. Returns 0 at once unless the cache is replicated."),
    command("waitaof", 4, "<numlocal> <numreplicas> <timeout>", disk_wait::waitaof)
        .is(Group::Connection, &[Flags::INCREMENTAL], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .doc("7.2.0", "O(1)", "Waits until all earlier writes are on the disks of the node and of \
            so many replicas, and returns both counts."),
];

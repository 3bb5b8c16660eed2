//! Table entries of the script and function commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::forwarding::{Combine, ProxyRoute, RelayRoute};
use crate::command::policy::{RequestPolicy, ResponsePolicy};
use crate::command::server::introspect;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::{functions, scripting};

const EVAL: &[Flags] = &[
    Flags::NOSCRIPT,
    Flags::STALE,
    Flags::SKIP_MONITOR,
    Flags::NO_MANDATORY_KEYS,
    Flags::MOVABLEKEYS,
];
const EVAL_RO: &[Flags] = &[
    Flags::READONLY,
    Flags::NOSCRIPT,
    Flags::STALE,
    Flags::SKIP_MONITOR,
    Flags::NO_MANDATORY_KEYS,
    Flags::MOVABLEKEYS,
];

const CATALOG: RequestPolicy = RequestPolicy::AllShards(ResponsePolicy::Catalog);
const ALL_SHARDS: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("eval", -3, "<script> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL, KeySpec::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RW access update"])
        .doc("2.6.0", "as the script", "Runs a Lua script on these keys and arguments."),
    command("evalsha", -3, "<sha1> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL, KeySpec::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RW access update"])
        .doc("2.6.0", "as the script", "Runs a stored script by the SHA-1 hash of its text."),
    command("eval_ro", -3, "<script> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL_RO, KeySpec::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RO access"])
        .doc("7.0.0", "as the script", "Runs a Lua script that cannot write."),
    command("evalsha_ro", -3, "<sha1> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL_RO, KeySpec::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RO access"])
        .doc("7.0.0", "as the script", "Runs a stored script that cannot write by the SHA-1 hash \
            of its text."),
    command("fcall", -3, "<function> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL, KeySpec::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RW access update"])
        .doc("7.0.0", "as the function", "Calls a function with these keys and arguments."),
    command("fcall_ro", -3, "<function> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL_RO, KeySpec::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RO access"])
        .doc("7.0.0", "as the function", "Calls a function that has the flag `no-writes`."),
    command("function", -2, "", introspect::help)
        .is(Group::Scripting, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("7.0.0", "as the subcommand", "Manages libraries of functions."),
    command("function|delete", 3, "<library-name>", functions::delete)
        .is(Group::Scripting, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::NOSCRIPT], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Primary)
        .request_policy(CATALOG)
        .tips(ALL_SHARDS)
        .doc("7.0.0", "O(1)", "Removes a library."),
    command("function|dump", 2, "", functions::dump)
        .is(Group::Scripting, &[Flags::NOSCRIPT], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("7.0.0", "O(N) in the length of the code", "Serializes all libraries."),
    command("function|flush", -2, "[ ASYNC | SYNC ]", functions::flush)
        .is(Group::Scripting, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::NOSCRIPT], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Primary)
        .request_policy(CATALOG)
        .tips(ALL_SHARDS)
        .doc("7.0.0", "O(N) in the number of functions", "Removes all libraries."),
    command("function|help", 2, "", introspect::help)
        .is(Group::Scripting, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("7.0.0", "O(1)", "Returns the subcommands."),
    command("function|kill", 2, "", scripting::kill)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::AllUnshared(Combine::Any), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::ScriptKill))
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .doc("7.0.0", "O(1)", "Ends all running functions that have not written anything."),
    command("function|list", -2, "[ LIBRARYNAME <library-name-pattern> ] [ WITHCODE ]", functions::list)
        .is(Group::Scripting, &[Flags::NOSCRIPT], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .tips(&["nondeterministic_output_order"])
        .doc("7.0.0", "O(N) in the number of functions", "Lists libraries and their functions."),
    command("function|load", -3, "[ REPLACE ] <function-code>", functions::load)
        .is(Group::Scripting, &[Flags::WRITE, Flags::DENYOOM, Flags::NOSCRIPT, Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Primary)
        .request_policy(CATALOG)
        .tips(ALL_SHARDS)
        .doc("7.0.0", "O(N) in the length of the code", "Stores a library."),
    command("function|restore", -3, "<serialized-value> [ FLUSH | APPEND | REPLACE ]", functions::restore)
        .is(Group::Scripting, &[Flags::WRITE, Flags::DENYOOM, Flags::NOSCRIPT, Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Primary)
        .request_policy(CATALOG)
        .tips(ALL_SHARDS)
        .doc("7.0.0", "O(N) in the length of the code", "Stores the libraries of FUNCTION DUMP."),
    command("function|stats", 2, "", functions::stats)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Longest))
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .doc("7.0.0", "O(1)", "Returns a running function and the number of libraries."),
    command("script", -2, "", introspect::help)
        .is(Group::Scripting, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("2.6.0", "as the subcommand", "Keeps scripts."),
    command("script|debug", -3, "( YES | SYNC | NO )", scripting::debug)
        .is(Group::Scripting, &[Flags::NOSCRIPT], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .doc("3.2.0", "O(1)", "Accepts only NO, because there is no debugger."),
    command("script|exists", -3, "<sha1> ...", scripting::exists)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::Minimum), RelayRoute::Primary)
        .tips(&["request_policy:all_shards", "response_policy:agg_logical_and"])
        .doc("2.6.0", "O(N) in the number of names", "Tests for each script whether it is stored."),
    command("script|flush", -2, "[ ASYNC | SYNC ]", scripting::flush)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::DoneIndependently))
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("2.6.0", "O(N) in the number of scripts", "Forgets all scripts."),
    command("script|help", 2, "", introspect::help)
        .is(Group::Scripting, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("5.0.0", "O(1)", "Returns the subcommands."),
    command("script|kill", 2, "", scripting::kill)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::AllUnshared(Combine::Any), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::ScriptKill))
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .doc("2.6.0", "O(1)", "Ends all running scripts that have not written anything."),
    command("script|load", 3, "<script>", scripting::load)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::DoneIndependently))
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("2.6.0", "O(N) in the length of the script", "Stores a script for EVALSHA and \
            returns the SHA-1 hash of its text."),
    command("script|show", 3, "<sha1>", scripting::show)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("8.0.0", "O(1)", "Returns the text of a script."),
];

//! Scripts, and functions, of which there are none.

#![forbid(unsafe_code)]

use super::command;
use crate::command::policy::{RequestPolicy, ResponsePolicy};
use crate::command::server::introspect;
use crate::command::spec::{CommandSpec, Flags, Group, Keys};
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

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("eval", -3, "<script> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL, Keys::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RW access update"])
        .doc("2.6.0", "as the script", "Runs a Lua script on these keys and arguments."),
    command("evalsha", -3, "<sha1> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL, Keys::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RW access update"])
        .doc("2.6.0", "as the script", "Runs a stored script by the SHA-1 hash of its text."),
    command("eval_ro", -3, "<script> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL_RO, Keys::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RO access"])
        .doc("7.0.0", "as the script", "Runs a Lua script that cannot write."),
    command("evalsha_ro", -3, "<sha1> <numkeys> [ <key> ... ] [ <arg> ... ]", scripting::eval)
        .is(Group::Scripting, EVAL_RO, Keys::COUNTED_SECOND)
        .request_policy(RequestPolicy::Script)
        .key_access(&["RO access"])
        .doc("7.0.0", "as the script", "Runs a stored script that cannot write by the SHA-1 hash \
            of its text."),
    command("function", -2, "", introspect::help)
        .is(Group::Scripting, &[Flags::CONTAINER], Keys::NONE)
        .doc("7.0.0", "as the subcommand", "Returns information about functions. There are none."),
    command("function|flush", -2, "[ ASYNC | SYNC ]", functions::flush)
        .is(Group::Scripting, &[Flags::WRITE, Flags::NOSCRIPT], Keys::NONE)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .doc("7.0.0", "O(1)", "Accepted without an effect, because there are no functions."),
    command("function|help", 2, "", introspect::help)
        .is(Group::Scripting, &[Flags::LOADING, Flags::STALE], Keys::NONE)
        .doc("7.0.0", "O(1)", "Returns the subcommands."),
    command("function|list", -2, "[ LIBRARYNAME <library-name-pattern> ] [ WITHCODE ]", functions::list)
        .is(Group::Scripting, &[Flags::NOSCRIPT], Keys::NONE)
        .tips(&["nondeterministic_output_order"])
        .doc("7.0.0", "O(1)", "Returns an empty list, because there are no functions."),
    command("script", -2, "", introspect::help)
        .is(Group::Scripting, &[Flags::CONTAINER], Keys::NONE)
        .doc("2.6.0", "as the subcommand", "Keeps scripts."),
    command("script|debug", -3, "( YES | SYNC | NO )", scripting::debug)
        .is(Group::Scripting, &[Flags::NOSCRIPT], Keys::NONE)
        .doc("3.2.0", "O(1)", "Accepts only NO, because there is no debugger."),
    command("script|exists", -3, "<sha1> ...", scripting::exists)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::STALE], Keys::NONE)
        .tips(&["request_policy:all_shards", "response_policy:agg_logical_and"])
        .doc("2.6.0", "O(N) in the number of names", "Tests for each script whether it is stored."),
    command("script|flush", -2, "[ ASYNC | SYNC ]", scripting::flush)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::STALE], Keys::NONE)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::DoneIndependently))
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("2.6.0", "O(N) in the number of scripts", "Forgets all scripts."),
    command("script|help", 2, "", introspect::help)
        .is(Group::Scripting, &[Flags::LOADING, Flags::STALE], Keys::NONE)
        .doc("5.0.0", "O(1)", "Returns the subcommands."),
    command("script|kill", 2, "", scripting::kill)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::ALLOW_BUSY], Keys::NONE)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::ScriptKill))
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .doc("2.6.0", "O(1)", "Ends all running scripts that have not written anything."),
    command("script|load", 3, "<script>", scripting::load)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::STALE], Keys::NONE)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::DoneIndependently))
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("2.6.0", "O(N) in the length of the script", "Stores a script for EVALSHA and \
            returns the SHA-1 hash of its text."),
    command("script|show", 3, "<sha1>", scripting::show)
        .is(Group::Scripting, &[Flags::NOSCRIPT, Flags::STALE], Keys::NONE)
        .doc("8.0.0", "O(1)", "Returns the text of a script."),
];

//! Command table entries of the JSON commands. Their `since` versions refer to RedisJSON.
#![forbid(unsafe_code)]

use super::{SECOND_KEY, command};
use crate::command::forwarding::{ProxyRoute, RelayRoute};
use crate::command::server::introspect;
use crate::command::spec::Handler;
use crate::command::types::json::{documents, edits, reads};
use crate::command::{CommandSpec, Flags, Group, KeySpec, RequestPolicy};

const COST: &str = "O(N) in the size of the selected values";
const READ: &[Flags] = &[Flags::READONLY];
const GROW: &[Flags] = &[Flags::WRITE, Flags::DENYOOM];
const SHRINK: &[Flags] = &[Flags::WRITE, Flags::ALLOW_FULL];

const fn read(
    name: &'static str,
    arity: i8,
    syntax: &'static str,
    handler: Handler,
) -> CommandSpec {
    command(name, arity, syntax, handler)
        .is(Group::Json, READ, KeySpec::ONE)
        .key_access(&["RO access"])
}

const fn write(
    name: &'static str,
    arity: i8,
    syntax: &'static str,
    handler: Handler,
    flags: &[Flags],
) -> CommandSpec {
    command(name, arity, syntax, handler)
        .is(Group::Json, flags, KeySpec::ONE)
        .key_access(&["RW access update"])
}

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    write("json.arrappend", -4, "<key> <path> <value> ...", edits::arrappend, GROW)
        .doc("1.0.0", COST, "Appends values to arrays."),
    read("json.arrindex", -4, "<key> <path> <value> [ <start> [ <stop> ] ]", reads::arrindex)
        .doc("1.0.0", COST, "Returns the first index of a value in arrays."),
    write("json.arrinsert", -5, "<key> <path> <index> <value> ...", edits::arrinsert, GROW)
        .doc("1.0.0", COST, "Inserts values into arrays."),
    read("json.arrlen", -2, "<key> [ <path> ]", reads::arrlen)
        .doc("1.0.0", "O(1) for each match", "Returns the lengths of arrays."),
    write("json.arrpop", -2, "<key> [ <path> [ <index> ] ]", edits::arrpop, SHRINK)
        .pops()
        .doc("1.0.0", COST, "Removes and returns an element of arrays, by default the last."),
    write("json.arrtrim", 5, "<key> <path> <start> <stop>", edits::arrtrim, SHRINK)
        .doc("1.0.0", COST, "Keeps only a range of the elements of arrays."),
    write("json.clear", -2, "<key> [ <path> ]", documents::clear, SHRINK)
        .doc("2.0.0", COST, "Empties arrays and objects, and sets numbers to 0."),
    command("json.debug", -2, "", introspect::help)
        .is(Group::Json, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("1.0.0", "Depends on the subcommand", "Inspects JSON documents."),
    command("json.debug|help", 2, "", introspect::help)
        .is(Group::Json, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("1.0.0", "O(1)", "Returns the subcommands."),
    command("json.debug|memory", -3, "<key> [ <path> ]", reads::memory)
        .is(Group::Json, READ, SECOND_KEY)
        .key_access(&["RO"])
        .doc("1.0.0", COST, "Returns the memory of values in bytes."),
    write("json.del", -2, "<key> [ <path> ]", documents::del, SHRINK)
        .doc("1.0.0", COST, "Deletes values. Without a path it deletes the key."),
    write("json.forget", -2, "<key> [ <path> ]", documents::del, SHRINK)
        .doc("1.0.0", COST, "Other name of JSON.DEL."),
    read("json.get", -2, "<key> [ INDENT <indent> ] [ NEWLINE <newline> ] [ SPACE <space> ] [ <path> ... ]", documents::get)
        .doc("1.0.0", COST, "Returns values as JSON text."),
    write("json.merge", 4, "<key> <path> <value>", documents::merge, GROW)
        .doc("2.6.0", COST, "Applies a merge patch (RFC 7396) to values."),
    command("json.mget", -3, "<key> ... <path>", documents::mget)
        .is(Group::Json, READ, KeySpec::ALL_BUT_LAST)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .doc("1.0.0", COST, "Returns the values at one path of several keys."),
    command("json.mset", -4, "( <key> <path> <value> ) ...", documents::mset)
        .is(Group::Json, GROW, KeySpec::range(1, -1, 3))
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW update"])
        .doc("2.6.0", COST, "Sets values of several keys at once."),
    write("json.numincrby", 4, "<key> <path> <value>", edits::arithmetic, SHRINK)
        .doc("1.0.0", "O(1) for each match", "Adds to numbers."),
    write("json.nummultby", 4, "<key> <path> <value>", edits::arithmetic, SHRINK)
        .doc("1.0.0", "O(1) for each match", "Multiplies numbers."),
    write("json.numpowby", 4, "<key> <path> <value>", edits::arithmetic, SHRINK)
        .doc("1.0.0", "O(1) for each match", "Raises numbers to a power."),
    read("json.objkeys", -2, "<key> [ <path> ]", reads::objkeys)
        .doc("1.0.0", COST, "Returns the names of the members of objects."),
    read("json.objlen", -2, "<key> [ <path> ]", reads::objlen)
        .doc("1.0.0", "O(1) for each match", "Returns the numbers of members of objects."),
    read("json.resp", -2, "<key> [ <path> ]", reads::resp)
        .doc("1.0.0", COST, "Returns values as nested RESP arrays."),
    write("json.set", -4, "<key> <path> <value> [ NX | XX ] [ FPHA <type> ]", documents::set, GROW)
        .doc("1.0.0", COST, "Sets values, adds a member to an object, or creates a document."),
    write("json.strappend", -3, "<key> [ <path> ] <value>", edits::strappend, GROW)
        .doc("1.0.0", COST, "Appends to strings."),
    read("json.strlen", -2, "<key> [ <path> ]", reads::strlen)
        .doc("1.0.0", "O(1) for each match", "Returns the lengths of strings in bytes."),
    write("json.toggle", 3, "<key> <path>", edits::toggle, SHRINK)
        .doc("2.0.0", "O(1) for each match", "Inverts booleans."),
    read("json.type", -2, "<key> [ <path> ]", reads::type_of)
        .doc("1.0.0", "O(1) for each match", "Returns the types of values."),
];

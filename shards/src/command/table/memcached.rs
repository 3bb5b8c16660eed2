//! Table entries of the internal commands that execute memcached requests. They are subcommands
//! without a parent command, so Redis clients cannot call them.
#![forbid(unsafe_code)]

use super::command;
use crate::command::memcached::{binary, meta, server, text};
use crate::command::spec::Handler;
use crate::command::{COMMANDS, CommandSpec, Flags, Group, KeySpec, RequestPolicy, ResponsePolicy};

/// The internal commands that execute memcached requests, in the order of their table entries in
/// [`ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command) enum Call {
    Get,
    Gets,
    Gat,
    Store,
    Change,
    MetaRead,
    MetaWrite,
    BinaryRead,
    BinaryWrite,
    Respond,
    Quit,
    Auth,
    Flush,
    Gauges,
    Stats,
}

impl Call {
    #[inline]
    pub(in crate::command) fn spec(self) -> &'static CommandSpec {
        &COMMANDS[COMMANDS.len() - ALL.len() + self as usize] // the last group of the table
    }
}

/// The memcached commands that ACL rules apply to, each with the Redis commands that a user needs
/// for it.
pub(crate) fn redis_equivalents()
-> impl Iterator<Item = (&'static CommandSpec, &'static [&'static str])> {
    const EQUIVALENTS: [(&[Call], &[&str]); 6] = [
        (&[Call::Get, Call::Gets, Call::MetaRead, Call::BinaryRead], &["get"]),
        (&[Call::Store], &["set"]),
        (&[Call::Gat], &["get", "set"]),
        (&[Call::Change, Call::MetaWrite, Call::BinaryWrite], &["get", "set", "del"]),
        (&[Call::Flush], &["flushdb", "flushall"]),
        (&[Call::Stats], &["info"]),
    ];
    EQUIVALENTS
        .into_iter()
        .flat_map(|(calls, names)| calls.iter().map(move |it| (it.spec(), names)))
}

const fn entry(
    name: &'static str,
    handler: Handler,
    flags: &[Flags],
    keys: KeySpec,
) -> CommandSpec {
    command(name, -1, "", handler).is(Group::Memcached, flags, keys).doc(
        "0.2.0",
        "O(1)",
        "Executes a memcached request.",
    )
}

const fn read(name: &'static str, handler: Handler) -> CommandSpec {
    entry(name, handler, &[Flags::READONLY, Flags::FAST], KeySpec::ONE).key_access(&["RO access"])
}

const fn write(name: &'static str, handler: Handler) -> CommandSpec {
    entry(name, handler, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
}

/// The flags of internal memcached commands that need no authentication, and that are hidden from
/// MONITOR and SLOWLOG.
const SILENT: &[Flags] = &[Flags::NO_AUTH, Flags::FAST, Flags::SKIP_MONITOR, Flags::SKIP_SLOWLOG];

pub(super) const ALL: &[CommandSpec] = &[
    read("memcached|get", text::get),
    read("memcached|gets", text::gets),
    write("memcached|gat", text::gat),
    write("memcached|store", text::store),
    write("memcached|change", text::change),
    read("memcached|meta-read", meta::execute),
    write("memcached|meta-write", meta::execute),
    read("memcached|binary-read", binary::execute),
    write("memcached|binary-write", binary::execute),
    entry("memcached|respond", server::respond, SILENT, KeySpec::NONE),
    entry("memcached|quit", server::quit, SILENT, KeySpec::NONE),
    entry("memcached|auth", server::auth, SILENT, KeySpec::NONE),
    entry(
        "memcached|flush",
        server::flush,
        &[Flags::WRITE, Flags::ALLOW_FULL, Flags::KEYSPACE, Flags::DANGEROUS],
        KeySpec::NONE,
    )
    .request_policy(RequestPolicy::AllShards(ResponsePolicy::Done)),
    entry("memcached|gauges", server::gauges, SILENT, KeySpec::NONE)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::DoneIndependently)),
    entry("memcached|stats", server::stats, &[], KeySpec::NONE),
];

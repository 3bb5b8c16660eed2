//! Table entries of the commands on keys of any type.

#![forbid(unsafe_code)]

use super::{SECOND_KEY, command};
use crate::command::forwarding::{Combine, ProxyRoute, RelayRoute};
use crate::command::policy::{RequestPolicy, ResponsePolicy};
use crate::command::server::introspect;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::{expiry, keys};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("copy", -3, "<source> <destination> [ DB <destination-db> ] [ REPLACE ]", keys::copy)
        .is(Group::Generic, &[Flags::WRITE, Flags::DENYOOM, Flags::KEYSPACE], KeySpec::TWO)
        .request_policy(RequestPolicy::Copy)
        .key_access(&["RO access", "OW update"])
        .doc("6.2.0", "O(N) in the length of the value", "Copies a key to another one, \
            optionally in another database."),
    command("del", -2, "<key> ...", keys::del)
        .is(Group::Generic, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::KEYSPACE], KeySpec::ALL)
        .request_policy(RequestPolicy::Sum)
        .key_access(&["RM delete"])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .doc("1.0.0", "O(N) in the number of keys", "Deletes keys."),
    command("exists", -2, "<key> ...", keys::exists)
        .is(Group::Generic, &[Flags::READONLY, Flags::FAST, Flags::KEYSPACE], KeySpec::ALL)
        .request_policy(RequestPolicy::Sum)
        .key_access(&["RO"])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .doc("1.0.0", "O(N) in the number of keys", "Counts the keys that exist."),
    command("expire", -3, "<key> <seconds> [ NX | XX | GT | LT ]", expiry::expire)
        .is(Group::Generic, &[Flags::WRITE, Flags::FAST, Flags::KEYSPACE, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("1.0.0", "O(1)", "Lets a key expire after a number of seconds, optionally under a \
            condition."),
    command("expireat", -3, "<key> <unix-time-seconds> [ NX | XX | GT | LT ]", expiry::expireat)
        .is(Group::Generic, &[Flags::WRITE, Flags::FAST, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("1.2.0", "O(1)", "Lets a key expire at a time in seconds since 1970, optionally \
            under a condition."),
    command("pexpire", -3, "<key> <milliseconds> [ NX | XX | GT | LT ]", expiry::pexpire)
        .is(Group::Generic, &[Flags::WRITE, Flags::FAST, Flags::KEYSPACE, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("2.6.0", "O(1)", "Lets a key expire after a number of milliseconds, optionally \
            under a condition."),
    command("pexpireat", -3, "<key> <unix-time-milliseconds> [ NX | XX | GT | LT ]", expiry::pexpireat)
        .is(Group::Generic, &[Flags::WRITE, Flags::FAST, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("2.6.0", "O(1)", "Lets a key expire at a time in milliseconds since 1970, \
            optionally under a condition."),
    command("expiretime", 2, "<key>", expiry::expiretime)
        .is(Group::Generic, &[Flags::READONLY, Flags::FAST, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("7.0.0", "O(1)", "Returns the expiry time of a key in seconds since 1970."),
    command("pexpiretime", 2, "<key>", expiry::pexpiretime)
        .is(Group::Generic, &[Flags::READONLY, Flags::FAST, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("7.0.0", "O(1)", "Returns the expiry time of a key in milliseconds since 1970."),
    command("keys", 2, "<pattern>", keys::keys)
        .is(Group::Generic, &[Flags::READONLY, Flags::DANGEROUS, Flags::INCREMENTAL, Flags::KEYSPACE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::Concatenate), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Arrays))
        .tips(&["request_policy:all_shards", "nondeterministic_output_order"])
        .doc("1.0.0", "O(N) in the number of keys of the database", "Returns all keys that match a pattern."),
    command("move", 3, "<key> <db>", keys::move_key)
        .is(Group::Generic, &[Flags::WRITE, Flags::FAST, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("1.0.0", "O(N) in the length of the value", "Moves a key to another database if it \
            does not exist there."),
    command("object", -2, "", introspect::help)
        .is(Group::Generic, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("2.2.3", "Depends on the subcommand", "Returns information about the storage of \
            keys."),
    command("object|encoding", 3, "<key>", keys::object_encoding)
        .is(Group::Generic, &[Flags::READONLY, Flags::KEYSPACE], SECOND_KEY)
        .key_access(&["RO"])
        .tips(&["nondeterministic_output"])
        .doc("2.2.3", "O(1)", "Returns the name of a value's encoding."),
    command("object|freq", 3, "<key>", keys::object_freq)
        .is(Group::Generic, &[Flags::READONLY, Flags::KEYSPACE], SECOND_KEY)
        .key_access(&["RO"])
        .tips(&["nondeterministic_output"])
        .doc("4.0.0", "O(1)", "Returns the access frequency of a key if the eviction policy \
            counts it."),
    command("object|help", 2, "", introspect::help)
        .is(Group::Generic, &[Flags::LOADING, Flags::STALE, Flags::KEYSPACE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("6.2.0", "O(1)", "Returns the subcommands."),
    command("object|idletime", 3, "<key>", keys::object_idletime)
        .is(Group::Generic, &[Flags::READONLY, Flags::KEYSPACE], SECOND_KEY)
        .key_access(&["RO"])
        .tips(&["nondeterministic_output"])
        .doc("2.2.3", "O(1)", "Returns the seconds since the last access to a key."),
    command("object|refcount", 3, "<key>", keys::object_refcount)
        .is(Group::Generic, &[Flags::READONLY, Flags::KEYSPACE], SECOND_KEY)
        .key_access(&["RO"])
        .tips(&["nondeterministic_output"])
        .doc("2.2.3", "O(1)", "Returns the number of references to a value, which is always 1."),
    command("persist", 2, "<key>", expiry::persist)
        .is(Group::Generic, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("2.2.0", "O(1)", "Removes the expiry time of a key."),
    command("pttl", 2, "<key>", expiry::pttl)
        .is(Group::Generic, &[Flags::READONLY, Flags::FAST, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output"])
        .doc("2.6.0", "O(1)", "Returns the remaining lifetime of a key in milliseconds."),
    command("randomkey", 1, "", keys::randomkey)
        .is(Group::Generic, &[Flags::READONLY, Flags::KEYSPACE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::Any), RelayRoute::Primary)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::RandomKey))
        .tips(&["request_policy:all_shards", "response_policy:special", "nondeterministic_output"])
        .doc("1.0.0", "O(1)", "Returns a random key of the database."),
    command("rename", 3, "<key> <newkey>", keys::rename)
        .is(Group::Generic, &[Flags::WRITE, Flags::KEYSPACE], KeySpec::TWO)
        .request_policy(RequestPolicy::Rename)
        .key_access(&["RW access delete", "OW update"])
        .doc("1.0.0", "O(N) in the length of the value", "Renames a key. An existing key with \
            the new name is replaced."),
    command("renamenx", 3, "<key> <newkey>", keys::renamenx)
        .is(Group::Generic, &[Flags::WRITE, Flags::FAST, Flags::KEYSPACE], KeySpec::TWO)
        .request_policy(RequestPolicy::RenameIfFree)
        .key_access(&["RW access delete", "OW insert"])
        .doc("1.0.0", "O(N) in the length of the value", "Renames a key if no key has the new \
            name."),
    command("scan", -2, "<cursor> [ MATCH <pattern> ] [ COUNT <count> ] [ TYPE <type> ]", keys::scan)
        .is(Group::Generic, &[Flags::READONLY, Flags::INCREMENTAL, Flags::KEYSPACE], KeySpec::NONE)
        .forward(ProxyRoute::Scan, RelayRoute::Primary)
        .request_policy(RequestPolicy::Cursor)
        .tips(&["nondeterministic_output", "request_policy:special", "response_policy:special"])
        .doc("2.8.0", "O(1) a call, O(N) for all keys", "Returns some keys and the cursor of the \
            next call."),
    command("touch", -2, "<key> ...", keys::touch)
        .is(Group::Generic, &[Flags::READONLY, Flags::FAST, Flags::KEYSPACE], KeySpec::ALL)
        .forward(ProxyRoute::Keys, RelayRoute::Primary)
        .request_policy(RequestPolicy::Sum)
        .key_access(&["RO"])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .doc("3.2.1", "O(N) in the number of keys", "Counts the keys that exist and updates \
            their last access time."),
    command("ttl", 2, "<key>", expiry::ttl)
        .is(Group::Generic, &[Flags::READONLY, Flags::FAST, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output"])
        .doc("1.0.0", "O(1)", "Returns the remaining lifetime of a key in seconds."),
    command("type", 2, "<key>", keys::kind)
        .is(Group::Generic, &[Flags::READONLY, Flags::FAST, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("1.0.0", "O(1)", "Returns the type of the value of a key."),
    command("unlink", -2, "<key> ...", keys::del)
        .is(Group::Generic, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST, Flags::KEYSPACE], KeySpec::ALL)
        .request_policy(RequestPolicy::Sum)
        .key_access(&["RM delete"])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .doc("4.0.0", "O(N) in the number of keys", "Deletes keys. The same as DEL, because both \
            release the memory later."),
];

//! Table entries of the hash commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::{field_expiry, hashes};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("hdel", -3, "<key> <field> ...", hashes::hdel)
        .is(Group::Hash, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("2.0.0", "O(N) in the number of fields given", "Deletes fields. The key disappears \
            with its last field."),
    command("hexists", 3, "<key> <field>", hashes::hexists)
        .is(Group::Hash, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("2.0.0", "O(1)", "Tests whether a hash has a field."),
    command("hexpire", -6, "<key> <seconds> [ NX | XX | GT | LT ] FIELDS <numfields> <field> ...", field_expiry::hexpire)
        .is(Group::Hash, &[Flags::WRITE, Flags::FAST, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("9.0.0", "O(N log N) in the number of fields given", "Lets fields expire after a \
            number of seconds, optionally under a condition."),
    command("hpexpire", -6, "<key> <milliseconds> [ NX | XX | GT | LT ] FIELDS <numfields> <field> ...", field_expiry::hpexpire)
        .is(Group::Hash, &[Flags::WRITE, Flags::FAST, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("9.0.0", "O(N log N) in the number of fields given", "Lets fields expire after a \
            number of milliseconds, optionally under a condition."),
    command("hexpireat", -6, "<key> <unix-time-seconds> [ NX | XX | GT | LT ] FIELDS <numfields> <field> ...", field_expiry::hexpireat)
        .is(Group::Hash, &[Flags::WRITE, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("9.0.0", "O(N log N) in the number of fields given", "Lets fields expire at a time \
            in seconds since 1970, optionally under a condition."),
    command("hpexpireat", -6, "<key> <unix-time-milliseconds> [ NX | XX | GT | LT ] FIELDS <numfields> <field> ...", field_expiry::hpexpireat)
        .is(Group::Hash, &[Flags::WRITE, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("9.0.0", "O(N log N) in the number of fields given", "Lets fields expire at a time \
            in milliseconds since 1970, optionally under a condition."),
    command("hexpiretime", -5, "<key> FIELDS <numfields> <field> ...", field_expiry::hexpiretime)
        .is(Group::Hash, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("9.0.0", "O(N) in the number of fields given", "Returns the expiry times of fields \
            in seconds since 1970."),
    command("hpexpiretime", -5, "<key> FIELDS <numfields> <field> ...", field_expiry::hpexpiretime)
        .is(Group::Hash, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("9.0.0", "O(N) in the number of fields given", "Returns the expiry times of fields \
            in milliseconds since 1970."),
    command("httl", -5, "<key> FIELDS <numfields> <field> ...", field_expiry::httl)
        .is(Group::Hash, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("9.0.0", "O(N) in the number of fields given", "Returns the remaining lifetimes of \
            fields in seconds."),
    command("hpttl", -5, "<key> FIELDS <numfields> <field> ...", field_expiry::hpttl)
        .is(Group::Hash, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("9.0.0", "O(N) in the number of fields given", "Returns the remaining lifetimes of \
            fields in milliseconds."),
    command("hpersist", -5, "<key> FIELDS <numfields> <field> ...", field_expiry::hpersist)
        .is(Group::Hash, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("9.0.0", "O(N log N) in the number of fields given", "Removes the expiry times of \
            fields."),
    command("hget", 3, "<key> <field>", hashes::hget)
        .is(Group::Hash, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.0.0", "O(1)", "Returns the value of a field."),
    command("hgetall", 2, "<key>", hashes::hgetall)
        .is(Group::Hash, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output_order"])
        .doc("2.0.0", "O(N) in the number of fields", "Returns all fields and their values."),
    command("hgetdel", -5, "<key> FIELDS <numfields> <field> ...", field_expiry::hgetdel)
        .is(Group::Hash, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access delete"])
        .doc("9.1.0", "O(N) in the number of fields given", "Returns the values of fields and \
            deletes the fields."),
    command("hgetex", -5, "<key> [ EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | PERSIST ] FIELDS <numfields> <field> ...", field_expiry::hgetex)
        .is(Group::Hash, &[Flags::WRITE, Flags::FAST, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("9.0.0", "O(N) in the number of fields given", "Returns the values of fields and \
            sets or removes their expiry times."),
    command("hincrby", 4, "<key> <field> <increment>", hashes::hincrby)
        .is(Group::Hash, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("2.0.0", "O(1)", "Increments the integer value of a field by a number. A missing \
            field counts as 0."),
    command("hincrbyfloat", 4, "<key> <field> <increment>", hashes::hincrbyfloat)
        .is(Group::Hash, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("2.6.0", "O(1)", "Increments the value of a field by a decimal number. A missing \
            field counts as 0."),
    command("hkeys", 2, "<key>", hashes::hkeys)
        .is(Group::Hash, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output_order"])
        .doc("2.0.0", "O(N) in the number of fields", "Returns all fields."),
    command("hlen", 2, "<key>", hashes::hlen)
        .is(Group::Hash, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("2.0.0", "O(1)", "Counts the fields."),
    command("hmget", -3, "<key> <field> ...", hashes::hmget)
        .is(Group::Hash, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.0.0", "O(N) in the number of fields given", "Returns the values of several fields."),
    command("hmset", -4, "<key> ( <field> <value> ) ...", hashes::hmset)
        .is(Group::Hash, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("2.0.0", "O(N) in the number of fields given", "Sets the values of several fields. \
            Old name of HSET."),
    command("hrandfield", -2, "<key> [ <count> [ WITHVALUES ] ]", hashes::hrandfield)
        .is(Group::Hash, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output"])
        .doc("6.2.0", "O(N log M) in the number of fields returned and in the hash", "Returns \
            random fields. With a negative count, a field can occur several times."),
    command("hscan", -3, "<key> <cursor> [ MATCH <pattern> ] [ COUNT <count> ] [ NOVALUES ]", hashes::hscan)
        .is(Group::Hash, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output"])
        .doc("2.8.0", "O(1) a call, O(N) for all fields", "Returns some fields with their values \
            and the cursor of the next call."),
    command("hset", -4, "<key> ( <field> <value> ) ...", hashes::hset)
        .is(Group::Hash, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("2.0.0", "O(N) in the number of fields given", "Sets the values of fields."),
    command("hsetex", -6, "<key> [ NX | XX ] [ FNX | FXX ] [ EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | KEEPTTL ] FIELDS <numfields> ( <field> <value> ) ...", field_expiry::hsetex)
        .is(Group::Hash, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("9.0.0", "O(N) in the number of fields given", "Sets the values of fields and their \
            expiry times, optionally under a condition."),
    command("hsetnx", 4, "<key> <field> <value>", hashes::hsetnx)
        .is(Group::Hash, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("2.0.0", "O(1)", "Sets the value of a field if it does not exist."),
    command("hstrlen", 3, "<key> <field>", hashes::hstrlen)
        .is(Group::Hash, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("3.2.0", "O(1)", "Returns the length of the value of a field."),
    command("hvals", 2, "<key>", hashes::hvals)
        .is(Group::Hash, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output_order"])
        .doc("2.0.0", "O(N) in the number of fields", "Returns all values."),
];

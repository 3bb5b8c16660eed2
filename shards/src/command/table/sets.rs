//! Table entries of the set commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::sets;

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("sadd", -3, "<key> <member> ...", sets::sadd)
        .is(Group::Set, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("1.0.0", "O(N) in the number of members given", "Adds members."),
    command("scard", 2, "<key>", sets::scard)
        .is(Group::Set, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("1.0.0", "O(1)", "Counts the members."),
    command("sdiff", -2, "<key> ...", sets::sdiff)
        .is(Group::Set, &[Flags::READONLY], KeySpec::ALL)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output_order"])
        .doc("1.0.0", "O(N) in the number of members of all sets", "Returns the members of the first set that are in no other."),
    command("sdiffstore", -3, "<destination> <key> ...", sets::sdiffstore)
        .is(Group::Set, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ALL)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update", "RO access"])
        .doc("1.0.0", "O(N) in the number of members of all sets", "Stores the members of the first set that are in no other."),
    command("sinter", -2, "<key> ...", sets::sinter)
        .is(Group::Set, &[Flags::READONLY], KeySpec::ALL)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output_order"])
        .doc("1.0.0", "O(N M) in the number of members of the smallest set and of sets", "Returns the members that are in all sets."),
    command("sintercard", -3, "<numkeys> <key> ... [ LIMIT <limit> ]", sets::sintercard)
        .is(Group::Set, &[Flags::READONLY, Flags::MOVABLEKEYS], KeySpec::COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .doc("7.0.0", "O(N M) in the number of members of the smallest set and of sets", "Counts the members that are in all sets, up to a limit."),
    command("sinterstore", -3, "<destination> <key> ...", sets::sinterstore)
        .is(Group::Set, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ALL)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update", "RO access"])
        .doc("1.0.0", "O(N M) in the number of members of the smallest set and of sets", "Stores the members that are in all sets."),
    command("sismember", 3, "<key> <member>", sets::sismember)
        .is(Group::Set, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("1.0.0", "O(1)", "Tests whether a set has a member."),
    command("smembers", 2, "<key>", sets::smembers)
        .is(Group::Set, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output_order"])
        .doc("1.0.0", "O(N) in the number of members", "Returns all members."),
    command("smismember", -3, "<key> <member> ...", sets::smismember)
        .is(Group::Set, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("6.2.0", "O(N) in the number of members given", "Tests for several members whether \
            a set has them."),
    command("smove", 4, "<source> <destination> <member>", sets::smove)
        .is(Group::Set, &[Flags::WRITE, Flags::FAST], KeySpec::TWO)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete", "RW insert"])
        .doc("1.0.0", "O(1)", "Moves a member from one set to another."),
    command("spop", -2, "<key> [ <count> ]", sets::spop)
        .is(Group::Set, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access delete"])
        .tips(&["nondeterministic_output"])
        .doc("1.0.0", "O(N log M) in the number of members returned and in the set", "Removes \
            and returns random members."),
    command("srandmember", -2, "<key> [ <count> ]", sets::srandmember)
        .is(Group::Set, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output"])
        .doc("1.0.0", "O(N log M) in the number of members returned and in the set", "Returns \
            random members. With a negative count, a member can occur several times."),
    command("srem", -3, "<key> <member> ...", sets::srem)
        .is(Group::Set, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("1.0.0", "O(N) in the number of members given", "Removes members. The key \
            disappears with its last member."),
    command("sscan", -3, "<key> <cursor> [ MATCH <pattern> ] [ COUNT <count> ]", sets::sscan)
        .is(Group::Set, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output"])
        .doc("2.8.0", "O(1) a call, O(N) for all members", "Returns some members and the cursor \
            of the next call."),
    command("sunion", -2, "<key> ...", sets::sunion)
        .is(Group::Set, &[Flags::READONLY], KeySpec::ALL)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output_order"])
        .doc("1.0.0", "O(N) in the number of members of all sets", "Returns the members that are in any set."),
    command("sunionstore", -3, "<destination> <key> ...", sets::sunionstore)
        .is(Group::Set, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ALL)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update", "RO access"])
        .doc("1.0.0", "O(N) in the number of members of all sets", "Stores the members that are in any set."),
];

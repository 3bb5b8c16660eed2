//! Table entries of the string commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::memcached::items;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::{comparison, counters, fetch, strings, subsequence};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("append", 3, "<key> <value>", strings::append)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("2.0.0", "O(1)", "Appends a string to the value of a key. Creates the key if it \
            does not exist."),
    command("cl.fetch", -3, "<key> <lease-milliseconds> [ AHEAD <milliseconds> ] [ WAIT <milliseconds> ]", fetch::fetch)
        .is(Group::String, &[Flags::READONLY, Flags::BLOCKING], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("0.1.0", "O(1)", "Returns a value and whether this client is to refresh it; waits for one that another client is about to bring."),
    command("cl.getmeta", 2, "<key>", items::getmeta)
        .is(Group::String, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("0.2.0", "O(1)", "Returns a string with its memcached flags, CAS token and state, for `corelane import`."),
    command("cl.setmeta", 5, "<key> <flags> <cas> <state>", items::setmeta)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("0.2.0", "O(1)", "Sets the memcached flags, CAS token and state of a string, for `corelane import`."),
    command("decr", 2, "<key>", counters::decr)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("1.0.0", "O(1)", "Decrements the integer value of a key by one. A missing key \
            counts as 0."),
    command("decrby", 3, "<key> <decrement>", counters::decrby)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("1.0.0", "O(1)", "Decrements the integer value of a key by a number. A missing key \
            counts as 0."),
    command("delex", -2, "<key> [ IFEQ <value> | IFNE <value> | IFDEQ <digest> | IFDNE <digest> ]", comparison::delex)
        .is(Group::String, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("8.4.0", "O(N) in the length of the value", "Deletes a key if its value or digest meets a condition."),
    command("delifeq", 3, "<key> <value>", strings::delifeq)
        .is(Group::String, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RM delete"])
        .doc("9.0.0", "O(N) in the length of the value", "Deletes a key if it has this value."),
    command("digest", 2, "<key>", comparison::digest)
        .is(Group::String, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("8.4.0", "O(N) in the length of the value", "Returns the XXH3 hash of a value."),
    command("get", 2, "<key>", strings::get)
        .is(Group::String, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.0.0", "O(1)", "Returns the value of a key."),
    command("getdel", 2, "<key>", strings::getdel)
        .is(Group::String, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access delete"])
        .doc("6.2.0", "O(1)", "Returns the value of a key and deletes the key."),
    command("getex", -2, "<key> [ EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | PERSIST ]", strings::getex)
        .is(Group::String, &[Flags::WRITE, Flags::FAST, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("6.2.0", "O(1)", "Returns the value of a key and sets or removes its expiry time."),
    command("getrange", 4, "<key> <start> <end>", strings::getrange)
        .is(Group::String, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.4.0", "O(N) in the length of the reply", "Returns a part of the value of a key."),
    command("getset", 3, "<key> <value>", strings::getset)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST, Flags::POPS], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("1.0.0", "O(1)", "Sets the value of a key and returns the old one."),
    command("incr", 2, "<key>", counters::incr)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("1.0.0", "O(1)", "Increments the integer value of a key by one. A missing key \
            counts as 0."),
    command("incrby", 3, "<key> <increment>", counters::incrby)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("1.0.0", "O(1)", "Increments the integer value of a key by a number. A missing key \
            counts as 0."),
    command("incrbyfloat", 3, "<key> <increment>", counters::incrbyfloat)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("2.6.0", "O(1)", "Increments the value of a key by a decimal number. A missing key \
            counts as 0."),
    command("lcs", -3, "<key1> <key2> [ LEN ] [ IDX ] [ MINMATCHLEN <min-match-len> ] [ WITHMATCHLEN ]", subsequence::lcs)
        .is(Group::String, &[Flags::READONLY, Flags::TIMED], KeySpec::TWO)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .doc("7.0.0", "O(N * M) in the lengths of the values", "Returns the longest common subsequence \
            of two values. Each may have 256 KiB at most, and the product of their lengths may be \
            134,217,728 at most."),
    command("mget", -2, "<key> ...", strings::mget)
        .is(Group::String, &[Flags::READONLY, Flags::FAST], KeySpec::ALL)
        .request_policy(RequestPolicy::Values)
        .key_access(&["RO access"])
        .tips(&["request_policy:multi_shard"])
        .doc("1.0.0", "O(N) in the number of keys", "Returns the values of several keys."),
    command("mset", -3, "( <key> <value> ) ...", strings::mset)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM], KeySpec::PAIRS)
        .request_policy(RequestPolicy::All)
        .key_access(&["OW update"])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .doc("1.0.1", "O(N) in the number of keys", "Sets several keys at once."),
    command("msetex", -4, "<numkeys> ( <key> <value> ) ... [ NX | XX ] [ EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | KEEPTTL ]", strings::msetex)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS, Flags::SETS_TTL], KeySpec::COUNTED_PAIRS)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update"])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .doc("9.1.0", "O(N) in the number of keys", "Sets several keys at once, with a condition and an \
            expiry time for all of them."),
    command("msetnx", -3, "( <key> <value> ) ...", strings::msetnx)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM], KeySpec::PAIRS)
        .request_policy(RequestPolicy::SetAllIfNone)
        .key_access(&["OW insert"])
        .doc("1.0.1", "O(N) in the number of keys", "Sets several keys at once if none of them \
            exists."),
    command("psetex", 4, "<key> <milliseconds> <value>", strings::psetex)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["OW update"])
        .doc("2.6.0", "O(1)", "Sets the value of a key and its lifetime in milliseconds."),
    command("set", -3, "<key> <value> [ NX | XX | IFEQ <comparison-value> | IFNE <comparison-value> | IFDEQ <digest> | IFDNE <digest> ] [ GET ] [ EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | KEEPTTL ]", strings::set)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::SETS_TTL, Flags::POPS_WITH_GET], KeySpec::ONE)
        .key_access(&["RW access update variable_flags"])
        .doc("1.0.0", "O(1)", "Sets the value of a key, optionally under a condition. The old \
            value can have any type."),
    command("setex", 4, "<key> <seconds> <value>", strings::setex)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["OW update"])
        .doc("2.0.0", "O(1)", "Sets the value of a key and its lifetime in seconds."),
    command("setnx", 3, "<key> <value>", strings::setnx)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["OW insert"])
        .doc("1.0.0", "O(1)", "Sets the value of a key if it does not exist."),
    command("setrange", 4, "<key> <offset> <value>", strings::setrange)
        .is(Group::String, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("2.2.0", "O(1), or O(N) in the length of a value that moves", "Overwrites a part of \
            the value of a key. Zero bytes fill a gap before it."),
    command("strlen", 2, "<key>", strings::strlen)
        .is(Group::String, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("2.2.0", "O(1)", "Returns the length of the value of a key."),
    command("substr", 4, "<key> <start> <end>", strings::getrange)
        .is(Group::String, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.0.0", "O(N) in the length of the reply", "Returns a part of the value of a key. \
            Old name of GETRANGE."),
];

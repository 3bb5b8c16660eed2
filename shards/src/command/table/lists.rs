//! Table entries of the list commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::{blocking, lists};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("blmove", 6, "<source> <destination> ( LEFT | RIGHT ) ( LEFT | RIGHT ) <timeout>", blocking::blmove)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVES, Flags::BLOCKING, Flags::INCREMENTAL], KeySpec::TWO)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete", "RW insert"])
        .doc("6.2.0", "O(1)", "Moves an element from an end of a list to an end of another one \
            and returns it. Waits until there is one."),
    command("blmpop", -5, "<timeout> <numkeys> <key> ... ( LEFT | RIGHT ) [ COUNT <count> ]", blocking::blmpop)
        .is(Group::List, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::BLOCKING, Flags::MOVABLEKEYS, Flags::INCREMENTAL], KeySpec::COUNTED_SECOND)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete"])
        .doc("7.0.0", "O(N + M) in the number of keys given and of elements returned", "Removes \
            and returns elements from an end of the first non-empty list. Waits until there is \
            one."),
    command("blpop", -3, "<key> ... <timeout>", blocking::blpop)
        .is(Group::List, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::BLOCKING, Flags::INCREMENTAL], KeySpec::ALL_BUT_LAST)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete"])
        .doc("2.0.0", "O(N) in the number of keys given", "Removes and returns the first element \
            of the first non-empty list. Waits until there is one."),
    command("brpop", -3, "<key> ... <timeout>", blocking::brpop)
        .is(Group::List, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::BLOCKING, Flags::INCREMENTAL], KeySpec::ALL_BUT_LAST)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete"])
        .doc("2.0.0", "O(N) in the number of keys given", "Removes and returns the last element \
            of the first non-empty list. Waits until there is one."),
    command("brpoplpush", 4, "<source> <destination> <timeout>", blocking::brpoplpush)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVES, Flags::BLOCKING, Flags::INCREMENTAL], KeySpec::TWO)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete", "RW insert"])
        .doc("2.2.0", "O(1)", "Moves the last element of a list to the front of another one and \
            returns it. Waits until there is one."),
    command("lindex", 3, "<key> <index>", lists::lindex)
        .is(Group::List, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.0.0", "O(log N)", "Returns the element at an index."),
    command("linsert", 5, "<key> ( BEFORE | AFTER ) <pivot> <element>", lists::linsert)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("2.2.0", "O(N) in the number of elements before the pivot", "Inserts an element \
            before or after another one."),
    command("llen", 2, "<key>", lists::llen)
        .is(Group::List, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("1.0.0", "O(1)", "Counts the elements."),
    command("lmove", 5, "<source> <destination> ( LEFT | RIGHT ) ( LEFT | RIGHT )", lists::lmove)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVES], KeySpec::TWO)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete", "RW insert"])
        .doc("6.2.0", "O(1)", "Moves an element from an end of a list to an end of another one \
            and returns it."),
    command("lmpop", -4, "<numkeys> <key> ... ( LEFT | RIGHT ) [ COUNT <count> ]", lists::lmpop)
        .is(Group::List, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::MOVABLEKEYS], KeySpec::COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete"])
        .doc("7.0.0", "O(N + M) in the number of keys given and of elements returned", "Removes \
            and returns elements from an end of the first non-empty list."),
    command("lpop", -2, "<key> [ <count> ]", lists::lpop)
        .is(Group::List, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access delete"])
        .doc("1.0.0", "O(N) in the number of elements returned", "Removes and returns the first \
            elements."),
    command("lpos", -3, "<key> <element> [ RANK <rank> ] [ COUNT <num-matches> ] [ MAXLEN <len> ]", lists::lpos)
        .is(Group::List, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("6.0.6", "O(N) in the number of elements", "Returns the indexes of elements with \
            this value."),
    command("lpush", -3, "<key> <element> ...", lists::lpush)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("1.0.0", "O(N) in the number of elements given", "Adds elements at the front of a \
            list."),
    command("lpushx", -3, "<key> <element> ...", lists::lpushx)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("2.2.0", "O(N) in the number of elements given", "Adds elements at the front of a \
            list if it exists."),
    command("lrange", 4, "<key> <start> <stop>", lists::lrange)
        .is(Group::List, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.0.0", "O(log N + M) in the number of elements and of those returned", "Returns \
            the elements between two indexes."),
    command("lrem", 4, "<key> <count> <element>", lists::lrem)
        .is(Group::List, &[Flags::WRITE, Flags::ALLOW_FULL], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("1.0.0", "O(N) in the number of elements", "Removes elements with this value. A \
            negative count starts at the end."),
    command("lset", 4, "<key> <index> <element>", lists::lset)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("1.0.0", "O(log N)", "Replaces the element at an index."),
    command("ltrim", 4, "<key> <start> <stop>", lists::ltrim)
        .is(Group::List, &[Flags::WRITE, Flags::ALLOW_FULL], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("1.0.0", "O(N) in the number of elements removed", "Keeps the elements between two \
            indexes and removes the others."),
    command("rpop", -2, "<key> [ <count> ]", lists::rpop)
        .is(Group::List, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access delete"])
        .doc("1.0.0", "O(N) in the number of elements returned", "Removes and returns the last \
            elements."),
    command("rpoplpush", 3, "<source> <destination>", lists::rpoplpush)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVES], KeySpec::TWO)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete", "RW insert"])
        .doc("1.2.0", "O(1)", "Moves the last element of a list to the front of another one and \
            returns it."),
    command("rpush", -3, "<key> <element> ...", lists::rpush)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("1.0.0", "O(N) in the number of elements given", "Adds elements at the end of a \
            list."),
    command("rpushx", -3, "<key> <element> ...", lists::rpushx)
        .is(Group::List, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("2.2.0", "O(N) in the number of elements given", "Adds elements at the end of a \
            list if it exists."),
];

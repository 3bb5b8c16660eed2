//! Table entries of the sorted set commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::{blocking, score_ranges, sorted_combine, sorted_sets};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("bzmpop", -5, "<timeout> <numkeys> <key> ... ( MIN | MAX ) [ COUNT <count> ]", blocking::bzmpop)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::BLOCKING, Flags::MOVABLEKEYS, Flags::INCREMENTAL], KeySpec::COUNTED_SECOND)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete"])
        .doc("7.0.0", "O(K + M log N) in the number of keys given, of members returned and of all", "Removes \
            and returns the members with the lowest or highest scores of the first non-empty \
            sorted set. Waits until there is one."),
    command("bzpopmax", -3, "<key> ... <timeout>", blocking::bzpopmax)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST, Flags::BLOCKING, Flags::INCREMENTAL], KeySpec::ALL_BUT_LAST)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete"])
        .doc("5.0.0", "O(log N) in the number of members", "Removes and returns the member with \
            the highest score of the first non-empty sorted set. Waits until there is one."),
    command("bzpopmin", -3, "<key> ... <timeout>", blocking::bzpopmin)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST, Flags::BLOCKING, Flags::INCREMENTAL], KeySpec::ALL_BUT_LAST)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete"])
        .doc("5.0.0", "O(log N) in the number of members", "Removes and returns the member with \
            the lowest score of the first non-empty sorted set. Waits until there is one."),
    command("zadd", -4, "<key> [ NX | XX ] [ GT | LT ] [ CH ] [ INCR ] ( <score> <member> ) ...", sorted_sets::zadd)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("1.2.0", "O(log N) for each member given", "Adds members or changes their scores, \
            optionally under a condition."),
    command("zcard", 2, "<key>", sorted_sets::zcard)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("1.2.0", "O(1)", "Counts the members."),
    command("zcount", 4, "<key> <min> <max>", score_ranges::zcount)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.0.0", "O(log N)", "Counts the members in a range of scores."),
    command("zdiff", -3, "<numkeys> <key> ... [ WITHSCORES ]", sorted_combine::zdiff)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::MOVABLEKEYS], KeySpec::COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .doc("6.2.0", "O(N log N) in the number of members of all keys", "Returns the members of the first key that are in no other."),
    command("zdiffstore", -4, "<destination> <numkeys> <key> ...", sorted_combine::zdiffstore)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS], KeySpec::ONE_AND_COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update", "RO access"])
        .doc("6.2.0", "O(N log N) in the number of members of all keys", "Stores the members of the first key that are in no other."),
    command("zincrby", 4, "<key> <increment> <member>", sorted_sets::zincrby)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("1.2.0", "O(log N)", "Increments the score of a member. A missing member counts as \
            0."),
    command("zinter", -3, "<numkeys> <key> ... [ WEIGHTS <weight> ... ] [ AGGREGATE ( SUM | MIN | MAX | COUNT ) ] [ WITHSCORES ]", sorted_combine::zinter)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::MOVABLEKEYS], KeySpec::COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .doc("6.2.0", "O(N K + M log M) in the number of members of the smallest key, of keys, and of members found", "Returns the members that are in all keys."),
    command("zintercard", -3, "<numkeys> <key> ... [ LIMIT <limit> ]", sorted_combine::zintercard)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::MOVABLEKEYS], KeySpec::COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .doc("7.0.0", "O(N K) in the number of members of the smallest key and of keys", "Counts the members that are in all keys, up to a limit."),
    command("zinterstore", -4, "<destination> <numkeys> <key> ... [ WEIGHTS <weight> ... ] [ AGGREGATE ( SUM | MIN | MAX | COUNT ) ]", sorted_combine::zinterstore)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS], KeySpec::ONE_AND_COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update", "RO access"])
        .doc("2.0.0", "O(N K + M log M) in the number of members of the smallest key, of keys, and of members found", "Stores the members that are in all keys."),
    command("zlexcount", 4, "<key> <min> <max>", score_ranges::zlexcount)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.8.9", "O(log N)", "Counts the members in an alphabetical range. All must have \
            the same score."),
    command("zmpop", -4, "<numkeys> <key> ... ( MIN | MAX ) [ COUNT <count> ]", sorted_sets::zmpop)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::MOVABLEKEYS], KeySpec::COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access delete"])
        .doc("7.0.0", "O(K + M log N) in the number of keys given, of members returned and of all", "Removes \
            and returns the members with the lowest or highest scores of the first non-empty \
            sorted set."),
    command("zmscore", -3, "<key> <member> ...", sorted_sets::zmscore)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("6.2.0", "O(N) in the number of members given", "Returns the scores of several members."),
    command("zpopmax", -2, "<key> [ <count> ]", sorted_sets::zpopmax)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access delete"])
        .doc("5.0.0", "O(M log N) in the number of members returned and of all", "Removes and \
            returns the members with the highest scores."),
    command("zpopmin", -2, "<key> [ <count> ]", sorted_sets::zpopmin)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access delete"])
        .doc("5.0.0", "O(M log N) in the number of members returned and of all", "Removes and \
            returns the members with the lowest scores."),
    command("zrandmember", -2, "<key> [ <count> [ WITHSCORES ] ]", sorted_sets::zrandmember)
        .is(Group::SortedSet, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output"])
        .doc("6.2.0", "O(N log M) in the number of members returned and of all", "Returns random \
            members. With a negative count, a member can occur several times."),
    command("zrange", -4, "<key> <start> <stop> [ BYSCORE | BYLEX ] [ REV ] [ LIMIT <offset> <count> ] [ WITHSCORES ]", score_ranges::zrange)
        .is(Group::SortedSet, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.2.0", "O(log N + M) in the number of members and of those returned", "Returns the members of a range of ranks, scores or names."),
    command("zrangebylex", -4, "<key> <min> <max> [ LIMIT <offset> <count> ]", score_ranges::zrangebylex)
        .is(Group::SortedSet, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.8.9", "O(log N + M) in the number of members and of those returned", "Returns \
            the members in an alphabetical range. All must have the same score."),
    command("zrangebyscore", -4, "<key> <min> <max> [ WITHSCORES ] [ LIMIT <offset> <count> ]", score_ranges::zrangebyscore)
        .is(Group::SortedSet, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.0.5", "O(log N + M) in the number of members and of those returned", "Returns \
            the members in a range of scores."),
    command("zrangestore", -5, "<destination> <source> <min> <max> [ BYSCORE | BYLEX ] [ REV ] [ LIMIT <offset> <count> ]", score_ranges::zrangestore)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::DENYOOM], KeySpec::TWO)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update", "RO access"])
        .doc("6.2.0", "O(log N + M) in the number of members and of those stored", "Stores the members of a range of ranks, scores or names."),
    command("zrank", -3, "<key> <member> [ WITHSCORE ]", sorted_sets::zrank)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.0.0", "O(log N)", "Returns the rank of a member, counted from the lowest score."),
    command("zrem", -3, "<key> <member> ...", sorted_sets::zrem)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("1.2.0", "O(M log N) in the number of members given and of all", "Removes members. \
            The key disappears with its last member."),
    command("zremrangebylex", 4, "<key> <min> <max>", score_ranges::zremrangebylex)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("2.8.9", "O(log N + M) in the number of members and of those removed", "Removes the \
            members in an alphabetical range. All must have the same score."),
    command("zremrangebyrank", 4, "<key> <start> <stop>", score_ranges::zremrangebyrank)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("2.0.0", "O(log N + M) in the number of members and of those removed", "Removes the \
            members in a range of ranks."),
    command("zremrangebyscore", 4, "<key> <min> <max>", score_ranges::zremrangebyscore)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::ALLOW_FULL], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("1.2.0", "O(log N + M) in the number of members and of those removed", "Removes the \
            members in a range of scores."),
    command("zrevrange", -4, "<key> <start> <stop> [ WITHSCORES ]", score_ranges::zrevrange)
        .is(Group::SortedSet, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.2.0", "O(log N + M) in the number of members and of those returned", "Returns \
            the members in a range of ranks, from the highest score down."),
    command("zrevrangebylex", -4, "<key> <max> <min> [ LIMIT <offset> <count> ]", score_ranges::zrevrangebylex)
        .is(Group::SortedSet, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.8.9", "O(log N + M) in the number of members and of those returned", "Returns \
            the members in an alphabetical range in reverse order. All must have the same score."),
    command("zrevrangebyscore", -4, "<key> <max> <min> [ WITHSCORES ] [ LIMIT <offset> <count> ]", score_ranges::zrevrangebyscore)
        .is(Group::SortedSet, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.2.0", "O(log N + M) in the number of members and of those returned", "Returns \
            the members in a range of scores, from the highest score down."),
    command("zrevrank", -3, "<key> <member> [ WITHSCORE ]", sorted_sets::zrevrank)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.0.0", "O(log N)", "Returns the rank of a member, counted from the highest score."),
    command("zscan", -3, "<key> <cursor> [ MATCH <pattern> ] [ COUNT <count> ] [ NOSCORES ]", sorted_sets::zscan)
        .is(Group::SortedSet, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .tips(&["nondeterministic_output"])
        .doc("2.8.0", "O(1) a call, O(N) for all members", "Returns some members with their \
            scores and the cursor of the next call."),
    command("zscore", 3, "<key> <member>", sorted_sets::zscore)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.2.0", "O(1)", "Returns the score of a member."),
    command("zunion", -3, "<numkeys> <key> ... [ WEIGHTS <weight> ... ] [ AGGREGATE ( SUM | MIN | MAX | COUNT ) ] [ WITHSCORES ]", sorted_combine::zunion)
        .is(Group::SortedSet, &[Flags::READONLY, Flags::MOVABLEKEYS], KeySpec::COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .doc("6.2.0", "O(N log N) in the number of members of all keys", "Returns the members that are in any key."),
    command("zunionstore", -4, "<destination> <numkeys> <key> ... [ WEIGHTS <weight> ... ] [ AGGREGATE ( SUM | MIN | MAX | COUNT ) ]", sorted_combine::zunionstore)
        .is(Group::SortedSet, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS], KeySpec::ONE_AND_COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update", "RO access"])
        .doc("2.0.0", "O(N log N) in the number of members of all keys", "Stores the members that are in any key."),
];

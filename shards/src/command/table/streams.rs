//! Table entries of the stream commands.

#![forbid(unsafe_code)]

use super::{SECOND_KEY, command};
use crate::command::forwarding::{ProxyRoute, RelayRoute};
use crate::command::policy::RequestPolicy;
use crate::command::server::introspect;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::streams::{deletion, entries, groups, idempotent, info, pending, read};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("xack", -4, "<key> <group> <id> ...", pending::xack)
        .is(Group::Stream, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("5.0.0", "O(log N) for each ID", "Removes entries from the pending entries of a group."),
    command("xackdel", -6, "<key> <group> [ KEEPREF | DELREF | ACKED ] IDS <numids> <id> ...", deletion::xackdel)
        .is(Group::Stream, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update delete"])
        .doc("8.2.0", "O(log N) for each ID and group", "Acknowledges pending entries of a group, and deletes them."),
    command("xadd", -5, "<key> [ NOMKSTREAM ] [ KEEPREF | DELREF | ACKED ] [ IDMPAUTO <producer-id> | IDMP <producer-id> <idempotent-id> ] [ ( MAXLEN | MINID ) [ = | ~ ] <threshold> [ LIMIT <count> ] ] ( * | <id> ) ( <field> <value> ) ...", entries::xadd)
        .is(Group::Stream, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("5.0.0", "O(1), plus the trimmed entries", "Appends an entry and returns its ID."),
    command("xautoclaim", -6, "<key> <group> <consumer> <min-idle-time> <start> [ COUNT <count> ] [ JUSTID ]", pending::xautoclaim)
        .is(Group::Stream, &[Flags::WRITE, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access delete"])
        .doc("6.2.0", "O(N) in the number of entries examined", "Transfers idle pending entries to a consumer, and returns a cursor."),
    command("xcfgset", -2, "<key> [ IDMP-DURATION <seconds> ] [ IDMP-MAXSIZE <count> ]", idempotent::xcfgset)
        .is(Group::Stream, &[Flags::WRITE, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("8.6.0", "O(1)", "Sets how long and how many messages of each idempotent producer are remembered."),
    command("xclaim", -6, "<key> <group> <consumer> <min-idle-time> <id> ... [ IDLE <ms> ] [ TIME <unix-time-milliseconds> ] [ RETRYCOUNT <count> ] [ FORCE ] [ JUSTID ] [ LASTID <lastid> ]", pending::xclaim)
        .is(Group::Stream, &[Flags::WRITE, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("5.0.0", "O(log N) for each ID", "Transfers pending entries to a consumer."),
    command("xdel", -3, "<key> <id> ...", entries::xdel)
        .is(Group::Stream, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("5.0.0", "O(log N) for each ID", "Removes entries."),
    command("xdelex", -5, "<key> [ KEEPREF | DELREF | ACKED ] IDS <numids> <id> ...", deletion::xdelex)
        .is(Group::Stream, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("8.2.0", "O(log N) for each ID and group", "Deletes entries, with a rule for the groups that still need them."),
    command("xgroup", -2, "", introspect::help)
        .is(Group::Stream, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("5.0.0", "Depends on the subcommand", "Manages consumer groups."),
    command("xgroup|create", -5, "<key> <group> ( <id> | $ ) [ MKSTREAM ] [ ENTRIESREAD <entries-read> ]", groups::create)
        .is(Group::Stream, &[Flags::WRITE, Flags::DENYOOM], SECOND_KEY)
        .key_access(&["RW insert"])
        .doc("5.0.0", "O(1)", "Creates a consumer group."),
    command("xgroup|createconsumer", 5, "<key> <group> <consumer>", groups::create_consumer)
        .is(Group::Stream, &[Flags::WRITE, Flags::DENYOOM], SECOND_KEY)
        .key_access(&["RW insert"])
        .doc("6.2.0", "O(1)", "Creates a consumer."),
    command("xgroup|delconsumer", 5, "<key> <group> <consumer>", groups::delete_consumer)
        .is(Group::Stream, &[Flags::WRITE, Flags::ALLOW_FULL], SECOND_KEY)
        .key_access(&["RW delete"])
        .doc("5.0.0", "O(N) in the number of entries pending", "Removes a consumer with its pending entries."),
    command("xgroup|destroy", 4, "<key> <group>", groups::destroy)
        .is(Group::Stream, &[Flags::WRITE, Flags::ALLOW_FULL], SECOND_KEY)
        .key_access(&["RW delete"])
        .doc("5.0.0", "O(N) in the number of entries pending", "Removes a consumer group."),
    command("xgroup|help", 2, "", introspect::help)
        .is(Group::Stream, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("5.0.0", "O(1)", "Returns the subcommands."),
    command("xgroup|setid", -5, "<key> <group> ( <id> | $ ) [ ENTRIESREAD <entries-read> ]", groups::setid)
        .is(Group::Stream, &[Flags::WRITE], SECOND_KEY)
        .key_access(&["RW update"])
        .doc("5.0.0", "O(1)", "Sets the last delivered ID of a group."),
    command("xinfo", -2, "", introspect::help)
        .is(Group::Stream, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("5.0.0", "Depends on the subcommand", "Returns information about streams."),
    command("xinfo|consumers", 4, "<key> <group>", info::consumers)
        .is(Group::Stream, &[Flags::READONLY], SECOND_KEY)
        .key_access(&["RO access"])
        .doc("5.0.0", "O(N) in the number of consumers", "Returns the consumers of a group."),
    command("xinfo|groups", 3, "<key>", info::groups)
        .is(Group::Stream, &[Flags::READONLY], SECOND_KEY)
        .key_access(&["RO access"])
        .doc("5.0.0", "O(N) in the number of groups", "Returns the consumer groups."),
    command("xinfo|help", 2, "", introspect::help)
        .is(Group::Stream, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("5.0.0", "O(1)", "Returns the subcommands."),
    command("xinfo|stream", -3, "<key> [ FULL [ COUNT <count> ] ]", info::stream)
        .is(Group::Stream, &[Flags::READONLY], SECOND_KEY)
        .key_access(&["RO access"])
        .doc("5.0.0", "O(1) without FULL", "Returns the state of a stream."),
    command("xlen", 2, "<key>", entries::xlen)
        .is(Group::Stream, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO"])
        .doc("5.0.0", "O(1)", "Counts the entries."),
    command("xpending", -3, "<key> <group> [ [ IDLE <min-idle-time> ] <start> <end> <count> [ <consumer> ] ]", pending::xpending)
        .is(Group::Stream, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("5.0.0", "O(N) in the number of entries examined", "Returns the pending entries of a group, or their summary."),
    command("xrange", -4, "<key> <start> <end> [ COUNT <count> ]", entries::xrange)
        .is(Group::Stream, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("5.0.0", "O(N) in the number of entries returned", "Returns the entries in a range of IDs."),
    command("xread", -4, "[ COUNT <count> ] [ BLOCK <milliseconds> ] STREAMS <key> ... <id> ...", read::xread)
        .is(Group::Stream, &[Flags::READONLY, Flags::BLOCKING, Flags::MOVABLEKEYS], KeySpec::STREAMS)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .doc("5.0.0", "O(N) in the number of entries returned", "Returns the entries after an ID of each stream, or waits for some."),
    command("xreadgroup", -7, "GROUP <group> <consumer> [ COUNT <count> ] [ BLOCK <milliseconds> ] [ CLAIM <min-idle-time> ] [ NOACK ] STREAMS <key> ... <id> ...", read::xread)
        .is(Group::Stream, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::BLOCKING, Flags::MOVABLEKEYS, Flags::POPS], KeySpec::STREAMS)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access"])
        .doc("5.0.0", "O(N) in the number of entries returned", "Delivers new or pending entries to a consumer, or waits for some."),
    command("xrevrange", -4, "<key> <end> <start> [ COUNT <count> ]", entries::xrevrange)
        .is(Group::Stream, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("5.0.0", "O(N) in the number of entries returned", "Returns the entries in a range of IDs, the newest first."),
    command("xsetid", -3, "<key> <last-id> [ ENTRIESADDED <entries-added> ] [ MAXDELETEDID <max-deleted-id> ]", entries::xsetid)
        .is(Group::Stream, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("5.0.0", "O(1)", "Sets the last ID and the counters of a stream."),
    command("xtrim", -4, "<key> ( MAXLEN | MINID ) [ = | ~ ] <threshold> [ LIMIT <count> ] [ KEEPREF | DELREF | ACKED ]", entries::xtrim)
        .is(Group::Stream, &[Flags::WRITE, Flags::ALLOW_FULL], KeySpec::ONE)
        .key_access(&["RW delete"])
        .doc("5.0.0", "O(N) in the number of entries removed", "Removes the oldest entries."),
];

//! Table entries of the HyperLogLog commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::hyperloglog;

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("pfadd", -2, "<key> [ <element> ] ...", hyperloglog::pfadd)
        .is(Group::HyperLogLog, &[Flags::WRITE, Flags::DENYOOM, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("2.8.9", "O(1) for each element", "Adds elements to a HyperLogLog."),
    command("pfcount", -2, "<key> ...", hyperloglog::pfcount)
        .is(Group::HyperLogLog, &[Flags::READONLY], KeySpec::ALL)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access"])
        .doc("2.8.9", "O(N) in the number of keys", "Estimates the number of distinct elements in all keys."),
    command("pfmerge", -2, "<destination> [ <source> ] ...", hyperloglog::pfmerge)
        .is(Group::HyperLogLog, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ALL)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW access insert", "RO access"])
        .doc("2.8.9", "O(N) in the number of keys", "Merges HyperLogLogs into the first one."),
];

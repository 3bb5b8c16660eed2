//! Table entries of DUMP and RESTORE.

#![forbid(unsafe_code)]

use super::command;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::dump;

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("dump", 2, "<key>", dump::dump)
        .is(Group::Generic, &[Flags::READONLY, Flags::KEYSPACE], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.6.0", "O(N) in the size of the value", "Returns a value in the format of RDB files."),
    command("restore", -4, "<key> <ttl> <serialized-value> [ REPLACE ] [ ABSTTL ] [ IDLETIME <seconds> ] [ FREQ <frequency> ]", dump::restore)
        .is(Group::Generic, &[Flags::WRITE, Flags::DENYOOM, Flags::KEYSPACE, Flags::DANGEROUS, Flags::SETS_TTL], KeySpec::ONE)
        .key_access(&["OW update"])
        .doc("2.6.0", "O(N) in the size of the value", "Creates a key from the result of DUMP."),
];

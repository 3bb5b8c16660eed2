//! Table entries of the bitmap commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::{bitfield, bitmaps};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("bitcount", -2, "<key> [ <start> [ <end> [ BYTE | BIT ] ] ]", bitmaps::bitcount)
        .is(Group::Bitmap, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.6.0", "O(N) in the length of the string", "Counts the bits that are set."),
    command("bitfield", -2, "<key> [ GET <encoding> <offset> | SET <encoding> <offset> <value> | INCRBY <encoding> <offset> <increment> | OVERFLOW ( WRAP | SAT | FAIL ) ] ...", bitfield::bitfield)
        .is(Group::Bitmap, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("3.2.0", "O(1) for each operation", "Reads and changes integers at bit offsets."),
    command("bitfield_ro", -2, "<key> [ GET <encoding> <offset> ] ...", bitfield::bitfield)
        .is(Group::Bitmap, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("6.0.0", "O(1) for each operation", "Reads integers at bit offsets."),
    command("bitop", -4, "( AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE ) <destination> <key> ...", bitmaps::bitop)
        .is(Group::Bitmap, &[Flags::WRITE, Flags::DENYOOM], KeySpec::range(2, -1, 1))
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update", "RO access"])
        .doc("2.6.0", "O(N) in the length of all strings", "Stores the result of a bitwise operation."),
    command("bitpos", -3, "<key> <bit> [ <start> [ <end> [ BYTE | BIT ] ] ]", bitmaps::bitpos)
        .is(Group::Bitmap, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.8.7", "O(N) in the length of the string", "Finds the first bit that is 1 or 0."),
    command("getbit", 3, "<key> <offset>", bitmaps::getbit)
        .is(Group::Bitmap, &[Flags::READONLY, Flags::FAST], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.2.0", "O(1)", "Returns a bit."),
    command("setbit", 4, "<key> <offset> <value>", bitmaps::setbit)
        .is(Group::Bitmap, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("2.2.0", "O(1)", "Sets a bit and returns its old value."),
];

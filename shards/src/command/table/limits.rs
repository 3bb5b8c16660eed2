//! Table entries of the rate limit commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::throttle;

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("cl.throttle", -5, "<key> <max-burst> <count-per-period> <period> [ <quantity> ]", throttle::throttle)
        .is(Group::Limits, &[Flags::WRITE, Flags::ALLOW_FULL, Flags::FAST], KeySpec::ONE)
        .key_access(&["RW access update"])
        .tips(&["nondeterministic_output"])
        .doc("0.1.0", "O(1)", "Takes tokens from the bucket of a rate limit, as redis-cell does. \
            The bucket holds max-burst + 1 tokens and gets count tokens in each period \
            (seconds). A quantity of 0 takes none. Returns 1 if the call is refused, the size of \
            the bucket, the tokens left, the seconds until a retry can succeed (-1 if allowed), \
            and the seconds until the bucket is full."),
];

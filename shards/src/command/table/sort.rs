//! Table entries of SORT and SORT_RO.

#![forbid(unsafe_code)]

use super::command;
use crate::command::KeySearch;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::sort;

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("sort", -2, "<key> [ BY <pattern> ] [ LIMIT <offset> <count> ] [ GET <pattern> ] ... [ ASC | DESC ] [ ALPHA ] [ STORE <destination> ]", sort::sort)
        .is(Group::Generic, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS, Flags::DANGEROUS], KeySpec::ONE.and_search(KeySearch::Store(2)))
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access", "OW update"])
        .doc("1.0.0", "O(N log N) in the number of elements", "Returns or stores the sorted elements of a list, set or sorted set."),
    command("sort_ro", -2, "<key> [ BY <pattern> ] [ LIMIT <offset> <count> ] [ GET <pattern> ] ... [ ASC | DESC ] [ ALPHA ]", sort::sort)
        .is(Group::Generic, &[Flags::READONLY, Flags::DANGEROUS], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("7.0.0", "O(N log N) in the number of elements", "Returns the sorted elements of a list, set or sorted set."),
];

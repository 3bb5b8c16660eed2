//! Command table entries of the Bloom filter and Count-Min sketch commands. Their `since` versions
//! refer to RedisBloom.

#![forbid(unsafe_code)]

use super::command;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::{bloom, count_min};

const READ: &[Flags] = &[Flags::READONLY, Flags::FAST];
const WRITE: &[Flags] = &[Flags::WRITE, Flags::DENYOOM, Flags::FAST];
const CREATE: &[Flags] = &[Flags::WRITE, Flags::DENYOOM];

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("bf.add", 3, "<key> <item>", bloom::add)
        .is(Group::Bloom, WRITE, KeySpec::ONE)
        .key_access(&["RW access insert"])
        .doc("1.0.0", "O(1) for each item", "Adds an item to a Bloom filter, which is created if necessary."),
    command("bf.card", 2, "<key>", bloom::card)
        .is(Group::Bloom, READ, KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.4.4", "O(1)", "Returns the number of items in a Bloom filter."),
    command("bf.exists", 3, "<key> <item>", bloom::exists)
        .is(Group::Bloom, READ, KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.0.0", "O(1) for each item", "Tests whether an item may be in a Bloom filter."),
    command("bf.info", -2, "<key> [ CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION ]", bloom::info)
        .is(Group::Bloom, READ, KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.0.0", "O(1)", "Returns the size and options of a Bloom filter."),
    command("bf.insert", -4, "<key> [ CAPACITY <capacity> ] [ ERROR <error> ] [ EXPANSION <expansion> ] [ NOCREATE ] [ NONSCALING ] ITEMS <item> ...", bloom::insert)
        .is(Group::Bloom, CREATE, KeySpec::ONE)
        .key_access(&["RW access insert"])
        .doc("1.0.0", "O(1) for each item", "Adds items to a Bloom filter, which is created with these options if necessary."),
    command("bf.loadchunk", 4, "<key> <iterator> <data>", bloom::loadchunk)
        .is(Group::Bloom, CREATE, KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("1.0.0", "O(N) in the size of the value", "Restores the next chunk of BF.SCANDUMP."),
    command("bf.madd", -3, "<key> <item> ...", bloom::add)
        .is(Group::Bloom, WRITE, KeySpec::ONE)
        .key_access(&["RW access insert"])
        .doc("1.0.0", "O(1) for each item", "Adds several items to a Bloom filter."),
    command("bf.mexists", -3, "<key> <item> ...", bloom::exists)
        .is(Group::Bloom, READ, KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.0.0", "O(1) for each item", "Tests for each item whether it may be in a Bloom filter."),
    command("bf.reserve", -4, "<key> <error-rate> <capacity> [ EXPANSION <expansion> ] [ NONSCALING ]", bloom::reserve)
        .is(Group::Bloom, CREATE, KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("1.0.0", "O(N) in the size of the value", "Creates an empty Bloom filter."),
    command("bf.scandump", 3, "<key> <iterator>", bloom::scandump)
        .is(Group::Bloom, READ, KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("1.0.0", "O(N) in the size of the value", "Returns the next chunk of a Bloom filter, for BF.LOADCHUNK."),
    command("cms.incrby", -4, "<key> ( <item> <increment> ) ...", count_min::incrby)
        .is(Group::CountMin, WRITE, KeySpec::ONE)
        .key_access(&["RW access update"])
        .doc("2.0.0", "O(1) for each item", "Increases the counts of items."),
    command("cms.info", 2, "<key>", count_min::info)
        .is(Group::CountMin, READ, KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.0.0", "O(1)", "Returns the dimensions and the total count of a sketch."),
    command("cms.initbydim", 4, "<key> <width> <depth>", count_min::initbydim)
        .is(Group::CountMin, CREATE, KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("2.0.0", "O(N) in the size of the value", "Creates a sketch with these dimensions."),
    command("cms.initbyprob", 4, "<key> <error> <probability>", count_min::initbyprob)
        .is(Group::CountMin, CREATE, KeySpec::ONE)
        .key_access(&["RW insert"])
        .doc("2.0.0", "O(N) in the size of the value", "Creates a sketch whose estimates exceed this share of the total count with this probability."),
    command("cms.merge", -4, "<destination> <numkeys> <source> ... [ WEIGHTS <weight> ... ]", count_min::merge)
        .is(Group::CountMin, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS], KeySpec::ONE_AND_COUNTED)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RW update", "RO access"])
        .doc("2.0.0", "O(N) in the size of the value", "Replaces a sketch with the weighted sum of others."),
    command("cms.query", -3, "<key> <item> ...", count_min::query)
        .is(Group::CountMin, READ, KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("2.0.0", "O(1) for each item", "Returns the estimated counts of items."),
];

//! Table entries of the geo commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::KeySearch;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};
use crate::command::types::geo::{self, search};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("geoadd", -5, "<key> [ NX | XX ] [ CH ] ( <longitude> <latitude> <member> ) ...", geo::geoadd)
        .is(Group::Geo, &[Flags::WRITE, Flags::DENYOOM], KeySpec::ONE)
        .key_access(&["RW update"])
        .doc("3.2.0", "O(log N) for each member", "Adds members with their positions."),
    command("geodist", -4, "<key> <member1> <member2> [ M | KM | FT | MI ]", geo::geodist)
        .is(Group::Geo, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("3.2.0", "O(1)", "Returns the distance between two members."),
    command("geohash", -2, "<key> [ <member> ] ...", geo::geohash)
        .is(Group::Geo, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("3.2.0", "O(1) for each member", "Returns the geohashes of members."),
    command("geopos", -2, "<key> [ <member> ] ...", geo::geopos)
        .is(Group::Geo, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("3.2.0", "O(1) for each member", "Returns the positions of members."),
    command("georadius", -6, "<key> <longitude> <latitude> <radius> ( M | KM | FT | MI ) [ WITHCOORD ] [ WITHDIST ] [ WITHHASH ] [ ASC | DESC ] [ COUNT <count> [ ANY ] ] [ STORE <key> | STOREDIST <key> ]", search::georadius)
        .is(Group::Geo, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS], KeySpec::ONE.and_search(KeySearch::Store(6)))
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access", "OW update"])
        .doc("3.2.0", "O(N + log M) in the number of members near the area and in the set", "Returns or stores the members around a position."),
    command("georadius_ro", -6, "<key> <longitude> <latitude> <radius> ( M | KM | FT | MI ) [ WITHCOORD ] [ WITHDIST ] [ WITHHASH ] [ ASC | DESC ] [ COUNT <count> [ ANY ] ]", search::georadius)
        .is(Group::Geo, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("3.2.10", "O(N + log M) in the number of members near the area and in the set", "Returns the members around a position."),
    command("georadiusbymember", -5, "<key> <member> <radius> ( M | KM | FT | MI ) [ WITHCOORD ] [ WITHDIST ] [ WITHHASH ] [ ASC | DESC ] [ COUNT <count> [ ANY ] ] [ STORE <key> | STOREDIST <key> ]", search::georadiusbymember)
        .is(Group::Geo, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS], KeySpec::ONE.and_search(KeySearch::Store(5)))
        .request_policy(RequestPolicy::Gather)
        .key_access(&["RO access", "OW update"])
        .doc("3.2.0", "O(N + log M) in the number of members near the area and in the set", "Returns or stores the members around a member."),
    command("georadiusbymember_ro", -5, "<key> <member> <radius> ( M | KM | FT | MI ) [ WITHCOORD ] [ WITHDIST ] [ WITHHASH ] [ ASC | DESC ] [ COUNT <count> [ ANY ] ]", search::georadiusbymember)
        .is(Group::Geo, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("3.2.10", "O(N + log M) in the number of members near the area and in the set", "Returns the members around a member."),
    command("geosearch", -7, "<key> ( ( FROMMEMBER <member> | FROMLONLAT <longitude> <latitude> ) ( BYRADIUS <radius> | BYBOX <width> <height> ) ( M | KM | FT | MI ) | BYPOLYGON <num-vertices> ( <longitude> <latitude> ) ... ) [ ASC | DESC ] [ COUNT <count> [ ANY ] ] [ WITHCOORD ] [ WITHDIST ] [ WITHHASH ]", search::geosearch)
        .is(Group::Geo, &[Flags::READONLY], KeySpec::ONE)
        .key_access(&["RO access"])
        .doc("6.2.0", "O(N + log M) in the number of members near the area and in the set", "Returns the members in a circle, box or polygon."),
    command("geosearchstore", -8, "<destination> <source> ( ( FROMMEMBER <member> | FROMLONLAT <longitude> <latitude> ) ( BYRADIUS <radius> | BYBOX <width> <height> ) ( M | KM | FT | MI ) | BYPOLYGON <num-vertices> ( <longitude> <latitude> ) ... ) [ ASC | DESC ] [ COUNT <count> [ ANY ] ] [ STOREDIST ]", search::geosearchstore)
        .is(Group::Geo, &[Flags::WRITE, Flags::DENYOOM], KeySpec::TWO)
        .request_policy(RequestPolicy::Gather)
        .key_access(&["OW update", "RO access"])
        .doc("6.2.0", "O(N + log M) in the number of members near the area and in the set", "Stores the members in a circle, box or polygon."),
];

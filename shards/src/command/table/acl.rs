//! Table entries of the ACL commands.

#![forbid(unsafe_code)]

use super::{all, command};
use crate::command::forwarding::{Combine, ProxyRoute, RelayRoute};
use crate::command::policy::{RequestPolicy, ResponsePolicy};
use crate::command::server::acl_file;
use crate::command::server::{acl, definitions, introspect};
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};

const ANYONE: &[Flags] = &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE];
const ADMIN: &[Flags] = &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE];
const ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("acl", -2, "", introspect::help)
        .is(Group::Server, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("6.0.0", "Depends on the subcommand", "Manages users and their permissions."),
    command("acl|cat", -2, "[ <category> ]", acl::cat)
        .is(Group::Server, ANYONE, KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("6.0.0", "O(1)", "Lists the categories, or the commands of one."),
    command("acl|deluser", -3, "<username> ...", acl::deluser)
        .is(Group::Server, ADMIN, KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Catalog))
        .tips(ALL_NODES)
        .doc("6.0.0", "O(N) in the number of connections", "Removes users and closes their \
            connections."),
    command("acl|dryrun", -4, "<username> <command> [ <arg> ... ]", acl::dryrun)
        .is(Group::Server, ADMIN, KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("7.0.0", "O(1)", "Tests whether a user may run a command."),
    command("acl|genpass", -2, "[ <bits> ]", acl::genpass)
        .is(Group::Server, ANYONE, KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("6.0.0", "O(1)", "Returns a random password."),
    command("acl|getuser", 3, "<username>", acl::getuser)
        .is(Group::Server, ADMIN, KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("6.0.0", "O(N) in the number of rules", "Returns the rules of a user."),
    command("acl|help", 2, "", introspect::help)
        .is(Group::Server, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("6.0.0", "O(1)", "Returns the subcommands."),
    command("acl|list", 2, "", acl::list)
        .is(Group::Server, ADMIN, KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("6.0.0", "O(N) in the number of users", "Lists all users with their rules."),
    command("acl|load", 2, "", acl_file::load)
        .is(Group::Server, &[all(ADMIN), Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Catalog))
        .doc("6.0.0", "O(N) in the number of users", "Replaces all users with those in the `aclfile` of \
            `corelane redis-server`."),
    command("acl|log", -2, "[ <count> | RESET ]", acl::log)
        .is(Group::Server, ADMIN, KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::FirstShard)
        .doc("6.0.0", "O(N) in the number of entries", "Lists recently denied requests."),
    command("acl|save", 2, "", acl_file::save)
        .is(Group::Server, &[all(ADMIN), Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .tips(ALL_NODES)
        .doc("6.0.0", "O(N) in the number of users", "Writes all users to the `aclfile` of `corelane redis-server`."),
    command("acl|setuser", -3, "<username> [ <rule> ... ]", acl::setuser)
        .is(Group::Server, &[all(ADMIN), Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::First), RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Catalog))
        .tips(ALL_NODES)
        .doc("6.0.0", "O(N) in the number of rules and connections", "Creates or changes a user."),
    command("acl|users", 2, "", acl::users)
        .is(Group::Server, ADMIN, KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("6.0.0", "O(N) in the number of users", "Lists the names of all users."),
    command("acl|whoami", 2, "", acl::whoami)
        .is(Group::Server, ANYONE, KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Primary)
        .doc("6.0.0", "O(1)", "Returns the user of the connection."),
    command("cl.define", 3, "( STAMP | MERGE ) <definitions>", definitions::define)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::NO_MULTI, Flags::SKIP_MONITOR, Flags::SKIP_SLOWLOG, Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Catalog))
        .doc("0.2.0", "O(N) in the size of the definitions", "Carries users, functions and scripts \
            between the primaries of a sharded cache. Clients cannot send it."),
];

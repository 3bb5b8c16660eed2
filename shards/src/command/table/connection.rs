//! Table entries of the connection commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::connection::{client, handshake, pause, tracking};
use crate::command::forwarding::{ProxyRoute, RelayRoute};
use crate::command::observers;
use crate::command::policy::{RequestPolicy, ResponsePolicy};
use crate::command::server::introspect;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("auth", -2, "[ <username> ] <password>", handshake::auth)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST, Flags::NO_AUTH, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Opaque)
        .doc("1.0.0", "O(1)", "Authenticates the connection."),
    command("client", -2, "", introspect::help)
        .is(Group::Connection, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("2.4.0", "Depends on the subcommand", "Lists and changes connections."),
    command("client|caching", 3, "( YES | NO )", tracking::caching)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("6.0.0", "O(1)", "Selects whether the keys of the next command are tracked."),
    command("client|capa", -3, "<capability> ...", client::capa)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("8.0.0", "O(1)", "Notes what the client can do, which CLIENT LIST shows. The only \
            capability is `redirect`."),
    command("client|getname", 2, "", client::getname)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Primary)
        .doc("2.6.9", "O(1)", "Returns the name of the connection."),
    command("client|getredir", 2, "", tracking::getredir)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("6.0.0", "O(1)", "Returns the client that gets the invalidations of the connection."),
    command("client|help", 2, "", introspect::help)
        .is(Group::Connection, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("5.0.0", "O(1)", "Returns the subcommands."),
    command("client|id", 2, "", client::id)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Primary)
        .doc("5.0.0", "O(1)", "Returns the ID of the connection."),
    command("client|info", 2, "", client::info)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Primary)
        .tips(&["nondeterministic_output"])
        .doc("6.2.0", "O(1)", "Returns information about the connection."),
    command("client|kill", -3, "( <ip:port> | ( ID <client-id> ... | TYPE <type> | USER <username> | ADDR <ip:port> | LADDR <ip:port> | IP <ip> | SKIPME ( YES | NO ) | MAXAGE <maxage> | IDLE <idle> | NAME <name> | FLAGS <flags> | LIB-NAME <lib-name> | LIB-VER <lib-ver> | DB <db> | CAPA <capa> | NOT-ID <client-id> ... | NOT-TYPE <type> | NOT-USER <username> | NOT-ADDR <ip:port> | NOT-LADDR <ip:port> | NOT-IP <ip> | NOT-NAME <name> | NOT-FLAGS <flags> | NOT-LIB-NAME <lib-name> | NOT-LIB-VER <lib-ver> | NOT-DB <db> | NOT-CAPA <capa> ) ... )", client::kill)
        .is(Group::Connection, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Kills))
        .doc("2.4.0", "O(N) in the number of connections", "Closes connections."),
    command("client|list", -2, "[ ( ID <client-id> ... | TYPE <type> | USER <username> | ADDR <ip:port> | LADDR <ip:port> | IP <ip> | SKIPME ( YES | NO ) | MAXAGE <maxage> | IDLE <idle> | NAME <name> | FLAGS <flags> | LIB-NAME <lib-name> | LIB-VER <lib-ver> | DB <db> | CAPA <capa> | NOT-ID <client-id> ... | NOT-TYPE <type> | NOT-USER <username> | NOT-ADDR <ip:port> | NOT-LADDR <ip:port> | NOT-IP <ip> | NOT-NAME <name> | NOT-FLAGS <flags> | NOT-LIB-NAME <lib-name> | NOT-LIB-VER <lib-ver> | NOT-DB <db> | NOT-CAPA <capa> ) ... ]", client::list)
        .is(Group::Connection, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Clients))
        .tips(&["nondeterministic_output"])
        .doc("2.4.0", "O(N) in the number of connections", "Lists connections."),
    command("client|no-evict", 3, "( ON | OFF )", client::no_evict)
        .is(Group::Connection, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("7.0.0", "O(1)", "Marks the connection as one not to be closed for want of memory."),
    command("client|no-touch", 3, "( ON | OFF )", client::no_touch)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("7.2.0", "O(1)", "Excludes the reads of the connection from the last access times \
            of keys."),
    command("client|pause", -3, "<timeout> [ WRITE | ALL ]", pause::pause)
        .is(Group::Connection, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("3.0.0", "O(1)", "Delays the commands of all clients for this number of milliseconds. \
            WRITE only delays commands that can change data."),
    command("client|reply", 3, "( ON | OFF | SKIP )", client::reply)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::NO_MULTI, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("3.2.0", "O(1)", "Switches the replies to the connection on or off."),
    command("client|setinfo", 4, "( LIB-NAME <libname> | LIB-VER <libver> )", client::setinfo)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY, Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Primary)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("7.2.0", "O(1)", "Stores the name or version of the client library."),
    command("client|setname", 3, "<connection-name>", client::setname)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::ALLOW_BUSY, Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Primary)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .doc("2.6.9", "O(1)", "Names the connection."),
    command("client|tracking", -3, "( ON | OFF ) [ REDIRECT <client-id> ] [ PREFIX <prefix> ] [ BCAST ] [ OPTIN ] [ OPTOUT ] [ NOLOOP ]", tracking::tracking)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::Subscribe)
        .doc("6.0.0", "O(1)", "Switches invalidations for a client-side cache on or off."),
    command("client|trackinginfo", 2, "", tracking::trackinginfo)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("6.2.0", "O(1)", "Returns the tracking options of the connection."),
    command("client|unblock", -3, "<client-id> [ TIMEOUT | ERROR ]", client::unblock)
        .is(Group::Connection, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Kills))
        .doc("5.0.0", "O(N) in the number of connections", "Ends the wait of a blocked client."),
    command("client|unpause", 2, "", pause::unpause)
        .is(Group::Connection, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("6.2.0", "O(N) in the number of connections", "Ends a pause of CLIENT PAUSE."),
    command("echo", 2, "<message>", handshake::echo)
        .is(Group::Connection, &[Flags::LOADING, Flags::STALE, Flags::FAST], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Primary)
        .doc("1.0.0", "O(1)", "Returns the message."),
    command("hello", -1, "[ <protover> [ AUTH <username> <password> ] [ SETNAME <clientname> ] ]", handshake::hello)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST, Flags::NO_AUTH, Flags::ALLOW_BUSY, Flags::KEEPS_ARGS], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Opaque)
        .doc("6.0.0", "O(1)", "Selects the protocol version and returns information about the \
            server."),
    command("monitor", 1, "", observers::monitor)
        .is(Group::Server, &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .doc("1.0.0", "O(1)", "Streams the commands of all clients."),
    command("ping", -1, "[ <message> ]", handshake::ping)
        .is(Group::Connection, &[Flags::FAST], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Primary)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .doc("1.0.0", "O(1)", "Returns PONG or the message."),
    command("quit", -1, "", handshake::quit)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST, Flags::NO_AUTH, Flags::ALLOW_BUSY, Flags::IMMEDIATE], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Opaque)
        .doc("1.0.0", "O(1)", "Closes the connection."),
    command("reset", 1, "", handshake::reset)
        .is(Group::Connection, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST, Flags::NO_AUTH, Flags::ALLOW_BUSY, Flags::IMMEDIATE], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Opaque)
        .doc("6.2.0", "O(1)", "Resets the connection to its initial state."),
    command("select", 2, "<index>", handshake::select)
        .is(Group::Connection, &[Flags::LOADING, Flags::STALE, Flags::FAST, Flags::ALLOW_BUSY], KeySpec::NONE)
        .forward(ProxyRoute::Connection, RelayRoute::Opaque)
        .doc("1.0.0", "O(1)", "Selects the database."),
];

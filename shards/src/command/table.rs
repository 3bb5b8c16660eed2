//! The command table, with one file per group. Subcommands follow their container.
//!
//! Statistics are indexed by position in the table, so positions are not stable across versions.

#![forbid(unsafe_code)]

mod acl;
mod bitmaps;
mod cluster;
mod connection;
mod dump;
mod geo;
mod hashes;
mod hyperloglog;
mod json;
mod keys;
mod limits;
mod lists;
pub(super) mod memcached;
mod pubsub;
mod scripting;
mod server;
mod sets;
mod sketches;
mod sort;
mod sorted_sets;
mod streams;
mod strings;
mod transactions;

use super::forwarding::{ProxyRoute, RelayRoute, default_routes};
use super::policy::RequestPolicy;
use super::spec::{CommandSpec, Flags, Group, Handler, KeySpec};

/// The union of `flags`.
const fn all(flags: &[Flags]) -> Flags {
    let (mut sum, mut n) = (Flags::NONE, 0);
    while n < flags.len() {
        sum = sum.and(flags[n]);
        n += 1;
    }
    sum
}

const fn command(
    name: &'static str,
    arity: i8,
    syntax: &'static str,
    handler: Handler,
) -> CommandSpec {
    let mut is_subcommand = false;
    let mut n = 0;
    while n < name.len() {
        is_subcommand |= name.as_bytes()[n] == b'|';
        n += 1;
    }
    CommandSpec {
        name,
        arity,
        flags: Flags::NONE,
        keys: KeySpec::NONE,
        group: Group::Generic,
        since: "",
        complexity: "",
        summary: "",
        syntax,
        key_access: &[],
        tips: &[],
        is_subcommand,
        request_policy: RequestPolicy::Connection,
        proxy_route: ProxyRoute::Keys,
        relay_route: RelayRoute::Opaque,
        handler,
    }
}

impl CommandSpec {
    const fn is(self, group: Group, flags: &[Flags], keys: KeySpec) -> Self {
        let request_policy = if keys.is_none() {
            RequestPolicy::Connection
        } else if keys.is_single() {
            RequestPolicy::Home
        } else {
            self.request_policy
        };
        let flags = all(flags);
        // String commands are slow only with many keys, and calls with many arguments are timed
        // anyway.
        let is_quick = flags.has(Flags::FAST) || matches!(group, Group::String);
        let flags = if is_quick { flags } else { flags.and(Flags::TIMED) };

        let may_grow =
            flags.has(Flags::WRITE) && !flags.has(Flags::DENYOOM) && !flags.has(Flags::ALLOW_FULL);
        let may_grow = may_grow || flags.has(Flags::KEEPS_ARGS);
        let flags = if may_grow { flags.and(Flags::MAY_GROW) } else { flags };

        let (proxy_route, relay_route) = default_routes(group, flags, keys);
        Self { group, flags, keys, request_policy, proxy_route, relay_route, ..self }
    }

    const fn forward(self, proxy_route: ProxyRoute, relay_route: RelayRoute) -> Self {
        Self { proxy_route, relay_route, ..self }
    }

    const fn request_policy(self, request_policy: RequestPolicy) -> Self {
        let is_script = matches!(request_policy, RequestPolicy::Script);
        let spec = Self { request_policy, ..self };

        if is_script && !self.flags.has(Flags::READONLY) { spec.pops() } else { spec }
    }

    const fn key_access(self, key_access: &'static [&'static str]) -> Self {
        // A command with a second entry, like LMOVE, stores the data again.
        let pops = matches!(key_access, [only] if matches!(only.as_bytes(), b"RW access delete"));
        let spec = Self { key_access, ..self };

        if pops { spec.pops() } else { spec }
    }

    const fn pops(self) -> Self {
        Self { flags: self.flags.and(Flags::POPS), ..self }
    }

    const fn tips(self, tips: &'static [&'static str]) -> Self {
        Self { tips, ..self }
    }

    const fn doc(
        self,
        since: &'static str,
        complexity: &'static str,
        summary: &'static str,
    ) -> Self {
        Self { since, complexity, summary, ..self }
    }
}

const SECOND_KEY: KeySpec = KeySpec::range(2, 2, 1);

const GROUPS: [&[CommandSpec]; 23] = [
    strings::ALL,
    hashes::ALL,
    lists::ALL,
    sets::ALL,
    sorted_sets::ALL,
    streams::ALL,
    bitmaps::ALL,
    hyperloglog::ALL,
    geo::ALL,
    sketches::ALL,
    json::ALL,
    keys::ALL,
    dump::ALL,
    sort::ALL,
    scripting::ALL,
    pubsub::ALL,
    transactions::ALL,
    connection::ALL,
    server::ALL,
    acl::ALL,
    cluster::ALL,
    limits::ALL,
    memcached::ALL,
];

const COUNT: usize = {
    let (mut count, mut group) = (0, 0);
    while group < GROUPS.len() {
        count += GROUPS[group].len();
        group += 1;
    }
    count
};

/// All commands and subcommands.
pub static COMMANDS: &[CommandSpec] = &{
    let mut all = [GROUPS[0][0]; COUNT];
    let (mut n, mut group) = (0, 0);
    while group < GROUPS.len() {
        let mut at = 0;
        while at < GROUPS[group].len() {
            all[n] = GROUPS[group][at];
            let is_routed =
                !all[n].keys.is_none() || !matches!(all[n].proxy_route, ProxyRoute::Keys);
            assert!(is_routed, "a command without keys needs `.forward(..)` in its row");
            (n, at) = (n + 1, at + 1);
        }
        group += 1;
    }
    all
};

//! The Redis commands that a script of the Lua filter may call.
//!
//! Its connection serves other requests afterwards, so no command may leave state there or block it.

#![forbid(unsafe_code)]

use crate::command::{Args, CommandSpec, Flags, Group, ProxyRoute, lookup, resolve};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error("ERR unknown command '{0:.64}'")]
    Unknown(String),
    #[error("ERR '{0}' is not allowed in a Lua filter")]
    NotAllowed(&'static str),
}

pub(super) fn check(args: &Args<'_>) -> Result<(), Rejection> {
    let name = args.at(0);
    let spec = lookup(name).ok_or_else(|| Rejection::Unknown(name.escape_ascii().to_string()))?;
    let spec = resolve(spec, args);

    if is_allowed(spec, args) { Ok(()) } else { Err(Rejection::NotAllowed(spec.name)) }
}

fn is_allowed(spec: &CommandSpec, args: &Args<'_>) -> bool {
    if matches!(spec.name, "fcall" | "fcall_ro" | "ping" | "echo") {
        return true;
    }

    let concerns_connection =
        matches!(spec.group, Group::Connection | Group::Transactions | Group::Cluster)
            || matches!(
                spec.proxy_route,
                ProxyRoute::Connection
                    | ProxyRoute::Transaction
                    | ProxyRoute::Subscription
                    | ProxyRoute::AllUnshared(_)
                    | ProxyRoute::Unsupported
            );
    let may_block = spec.flags.has(Flags::BLOCKING)
        && (spec.group != Group::Stream
            || args.from(1).any(|it| it.eq_ignore_ascii_case(b"block")));

    !(concerns_connection
        || may_block
        || spec.flags.has(Flags::NOSCRIPT)
        || spec.flags.has(Flags::ADMIN))
}

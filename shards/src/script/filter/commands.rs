//! The Redis commands that a script of the Lua filter may call.
//!
//! Its connection serves other requests afterwards, so no command may leave state there or block it.

#![forbid(unsafe_code)]

use crate::command::{Args, CommandSpec, Flags, Group, ProxyRoute, lookup, resolve};

/// How a command can influence the script that calls it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// The command changes nothing.
    Lookup,
    /// The command writes to the key in its first argument, and the script discards its reply.
    BlindWrite,
    /// The command may write, and the script may decide by its outcome.
    Write,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error("ERR unknown command '{0:.64}'")]
    Unknown(String),
    #[error("ERR '{0}' is not allowed in a Lua filter")]
    NotAllowed(&'static str),
}

pub(super) fn check(args: &Args<'_>, discards_reply: bool) -> Result<CommandKind, Rejection> {
    let name = args.at(0);
    let spec = lookup(name).ok_or_else(|| Rejection::Unknown(name.escape_ascii().to_string()))?;
    let spec = resolve(spec, args);

    if !is_allowed(spec, args) {
        return Err(Rejection::NotAllowed(spec.name));
    }

    let is_blind = discards_reply && only_records(spec, args);
    Ok(if spec.flags.has(Flags::READONLY) || spec.name == "fcall_ro" {
        CommandKind::Lookup
    } else if is_blind {
        CommandKind::BlindWrite
    } else {
        CommandKind::Write
    })
}

/// Whether a command writes to one key, and succeeds whether or not that key exists. With others,
/// such as RENAME and FCALL, a script can deny through the error that `redis.call` raises.
fn only_records(spec: &CommandSpec, args: &Args<'_>) -> bool {
    match spec.name {
        "incr" | "incrby" | "incrbyfloat" | "decr" | "decrby" => true,
        "hincrby" | "hincrbyfloat" | "zincrby" => true,
        "set" | "setnx" | "setex" | "psetex" | "setbit" | "append" => true,
        "hset" | "hsetnx" | "hmset" | "sadd" | "zadd" | "pfadd" | "geoadd" => true,
        "lpush" | "rpush" | "xadd" | "publish" => true,
        "hdel" | "srem" | "zrem" | "zremrangebyscore" | "zremrangebyrank" => true,
        "ltrim" | "xtrim" | "expire" | "pexpire" | "expireat" | "pexpireat" => true,
        "del" | "unlink" => args.len() == 2,
        _ => false,
    }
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

//! Commands on the connection itself: PING, ECHO, SELECT, AUTH, HELLO, RESET, QUIT.

#![forbid(unsafe_code)]

use store::number;

use super::client::valid_name;
use super::hello::Hello;
use super::{pubsub, transaction};
use crate::command::access::authenticate;
use crate::command::server::replication::followed_primary;
use crate::command::{Args, CommandError, CommandSpec, Context, Flow, Shard, observers};
use crate::ids::DbId;
use crate::reply::{Protocol, Reply};
use crate::session::{ReplyMode, Session};

type Done = Result<(), CommandError>;

pub(crate) fn ping(c: &mut Context<'_>) -> Done {
    let among_messages = c.session.is_subscriber() && c.session.protocol == Protocol::Resp2;
    match c.args.len() {
        1 | 2 if among_messages => {
            c.reply.array(2);
            c.reply.bulk(b"pong");
            c.reply.bulk(c.args.get(1).unwrap_or_default());
        }
        1 => c.reply.simple("PONG"),
        2 => c.reply.bulk(c.args.at(1)),
        _ => {
            return Err(CommandError::Text("ERR wrong number of arguments for 'ping' command"));
        }
    }
    Ok(())
}

pub(crate) fn echo(c: &mut Context<'_>) -> Done {
    c.reply.guarded(|reply| reply.bulk(c.args.at(1)))
}

pub(crate) fn quit(c: &mut Context<'_>) -> Done {
    c.reply.ok();
    c.flow = Flow::Close;
    Ok(())
}

/// The database that the command selects, if it is a valid SELECT.
pub(crate) fn select_of(spec: &CommandSpec, args: &Args<'_>, databases: u8) -> Option<DbId> {
    let n = if spec.name == "select" { number::integer(args.get(1)?)? } else { return None };
    u8::try_from(n).ok().filter(|n| *n < databases).map(DbId)
}

/// The protocol that the command selects, if it is `HELLO 2` or `HELLO 3` without options.
pub(crate) fn hello_of(spec: &CommandSpec, args: &Args<'_>) -> Option<Protocol> {
    match args.get(1).map(number::integer) {
        _ if spec.name != "hello" || args.len() != 2 => None,
        Some(Some(2)) => Some(Protocol::Resp2),
        Some(Some(3)) => Some(Protocol::Resp3),
        _ => None,
    }
}

pub(crate) fn select(c: &mut Context<'_>) -> Done {
    c.session.db = c.db_index(1, "ERR value is not an integer or out of range")?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn auth(c: &mut Context<'_>) -> Done {
    match c.args.len() {
        2 if c.shard.users.default_user().credentials.nopass => {
            return Err(CommandError::Text(
                "ERR AUTH <password> called without any password configured for the default \
                 user. Are you sure your configuration is correct?",
            ));
        }
        2 => authenticate(c, b"default", c.args.at(1))?,
        3 => authenticate(c, c.args.at(1), c.args.at(2))?,
        _ => return Err(CommandError::Syntax),
    }
    c.reply.ok();
    Ok(())
}

pub(crate) fn hello(c: &mut Context<'_>) -> Done {
    let args = *c.args;
    let Hello { protocol, credentials, name } =
        Hello::parse(args.from(1)).map_err(|error| CommandError::Other(error.to_string()))?;
    let protocol = protocol.unwrap_or(c.session.protocol);
    let invalid = "ERR Client names cannot contain spaces, newlines or special characters.";
    let name = name.map(|name| valid_name(name, invalid)).transpose()?;
    if let Some((user, password)) = credentials {
        authenticate(c, user, password)?;
    }
    if !c.session.authenticated {
        return Err(CommandError::Text(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
             HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
             select the RESP protocol version at the same time",
        ));
    }
    if let Some(name) = name {
        c.session.labels_mut().name = name.into();
    }
    c.session.protocol = protocol;
    c.reply.protocol = protocol;
    describe(c.reply, c.session, protocol, c.shard);
    Ok(())
}

fn describe(reply: &mut Reply, session: &Session, protocol: Protocol, shard: &Shard) {
    let zone = &shard.settings.availability_zone;
    let mode = if shard.is_cluster_for(session) { "cluster" } else { "standalone" };
    let role = if followed_primary(shard).is_some() { "replica" } else { "master" };
    reply.map(7 + usize::from(!zone.is_empty()));
    for (key, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
        reply.bulk(key.as_bytes());
        reply.bulk(value.as_bytes());
    }
    reply.bulk(b"proto");
    reply.integer(if protocol == Protocol::Resp3 { 3 } else { 2 });
    reply.bulk(b"id");
    reply.integer(session.id.0 as i64);
    for (key, value) in [("mode", mode), ("role", role)] {
        reply.bulk(key.as_bytes());
        reply.bulk(value.as_bytes());
    }
    reply.bulk(b"modules");
    reply.array(0);
    if !zone.is_empty() {
        reply.bulk(b"availability_zone");
        reply.bulk(zone);
    }
}

/// The Redis version that is reported to clients, which use it to detect features. redis-py
/// needs 7.4 for client-side caching.
pub const REDIS_VERSION: &str = "7.4.0";

pub(crate) fn reset(c: &mut Context<'_>) -> Done {
    if c.session.is_remote {
        return Ok(()); // the client disconnected while it was being unsubscribed
    }
    transaction::discard_transaction(c.shard, c.session);
    pubsub::forget_all(c.shard, c.session);
    observers::stop_observing(c.shard, c.session);
    let session = &mut *c.session;
    session.db = DbId(0);
    session.protocol = Protocol::Resp2;
    c.reply.protocol = Protocol::Resp2;
    session.labels_mut().name = Vec::new();
    session.replies = ReplyMode::On;
    session.no_evict = false;
    session.no_touch = false;
    session.readonly = false;
    session.user = None;
    session.authenticated = c.shard.users.default_user().is_open();
    c.reply.simple("RESET");
    Ok(())
}

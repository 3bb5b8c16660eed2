//! CLIENT subcommands that list, name, configure and close connections.

#![forbid(unsafe_code)]

use std::fmt::Write;

use store::pace;

use crate::ids::ClientId;
use crate::pubsub::Topic;
use crate::reply::Protocol;
use crate::session::{ReplyMode, Session};
use crate::time::Now;

use super::client_filter::{ClientFilter, capabilities, display_address, flags, seconds_since};
use super::tracking::redirect_of;
use crate::command::working_memory::ask;
use crate::command::{CommandError, ConnStats, Context, Flow, Shard};

type Done = Result<(), CommandError>;

/// Estimated time to format a line of CLIENT LIST.
const DESCRIPTION_NS: u64 = 3_000;

/// Validates a client name or attribute: only printable ASCII without spaces is accepted.
pub(crate) fn valid_name<'a>(
    name: &'a [u8],
    error_message: &'static str,
) -> Result<&'a [u8], CommandError> {
    let fine = name.iter().all(|byte| (b'!'..=b'~').contains(byte));
    if fine { Ok(name) } else { Err(CommandError::Text(error_message)) }
}

pub(crate) fn id(c: &mut Context<'_>) -> Done {
    c.reply.integer(c.session.id.0 as i64);
    Ok(())
}

pub(crate) fn getname(c: &mut Context<'_>) -> Done {
    if c.session.labels().name.is_empty() {
        c.reply.null();
        return Ok(());
    }
    c.reply.guarded(|reply| reply.bulk(&c.session.labels().name))
}

pub(crate) fn setname(c: &mut Context<'_>) -> Done {
    let name = valid_name(
        c.args.at(2),
        "ERR Client names cannot contain spaces, newlines or special characters.",
    )?;
    c.session.labels_mut().name = name.into();
    c.reply.ok();
    Ok(())
}

pub(crate) fn setinfo(c: &mut Context<'_>) -> Done {
    let (attribute, value) = (c.args.at(2), c.args.at(3));
    let target = match attribute.to_ascii_lowercase().as_slice() {
        b"lib-name" => &mut c.session.labels_mut().library_name,
        b"lib-ver" => &mut c.session.labels_mut().library_version,
        _ => {
            let displayed = String::from_utf8_lossy(attribute);
            return Err(CommandError::Other(format!("ERR Unrecognized option '{displayed}'")));
        }
    };
    if valid_name(value, "").is_err() {
        let displayed = String::from_utf8_lossy(attribute);
        let text =
            format!("ERR {displayed} cannot contain spaces, newlines or special characters.");
        return Err(CommandError::Other(text));
    }
    *target = value.into();
    c.reply.ok();
    Ok(())
}

/// CLIENT CAPA. Only the `redirect` capability is recorded.
pub(crate) fn capa(c: &mut Context<'_>) -> Done {
    c.session.follows_redirects |=
        c.args.from(2).any(|word| word.eq_ignore_ascii_case(b"redirect"));
    c.reply.ok();
    Ok(())
}

/// Formats one line of CLIENT LIST, with the Redis fields that apply to Corelane.
fn describe(shard: &Shard, session: &Session, stats: ConnStats, now: Now) -> Vec<u8> {
    format_line(shard, session, stats, now, usize::MAX)
}

/// Like [`describe`], for ACL LOG, which truncates long names without room.
pub(crate) fn describe_for_log(
    shard: &Shard,
    session: &Session,
    stats: ConnStats,
    now: Now,
) -> Vec<u8> {
    format_line(shard, session, stats, now, session.labels().max_logged_bytes())
}

/// The memory of a client's line of CLIENT LIST, with its copies on the way into the reply.
fn description_bytes(session: &Session) -> usize {
    const LINE_BYTES: usize = 400;
    const COPIES: usize = 3;

    COPIES * (LINE_BYTES + session.labels().memory())
}

fn format_line(
    shard: &Shard,
    session: &Session,
    stats: ConnStats,
    now: Now,
    max_name_bytes: usize,
) -> Vec<u8> {
    base::spend(DESCRIPTION_NS);

    let (age, idle) = (seconds_since(now, session.created), seconds_since(now, session.last_seen));
    let tracker = shard.tracking.get(session.connection);
    let flags = flags(session, stats, tracker);
    let queued = session.transaction.as_ref().map_or(-1, |t| t.queue.len() as i64);
    let multi_bytes = session.transaction.as_ref().map_or(0, |t| t.memory());
    let resp = if session.protocol == Protocol::Resp3 { 3 } else { 2 };
    let command = session.last_command.map_or("NULL", |spec| spec.name);
    let listens = |topic| session.topics.as_ref().map_or(0, |topics| topics.count(topic));
    let text =
        |name: &[u8]| String::from_utf8_lossy(&name[..name.len().min(max_name_bytes)]).into_owned();
    let mut line = String::new();
    // Writing to a string cannot fail.
    let _ = write!(
        line,
        "id={} addr={} laddr={} fd={} name={} age={age} idle={idle} flags={flags} capa={} db={} sub={} \
         psub={} ssub={} multi={queued} watch={} qbuf={} qbuf-free=0 argv-mem=0 \
         multi-mem={multi_bytes} rbs=0 rbp=0 obl={} oll=0 omem={} tot-mem={} events=r \
         cmd={command} user={} redir={} resp={resp} lib-name={} lib-ver={} tot-net-in={} \
         tot-net-out={} tot-cmds={}",
        session.id.0,
        display_address(session.labels().unix_socket.as_deref(), session.peer),
        display_address(session.labels().unix_socket.as_deref(), session.local),
        stats.descriptor,
        text(&session.labels().name),
        capabilities(session),
        session.db.0,
        listens(Topic::Channel),
        listens(Topic::Pattern),
        listens(Topic::Sharded),
        session.watched.len(),
        stats.unread,
        stats.unsent,
        stats.unsent,
        size_of::<Session>() + stats.unread + stats.unsent + stats.blocked_bytes + session.memory(),
        text(session.username()),
        redirect_of(tracker),
        text(&session.labels().library_name),
        text(&session.labels().library_version),
        stats.received,
        stats.sent,
        session.commands - u64::from(stats.blocked),
    );
    line.push('\n');
    line.into_bytes()
}

pub(crate) fn info(c: &mut Context<'_>) -> Done {
    ask(description_bytes(c.session))?;

    let line = describe(c.shard, c.session, c.node.own_stats(), c.now);
    c.reply.verbatim(&line);
    Ok(())
}

pub(crate) fn list(c: &mut Context<'_>) -> Done {
    let filter = ClientFilter::parse(c)?;
    let (me, skip_me) = (c.session.id, filter.skip_me == Some(true));
    let (own, now) = (c.node.own_stats(), c.now);

    let each_listed = |visit: &mut dyn FnMut(&Session, ConnStats)| {
        if !c.session.is_remote && !skip_me && filter.meets(c.shard, c.session, own, now) {
            visit(c.session, own);
        }
        c.each_client(&mut |session, stats| {
            // When running on behalf of a remote client, that client also appears in this iteration.
            if filter.meets(c.shard, session, stats, now) && !(skip_me && session.id == me) {
                visit(session, stats);
            }
        });
    };

    if c.shard.memory_ceiling > 0 {
        let mut bytes = 0;
        each_listed(&mut |session, _| bytes += description_bytes(session));
        ask(bytes)?;
    }

    let mut lines = Vec::new();
    each_listed(&mut |session, stats| {
        lines.push((session.id, describe(c.shard, session, stats, now)));
    });
    pace::sort_by(&mut lines, Ord::cmp);

    let mut text = Vec::new();
    pace::each(lines).for_each(|(_, line)| pace::extend(&mut text, &line));
    c.reply.verbatim(&text);
    Ok(())
}

pub(crate) fn kill(c: &mut Context<'_>) -> Done {
    let old_style = c.args.len() == 3;
    let filter =
        if old_style { ClientFilter::from_address(c.args.at(2)) } else { ClientFilter::parse(c)? };
    let spares_me = filter.skip_me != Some(false);
    let (own, now) = (c.node.own_stats(), c.now);
    let (me, mut doomed) = (c.session.id, Vec::<ClientId>::new());
    let mut mine = !c.session.is_remote && !spares_me && filter.meets(c.shard, c.session, own, now);
    c.each_client(&mut |session, stats| {
        // See `list`.
        if session.id == me {
            mine |= !spares_me && filter.meets(c.shard, session, stats, now);
        } else if filter.meets(c.shard, session, stats, now) {
            doomed.push(session.id);
        }
    });
    let killed = doomed.len() + usize::from(mine);
    c.shard.effects.close.extend(doomed);
    if mine {
        c.flow = Flow::Close;
    }
    match (old_style, killed) {
        (true, 0) => return Err(CommandError::Text("ERR No such client")),
        (true, _) => c.reply.ok(),
        (false, n) => c.reply.count(n),
    }
    Ok(())
}

pub(crate) fn unblock(c: &mut Context<'_>) -> Done {
    let id = c.integer(2)?;
    let error = match c.args.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
        None | Some(b"timeout") => false,
        Some(b"error") => true,
        _ => {
            return Err(CommandError::Text("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
        }
    };
    let mut found = None;
    c.each_client(&mut |session, stats| {
        if stats.blocked && i64::try_from(session.id.0) == Ok(id) {
            found = Some(session.id);
        }
    });
    c.shard.effects.unblock.extend(found.map(|client| (client, error)));
    c.reply.count(usize::from(found.is_some()));
    Ok(())
}

fn on_or_off(word: &[u8]) -> Result<bool, CommandError> {
    if word.eq_ignore_ascii_case(b"on") {
        Ok(true)
    } else if word.eq_ignore_ascii_case(b"off") {
        Ok(false)
    } else {
        Err(CommandError::Syntax)
    }
}

pub(crate) fn no_evict(c: &mut Context<'_>) -> Done {
    c.session.no_evict = on_or_off(c.args.at(2))?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn no_touch(c: &mut Context<'_>) -> Done {
    c.session.no_touch = on_or_off(c.args.at(2))?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn reply(c: &mut Context<'_>) -> Done {
    match c.args.at(2).to_ascii_lowercase().as_slice() {
        b"on" => {
            c.session.replies = ReplyMode::On;
            c.reply.ok();
        }
        b"off" => c.session.replies = ReplyMode::Off,
        b"skip" if c.session.replies != ReplyMode::Off => c.session.replies = ReplyMode::SkipNext,
        b"skip" => {}
        _ => return Err(CommandError::Syntax),
    }
    Ok(())
}

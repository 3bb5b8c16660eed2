//! SLOWLOG and COMMANDLOG: slow commands, large requests and large replies. The first shard keeps
//! these logs for the whole node.

#![forbid(unsafe_code)]

use store::number;

use crate::command::connection::client_filter::display_address;
use crate::command::{CommandError, Context};
use crate::slow_log::CommandLog;

type Done = Result<(), CommandError>;

/// Default number of entries that SLOWLOG GET returns.
const DEFAULT_COUNT: i64 = 10;

/// Parses the log type argument of COMMANDLOG.
fn named(name: &[u8]) -> Result<CommandLog, CommandError> {
    let is_named = |(log, _): &&(&str, CommandLog)| name.eq_ignore_ascii_case(log.as_bytes());
    let found = CommandLog::NAMES.iter().find(is_named);
    found.map(|(_, log)| *log).ok_or(CommandError::Text(
        "ERR type should be one of the following: slow, large-request, large-reply",
    ))
}

pub(crate) fn slowlog_get(c: &mut Context<'_>) -> Done {
    if c.args.len() > 3 {
        return Err(CommandError::Text(
            "ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG HELP.",
        ));
    }
    let wanted = c.args.get(2).map_or(Some(DEFAULT_COUNT), number::integer);
    reply_latest(c, wanted, |_| Ok(CommandLog::Slow))
}

pub(crate) fn commandlog_get(c: &mut Context<'_>) -> Done {
    reply_latest(c, number::integer(c.args.at(2)), |c| named(c.args.at(3)))
}

fn reply_latest(
    c: &mut Context<'_>,
    wanted: Option<i64>,
    log: impl FnOnce(&Context<'_>) -> Result<CommandLog, CommandError>,
) -> Done {
    let Some(wanted @ -1..) = wanted else {
        return Err(CommandError::Text("ERR count should be greater than or equal to -1"));
    };
    let log = log(c)?;
    let all = c.shard.command_logs[log as usize].latest();
    let count = usize::try_from(wanted).map_or(all.len(), |wanted| all.len().min(wanted));

    c.reply.guarded(|reply| {
        reply.array(count);
        for (number, slow) in all.take(count) {
            reply.array(6);
            reply.integer(*number as i64);
            reply.integer(slow.at as i64);
            reply.integer(match log {
                CommandLog::Slow => (slow.took.0 / 1_000) as i64,
                CommandLog::LargeRequest | CommandLog::LargeReply => slow.bytes as i64,
            });
            reply.array(slow.args.iter().len());
            slow.args.iter().for_each(|arg| reply.bulk(arg));
            reply.bulk(display_address(None, slow.peer).as_bytes());
            reply.bulk(&slow.name);
        }
    })
}

fn reply_len(c: &mut Context<'_>, log: CommandLog) -> Done {
    c.reply.count(c.shard.command_logs[log as usize].latest().len());
    Ok(())
}

pub(crate) fn slowlog_len(c: &mut Context<'_>) -> Done {
    reply_len(c, CommandLog::Slow)
}

pub(crate) fn commandlog_len(c: &mut Context<'_>) -> Done {
    reply_len(c, named(c.args.at(2))?)
}

fn forget(c: &mut Context<'_>, log: CommandLog) -> Done {
    c.shard.command_logs[log as usize].reset();
    c.reply.ok();
    Ok(())
}

pub(crate) fn slowlog_reset(c: &mut Context<'_>) -> Done {
    forget(c, CommandLog::Slow)
}

pub(crate) fn commandlog_reset(c: &mut Context<'_>) -> Done {
    forget(c, named(c.args.at(2))?)
}

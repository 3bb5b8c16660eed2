//! CL.FETCH: reads a value and lets one client rebuild it, while the others wait or use the old
//! one.
//!
//! The rebuilding client stores the value with a plain SET. Its lease is kept in
//! [`store::fetch_leases`].

#![forbid(unsafe_code)]

use store::number;

use crate::command::{CommandError, Context};
use crate::reply::Reply;
use crate::time::Nanos;

type Done = Result<(), CommandError>;

/// Maximum of each time argument, in milliseconds: one day.
const MAX_DURATION_MS: i64 = 86_400_000;

struct Options {
    /// How long the client that is chosen to refresh the value gets to store a new one.
    lease: Nanos,
    /// A value is refreshed once its TTL is below this many milliseconds.
    ahead: u64,
    /// How long to wait for another client's refresh.
    wait: Nanos,
}

fn milliseconds(c: &Context<'_>, at: usize) -> Result<u64, CommandError> {
    let number = c.args.get(at).ok_or(CommandError::Syntax)?;
    let number = number::integer(number).ok_or(CommandError::NotInteger)?;
    let reason = "ERR a time has to be between 0 and 86400000 milliseconds";
    let valid = (0..=MAX_DURATION_MS).contains(&number);
    if valid { Ok(number as u64) } else { Err(CommandError::Text(reason)) }
}

fn options(c: &Context<'_>) -> Result<Options, CommandError> {
    let span = |ms: u64| Nanos(ms * Nanos::MILLISECOND.0);
    let lease = span(milliseconds(c, 2)?);
    let mut options = Options { lease, ahead: 0, wait: lease };
    let mut at = 3;
    while let Some(word) = c.args.get(at) {
        let value = milliseconds(c, at + 1);
        match () {
            () if word.eq_ignore_ascii_case(b"ahead") => options.ahead = value?,
            () if word.eq_ignore_ascii_case(b"wait") => options.wait = span(value?),
            () => return Err(CommandError::Syntax),
        }
        at += 2;
    }
    Ok(options)
}

pub(crate) fn fetch(c: &mut Context<'_>) -> Done {
    let Options { lease, ahead, wait } = options(c)?;
    let (db, key, now) = (c.session.db, c.key(1), c.now);
    let Some(entry) = c.shard.store.entry(db, key, now) else {
        match c.shard.store.refreshes.take(db, key, lease, now.mono) {
            Ok(()) => {
                c.reply.array(2);
                c.reply.null();
                c.reply.integer(1);
            }
            // A client that times out retries, and may then get the lease.
            Err(until) => c.wait_or(Some(until.min(now.mono.after(wait))), Reply::null_array),
        }
        return Ok(());
    };
    let ages = entry.expiry.is_some_and(|at| at.0.saturating_sub(now.unix_ms().0) < ahead);
    let refresh = ages && c.shard.store.refreshes.take(db, key, lease, now.mono).is_ok();
    c.reply.array(2);
    c.reply_value(key)?;
    c.reply.integer(refresh.into());
    Ok(())
}

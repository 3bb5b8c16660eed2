//! Key expiry: the EXPIRE and TTL families, and PERSIST.

#![forbid(unsafe_code)]

use std::mem::discriminant;

use crate::time::UnixMs;

use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

/// An expiry option and the index of the argument that holds its value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ExpiryOption {
    Keep,
    Seconds(usize),
    Milliseconds(usize),
    AtSeconds(usize),
    AtMilliseconds(usize),
}

impl ExpiryOption {
    /// If `word` is EX, PX, EXAT or PXAT, returns the constructor of that option, which takes the
    /// index of its value argument.
    pub(crate) fn of(word: &[u8]) -> Option<fn(usize) -> Self> {
        type Named = (&'static [u8], fn(usize) -> ExpiryOption);
        let options: [Named; 4] = [
            (b"ex", Self::Seconds),
            (b"px", Self::Milliseconds),
            (b"exat", Self::AtSeconds),
            (b"pxat", Self::AtMilliseconds),
        ];
        options.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name)).map(|(_, make)| make)
    }

    /// Whether this expiry option may follow the option `earlier` in one command. Only the same
    /// option may repeat, and the last one wins.
    pub(crate) fn may_follow(self, earlier: Option<Self>) -> bool {
        earlier.is_none_or(|earlier| discriminant(&earlier) == discriminant(&self))
    }
}

/// Parses an EX, PX, EXAT or PXAT option into an absolute time. Fails if the option's value is
/// below `least`.
pub(crate) fn parse_expiry(
    c: &Context<'_>,
    option: ExpiryOption,
    command: &'static str,
    least: i64,
) -> Result<UnixMs, CommandError> {
    let (number, seconds, relative) = match option {
        ExpiryOption::Keep => unreachable!("callers handle KEEPTTL"),
        ExpiryOption::Seconds(n) => (n, true, true),
        ExpiryOption::Milliseconds(n) => (n, false, true),
        ExpiryOption::AtSeconds(n) => (n, true, false),
        ExpiryOption::AtMilliseconds(n) => (n, false, false),
    };
    let value = c.integer(number)?;
    let bad = CommandError::ExpireTime(command);
    if value < least {
        return Err(bad);
    }
    let Some(ms) = absolute(c, value, seconds, relative) else { return Err(bad) };
    Ok(UnixMs(ms as u64))
}

/// Converts an expiry to Unix milliseconds, if they fit 63 bits.
pub(crate) fn absolute(c: &Context<'_>, value: i64, seconds: bool, relative: bool) -> Option<i64> {
    let ms = if seconds { value.checked_mul(1_000)? } else { value };
    let start = c.start_time().unix_ms().0 as i64;
    let at = if relative { ms.checked_add(start)? } else { ms };
    // A deadline that passed while the command waited must also be due by the clock of its keys.
    Some(if at <= start { at.min(c.now.unix_ms().0 as i64) } else { at })
}

/// The NX, XX, GT and LT options of EXPIRE.
#[derive(Clone, Copy, Default)]
pub(crate) struct Conditions {
    missing: bool,
    present: bool,
    greater: bool,
    less: bool,
}

impl Conditions {
    /// Whether NX, XX, GT or LT forbids replacing the expiry `old` with `ms`.
    pub(crate) fn refuse(self, old: Option<UnixMs>, ms: i64) -> bool {
        let old = old.map(|at| at.0 as i64);
        self.missing && old.is_some()
            || self.present && old.is_none()
            || self.greater && old.is_none_or(|old| ms <= old)
            || self.less && old.is_some_and(|old| ms >= old)
    }
}

pub(crate) fn conditions<'a>(
    words: impl Iterator<Item = &'a [u8]>,
) -> Result<Conditions, CommandError> {
    let mut set = Conditions::default();
    for word in words {
        match word.to_ascii_lowercase().as_slice() {
            b"nx" => set.missing = true,
            b"xx" => set.present = true,
            b"gt" => set.greater = true,
            b"lt" => set.less = true,
            _ => {
                let text = format!("ERR Unsupported option {}", String::from_utf8_lossy(word));
                return Err(CommandError::Other(text));
            }
        }
    }
    if set.missing && (set.present || set.greater || set.less) {
        return Err(CommandError::Text(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if set.greater && set.less {
        return Err(CommandError::Text(
            "ERR GT and LT options at the same time are not compatible",
        ));
    }
    Ok(set)
}

fn expire_generic(c: &mut Context<'_>, seconds: bool, relative: bool) -> Done {
    let set = conditions(c.args.from(3))?;
    let value = c.integer(2)?;
    let ms = absolute(c, value, seconds, relative);
    let ms = ms.ok_or(CommandError::ExpireTime(c.spec.name))?;
    let (key, db, now) = (c.key(1), c.session.db, c.now);
    let Some(entry) = c.shard.store.entry(db, key, now) else {
        c.reply.integer(0);
        return Ok(());
    };
    if set.refuse(entry.expiry, ms) {
        c.reply.integer(0);
        return Ok(());
    }
    let at = UnixMs(ms.max(0) as u64);
    c.shard.store.set_expiry(db, key, Some(at), now)?;
    c.reply.integer(1);
    Ok(())
}

pub(crate) fn expire(c: &mut Context<'_>) -> Done {
    expire_generic(c, true, true)
}

pub(crate) fn pexpire(c: &mut Context<'_>) -> Done {
    expire_generic(c, false, true)
}

pub(crate) fn expireat(c: &mut Context<'_>) -> Done {
    expire_generic(c, true, false)
}

pub(crate) fn pexpireat(c: &mut Context<'_>) -> Done {
    expire_generic(c, false, false)
}

/// Implements TTL, PTTL and their variants: replies -2 for a missing key, -1 for a key without a
/// TTL, and otherwise `show(expiry, now)`.
fn ttl_generic(c: &mut Context<'_>, show: fn(i64, i64) -> i64) -> Done {
    let entry = c.shard.store.entry(c.session.db, c.key(1), c.now);
    let now = c.start_time().unix_ms().0 as i64;
    c.count_lookup(c.key(1), entry.is_some());
    c.reply.integer(match entry.map(|entry| entry.expiry) {
        None => -2,
        Some(None) => -1,
        Some(Some(at)) => show(at.0 as i64, now),
    });
    Ok(())
}

pub(crate) fn ttl(c: &mut Context<'_>) -> Done {
    ttl_generic(c, |at, now| ((at - now).max(0) + 500) / 1_000)
}

pub(crate) fn pttl(c: &mut Context<'_>) -> Done {
    ttl_generic(c, |at, now| (at - now).max(0))
}

pub(crate) fn expiretime(c: &mut Context<'_>) -> Done {
    ttl_generic(c, |at, _| (at + 500) / 1_000)
}

pub(crate) fn pexpiretime(c: &mut Context<'_>) -> Done {
    ttl_generic(c, |at, _| at)
}

pub(crate) fn persist(c: &mut Context<'_>) -> Done {
    let (key, db, now) = (c.key(1), c.session.db, c.now);
    let expires = c.shard.store.entry(db, key, now).is_some_and(|entry| entry.expiry.is_some());
    if expires {
        c.shard.store.set_expiry(db, key, None, now)?;
    }
    c.reply.integer(expires.into());
    Ok(())
}

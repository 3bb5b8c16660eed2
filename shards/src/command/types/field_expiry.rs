//! Hash field expiry: the HEXPIRE and HTTL families, HPERSIST, HSETEX, HGETEX and HGETDEL.
//!
//! As in Valkey, the parsing of `FIELDS numfields field ...` differs slightly between the commands.

#![forbid(unsafe_code)]

use std::collections::HashSet;
use std::ops::Range;

use store::{Change, Expiry, Hash};

use super::expiry::{ExpiryOption, absolute, conditions, parse_expiry};
use crate::command::{CommandError, Context};
use crate::time::UnixMs;

type Done = Result<(), CommandError>;

const WRONG_COUNT: CommandError = CommandError::Text(
    "ERR numfields should be greater than 0 and match the provided number of fields",
);

/// Parses `FIELDS numfields ...` at argument index `at`, and returns the indexes of the arguments
/// after `numfields`. `step` is the number of arguments per hash field.
fn fields(
    c: &Context<'_>,
    at: usize,
    step: usize,
    wrong: CommandError,
) -> Result<Range<usize>, CommandError> {
    let count = c.integer(at + 1)?;
    let given = c.args.len() - (at + 2);
    if count < 1 || usize::try_from(count).ok().and_then(|n| n.checked_mul(step)) != Some(given) {
        return Err(wrong);
    }
    Ok(at + 2..c.args.len())
}

/// Parses a hash command's options up to the `FIELDS` keyword, and returns the keyword's argument
/// index. At least `least` arguments must follow the options.
fn fields_word(
    c: &Context<'_>,
    from: usize,
    least: usize,
    mut option: impl FnMut(&Context<'_>, usize) -> Result<usize, CommandError>,
) -> Result<usize, CommandError> {
    let mut n = from;
    while n + least < c.args.len() && !is_fields(c, n) {
        n += option(c, n)?;
    }
    if is_fields(c, n) { Ok(n) } else { Err(WRONG_COUNT) }
}

fn is_fields(c: &Context<'_>, n: usize) -> bool {
    c.args.get(n).is_some_and(|word| word.eq_ignore_ascii_case(b"fields"))
}

/// Sets a field's expiry, or removes the field and returns `false` if the time has passed.
fn expire_or_remove(
    hash: &mut Change<'_, Hash>,
    field: &[u8],
    at: UnixMs,
    now: UnixMs,
    expired: &mut u64,
) -> bool {
    if at <= now {
        *expired += u64::from(hash.remove(field));
        return false;
    }
    hash.set_expiry(field, Some(at));
    true
}

fn expire_generic(c: &mut Context<'_>, seconds: bool, relative: bool) -> Done {
    let word = fields_word(c, 3, 3, |_, _| Ok(1))?;
    let set = conditions(c.args.from(3).take(word - 3))?;
    let fields = fields(c, word, 1, WRONG_COUNT)?;
    let value = c.integer(2)?;
    let bad = CommandError::ExpireTime(c.spec.name);
    let at = absolute(c, value, seconds, relative).filter(|_| value >= 0).ok_or(bad)?;
    let (args, now, mut expired) = (c.args, c.now.unix_ms(), 0);
    let outcomes = c.change(c.key(1), |hash: &mut Change<'_, Hash>| {
        let one = |n: usize| {
            let field = args.at(n);
            match hash.view().expiry(field) {
                None => -2,
                Some(old) if set.refuse(old, at) => 0,
                Some(_) => {
                    let at = UnixMs(at as u64);
                    if expire_or_remove(hash, field, at, now, &mut expired) { 1 } else { 2 }
                }
            }
        };
        fields.map(one).collect::<Vec<i64>>()
    })?;
    c.shard.fields_expired(expired);
    c.reply.array(outcomes.len());
    outcomes.into_iter().for_each(|outcome| c.reply.integer(outcome));
    Ok(())
}

pub(crate) fn hexpire(c: &mut Context<'_>) -> Done {
    expire_generic(c, true, true)
}

pub(crate) fn hpexpire(c: &mut Context<'_>) -> Done {
    expire_generic(c, false, true)
}

pub(crate) fn hexpireat(c: &mut Context<'_>) -> Done {
    expire_generic(c, true, false)
}

pub(crate) fn hpexpireat(c: &mut Context<'_>) -> Done {
    expire_generic(c, false, false)
}

/// Implements HTTL and its variants. Replies for each field: -2 if it is missing, -1 if it has no
/// TTL, and otherwise `show(expiry, now)`.
fn ttl_generic(c: &mut Context<'_>, show: fn(i64, i64) -> i64) -> Done {
    if !is_fields(c, 2) {
        return Err(CommandError::Syntax);
    }
    let fields = fields(c, 2, 1, CommandError::Syntax)?;
    let (args, now) = (c.args, c.start_time().unix_ms().0 as i64);
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    reply.array(fields.len());
    for n in fields {
        reply.integer(match hash.and_then(|hash| hash.expiry(args.at(n))) {
            None => -2,
            Some(None) => -1,
            Some(Some(at)) => show(at.0 as i64, now),
        });
    }
    Ok(())
}

pub(crate) fn httl(c: &mut Context<'_>) -> Done {
    ttl_generic(c, |at, now| ((at - now).max(0) + 500) / 1_000)
}

pub(crate) fn hpttl(c: &mut Context<'_>) -> Done {
    ttl_generic(c, |at, now| (at - now).max(0))
}

pub(crate) fn hexpiretime(c: &mut Context<'_>) -> Done {
    ttl_generic(c, |at, _| at.saturating_add(500) / 1_000)
}

pub(crate) fn hpexpiretime(c: &mut Context<'_>) -> Done {
    ttl_generic(c, |at, _| at)
}

pub(crate) fn hpersist(c: &mut Context<'_>) -> Done {
    if !is_fields(c, 2) {
        return Err(CommandError::Syntax);
    }
    let (fields, args) = (fields(c, 2, 1, WRONG_COUNT)?, c.args);
    let outcomes = c.change(c.key(1), |hash: &mut Change<'_, Hash>| {
        let one = |n: usize| match hash.view().expiry(args.at(n)) {
            None => -2,
            Some(None) => -1,
            Some(Some(_)) => {
                hash.set_expiry(args.at(n), None);
                1
            }
        };
        fields.map(one).collect::<Vec<i64>>()
    })?;
    c.reply.array(outcomes.len());
    outcomes.into_iter().for_each(|outcome| c.reply.integer(outcome));
    Ok(())
}

/// The options of HSETEX and HGETEX.
#[derive(Default)]
struct FieldOptions {
    expiry: Option<ExpiryOption>,
    persist: bool,
    /// XX (`true`) or NX (`false`): whether the key must exist.
    key_must_exist: Option<bool>,
    /// FXX (`true`): all fields must exist. FNX (`false`): none may.
    fields_must_exist: Option<bool>,
}

impl FieldOptions {
    /// Parses the option at index `n` and returns the number of arguments that it uses.
    fn take(&mut self, c: &Context<'_>, n: usize, writes: bool) -> Result<usize, CommandError> {
        let word = c.args.at(n).to_ascii_lowercase();
        let (there, expiry) = (word.ends_with(b"xx"), self.expiry);
        let agrees = |earlier: Option<bool>| earlier.is_none_or(|earlier| earlier == there);
        match (&word[..], ExpiryOption::of(&word)) {
            (b"nx" | b"xx", _) if writes && agrees(self.key_must_exist) => {
                self.key_must_exist = Some(there);
            }
            (b"fnx" | b"fxx", _) if writes && agrees(self.fields_must_exist) => {
                self.fields_must_exist = Some(there);
            }
            (b"keepttl", _) if writes && ExpiryOption::Keep.may_follow(expiry) => {
                self.expiry = Some(ExpiryOption::Keep);
            }
            (b"persist", _) if !writes && expiry.is_none() => self.persist = true,
            (_, Some(kind))
                if !self.persist && kind(n + 1).may_follow(expiry) && !is_fields(c, n + 1) =>
            {
                self.expiry = Some(kind(n + 1));
                return Ok(2);
            }
            _ => return Err(CommandError::Syntax),
        }
        Ok(1)
    }

    fn expiry(&self, c: &Context<'_>) -> Result<Option<Expiry>, CommandError> {
        Ok(match self.expiry {
            None if self.persist => Some(Expiry::Never),
            None => None,
            Some(ExpiryOption::Keep) => Some(Expiry::Keep),
            Some(option) => Some(Expiry::At(parse_expiry(c, option, c.spec.name, 0)?)),
        })
    }
}

pub(crate) fn hsetex(c: &mut Context<'_>) -> Done {
    let mut options = FieldOptions::default();
    let word = fields_word(c, 2, 4, |c, n| options.take(c, n, true))?;
    let fields = fields(c, word, 2, WRONG_COUNT)?;
    c.read::<Hash>(c.key(1))?;
    let expiry = options.expiry(c)?.unwrap_or(Expiry::Never);
    let (args, now, key) = (c.args, c.now.unix_ms(), c.key(1));
    let there = c.shard.store.entry(c.session.db, key, c.now).is_some();
    let mut expired = 0;
    let done = c.change(key, |hash: &mut Change<'_, Hash>| {
        let has = |n: usize| hash.view().get(args.at(n)).is_some();
        let mut names = fields.clone().step_by(2);
        let holds = options.key_must_exist.is_none_or(|wanted| wanted == there)
            && options.fields_must_exist.is_none_or(|wanted| names.all(|n| has(n) == wanted));
        if holds {
            for n in fields.step_by(2) {
                match expiry {
                    Expiry::At(at) if at <= now => {
                        hash.remove(args.at(n));
                        expired += 1;
                    }
                    expiry => {
                        hash.set(args.at(n), args.at(n + 1), expiry);
                    }
                }
            }
        }
        holds
    })?;
    c.shard.fields_expired(expired);
    c.reply.integer(done.into());
    Ok(())
}

pub(crate) fn hgetex(c: &mut Context<'_>) -> Done {
    let mut options = FieldOptions::default();
    let word = fields_word(c, 2, 3, |c, n| options.take(c, n, false))?;
    let fields = fields(c, word, 1, WRONG_COUNT)?;
    c.read_again::<Hash>(c.key(1))?;
    let expiry = options.expiry(c)?;
    let (args, now) = (c.args, c.now.unix_ms());

    // A time in the past removes a field, so it is null if it is named again.
    let removes = matches!(expiry, Some(Expiry::At(at)) if at <= now);
    let mut named = HashSet::with_capacity(if removes { fields.len() } else { 0 });
    reply_fields(c, fields.clone(), |field| !removes || named.insert(field))?;

    let Some(expiry) = expiry else { return Ok(()) };
    let mut expired = 0;
    c.change(c.key(1), |hash: &mut Change<'_, Hash>| {
        for field in fields.map(|n| args.at(n)) {
            match (hash.view().expiry(field), expiry) {
                (None, _) | (Some(None), Expiry::Never) => {}
                (_, Expiry::At(at)) => {
                    expire_or_remove(hash, field, at, now, &mut expired);
                }
                _ => hash.set_expiry(field, None),
            }
        }
    })?;
    c.shard.fields_expired(expired);
    Ok(())
}

pub(crate) fn hgetdel(c: &mut Context<'_>) -> Done {
    if !is_fields(c, 2) {
        return Err(CommandError::Syntax);
    }
    let (fields, args) = (fields(c, 2, 1, WRONG_COUNT)?, c.args);
    // A field that is named twice is null the second time.
    let mut named = HashSet::with_capacity(fields.len());
    reply_fields(c, fields.clone(), |field| named.insert(field))?;
    c.change(c.key(1), |hash: &mut Change<'_, Hash>| {
        for n in fields {
            hash.remove(args.at(n));
        }
    })
}

/// Encodes the values of the requested hash fields, with null for missing ones.
fn reply_fields<'a>(
    c: &mut Context<'a>,
    fields: Range<usize>,
    mut there: impl FnMut(&'a [u8]) -> bool,
) -> Done {
    let args = c.args;
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    reply.array(fields.len());
    reply.guarded(|reply| {
        for n in fields {
            match hash.and_then(|hash| hash.get(args.at(n))).filter(|_| there(args.at(n))) {
                Some(value) => reply.bulk(value),
                None => reply.null(),
            }
        }
    })
}

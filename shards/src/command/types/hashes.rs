//! Hash commands. Field TTLs are in `field_expiry`.

#![forbid(unsafe_code)]

use store::number::{self, X87Float};
use store::{Change, Expiry, Hash, View};

use super::collections::{Pick, begin_scan, reply_scan};
use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

/// Sets the field-value pairs of HSET or HMSET, and returns how many fields are new.
fn set_pairs(c: &mut Context<'_>) -> Result<usize, CommandError> {
    let args = c.args;
    if !args.len().is_multiple_of(2) {
        return Err(c.wrong_number());
    }
    c.change(c.key(1), |hash: &mut Change<'_, Hash>| {
        let pairs = (2..args.len()).step_by(2);
        pairs.filter(|n| hash.set(args.at(*n), args.at(n + 1), Expiry::Never)).count()
    })
}

pub(crate) fn hset(c: &mut Context<'_>) -> Done {
    let added = set_pairs(c)?;
    c.reply.count(added);
    Ok(())
}

pub(crate) fn hmset(c: &mut Context<'_>) -> Done {
    set_pairs(c)?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn hsetnx(c: &mut Context<'_>) -> Done {
    let (field, value) = (c.args.at(2), c.args.at(3));
    let set = c.change(c.key(1), |hash: &mut Change<'_, Hash>| {
        let free = hash.view().get(field).is_none();
        free && hash.set(field, value, Expiry::Never)
    })?;
    c.reply.integer(set.into());
    Ok(())
}

pub(crate) fn hget(c: &mut Context<'_>) -> Done {
    let field = c.args.at(2);
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    match hash.and_then(|hash| hash.get(field)) {
        Some(value) => {
            ask(value.len())?;
            reply.bulk(value);
        }
        None => reply.null(),
    }
    Ok(())
}

pub(crate) fn hmget(c: &mut Context<'_>) -> Done {
    let args = c.args;
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    reply.array(args.len() - 2);
    reply.guarded(|reply| {
        for field in args.from(2) {
            match hash.and_then(|hash| hash.get(field)) {
                Some(value) => reply.bulk(value),
                None => reply.null(),
            }
        }
    })
}

pub(crate) fn hdel(c: &mut Context<'_>) -> Done {
    let args = c.args;
    let removed = c.change(c.key(1), |hash: &mut Change<'_, Hash>| {
        args.from(2).filter(|field| hash.remove(field)).count()
    })?;
    c.reply.count(removed);
    Ok(())
}

pub(crate) fn hlen(c: &mut Context<'_>) -> Done {
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    reply.count(hash.map_or(0, View::<Hash>::len));
    Ok(())
}

pub(crate) fn hstrlen(c: &mut Context<'_>) -> Done {
    let field = c.args.at(2);
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    reply.count(hash.and_then(|hash| hash.get(field)).map_or(0, <[u8]>::len));
    Ok(())
}

pub(crate) fn hexists(c: &mut Context<'_>) -> Done {
    let field = c.args.at(2);
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    reply.integer(hash.is_some_and(|hash| hash.get(field).is_some()).into());
    Ok(())
}

pub(crate) fn hgetall(c: &mut Context<'_>) -> Done {
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    reply.map(hash.map_or(0, View::<Hash>::len));
    if let Some(hash) = hash {
        hash.walk(|field, value| {
            reply.bulk(field);
            reply.bulk(value);
        });
    }
    Ok(())
}

/// Implements HKEYS and HVALS. `half` selects the field or the value of each pair.
fn halves(c: &mut Context<'_>, half: for<'a> fn(&'a [u8], &'a [u8]) -> &'a [u8]) -> Done {
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    reply.array(hash.map_or(0, View::<Hash>::len));
    if let Some(hash) = hash {
        hash.walk(|field, value| reply.bulk(half(field, value)));
    }
    Ok(())
}

pub(crate) fn hkeys(c: &mut Context<'_>) -> Done {
    halves(c, |field, _| field)
}

pub(crate) fn hvals(c: &mut Context<'_>) -> Done {
    halves(c, |_, value| value)
}

pub(crate) fn hincrby(c: &mut Context<'_>) -> Done {
    let (amount, field) = (c.integer(3)?, c.args.at(2));
    let new = c.change(c.key(1), |hash: &mut Change<'_, Hash>| {
        let old = hash.view().get(field).map_or(Some(0), number::integer);
        let old = old.ok_or(CommandError::Text("ERR hash value is not an integer"))?;
        let new = old.checked_add(amount).ok_or(CommandError::Overflow)?;
        hash.set(field, number::decimal(new, &mut [0; 20]), Expiry::Keep);
        Ok::<i64, CommandError>(new)
    })??;
    c.reply.integer(new);
    Ok(())
}

pub(crate) fn hincrbyfloat(c: &mut Context<'_>) -> Done {
    let (amount, field) = (c.args.at(3), c.args.at(2));
    if number::is_infinity(amount) {
        return Err(CommandError::Text("ERR value is NaN or Infinity"));
    }
    let amount = X87Float::parse(amount).ok_or(CommandError::NotFloat)?;
    let text = c.change(c.key(1), |hash: &mut Change<'_, Hash>| {
        let old = super::counters::parse_operand(hash.view().get(field).unwrap_or(b"0"));
        let old = old.map_err(|_| CommandError::Text("ERR hash value is not a float"))?;
        let new = old.and_then(|old| old.plus(amount));
        let new = new.ok_or(CommandError::Text("ERR increment would produce NaN or Infinity"))?;
        let text = new.to_string();
        hash.set(field, text.as_bytes(), Expiry::Keep);
        Ok::<String, CommandError>(text)
    })??;
    c.reply.bulk(text.as_bytes());
    Ok(())
}

pub(crate) fn hscan(c: &mut Context<'_>) -> Done {
    let Some(options) = begin_scan::<Hash>(c)? else { return Ok(()) };
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    let (mut found, mut next) = (Vec::new(), 0);
    if let Some(hash) = hash {
        next = hash.scan(options.cursor, options.count, |field, value| {
            if options.wants(field) {
                found.push(field);
                found.extend((!options.names_only).then_some(value));
            }
        });
    }
    reply_scan(reply, options.cursor_for(next), &found);
    Ok(())
}

pub(crate) fn hrandfield(c: &mut Context<'_>) -> Done {
    let values = c.args.len() > 3;
    let count = if c.args.len() > 2 { Some(c.signed_count(2)?) } else { None };
    if values && (c.args.len() > 4 || !c.args.at(3).eq_ignore_ascii_case(b"withvalues")) {
        return Err(CommandError::Syntax);
    }
    let rng = c.rng();
    let (hash, reply) = c.read::<Hash>(c.key(1))?;
    let Some(hash) = hash else {
        match count {
            Some(_) => reply.array(0),
            None => reply.null(),
        }
        return Ok(());
    };
    let pick = count.map_or(Ok(Pick::Repeated(1)), |count| Pick::of(count, values))?;
    let ranks = pick.ranks(hash.ranks(), rng)?;
    let picked: Vec<_> = ranks.into_iter().filter_map(|rank| hash.nth(rank)).collect();
    if count.is_none() {
        match picked.first() {
            Some((field, _)) => reply.bulk(field),
            None => reply.null(),
        }
        return Ok(());
    }
    reply.pairs(picked.len(), values);
    for (field, value) in picked {
        reply.pair(values);
        reply.bulk(field);
        if values {
            reply.bulk(value);
        }
    }
    Ok(())
}

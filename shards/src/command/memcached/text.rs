//! The classic (non-meta) commands of the memcached text protocol.

use store::stats::MemcachedStat;
use store::{Item, Key};

use super::items::{Arithmetic, Failure, Mode, NewCas, Storage, UNMATCHED_CAS};
use super::{BAD_FORMAT, MAX_KEY_BYTES, has_noreply, parse, tokens};
use crate::command::{CommandError, Context};
use crate::reply::Reply;

type Done = Result<(), CommandError>;

/// The request line of a storage command.
pub(super) struct StorageLine<'a> {
    mode: Mode,
    pub(super) key: &'a [u8],
    flags: u32,
    exptime: i32,
    pub(super) len: usize,
    compare: Option<u64>,
}

impl<'a> StorageLine<'a> {
    /// Parses `COMMAND KEY FLAGS EXPTIME BYTES [CAS] [noreply]`. An error holds the response to
    /// send.
    pub(super) fn parse(line: &'a [u8]) -> Result<Self, &'static str> {
        let mut words = tokens(line);
        let mut next = || words.next().ok_or("ERROR");
        let (name, key, flags, exptime, len) = (next()?, next()?, next()?, next()?, next()?);
        let compare = (name == b"cas").then(&mut next).transpose()?;
        if words.nth(1).is_some() {
            return Err("ERROR");
        }
        let mode = match name {
            b"add" => Mode::Add,
            b"replace" => Mode::Replace,
            b"append" => Mode::Append,
            b"prepend" => Mode::Prepend,
            _ => Mode::Set,
        };
        Ok(Self {
            mode,
            key: Some(key).filter(|key| key.len() <= MAX_KEY_BYTES).ok_or(BAD_FORMAT)?,
            flags: parse(flags).ok_or(BAD_FORMAT)?,
            exptime: parse(exptime).ok_or(BAD_FORMAT)?,
            len: parse::<i32>(len).and_then(|len| len.try_into().ok()).ok_or(BAD_FORMAT)?,
            compare: compare.map(|cas| parse(cas).ok_or(BAD_FORMAT)).transpose()?,
        })
    }
}

impl Failure {
    /// Appends the response that a classic (non-meta) memcached text command gives for this
    /// failure.
    pub(super) fn encode(&self, reply: &mut Reply) {
        reply.line(match self {
            Self::NotFound => "NOT_FOUND",
            Self::Exists => "EXISTS",
            Self::NotStored => "NOT_STORED",
            Self::NotNumeric => "CLIENT_ERROR cannot increment or decrement non-numeric value",
            Self::TooLarge => "SERVER_ERROR object too large for cache",
            Self::OutOfMemory => "SERVER_ERROR out of memory storing object",
            Self::Unavailable(text) => return reply.error(text.as_bytes()),
        });
    }
}

/// Appends the response to a request that may end with `noreply`.
pub(super) fn respond(c: &mut Context<'_>, outcome: Result<&str, Failure>) -> Done {
    match outcome {
        _ if has_noreply(c.args.at(0)) => {}
        Ok(text) => c.reply.line(text),
        Err(failure) => failure.encode(c.reply),
    }
    Ok(())
}

#[inline]
fn encode_item(c: &mut Context<'_>, key: Key<'_>, has_cas: bool) -> bool {
    let Some(Item { value, meta, .. }) = c.shard.store.item(c.session.db, key, c.now, true) else {
        return false;
    };
    c.reply.raw(b"VALUE ");
    c.reply.raw(key.bytes);
    let cas = if meta.cas == 0 { UNMATCHED_CAS } else { meta.cas };
    for number in &[meta.flags.into(), value.bytes().len() as u64, cas][..2 + usize::from(has_cas)]
    {
        c.reply.bytes.push(b' ');
        c.reply.decimal(*number);
    }
    c.reply.raw(b"\r\n");
    c.reply.raw_value(value);
    c.reply.raw(b"\r\n");
    true
}

impl Context<'_> {
    #[inline]
    pub(super) fn count_get(&mut self, key: Key<'_>, is_hit: bool) {
        self.count(if is_hit { MemcachedStat::GetHits } else { MemcachedStat::GetMisses });
        self.count_lookup(key, is_hit);
    }
}

/// Ends a memcached retrieval response if this was the request's last key. A failure for an earlier
/// key counts as a miss.
#[inline]
fn end_retrieval(c: &mut Context<'_>, outcome: Result<(), Failure>) -> Done {
    match outcome {
        _ if c.args.len() == 2 => {}
        Ok(()) | Err(Failure::NotFound) => c.reply.raw(b"END\r\n"),
        Err(failure) => failure.encode(c.reply),
    }
    Ok(())
}

#[inline]
fn retrieve(c: &mut Context<'_>, has_cas: bool) -> Result<(), Failure> {
    let key = c.key(1);
    c.check_readable()?;
    if has_cas && !c.shard.follows_writer() {
        c.ensure_cas(key)?;
    }
    let is_hit = encode_item(c, key, has_cas);
    c.count_get(key, is_hit);
    Ok(())
}

pub(crate) fn get(c: &mut Context<'_>) -> Done {
    let outcome = retrieve(c, false);
    end_retrieval(c, outcome)
}

pub(crate) fn gets(c: &mut Context<'_>) -> Done {
    let outcome = retrieve(c, true);
    end_retrieval(c, outcome)
}

pub(crate) fn gat(c: &mut Context<'_>) -> Done {
    let (key, head) = (c.key(1), c.args.at(0));
    let expiry = c.item_expiry(tokens(head).nth(1).and_then(parse).unwrap_or(0));
    let has_cas = head.starts_with(b"gats");
    let mut outcome = c.shard.check_writable().map_err(Failure::from);
    if has_cas {
        outcome = outcome.and_then(|()| c.ensure_cas(key));
    }
    let outcome = outcome.and_then(|()| {
        encode_item(c, key, has_cas); // first, because the new time may be in the past
        c.touch_item(key, expiry)
    });
    end_retrieval(c, outcome)
}

/// Executes `set`, `add`, `replace`, `append`, `prepend` and `cas`.
pub(crate) fn store(c: &mut Context<'_>) -> Done {
    let StorageLine { mode, flags, exptime, len, compare, .. } =
        StorageLine::parse(c.args.at(0)).map_err(CommandError::Text)?;
    let expiry = c.item_expiry(exptime.into());
    let storage = Storage { mode, flags, expiry, compare, cas: NewCas::Lazy, len };
    let outcome = c.store_item(c.key(1), c.args.at(2), storage);
    respond(c, outcome.map(|_| "STORED"))
}

/// Executes `delete`, `touch`, `incr` and `decr`.
pub(crate) fn change(c: &mut Context<'_>) -> Done {
    let (key, mut words) = (c.key(1), tokens(c.args.at(0)));
    let number;
    let outcome = match (words.next().unwrap_or_default(), words.nth(1), words.next(), words.next())
    {
        (b"delete", None | Some(b"0" | b"noreply"), None, _)
        | (b"delete", Some(b"0"), Some(b"noreply"), None) => {
            c.delete_item(key, None).map(|()| "DELETED")
        }
        (b"delete", .., None) => {
            Ok("CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]")
        }
        (b"touch", Some(exptime), _, None) => match parse::<i32>(exptime) {
            Some(exptime) => c.touch_item(key, c.item_expiry(exptime.into())).map(|()| "TOUCHED"),
            None => Ok("CLIENT_ERROR invalid exptime argument"),
        },
        (name, Some(delta), _, None) => {
            let change = |delta| Arithmetic {
                is_increment: name == b"incr",
                delta,
                initial: None,
                compare: None,
                cas: NewCas::Lazy,
            };
            match parse(delta).map(|delta| c.change_number(key, change(delta))) {
                Some(Ok((new, _))) => {
                    number = new.to_string();
                    Ok(&*number)
                }
                Some(Err(failure)) => Err(failure),
                None => Ok("CLIENT_ERROR invalid numeric delta argument"),
            }
        }
        _ => {
            c.reply.line("ERROR");
            return Ok(());
        }
    };
    respond(c, outcome)
}

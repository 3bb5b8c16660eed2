//! The commands of the binary protocol, which Dalli and clients with SASL use.
//!
//! ```text
//! magic | opcode | u16 key length | u8 extras length | 0 | u16 status | u32 body length | u32 opaque
//!       | u64 CAS token | extras | key | value                                   numbers are big-endian
//! ```

use store::Key;

use super::items::{Arithmetic, Failure, Mode, NewCas, Storage};
use crate::command::{CommandError, Context};
use crate::reply::Reply;

pub(super) const HEADER_BYTES: usize = 24;

/// The opcode of a memcached binary protocol request, ignoring whether it is the quiet variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Get { returns_key: bool, touches: bool },
    Touch,
    Store(Mode),
    Delete,
    Arithmetic { is_increment: bool },
    Quit,
    Flush,
    Noop,
    Version,
    Stats,
    Mechanisms,
    Auth,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Ok = 0,
    NotFound = 1,
    Exists = 2,
    TooLarge = 3,
    Invalid = 4,
    NotStored = 5,
    NotNumeric = 6,
    Auth = 0x20,
    Unknown = 0x81,
    OutOfMemory = 0x82,
    Unavailable = 0x86,
}

impl Status {
    fn message(self) -> &'static str {
        match self {
            Self::Ok | Self::Unavailable => "",
            Self::NotFound => "Not found",
            Self::Exists => "Data exists for key.",
            Self::TooLarge => "Too large.",
            Self::Invalid => "Invalid arguments",
            Self::NotStored => "Not stored.",
            Self::NotNumeric => "Non-numeric server-side value for incr or decr",
            Self::Auth => "Auth failure.",
            Self::Unknown => "Unknown command",
            Self::OutOfMemory => "Out of memory",
        }
    }
}

/// The header of a request, and possibly its extras.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a>(pub(super) &'a [u8]);

impl Request<'_> {
    pub(super) fn op(self) -> Op {
        let get = |returns_key, touches| Op::Get { returns_key, touches };
        match self.0[1] {
            0x00 | 0x09 => get(false, false),
            0x0c | 0x0d => get(true, false),
            0x1d | 0x1e => get(false, true),
            0x23 | 0x24 => get(true, true),
            0x01 | 0x11 => Op::Store(Mode::Set),
            0x02 | 0x12 => Op::Store(Mode::Add),
            0x03 | 0x13 => Op::Store(Mode::Replace),
            0x0e | 0x19 => Op::Store(Mode::Append),
            0x0f | 0x1a => Op::Store(Mode::Prepend),
            0x04 | 0x14 => Op::Delete,
            0x05 | 0x15 => Op::Arithmetic { is_increment: true },
            0x06 | 0x16 => Op::Arithmetic { is_increment: false },
            0x07 | 0x17 => Op::Quit,
            0x08 | 0x18 => Op::Flush,
            0x0a => Op::Noop,
            0x0b => Op::Version,
            0x10 => Op::Stats,
            0x1c => Op::Touch,
            0x20 => Op::Mechanisms,
            0x21 | 0x22 => Op::Auth,
            _ => Op::Unknown,
        }
    }

    fn is_quiet(self) -> bool {
        matches!(self.0[1], 0x09 | 0x0d | 0x11..=0x1a | 0x1e | 0x24)
    }

    fn number(self, at: usize, len: usize) -> u64 {
        self.0[at..at + len].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// The lengths of the extras, of the key and of the whole body.
    pub(super) fn lengths(self) -> (usize, usize, usize) {
        (self.0[4].into(), self.number(2, 2) as usize, self.number(8, 4) as usize)
    }

    fn compare(self) -> Option<u64> {
        Some(self.number(16, 8)).filter(|cas| *cas != 0)
    }

    /// Appends the header, extras and key of a memcached binary response. The caller appends the
    /// value.
    pub(super) fn begin_response(
        self,
        reply: &mut Reply,
        status: Status,
        cas: u64,
        [extras, key]: [&[u8]; 2],
        value_len: usize,
    ) {
        reply.raw(&[0x81, self.0[1], 0, key.len() as u8, extras.len() as u8, 0, 0, status as u8]);
        reply.raw(&((extras.len() + key.len() + value_len) as u32).to_be_bytes());
        reply.raw(&self.0[12..16]);
        [&cas.to_be_bytes(), extras, key].into_iter().for_each(|part| reply.raw(part));
    }

    /// Appends a response with only a value, which by default describes the status. A successful
    /// quiet request gets no response.
    pub(super) fn respond(self, reply: &mut Reply, status: Status, cas: u64, value: &[u8]) {
        if status != Status::Ok || !self.is_quiet() {
            let value = if value.is_empty() { status.message().as_bytes() } else { value };
            self.begin_response(reply, status, cas, [b"", b""], value.len());
            reply.raw(value);
        }
    }

    pub(super) fn fail(self, reply: &mut Reply, failure: Failure) {
        let status = match (failure, self.op()) {
            (Failure::Exists, _) | (Failure::NotStored, Op::Store(Mode::Add)) => Status::Exists,
            (Failure::NotFound, _) | (Failure::NotStored, Op::Store(Mode::Replace)) => {
                Status::NotFound
            }
            (Failure::NotStored, _) => Status::NotStored,
            (Failure::NotNumeric, _) => Status::NotNumeric,
            (Failure::TooLarge, _) => Status::TooLarge,
            (Failure::OutOfMemory, _) => Status::OutOfMemory,
            (Failure::Unavailable(text), _) => {
                return self.respond(reply, Status::Unavailable, 0, text.as_bytes());
            }
        };
        self.respond(reply, status, 0, b"");
    }
}

pub(crate) fn execute(c: &mut Context<'_>) -> Result<(), CommandError> {
    let (request, key) = (Request(c.args.at(0)), c.key(1));
    let outcome = match request.op() {
        Op::Get { returns_key, touches } => get(c, request, key, returns_key, touches),
        Op::Store(mode) => store(c, request, key, mode),
        Op::Arithmetic { is_increment } => arithmetic(c, request, key, is_increment),
        Op::Touch => get(c, request, key, false, true),
        _ => c
            .delete_item(key, request.compare())
            .map(|()| request.respond(c.reply, Status::Ok, 0, b"")),
    };
    outcome.unwrap_or_else(|failure| request.fail(c.reply, failure));
    Ok(())
}

/// Executes the variants of GET and GAT, and TOUCH, which returns no value.
fn get(
    c: &mut Context<'_>,
    request: Request<'_>,
    key: Key<'_>,
    returns_key: bool,
    touches: bool,
) -> Result<(), Failure> {
    if touches {
        c.shard.check_writable()?
    } else {
        c.check_readable()?
    }
    // A node that takes no writes still serves reads, with a token that matches nothing.
    let fallback = if c.ensure_cas(key).is_ok() { 0 } else { u64::MAX };
    let name = if returns_key { key.bytes } else { b"" };
    let item = c.shard.store.item(c.session.db, key, c.now, true);
    let is_hit = item.is_some();
    match item {
        Some(item) => {
            let value = (request.op() != Op::Touch).then_some(item.value);
            let (flags, len) =
                (item.meta.flags.to_be_bytes(), value.map_or(0, |it| it.bytes().len()));
            request.begin_response(
                c.reply,
                Status::Ok,
                item.meta.cas | fallback,
                [&flags, name],
                len,
            );
            // Copied, because a reference at the very end of a reply would count towards the next one.
            c.reply.raw(value.map_or(b"", |value| value.bytes()));
        }
        None if request.is_quiet() => {}
        None if returns_key => request.begin_response(c.reply, Status::NotFound, 0, [b"", name], 0),
        None => request.respond(c.reply, Status::NotFound, 0, b""),
    }
    if touches {
        // The response is complete, so a failure is dropped.
        let _ = c.touch_item(key, c.item_expiry(request.number(HEADER_BYTES, 4) as i64));
    } else {
        c.count_get(key, is_hit);
    }
    Ok(())
}

fn store(
    c: &mut Context<'_>,
    request: Request<'_>,
    key: Key<'_>,
    mode: Mode,
) -> Result<(), Failure> {
    let extra = |at| if mode.joins() { 0 } else { request.number(HEADER_BYTES + at, 4) };
    let (extras, key_len, body) = request.lengths();
    let storage = Storage {
        mode: if request.compare().is_some() && !mode.joins() { Mode::Set } else { mode },
        flags: extra(0) as u32,
        expiry: c.item_expiry(extra(4) as i64),
        compare: request.compare(),
        cas: if request.is_quiet() { NewCas::Lazy } else { NewCas::Fresh },
        len: body - extras - key_len,
    };
    let cas = c.store_item(key, c.args.at(2), storage)?;
    request.respond(c.reply, Status::Ok, cas, b"");
    Ok(())
}

fn arithmetic(
    c: &mut Context<'_>,
    request: Request<'_>,
    key: Key<'_>,
    is_increment: bool,
) -> Result<(), Failure> {
    let exptime =
        Some(request.number(HEADER_BYTES + 16, 4)).filter(|it| *it != u64::from(u32::MAX));
    let change = Arithmetic {
        is_increment,
        delta: request.number(HEADER_BYTES, 8),
        initial: exptime.map(|it| (request.number(HEADER_BYTES + 8, 8), c.item_expiry(it as i64))),
        compare: request.compare(),
        cas: NewCas::Fresh,
    };
    let (number, cas) = c.change_number(key, change)?;
    request.respond(c.reply, Status::Ok, cas, &number.to_be_bytes());
    Ok(())
}

//! Parses the flags of meta commands, and encodes the flags that a response returns.

use store::Item;

use super::{parse, tokens};
use crate::reply::Reply;
use crate::time::{Now, UnixMs};

const MAX_OPAQUE_BYTES: usize = 32;
const BAD_TOKEN: &str = "CLIENT_ERROR bad token in command line format";

/// The validated flags of one request.
#[derive(Clone, Copy)]
pub(super) struct MetaFlags<'a> {
    line: &'a [u8],
    /// Number of words in the request line before the flags.
    skipped: usize,
    /// A bitmask of the meta command's flags, with one bit for each ASCII letter that the request
    /// contains.
    present: u128,
}

/// The attributes of a memcached item that a meta command's response can return as flags.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ItemInfo {
    pub(super) cas: u64,
    pub(super) flags: u32,
    pub(super) len: usize,
    pub(super) expires: Option<UnixMs>,
    pub(super) was_fetched: bool,
    pub(super) idle_seconds: u64,
}

impl From<Item<'_>> for ItemInfo {
    fn from(Item { value, meta, expires, was_fetched, idle_seconds }: Item<'_>) -> Self {
        Self {
            cas: meta.cas,
            flags: meta.flags,
            len: value.bytes().len(),
            expires,
            was_fetched,
            idle_seconds,
        }
    }
}

impl ItemInfo {
    /// The item's remaining time to live in seconds; `None` if it never expires.
    pub(super) fn ttl(&self, now: Now) -> Option<u64> {
        self.expires.map(|at| at.0.saturating_sub(now.unix_ms().0).div_ceil(1_000))
    }
}

impl<'a> MetaFlags<'a> {
    /// Parses the flags that follow the first `skipped` words. An error holds the response to send.
    pub(super) fn parse(line: &'a [u8], skipped: usize) -> Result<Self, &'static str> {
        let mut present = 0;
        for flag in tokens(line).skip(skipped) {
            let (letter, token) = (flag[0], &flag[1..]);
            let is_valid = match letter {
                b'N' | b'R' | b'T' => parse::<i32>(token).is_some(),
                b'C' | b'D' | b'E' | b'J' => parse::<u64>(token).is_some(),
                b'F' => parse::<u32>(token).is_some(),
                b'M' if token.len() != 1 => {
                    return Err("CLIENT_ERROR incorrect length for M token");
                }
                b'O' if flag.len() > MAX_OPAQUE_BYTES => {
                    return Err("CLIENT_ERROR opaque token too long");
                }
                _ if b"bcfhklqstuvxILMOP".contains(&letter) => true,
                _ => return Err("CLIENT_ERROR invalid flag"),
            };
            if present >> letter & 1 == 1 {
                return Err("CLIENT_ERROR duplicate flag");
            }
            present |= is_valid.then_some(1_u128 << letter).ok_or(BAD_TOKEN)?;
        }
        Ok(Self { line, skipped, present })
    }

    pub(super) fn has(self, letter: u8) -> bool {
        self.present >> letter & 1 == 1
    }

    fn token(self, letter: u8) -> Option<&'a [u8]> {
        let mut flags = self.has(letter).then(|| tokens(self.line).skip(self.skipped))?;
        flags.find(|flag| flag[0] == letter).map(|flag| &flag[1..])
    }

    pub(super) fn number<T: std::str::FromStr>(self, letter: u8) -> Option<T> {
        self.token(letter).and_then(parse)
    }

    /// The mode letter that follows the `M` flag of a memcached meta command, if given.
    pub(super) fn mode(self) -> Option<u8> {
        self.token(b'M').map(|mode| mode[0])
    }

    /// Appends the return flags of a memcached meta response, in request order. `O` (opaque) and
    /// `k` (key) are always returned if requested, and the others only if they are in `returned`.
    pub(super) fn encode(self, returned: &[u8], item: &ItemInfo, now: Now, reply: &mut Reply) {
        let is_returned = |flag: &&[u8]| b"Ok".contains(&flag[0]) || returned.contains(&flag[0]);
        for flag in tokens(self.line).skip(self.skipped).filter(is_returned) {
            reply.raw(&[b' ', flag[0]]);
            match flag[0] {
                b'c' => reply.decimal(item.cas),
                b'f' => reply.decimal(item.flags.into()),
                b'h' => reply.decimal(item.was_fetched.into()),
                b'l' => reply.decimal(item.idle_seconds),
                b's' => reply.decimal(item.len as u64),
                b't' => match item.ttl(now) {
                    Some(seconds) => reply.decimal(seconds),
                    None => reply.raw(b"-1"),
                },
                b'k' => {
                    reply.raw(tokens(self.line).nth(1).unwrap_or_default());
                    reply.raw(if self.has(b'b') { b" b" } else { b"" });
                }
                _ => reply.raw(&flag[1..]),
            }
        }
    }
}

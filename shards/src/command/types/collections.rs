//! Helpers shared by the hash, list, set and sorted set commands: lookup, mutation, scanning and
//! random picks.

#![forbid(unsafe_code)]

use std::ops::Range;

use base::room;
use store::glob;
use store::number;
use store::pace;
use store::{Change, Collection, Key, View};

use crate::command::cursors::MemberCursors;
use crate::command::working_memory::{ELEMENT_BYTES, ask};
use crate::command::{CommandError, CommandSpec, Context, Flags, Group, events};
use crate::reply::Reply;
use crate::rng::Rng;

/// Maximum number of members that HRANDFIELD, SRANDMEMBER and ZRANDMEMBER return for a negative
/// count, which allows repeats. Equals the limit on a request's arguments.
const MAX_REPEATED: u64 = 1 << 20;
/// The least memory of a member of a large collection.
const MIN_MEMBER_BYTES: usize = 8;

/// Whether a command's lookups count as keyspace hits and misses. As in Redis, those of a command that
/// only changes collections, such as BRPOP or LMOVE, do not.
#[inline]
fn counts_lookups(spec: &CommandSpec) -> bool {
    !spec.flags.has(Flags::WRITE)
        || !matches!(spec.group, Group::List | Group::Set | Group::SortedSet | Group::Hash)
        || events::notifies_missing(spec)
}

impl Context<'_> {
    /// The key's collection, if it exists, together with the reply buffer.
    pub(crate) fn read<T: Collection>(
        &mut self,
        key: Key<'_>,
    ) -> Result<(Option<View<'_, T>>, &mut Reply), CommandError> {
        self.notify_if_missing(key);
        self.read_again(key)
    }

    /// The key's collection, if it exists, together with the reply buffer. Unlike [`Self::read`],
    /// does not publish `keymiss`.
    pub(crate) fn read_again<T: Collection>(
        &mut self,
        key: Key<'_>,
    ) -> Result<(Option<View<'_, T>>, &mut Reply), CommandError> {
        let touch = self.touch();
        let shard = &mut *self.shard;
        let found = shard.store.read::<T>(self.session.db, key, self.now, touch)?;
        if counts_lookups(self.spec) {
            shard.stats.count_lookup(found.is_some());
        }
        Ok((found, self.reply))
    }

    /// Changes the key's collection, creating it if needed.
    pub(crate) fn change<T: Collection, R>(
        &mut self,
        key: Key<'_>,
        work: impl FnOnce(&mut Change<'_, T>) -> R,
    ) -> Result<R, CommandError> {
        self.change_and_reply(key, |value, _| work(value))
    }

    /// Changes the key's collection, creating it if needed. `work` also gets the reply buffer.
    pub(crate) fn change_and_reply<T: Collection, R>(
        &mut self,
        key: Key<'_>,
        work: impl FnOnce(&mut Change<'_, T>, &mut Reply) -> R,
    ) -> Result<R, CommandError> {
        let (shard, reply) = (&mut *self.shard, &mut *self.reply);
        let packing = &shard.settings.packing;
        let work = |value: &mut Change<'_, T>| work(value, reply);
        Ok(shard.store.change(self.session.db, key, packing, self.now, work)?)
    }

    /// Checks that each key at the argument indexes `keys` is missing or holds a `T`.
    pub(crate) fn expect<T: Collection>(&mut self, keys: Range<usize>) -> Result<(), CommandError> {
        for n in keys {
            self.read::<T>(self.key(n))?;
        }
        Ok(())
    }

    /// Borrows the collections of the keys at the argument indexes `keys`, after
    /// [`Context::expect`] has checked their types. A missing key yields `None`.
    pub(crate) fn views<T: Collection>(&self, keys: Range<usize>) -> Vec<Option<View<'_, T>>> {
        let (store, db, now) = (&self.shard.store, self.session.db, self.now);
        keys.map(|n| store.peek(db, self.key(n), now)).collect()
    }

    /// Builds a collection that is not stored under a key yet.
    pub(crate) fn build<T: Collection>(&self, fill: impl FnOnce(&mut Change<'_, T>)) -> T {
        self.shard.store.build(&self.shard.settings.packing, fill)
    }

    /// The indexes of the keys that follow the `numkeys` argument at `at`.
    pub(crate) fn counted_keys(
        &self,
        at: usize,
        too_few: CommandError,
        too_many: CommandError,
    ) -> Result<Range<usize>, CommandError> {
        let count = number::integer(self.args.at(at)).filter(|count| *count > 0).ok_or(too_few)?;
        let left = self.args.len() - at - 1;
        let count = usize::try_from(count).ok().filter(|count| *count <= left).ok_or(too_many)?;
        Ok(at + 1..at + 1 + count)
    }

    /// Parses the count of HRANDFIELD, SRANDMEMBER or ZRANDMEMBER, which may be negative.
    pub(crate) fn signed_count(&self, number: usize) -> Result<i64, CommandError> {
        match self.integer(number)? {
            i64::MIN => Err(CommandError::Text(
                "ERR value is out of range, value must between -9223372036854775807 and \
                 9223372036854775807",
            )),
            count => Ok(count),
        }
    }

    /// Parses an argument as a non-negative integer.
    pub(crate) fn positive(&self, number: usize) -> Result<usize, CommandError> {
        let count = number::integer(self.args.at(number));
        count.and_then(|n| usize::try_from(n).ok()).ok_or(CommandError::NotPositive)
    }

    /// A random number generator for this command.
    pub(crate) fn rng(&mut self) -> Rng {
        Rng::new(self.shard.store.random())
    }

    /// The arity error, for arguments that must come in pairs.
    pub(crate) fn wrong_number(&self) -> CommandError {
        let name = self.spec.name;
        CommandError::Other(format!("ERR wrong number of arguments for '{name}' command"))
    }
}

/// The parsed arguments of HSCAN, SSCAN or ZSCAN.
pub(crate) struct ScanOptions<'a> {
    /// The position at which the scan continues.
    pub(crate) cursor: u64,
    cursors: MemberCursors,
    pattern: Option<&'a [u8]>,
    pub(crate) count: usize,
    /// Whether NOVALUES or NOSCORES was given.
    pub(crate) names_only: bool,
}

impl ScanOptions<'_> {
    /// The client's cursor for the position at which this call has ended.
    pub(crate) fn cursor_for(&self, position: u64) -> u64 {
        self.cursors.encode(position)
    }

    /// Whether a member matches the MATCH pattern.
    pub(crate) fn wants(&self, member: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob::matches(pattern, member, false))
    }
}

/// The options that omit values or scores, each with the command that accepts it.
const NAMES_ONLY: [(&str, &str); 2] = [("NOVALUES", "HSCAN"), ("NOSCORES", "ZSCAN")];

/// Parses HSCAN, SSCAN or ZSCAN. For a missing key, replies with an empty scan and returns `None`
/// without checking the options.
pub(crate) fn begin_scan<'a, T: Collection>(
    c: &mut Context<'a>,
) -> Result<Option<ScanOptions<'a>>, CommandError> {
    let cursor = number::unsigned(c.args.at(2)).ok_or(CommandError::Text("ERR invalid cursor"))?;
    if c.read::<T>(c.key(1))?.0.is_none() {
        reply_scan(c.reply, 0, &[]);
        return Ok(None);
    }
    let cursors = MemberCursors::of(c.shard);
    let cursor = cursors.decode(cursor).unwrap_or(0);
    let mut options = ScanOptions { cursor, cursors, pattern: None, count: 10, names_only: false };
    let mut n = 3;
    while let Some(word) = c.args.get(n) {
        let names_only = |(name, _): &&(&str, _)| word.eq_ignore_ascii_case(name.as_bytes());
        if let Some((name, command)) = NAMES_ONLY.iter().find(names_only) {
            if !command.eq_ignore_ascii_case(c.spec.name) {
                let text = format!("ERR {name} option can only be used in {command}");
                return Err(CommandError::Other(text));
            }
            options.names_only = true;
            n += 1;
            continue;
        }
        let Some(value) = c.args.get(n + 1) else { return Err(CommandError::Syntax) };
        if word.eq_ignore_ascii_case(b"match") {
            options.pattern = Some(c.pattern(n + 1)?).filter(|pattern| *pattern != b"*");
        } else if word.eq_ignore_ascii_case(b"count") {
            let count = number::integer(value).ok_or(CommandError::NotInteger)?;
            options.count = usize::try_from(count).map_err(|_| CommandError::Syntax)?;
            if count < 1 {
                return Err(CommandError::Syntax);
            }
        } else {
            return Err(CommandError::Syntax);
        }
        n += 2;
    }

    // The members are collected first, and the key bounds their number.
    if options.count > room::STEP_BYTES / ELEMENT_BYTES {
        ask(options.count.min(c.bytes_of(c.key(1)) / MIN_MEMBER_BYTES) * ELEMENT_BYTES)?;
    }
    Ok(Some(options))
}

/// Encodes the reply of HSCAN, SSCAN or ZSCAN.
pub(crate) fn reply_scan(reply: &mut Reply, cursor: u64, found: &[&[u8]]) {
    reply.array(2);
    reply.text(cursor);
    reply.array(found.len());
    found.iter().for_each(|part| reply.bulk(part));
}

/// How many members to pick at random, and whether they may repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pick {
    /// Picks this many distinct members.
    Different(usize),
    /// Picks this many members, with repeats allowed.
    Repeated(usize),
}

impl Pick {
    /// Interprets the signed count of a random-member command. `with` is whether WITHVALUES or
    /// WITHSCORES was given.
    pub(crate) fn of(count: i64, with: bool) -> Result<Self, CommandError> {
        const RANGE: CommandError = CommandError::Text("ERR value is out of range");
        match usize::try_from(count) {
            Ok(_) if with && count > i64::MAX / 2 => Err(RANGE),
            Ok(count) => Ok(Self::Different(count)),
            Err(_) if count.unsigned_abs() > MAX_REPEATED => Err(RANGE),
            Err(_) => Ok(Self::Repeated(count.unsigned_abs() as usize)),
        }
    }

    /// Picks random zero-based positions in a collection of `len` members.
    pub(crate) fn ranks(self, len: usize, mut rng: Rng) -> Result<Vec<usize>, CommandError> {
        let count = match self {
            Self::Different(count) => count.min(len),
            Self::Repeated(_) if len == 0 => 0,
            Self::Repeated(count) => count,
        };
        ask(count * ELEMENT_BYTES)?;

        Ok(match self {
            Self::Different(_) if count == len => (0..len).collect(),
            Self::Different(_) => pace::each(rng.choose(len, count)).collect(),
            Self::Repeated(_) => pace::each(0..count).map(|_| rng.below(len)).collect(),
        })
    }
}

//! What the commands on hashes, lists, sets and sorted sets have in common.
//!
//! Owns how a collection is looked up, changed and walked by a cursor, and how members are
//! picked at random.

#![forbid(unsafe_code)]

use std::ops::Range;

use crate::glob;
use crate::number;
use crate::reply::Reply;
use crate::rng::Rng;
use crate::store::{Change, Collection, Key, View};

use crate::command::{CommandError, Context};

/// Most members returned for a negative count, by which the same may come several times: so
/// many as a request may have arguments.
const MOST_REPEATED: u64 = 1 << 20;

impl Context<'_> {
    /// The collection that a key has, if it has one, and where to reply.
    pub(crate) fn read<T: Collection>(
        &mut self,
        key: Key<'_>,
    ) -> Result<(Option<View<'_, T>>, &mut Reply), CommandError> {
        self.tell_if_missing(key);
        self.read_again(key)
    }

    /// The same for a key that the command has looked up before, or that nobody is told of.
    pub(crate) fn read_again<T: Collection>(
        &mut self,
        key: Key<'_>,
    ) -> Result<(Option<View<'_, T>>, &mut Reply), CommandError> {
        let touch = self.touch();
        let shard = &mut *self.shard;
        let found = shard.store.read::<T>(self.session.db, key, self.now, touch)?;
        shard.stats.count_lookup(found.is_some());
        Ok((found, self.reply))
    }

    /// Changes the collection that a key has, or makes one.
    pub(crate) fn change<T: Collection, R>(
        &mut self,
        key: Key<'_>,
        work: impl FnOnce(&mut Change<'_, T>) -> R,
    ) -> Result<R, CommandError> {
        self.change_and_reply(key, |value, _| work(value))
    }

    /// The same for what replies while it changes.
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

    /// Looks at keys that are to have collections of a kind, if any.
    pub(crate) fn expect<T: Collection>(&mut self, keys: Range<usize>) -> Result<(), CommandError> {
        for n in keys {
            self.read::<T>(self.key(n))?;
        }
        Ok(())
    }

    /// What [`Context::expect`] has looked at, all at a time.
    pub(crate) fn views<T: Collection>(&self, keys: Range<usize>) -> Vec<Option<View<'_, T>>> {
        let (store, db, now) = (&self.shard.store, self.session.db, self.now);
        keys.map(|n| store.peek(db, self.key(n), now)).collect()
    }

    /// Makes a collection that is no key's yet.
    pub(crate) fn build<T: Collection>(&self, fill: impl FnOnce(&mut Change<'_, T>)) -> T {
        self.shard.store.build(&self.shard.settings.packing, fill)
    }

    /// The keys that follow their number, which is argument `at`, and where they end.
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

    /// An argument as the count of HRANDFIELD and its kin, which may be negative.
    pub(crate) fn signed_count(&self, number: usize) -> Result<i64, CommandError> {
        match self.integer(number)? {
            i64::MIN => Err(CommandError::Text(
                "ERR value is out of range, value must between -9223372036854775807 and \
                 9223372036854775807",
            )),
            count => Ok(count),
        }
    }

    /// An argument as a number that must not be negative.
    pub(crate) fn positive(&self, number: usize) -> Result<usize, CommandError> {
        let count = number::integer(self.args.at(number));
        count.and_then(|n| usize::try_from(n).ok()).ok_or(CommandError::NotPositive)
    }

    /// Random numbers for this command.
    pub(crate) fn rng(&mut self) -> Rng {
        Rng::new(self.shard.store.random())
    }

    /// Complains of arguments that should be pairs and are not.
    pub(crate) fn wrong_number(&self) -> CommandError {
        let name = self.spec.name;
        CommandError::Other(format!("ERR wrong number of arguments for '{name}' command"))
    }
}

/// What HSCAN and its kin were asked for.
pub(crate) struct ScanOptions<'a> {
    pub(crate) cursor: u64,
    pattern: Option<&'a [u8]>,
    pub(crate) count: usize,
    /// NOVALUES or NOSCORES.
    pub(crate) names_only: bool,
}

impl ScanOptions<'_> {
    /// Whether a member is asked for.
    pub(crate) fn wants(&self, member: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob::matches(pattern, member, false))
    }
}

/// The words that leave out half of what a scan returns, and the command that knows each.
const NAMES_ONLY: [(&str, &str); 2] = [("NOVALUES", "HSCAN"), ("NOSCORES", "ZSCAN")];

/// What HSCAN and its kin are asked for; answers them where there is no such key, whatever else
/// they say.
pub(crate) fn begin_scan<'a, T: Collection>(
    c: &mut Context<'a>,
) -> Result<Option<ScanOptions<'a>>, CommandError> {
    let cursor = number::unsigned(c.args.at(2)).ok_or(CommandError::Text("ERR invalid cursor"))?;
    if c.read::<T>(c.key(1))?.0.is_none() {
        reply_scan(c.reply, 0, &[]);
        return Ok(None);
    }
    let mut options = ScanOptions { cursor, pattern: None, count: 10, names_only: false };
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
    Ok(Some(options))
}

/// Encodes the reply of HSCAN and its kin.
pub(crate) fn reply_scan(reply: &mut Reply, cursor: u64, found: &[&[u8]]) {
    reply.array(2);
    reply.text(cursor);
    reply.array(found.len());
    found.iter().for_each(|part| reply.bulk(part));
}

/// Members to be picked at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pick {
    /// So many different ones.
    Different(usize),
    /// So many, each from all.
    Repeated(usize),
}

impl Pick {
    /// The count of HRANDFIELD and its kin, each member `with` what belongs to it or not.
    pub(crate) fn of(count: i64, with: bool) -> Result<Self, CommandError> {
        const RANGE: CommandError = CommandError::Text("ERR value is out of range");
        match usize::try_from(count) {
            Ok(_) if with && count > i64::MAX / 2 => Err(RANGE),
            Ok(count) => Ok(Self::Different(count)),
            Err(_) if count.unsigned_abs() > MOST_REPEATED => Err(RANGE),
            Err(_) => Ok(Self::Repeated(count.unsigned_abs() as usize)),
        }
    }

    /// The ranks of the members, of `len`.
    pub(crate) fn ranks(self, len: usize, mut rng: Rng) -> Vec<usize> {
        match self {
            _ if len == 0 => Vec::new(),
            Self::Different(count) if count >= len => (0..len).collect(),
            Self::Different(count) => rng.choose(len, count).into_iter().collect(),
            Self::Repeated(count) => (0..count).map(|_| rng.below(len)).collect(),
        }
    }
}

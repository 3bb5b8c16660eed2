//! ZUNION, ZINTER, ZDIFF and their STORE and CARD variants. Members of plain sets have the score 1.

#![forbid(unsafe_code)]

use std::ops::Range;

use store::number;
use store::pace;
use store::{Change, Element, Hasher, Key, Kind, Set, SortedSet, Store, View, sort_members};

use super::sets::limit_at;
use crate::command::working_memory::{ELEMENT_BYTES, ask};
use crate::command::{CommandError, Context};
use crate::ids::DbId;
use crate::time::Now;

type Done = Result<(), CommandError>;

/// A set operation on sorted sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Combine {
    Inter,
    Union,
    Diff,
}

/// The AGGREGATE option: how the scores of one member are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// Aggregates to the sum of the weights, ignoring the scores.
    Count,
}

impl Aggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            // As in Redis, inf + -inf is 0.
            Self::Sum | Self::Count => {
                if (a + b).is_nan() {
                    0.0
                } else {
                    a + b
                }
            }
            Self::Min => a.min(b),
            Self::Max => a.max(b),
        }
    }
}

/// The set or sorted set stored at one input key of ZUNION, ZINTER or ZDIFF.
#[derive(Clone, Copy)]
enum Source<'a> {
    Nothing,
    Set(View<'a, Set>),
    Sorted(View<'a, SortedSet>),
}

impl<'a> Source<'a> {
    fn len(self) -> usize {
        match self {
            Self::Nothing => 0,
            Self::Set(set) => set.len(),
            Self::Sorted(set) => set.len(),
        }
    }

    fn score(self, member: &[u8]) -> Option<f64> {
        pace::item();
        match self {
            Self::Nothing => None,
            Self::Set(set) => set.has(member).then_some(1.0),
            Self::Sorted(set) => set.score(member),
        }
    }

    fn walk(self, mut visit: impl FnMut(Element<'a>, f64) -> bool) {
        match self {
            Self::Nothing => {}
            Self::Set(set) => set.walk_elements(|member| visit(member, 1.0)),
            Self::Sorted(set) => {
                set.walk(0..set.len(), false, |member, score| visit(member.into(), score))
            }
        }
    }
}

/// The WEIGHTS, AGGREGATE and WITHSCORES options.
struct Options {
    weights: Vec<f64>,
    aggregate: Aggregate,
    scores: bool,
}

impl Options {
    /// Multiplies a score from input key number `n` by that key's WEIGHTS factor.
    fn weighted(&self, n: usize, score: f64) -> f64 {
        let score = if self.aggregate == Aggregate::Count { 1.0 } else { score } * self.weights[n];
        if score.is_nan() { 0.0 } else { score }
    }

    fn parse(
        c: &Context<'_>,
        keys: &Range<usize>,
        how: Combine,
        replies: bool,
    ) -> Result<Self, CommandError> {
        let weights = vec![1.0; keys.len()];
        let mut options = Self { weights, aggregate: Aggregate::Sum, scores: false };
        let mut n = keys.end;
        while let Some(word) = c.args.get(n) {
            let merges = how != Combine::Diff;
            match word.to_ascii_lowercase().as_slice() {
                b"weights" if merges && c.args.len() > n + keys.len() => {
                    for (weight, at) in options.weights.iter_mut().zip(n + 1..) {
                        let number = number::parse_double(c.args.at(at));
                        let wrong = CommandError::Text("ERR weight value is not a float");
                        *weight = number.ok_or(wrong)?;
                    }
                    n += keys.len();
                }
                b"aggregate" if merges && c.args.get(n + 1).is_some() => {
                    options.aggregate = match c.args.at(n + 1).to_ascii_lowercase().as_slice() {
                        b"sum" => Aggregate::Sum,
                        b"min" => Aggregate::Min,
                        b"max" => Aggregate::Max,
                        b"count" => Aggregate::Count,
                        _ => return Err(CommandError::Syntax),
                    };
                    n += 1;
                }
                b"withscores" if replies => options.scores = true,
                _ => return Err(CommandError::Syntax),
            }
            n += 1;
        }
        Ok(options)
    }
}

/// The indexes of the keys after `numkeys` at `at`, each checked to hold a set or sorted set.
fn keys(c: &mut Context<'_>, at: usize) -> Result<Range<usize>, CommandError> {
    c.integer(at)?;
    let none = format!("ERR at least 1 input key is needed for '{}' command", c.spec.name);
    let keys = c.counted_keys(at, CommandError::Other(none), CommandError::Syntax)?;
    for n in keys.clone() {
        let entry = c.shard.store.entry(c.session.db, c.key(n), c.now);
        if entry.is_some_and(|entry| entry.kind == Kind::Set) {
            c.read::<Set>(c.key(n))?;
        } else {
            c.read::<SortedSet>(c.key(n))?;
        }
    }
    Ok(keys)
}

fn sources<'a, 'k>(
    store: &'a Store,
    db: DbId,
    keys: impl Iterator<Item = Key<'k>>,
    now: Now,
) -> Vec<Source<'a>> {
    let set = |key| store.peek(db, key, now).map(Source::Set);
    let sorted = |key| store.peek(db, key, now).map(Source::Sorted);
    keys.map(|key| set(key).or_else(|| sorted(key)).unwrap_or(Source::Nothing)).collect()
}

/// Pairs of score and member, without duplicate members.
type Scored<'a> = Vec<(f64, Element<'a>)>;

fn borrowed<'a>(members: &'a Scored<'_>) -> Vec<(f64, &'a [u8])> {
    pace::each(members).map(|(score, member)| (*score, &**member)).collect()
}

/// Visits the members that are in all sources, with their score in each. Iterates over the smallest
/// source.
fn intersect<'a>(sources: &[Source<'a>], mut visit: impl FnMut(Element<'a>, &[f64]) -> bool) {
    let Some(smallest) = (0..sources.len()).min_by_key(|n| sources[*n].len()) else { return };
    let mut scores = Vec::with_capacity(sources.len());
    sources[smallest].walk(|member, own| {
        let score = |n: usize| if n == smallest { Some(own) } else { sources[n].score(&member) };
        scores.clear();
        scores.extend((0..sources.len()).map_while(score));
        scores.len() < sources.len() || visit(member, &scores)
    });
}

/// Computes the union of `sources`. Duplicates are found through an open-addressing table, whose
/// entries are result indexes plus one, or 0 if empty.
fn unite<'a>(sources: &[Source<'a>], hasher: &Hasher, options: &Options) -> Scored<'a> {
    let (mut result, mut table) = (Scored::new(), Vec::<u32>::new());
    let find = |table: &[u32], result: &Scored<'_>, member: &[u8]| {
        pace::lookup();

        let mut at = hasher.part(member) as usize & (table.len() - 1);
        while table[at] != 0 && *result[table[at] as usize - 1].1 != *member {
            at = (at + 1) & (table.len() - 1);
        }
        at
    };
    for (n, source) in sources.iter().enumerate() {
        let max = result.len() + source.len();
        if table.len() < 2 * max {
            table = vec![0; (4 * max).next_power_of_two()];
            for (position, (_, member)) in (1..).zip(&result) {
                let at = find(&table, &result, member);
                table[at] = position;
            }
        }
        source.walk(|member, score| {
            let at = find(&table, &result, &member);
            let score = options.weighted(n, score);

            if let Some(position) = (table[at] as usize).checked_sub(1) {
                result[position].0 = options.aggregate.of(result[position].0, score);
            } else {
                pace::push(&mut result, (score, member));
                table[at] = result.len() as u32;
            }
            true
        });
    }
    result
}

/// Computes the union, intersection or difference, in no particular order.
fn combined<'a>(
    sources: &[Source<'a>],
    hasher: &Hasher,
    how: Combine,
    options: &Options,
) -> Result<Scored<'a>, CommandError> {
    let mut lengths = sources.iter().map(|source| source.len());
    let max_count = match how {
        Combine::Inter => lengths.min().unwrap_or(0),
        Combine::Union => lengths.sum(),
        Combine::Diff => lengths.next().unwrap_or(0),
    };
    ask(max_count * ELEMENT_BYTES)?;

    let mut result = Scored::new();
    match how {
        Combine::Union => result = unite(sources, hasher, options),
        Combine::Inter => intersect(sources, |member, scores| {
            let scores = scores.iter().enumerate().map(|(n, score)| options.weighted(n, *score));
            if let Some(score) = scores.reduce(|a, b| options.aggregate.of(a, b)) {
                pace::push(&mut result, (score, member));
            }
            true
        }),
        Combine::Diff => sources[0].walk(|member, score| {
            if !sources[1..].iter().any(|source| source.score(&member).is_some()) {
                pace::push(&mut result, (score, member));
            }
            true
        }),
    }
    Ok(result)
}

fn reply_combined(c: &mut Context<'_>, how: Combine) -> Done {
    let keys = keys(c, 1)?;
    let options = Options::parse(c, &keys, how, true)?;
    let sources = sources(&c.shard.store, c.session.db, keys.map(|n| c.key(n)), c.now);
    let members = combined(&sources, c.shard.hasher(), how, &options)?;
    let mut result = borrowed(&members);
    sort_members(&mut result);
    c.reply.pairs(result.len(), options.scores);
    for (score, member) in result {
        c.reply.pair(options.scores);
        c.reply.bulk(member);
        if options.scores {
            c.reply.double(score);
        }
    }

    pace::free(members);
    Ok(())
}

fn store_combined(c: &mut Context<'_>, how: Combine) -> Done {
    let keys = keys(c, 2)?;
    let options = Options::parse(c, &keys, how, false)?;
    let sources = sources(&c.shard.store, c.session.db, keys.map(|n| c.key(n)), c.now);
    let members = combined(&sources, c.shard.hasher(), how, &options)?;
    let count = members.len();
    c.ask_to_collect(count, members.iter().map(|(_, member)| member.len()))?;

    let result = c.build(|set: &mut Change<'_, SortedSet>| set.fill(borrowed(&members)));
    pace::free(members);
    c.shard.store.replace(c.session.db, c.key(1), result, c.now)?;
    c.reply.count(count);
    Ok(())
}

pub(crate) fn zunion(c: &mut Context<'_>) -> Done {
    reply_combined(c, Combine::Union)
}

pub(crate) fn zinter(c: &mut Context<'_>) -> Done {
    reply_combined(c, Combine::Inter)
}

pub(crate) fn zdiff(c: &mut Context<'_>) -> Done {
    reply_combined(c, Combine::Diff)
}

pub(crate) fn zunionstore(c: &mut Context<'_>) -> Done {
    store_combined(c, Combine::Union)
}

pub(crate) fn zinterstore(c: &mut Context<'_>) -> Done {
    store_combined(c, Combine::Inter)
}

pub(crate) fn zdiffstore(c: &mut Context<'_>) -> Done {
    store_combined(c, Combine::Diff)
}

pub(crate) fn zintercard(c: &mut Context<'_>) -> Done {
    let keys = keys(c, 1)?;
    let (max, mut count) = (limit_at(c, keys.end)?, 0);
    intersect(&sources(&c.shard.store, c.session.db, keys.map(|n| c.key(n)), c.now), |_, _| {
        count += 1;
        count < max
    });
    c.reply.count(count);
    Ok(())
}

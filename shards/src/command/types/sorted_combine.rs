//! ZUNION, ZINTER, ZDIFF and what stores or counts their results. Sets may take part; each of
//! their members has the score 1.

#![forbid(unsafe_code)]

use std::ops::Range;

use crate::number;
use crate::store::{Change, Kind, Set, SortedSet, View};

use super::sets::limit_at;
use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

/// How sorted sets become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Combine {
    Inter,
    Union,
    Diff,
}

/// How scores of the same member become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            // Of two infinities that cancel each other nothing is left.
            Self::Sum => {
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

/// One of the keys.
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
        match self {
            Self::Nothing => None,
            Self::Set(set) => set.has(member).then_some(1.0),
            Self::Sorted(set) => set.score(member),
        }
    }

    fn walk(self, mut visit: impl FnMut(&'a [u8], f64) -> bool) {
        match self {
            Self::Nothing => {}
            Self::Set(set) => set.walk(|member| visit(member, 1.0)),
            Self::Sorted(set) => set.walk(0..set.len(), false, visit),
        }
    }
}

/// What is asked for behind the keys.
struct Options {
    weights: Vec<f64>,
    aggregate: Aggregate,
    scores: bool,
}

impl Options {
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

/// The keys that follow their number at an argument, each looked at: sets or sorted sets.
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

fn sources<'a>(c: &'a Context<'_>, keys: Range<usize>) -> Vec<Source<'a>> {
    let sets = c.views::<Set>(keys.clone()).into_iter();
    let both = sets.zip(c.views::<SortedSet>(keys));
    both.map(|both| match both {
        (Some(set), _) => Source::Set(set),
        (_, Some(set)) => Source::Sorted(set),
        _ => Source::Nothing,
    })
    .collect()
}

/// Visits the members that are in all; the smallest leads.
fn intersect<'a>(sources: &[Source<'a>], mut visit: impl FnMut(&'a [u8]) -> bool) {
    let smallest = sources.iter().min_by_key(|source| source.len());
    let Some(smallest) = smallest.filter(|source| source.len() > 0) else { return };
    smallest.walk(|member, _| {
        let in_all = sources.iter().all(|source| source.score(member).is_some());
        !in_all || visit(member)
    });
}

fn combined(c: &Context<'_>, keys: Range<usize>, how: Combine, options: &Options) -> SortedSet {
    let sources = sources(c, keys);
    let weighted = |n: usize, score: f64| {
        let score = score * options.weights[n];
        if score.is_nan() { 0.0 } else { score }
    };
    c.build(|result: &mut Change<'_, SortedSet>| match how {
        Combine::Inter => intersect(&sources, |member| {
            let scores = sources.iter().enumerate();
            let scores = scores.filter_map(|(n, s)| Some(weighted(n, s.score(member)?)));
            if let Some(score) = scores.reduce(|a, b| options.aggregate.of(a, b)) {
                result.set(member, score);
            }
            true
        }),
        Combine::Union => {
            for (n, source) in sources.iter().enumerate() {
                source.walk(|member, score| {
                    let score = weighted(n, score);
                    let old = result.view().score(member);
                    result.set(member, old.map_or(score, |old| options.aggregate.of(old, score)));
                    true
                });
            }
        }
        Combine::Diff => sources[0].walk(|member, score| {
            if !sources[1..].iter().any(|source| source.score(member).is_some()) {
                result.set(member, score);
            }
            true
        }),
    })
}

fn reply_combined(c: &mut Context<'_>, how: Combine) -> Done {
    let keys = keys(c, 1)?;
    let options = Options::parse(c, &keys, how, true)?;
    let result = combined(c, keys, how, &options);
    let result = c.shard.store.view(&result);
    c.reply.pairs(result.len(), options.scores);
    result.walk(0..result.len(), false, |member, score| {
        c.reply.pair(options.scores);
        c.reply.bulk(member);
        if options.scores {
            c.reply.double(score);
        }
        true
    });
    Ok(())
}

fn store_combined(c: &mut Context<'_>, how: Combine) -> Done {
    let keys = keys(c, 2)?;
    let options = Options::parse(c, &keys, how, false)?;
    let result = combined(c, keys, how, &options);
    let count = c.shard.store.view(&result).len();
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
    let (most, mut count) = (limit_at(c, keys.end)?, 0);
    intersect(&sources(c, keys), |_| {
        count += 1;
        count < most
    });
    c.reply.count(count);
    Ok(())
}

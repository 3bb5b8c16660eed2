//! Sorted set ranges by rank, by score and by member name.
//!
//! Each range is resolved to a range of ranks, on which all commands work.

#![forbid(unsafe_code)]

use std::ops::Range;

use store::number;
use store::{Change, Edge, SortedSet, View};

use super::lists::ranks;
use super::sorted_sets::ask_to_remove;
use crate::command::record_cost::RecordCost;
use crate::command::working_memory::{ELEMENT_BYTES, ask};
use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

/// Whether the bounds of a sorted set range are ranks, scores or member names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Name,
}

/// The parsed bounds of a sorted set range.
enum ScoreRangeRequest<'a> {
    Ranks(i64, i64),
    Edges(Edge<'a>, Edge<'a>),
}

/// Parses a score bound; `is_end` for the upper one.
fn score_edge(text: &[u8], is_end: bool) -> Result<Edge<'static>, CommandError> {
    let (exclusive, number) = match text {
        [b'(', number @ ..] => (true, number),
        number => (false, number),
    };
    let score = number::parse_double(number);
    let score = score.ok_or(CommandError::Text("ERR min or max is not a float"))?;
    Ok(Edge::Score { score, behind: exclusive != is_end })
}

/// Parses a lexicographical bound; `is_end` for the upper one.
fn name_edge(text: &[u8], is_end: bool) -> Result<Edge<'_>, CommandError> {
    match text {
        b"-" => Ok(Edge::First),
        b"+" => Ok(Edge::Last),
        [b'(', name @ ..] => Ok(Edge::Member { name, behind: !is_end }),
        [b'[', name @ ..] => Ok(Edge::Member { name, behind: is_end }),
        _ => Err(CommandError::Text("ERR min or max not valid string range item")),
    }
}

impl<'a> ScoreRangeRequest<'a> {
    /// Parses the bounds at the argument indexes `min` and `max`.
    fn parse(c: &Context<'a>, by: By, (min, max): (usize, usize)) -> Result<Self, CommandError> {
        let (low, high) = (c.args.at(min), c.args.at(max));
        Ok(match by {
            By::Rank => Self::Ranks(c.integer(min)?, c.integer(max)?),
            By::Score => Self::Edges(score_edge(low, false)?, score_edge(high, true)?),
            By::Name => Self::Edges(name_edge(low, false)?, name_edge(high, true)?),
        })
    }

    /// Resolves the bounds to ranks in ascending score order. If `reversed`, rank bounds count from
    /// the highest score.
    fn ranks(&self, set: View<'_, SortedSet>, reversed: bool) -> Range<usize> {
        match *self {
            Self::Ranks(from, to) => {
                let len = set.len();
                let found = ranks(len, from, to);
                if reversed { len - found.end..len - found.start } else { found }
            }
            Self::Edges(low, high) => {
                let (from, to) = (set.before(low), set.before(high));
                from.min(to)..to
            }
        }
    }
}

/// The default options of a sorted set range command such as ZRANGE, and which optional keywords it
/// accepts.
#[derive(Clone, Copy)]
struct Words {
    by: By,
    reversed: bool,
    /// Whether BYSCORE, BYLEX and REV are accepted.
    kinds: bool,
    scores: bool,
}

/// A sorted set range with its REV, WITHSCORES and LIMIT options.
struct Query<'a> {
    range: ScoreRangeRequest<'a>,
    reversed: bool,
    scores: bool,
    skip: usize,
    max: usize,
}

impl<'a> Query<'a> {
    /// Parses the range at argument `at` and the options after it.
    fn parse(c: &Context<'a>, at: usize, words: Words) -> Result<Self, CommandError> {
        let Words { mut by, mut reversed, .. } = words;
        let (mut scores, mut limit, mut n) = (false, None, at + 2);
        while let Some(word) = c.args.get(n) {
            let unset = words.kinds && by == By::Rank;
            match word.to_ascii_lowercase().as_slice() {
                b"withscores" if words.scores => scores = true,
                b"limit" if c.args.get(n + 2).is_some() => {
                    limit = Some((c.integer(n + 1)?, c.integer(n + 2)?));
                    n += 2;
                }
                b"rev" if words.kinds && !reversed => reversed = true,
                b"byscore" if unset => by = By::Score,
                b"bylex" if unset => by = By::Name,
                _ => return Err(CommandError::Syntax),
            }
            n += 1;
        }
        if by == By::Rank && limit.is_some_and(|(_, max)| max != -1) {
            return Err(CommandError::Text(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or \
                 BYLEX",
            ));
        }
        if by == By::Name && scores {
            return Err(CommandError::Text(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        // In a reversed score or name range, the upper bound comes first.
        let ends = if reversed && by != By::Rank { (at + 1, at) } else { (at, at + 1) };
        let (skip, max) = limit.filter(|_| by != By::Rank).unwrap_or((0, -1));
        // A negative offset selects nothing, and a negative count everything.
        let max = if skip < 0 { 0 } else { usize::try_from(max).unwrap_or(usize::MAX) };
        let skip = usize::try_from(skip).unwrap_or(0);
        Ok(Self { range: ScoreRangeRequest::parse(c, by, ends)?, reversed, scores, skip, max })
    }

    fn ranks(&self, set: View<'_, SortedSet>) -> Range<usize> {
        let Range { start, end } = self.range.ranks(set, self.reversed);
        let skip = self.skip.min(end - start);
        let count = (end - start - skip).min(self.max);
        if self.reversed {
            end - skip - count..end - skip
        } else {
            start + skip..start + skip + count
        }
    }
}

fn range(c: &mut Context<'_>, words: Words) -> Done {
    let query = Query::parse(c, 2, words)?;
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    let ranks = set.map_or(0..0, |set| query.ranks(set));
    reply.pairs(ranks.len(), query.scores);
    if let Some(set) = set {
        set.walk(ranks, query.reversed, |member, score| {
            reply.pair(query.scores);
            reply.bulk(member);
            if query.scores {
                reply.double(score);
            }
            true
        });
    }
    Ok(())
}

const ANY: Words = Words { by: By::Rank, reversed: false, kinds: true, scores: true };

pub(crate) fn zrange(c: &mut Context<'_>) -> Done {
    range(c, ANY)
}

pub(crate) fn zrevrange(c: &mut Context<'_>) -> Done {
    range(c, Words { reversed: true, kinds: false, ..ANY })
}

pub(crate) fn zrangebyscore(c: &mut Context<'_>) -> Done {
    range(c, Words { by: By::Score, kinds: false, ..ANY })
}

pub(crate) fn zrevrangebyscore(c: &mut Context<'_>) -> Done {
    range(c, Words { by: By::Score, reversed: true, kinds: false, ..ANY })
}

pub(crate) fn zrangebylex(c: &mut Context<'_>) -> Done {
    range(c, Words { by: By::Name, kinds: false, ..ANY })
}

pub(crate) fn zrevrangebylex(c: &mut Context<'_>) -> Done {
    range(c, Words { by: By::Name, reversed: true, kinds: false, ..ANY })
}

pub(crate) fn zrangestore(c: &mut Context<'_>) -> Done {
    let query = Query::parse(c, 3, Words { scores: false, ..ANY })?;
    c.expect::<SortedSet>(2..3)?;
    let (db, mut members) = (c.session.db, Vec::new());
    if let Some(source) = c.shard.store.peek::<SortedSet>(db, c.key(2), c.now) {
        let ranks = query.ranks(source);
        ask(ranks.len() * ELEMENT_BYTES)?;
        source.walk(ranks, false, |member, score| {
            members.push((score, member));
            true
        });
    }
    let count = members.len();
    c.ask_to_collect(count, members.iter().map(|(_, member)| member.len()))?;

    let stored = c.build(|set: &mut Change<'_, SortedSet>| set.fill(members));
    c.shard.store.replace(db, c.key(1), stored, c.now)?;
    c.reply.count(count);
    Ok(())
}

fn count(c: &mut Context<'_>, by: By) -> Done {
    let request = ScoreRangeRequest::parse(c, by, (2, 3))?;
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    reply.count(set.map_or(0, |set| request.ranks(set, false).len()));
    Ok(())
}

pub(crate) fn zcount(c: &mut Context<'_>) -> Done {
    count(c, By::Score)
}

pub(crate) fn zlexcount(c: &mut Context<'_>) -> Done {
    count(c, By::Name)
}

fn remove(c: &mut Context<'_>, by: By) -> Done {
    let request = ScoreRangeRequest::parse(c, by, (2, 3))?;
    if c.shard.memory_ceiling > 0
        && let Some(ranks) = unaffordable_removal(c, &request)
    {
        return keep_others(c, ranks);
    }

    let removed = c.change(c.key(1), |set: &mut Change<'_, SortedSet>| {
        let ranks = request.ranks(set.view(), false);
        let count = ranks.len();
        set.remove_ranks(ranks);
        count
    })?;
    c.reply.count(removed);
    Ok(())
}

/// The ranks of a removal if the node has no room to journal it, which names each member.
fn unaffordable_removal(c: &Context<'_>, request: &ScoreRangeRequest<'_>) -> Option<Range<usize>> {
    c.shard.store.recorder.as_ref()?;
    let key = c.key(1);
    let set = c.shard.store.peek::<SortedSet>(c.session.db, key, c.now)?;
    let ranks = request.ranks(set, false);

    ask_to_remove(RecordCost::new(c, key), set, ranks.clone(), c.reply).is_err().then_some(ranks)
}

/// Removes `ranks` by storing the other members as a new value, so that only those are journaled.
fn keep_others(c: &mut Context<'_>, ranks: Range<usize>) -> Done {
    let db = c.session.db;
    let key = c.key(1);
    let expiry = c.shard.store.peek_entry(db, key, c.now).and_then(|entry| entry.expiry);

    let mut members = Vec::new();
    if let Some(set) = c.shard.store.peek::<SortedSet>(db, key, c.now) {
        ask((set.len() - ranks.len()) * ELEMENT_BYTES)?;
        for kept in [0..ranks.start, ranks.end..set.len()] {
            set.walk(kept, false, |member, score| {
                members.push((score, member));
                true
            });
        }
    }
    c.ask_to_collect(members.len(), members.iter().map(|(_, member)| member.len()))?;

    let stored = c.build(|set: &mut Change<'_, SortedSet>| set.fill(members));
    c.shard.store.replace(db, key, stored, c.now)?;
    if expiry.is_some() {
        c.shard.store.set_expiry(db, key, expiry, c.now)?;
    }
    c.reply.count(ranks.len());
    Ok(())
}

pub(crate) fn zremrangebyrank(c: &mut Context<'_>) -> Done {
    remove(c, By::Rank)
}

pub(crate) fn zremrangebyscore(c: &mut Context<'_>) -> Done {
    remove(c, By::Score)
}

pub(crate) fn zremrangebylex(c: &mut Context<'_>) -> Done {
    remove(c, By::Name)
}

//! Sorted set commands. Ranges are in `score_ranges`, and set operations in `sorted_combine`.
//!
//! The blocking variants ([`super::blocking`]) share [`pop_first`].

#![forbid(unsafe_code)]

use std::ops::Range;

use store::number;
use store::pace;
use store::{Change, SortedSet, View};

use super::collections::{Pick, begin_scan, reply_scan};
use super::lists::count_at;
use crate::command::record_cost::RecordCost;
use crate::command::{CommandError, Context};
use crate::reply::Reply;

type Done = Result<(), CommandError>;

/// The options of ZADD.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct AddOptions {
    /// NX: never update existing members.
    only_new: bool,
    /// XX: never add members.
    only_old: bool,
    /// GT: only raise scores.
    only_up: bool,
    /// LT: only lower scores.
    only_down: bool,
    /// CH: the reply counts members whose score changed, as well as added ones.
    changed: bool,
    /// INCR: adds to the score.
    add: bool,
}

impl AddOptions {
    /// Parses the options, and returns them with the index of the first score.
    fn parse(c: &Context<'_>) -> Result<(Self, usize), CommandError> {
        let (mut options, mut n) = (Self::default(), 2);
        while let Some(word) = c.args.get(n) {
            match word.to_ascii_lowercase().as_slice() {
                b"nx" => options.only_new = true,
                b"xx" => options.only_old = true,
                b"gt" => options.only_up = true,
                b"lt" => options.only_down = true,
                b"ch" => options.changed = true,
                b"incr" => options.add = true,
                _ => break,
            }
            n += 1;
        }
        let left = c.args.len() - n;
        if left == 0 || !left.is_multiple_of(2) {
            return Err(CommandError::Syntax);
        }
        let Self { only_new, only_old, only_up, only_down, add, .. } = options;
        let text = match () {
            () if only_new && only_old => {
                "ERR XX and NX options at the same time are not compatible"
            }
            () if only_up && only_down || only_new && (only_up || only_down) => {
                "ERR GT, LT, and/or NX options at the same time are not compatible"
            }
            () if add && left > 2 => "ERR INCR option supports a single increment-element pair",
            () => return Ok((options, n)),
        };
        Err(CommandError::Text(text))
    }

    /// A member's new score; `None` if the options forbid the update.
    fn new_score(self, old: Option<f64>, score: f64) -> Result<Option<f64>, CommandError> {
        let Some(old) = old else { return Ok((!self.only_old).then_some(score)) };
        if self.only_new {
            return Ok(None);
        }
        let score = if self.add { old + score } else { score };
        if score.is_nan() {
            return Err(CommandError::Text("ERR resulting score is not a number (NaN)"));
        }
        let refused = self.only_up && score <= old || self.only_down && score >= old;
        Ok((!refused).then_some(score))
    }
}

fn score_at(c: &Context<'_>, n: usize) -> Result<f64, CommandError> {
    number::parse_double(c.args.at(n)).ok_or(CommandError::NotFloat)
}

fn add(c: &mut Context<'_>, options: AddOptions, from: usize) -> Done {
    let pairs = (from..c.args.len()).step_by(2);
    let scores: Vec<f64> = pairs.clone().map(|n| score_at(c, n)).collect::<Result<_, _>>()?;
    let args = c.args;
    let (added, changed, last) = c.change(c.key(1), |set: &mut Change<'_, SortedSet>| {
        let (mut added, mut changed, mut last) = (0, 0, None);
        for (n, score) in pairs.zip(scores) {
            let member = args.at(n + 1);
            if options == AddOptions::default() {
                let old = set.set(member, score);
                added += usize::from(old.is_none());
                continue;
            }
            let old = set.view().score(member);
            last = options.new_score(old, score)?;
            if let Some(score) = last {
                set.set(member, score);
                added += usize::from(old.is_none());
                changed += usize::from(old != Some(score));
            }
        }
        Ok::<_, CommandError>((added, changed, last))
    })??;
    match last {
        Some(score) if options.add => c.reply.double(score),
        None if options.add => c.reply.null(),
        _ => c.reply.count(if options.changed { changed } else { added }),
    }
    Ok(())
}

pub(crate) fn zadd(c: &mut Context<'_>) -> Done {
    let (options, from) = AddOptions::parse(c)?;
    add(c, options, from)
}

pub(crate) fn zincrby(c: &mut Context<'_>) -> Done {
    add(c, AddOptions { add: true, ..AddOptions::default() }, 2)
}

pub(crate) fn zrem(c: &mut Context<'_>) -> Done {
    let args = c.args;
    let removed = c.change(c.key(1), |set: &mut Change<'_, SortedSet>| {
        args.from(2).filter(|member| set.remove(member).is_some()).count()
    })?;
    c.reply.count(removed);
    Ok(())
}

pub(crate) fn zcard(c: &mut Context<'_>) -> Done {
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    reply.count(set.map_or(0, View::<SortedSet>::len));
    Ok(())
}

fn reply_score(reply: &mut Reply, score: Option<f64>) {
    match score {
        Some(score) => reply.double(score),
        None => reply.null(),
    }
}

pub(crate) fn zscore(c: &mut Context<'_>) -> Done {
    let member = c.args.at(2);
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    reply_score(reply, set.and_then(|set| set.score(member)));
    Ok(())
}

pub(crate) fn zmscore(c: &mut Context<'_>) -> Done {
    let args = c.args;
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    reply.array(args.len() - 2);
    args.from(2).for_each(|member| reply_score(reply, set.and_then(|set| set.score(member))));
    Ok(())
}

fn rank(c: &mut Context<'_>, backwards: bool) -> Done {
    let with_score = match c.args.get(3) {
        None => false,
        Some(word) if c.args.len() == 4 && word.eq_ignore_ascii_case(b"withscore") => true,
        Some(_) if c.args.len() > 4 => return Err(c.wrong_number()),
        Some(_) => return Err(CommandError::Syntax),
    };
    let member = c.args.at(2);
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    let found = set.and_then(|set| Some((set.len(), set.rank(member)?)));
    let Some((len, (rank, score))) = found else {
        if with_score {
            reply.null_array();
        } else {
            reply.null();
        }
        return Ok(());
    };
    if with_score {
        reply.array(2);
    }
    reply.count(if backwards { len - 1 - rank } else { rank });
    if with_score {
        reply.double(score);
    }
    Ok(())
}

pub(crate) fn zrank(c: &mut Context<'_>) -> Done {
    rank(c, false)
}

pub(crate) fn zrevrank(c: &mut Context<'_>) -> Done {
    rank(c, true)
}

/// The ranks of the `count` lowest-scored members of a sorted set with `len` members, or of the
/// highest-scored if `highest` is set.
fn lowest(len: usize, count: usize, highest: bool) -> Range<usize> {
    let count = count.min(len);
    if highest { len - count..len } else { 0..count }
}

/// Asks for the room to record the removal of `ranks`, which names each member.
pub(super) fn ask_to_remove(
    cost: RecordCost,
    set: View<'_, SortedSet>,
    ranks: Range<usize>,
    reply: &Reply,
) -> Done {
    /// Fewer than the members that share a record, which leaves room for their lengths.
    const SHARING_MEMBERS: usize = 8;

    if !cost.is_limited() {
        return Ok(());
    }

    let mut bytes = 0;
    set.walk(ranks.clone(), false, |member, _| {
        pace::lookup();
        bytes += member.len();
        true
    });
    cost.ask(ranks.len().div_ceil(SHARING_MEMBERS), bytes, reply)
}

fn pop(c: &mut Context<'_>, highest: bool) -> Done {
    if c.args.len() > 3 {
        return Err(CommandError::Syntax);
    }
    let count = if c.args.len() == 3 { Some(c.positive(2)?) } else { None };
    let key = c.key(1);
    let cost = RecordCost::new(c, key);

    c.change_and_reply(key, |set: &mut Change<'_, SortedSet>, reply| {
        let ranks = lowest(set.view().len(), count.unwrap_or(1), highest);
        // Without a count, RESP3 has no array for the pair.
        match count {
            Some(_) => reply.pairs(ranks.len(), true),
            None => reply.array(2 * ranks.len()),
        }
        reply.guarded(|reply| {
            set.view().walk(ranks.clone(), highest, |member, score| {
                reply.pair(count.is_some());
                reply.bulk(member);
                reply.double(score);
                true
            });
        })?;

        ask_to_remove(cost, set.view(), ranks.clone(), reply)?;
        set.remove_ranks(ranks);
        Ok(())
    })?
}

pub(crate) fn zpopmin(c: &mut Context<'_>) -> Done {
    pop(c, false)
}

pub(crate) fn zpopmax(c: &mut Context<'_>) -> Done {
    pop(c, true)
}

/// Pops up to `count` members from the first non-empty sorted set, and encodes its key and the
/// members. Returns `false` without a reply if all keys are missing.
pub(crate) fn pop_first(
    c: &mut Context<'_>,
    keys: Range<usize>,
    highest: bool,
    count: usize,
) -> Result<bool, CommandError> {
    for key in keys {
        if c.read::<SortedSet>(c.key(key))?.0.is_none() {
            continue;
        }
        c.reply.array(2);
        c.reply.bulk(c.args.at(key));

        let key = c.key(key);
        let cost = RecordCost::new(c, key);
        c.change_and_reply(key, |set: &mut Change<'_, SortedSet>, reply| {
            let ranks = lowest(set.view().len(), count, highest);
            reply.array(ranks.len());
            reply.guarded(|reply| {
                set.view().walk(ranks.clone(), highest, |member, score| {
                    reply.array(2);
                    reply.bulk(member);
                    reply.double(score);
                    true
                });
            })?;

            ask_to_remove(cost, set.view(), ranks.clone(), reply)?;
            set.remove_ranks(ranks);
            Ok::<(), CommandError>(())
        })??;
        return Ok(true);
    }
    Ok(false)
}

/// Parses MIN (`false`) or MAX (`true`).
pub(crate) fn which_end(c: &Context<'_>, at: usize) -> Result<bool, CommandError> {
    match c.args.get(at).map(<[u8]>::to_ascii_lowercase).as_deref() {
        Some(b"min") => Ok(false),
        Some(b"max") => Ok(true),
        _ => Err(CommandError::Syntax),
    }
}

pub(crate) fn zmpop(c: &mut Context<'_>) -> Done {
    let none = CommandError::Text("ERR numkeys should be greater than 0");
    let keys = c.counted_keys(1, none, CommandError::Syntax)?;
    let (highest, count) = (which_end(c, keys.end)?, count_at(c, keys.end + 1)?);
    if !pop_first(c, keys, highest, count)? {
        c.reply.null_array();
    }
    Ok(())
}

pub(crate) fn zrandmember(c: &mut Context<'_>) -> Done {
    let scores = c.args.len() > 3;
    let count = if c.args.len() > 2 { Some(c.signed_count(2)?) } else { None };
    if scores && (c.args.len() > 4 || !c.args.at(3).eq_ignore_ascii_case(b"withscores")) {
        return Err(CommandError::Syntax);
    }
    let rng = c.rng();
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    let pick = match (set, count) {
        (None, _) | (_, None) => Pick::Repeated(1),
        (Some(_), Some(count)) => Pick::of(count, scores)?,
    };
    let ranks = pick.ranks(set.map_or(0, View::<SortedSet>::len), rng)?;
    match count {
        Some(_) => reply.pairs(ranks.len(), scores),
        None if ranks.is_empty() => reply.null(),
        None => {}
    }
    for rank in ranks {
        if let Some(set) = set {
            set.walk(rank..rank + 1, false, |member, score| {
                reply.pair(scores);
                reply.bulk(member);
                if scores {
                    reply.double(score);
                }
                true
            });
        }
    }
    Ok(())
}

pub(crate) fn zscan(c: &mut Context<'_>) -> Done {
    let Some(options) = begin_scan::<SortedSet>(c)? else { return Ok(()) };
    let (set, reply) = c.read::<SortedSet>(c.key(1))?;
    let (mut found, mut next) = (Vec::new(), 0);
    if let Some(set) = set {
        next = set.scan(options.cursor, options.count, |member, score| {
            if options.wants(member) {
                pace::lookup();
                found.push((member, number::double(score)));
            }
        });
    }
    let mut parts: Vec<&[u8]> = Vec::new();
    for (member, score) in pace::each(&found) {
        parts.push(member);
        parts.extend((!options.names_only).then_some(score.as_bytes()));
    }
    reply_scan(reply, options.cursor_for(next), &parts);
    pace::free(found);
    Ok(())
}

//! Commands on sets.

#![forbid(unsafe_code)]

use store::number;
use store::pace;
use store::{Change, Element, Set, View};

use super::collections::{Pick, begin_scan, reply_scan};
use crate::command::working_memory::{ELEMENT_BYTES, ask};
use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

pub(crate) fn sadd(c: &mut Context<'_>) -> Done {
    let args = c.args;
    let added = c.change(c.key(1), |set: &mut Change<'_, Set>| {
        args.from(2).filter(|member| set.add(member)).count()
    })?;
    c.reply.count(added);
    Ok(())
}

pub(crate) fn srem(c: &mut Context<'_>) -> Done {
    let args = c.args;
    let removed = c.change(c.key(1), |set: &mut Change<'_, Set>| {
        args.from(2).filter(|member| set.remove(member)).count()
    })?;
    c.reply.count(removed);
    Ok(())
}

pub(crate) fn scard(c: &mut Context<'_>) -> Done {
    let (set, reply) = c.read::<Set>(c.key(1))?;
    reply.count(set.map_or(0, View::<Set>::len));
    Ok(())
}

pub(crate) fn sismember(c: &mut Context<'_>) -> Done {
    let member = c.args.at(2);
    let (set, reply) = c.read::<Set>(c.key(1))?;
    reply.integer(set.is_some_and(|set| set.has(member)).into());
    Ok(())
}

pub(crate) fn smismember(c: &mut Context<'_>) -> Done {
    let args = c.args;
    let (set, reply) = c.read::<Set>(c.key(1))?;
    reply.array(args.len() - 2);
    for member in args.from(2) {
        reply.integer(set.is_some_and(|set| set.has(member)).into());
    }
    Ok(())
}

pub(crate) fn smembers(c: &mut Context<'_>) -> Done {
    let (set, reply) = c.read::<Set>(c.key(1))?;
    reply.set(set.map_or(0, View::<Set>::len));
    if let Some(set) = set {
        set.walk(|member| {
            reply.bulk(member);
            true
        });
    }
    Ok(())
}

pub(crate) fn smove(c: &mut Context<'_>) -> Done {
    let (from, to, member) = (c.key(1), c.key(2), c.args.at(3));
    let there = c.read::<Set>(from)?.0.map(|set| set.has(member));
    if there.is_some() {
        c.read::<Set>(to)?;
    }
    let moves = there == Some(true);
    if moves && from.bytes != to.bytes {
        // The member is stored, and journaled for both keys.
        ask(2 * c.shard.copies_of_writes() * member.len())?;
        c.change(to, |set: &mut Change<'_, Set>| set.add(member))?;
        c.change(from, |set: &mut Change<'_, Set>| set.remove(member))?;
    }
    c.reply.integer(moves.into());
    Ok(())
}

pub(crate) fn spop(c: &mut Context<'_>) -> Done {
    if c.args.len() > 3 {
        return Err(CommandError::Syntax);
    }
    let count = if c.args.len() > 2 { Some(c.positive(2)?) } else { None };
    let key = c.key(1);
    let rng = c.rng();
    // The picked members are copied, and then go into the reply and the journal.
    let copies = 1 + c.shard.copies_of_writes();

    c.change_and_reply(key, |set: &mut Change<'_, Set>, reply| {
        let ranks = Pick::Different(count.unwrap_or(1)).ranks(set.view().len(), rng)?;
        let all = set.view();
        let is_single = ranks.len() == 1;
        if !is_single {
            let members = ranks.iter().filter_map(|rank| all.nth(*rank));
            ask(members.map(|member| copies * member.len() + ELEMENT_BYTES).sum())?;
        }

        let mut picked: Vec<Box<[u8]>> = Vec::with_capacity(ranks.len());
        for member in ranks.into_iter().filter_map(|rank| all.nth(rank)) {
            if is_single {
                reply.ask_for_element(member.len())?;
                ask(copies * member.len())?;
            }
            picked.push(Box::from(&*member));
        }
        match (count, picked.first()) {
            (None, None) => reply.null(),
            (None, Some(member)) => reply.bulk(member),
            (Some(_), _) => {
                reply.set(picked.len());
                picked.iter().for_each(|member| reply.bulk(member));
            }
        }
        for member in picked {
            set.remove(&member);
        }
        Ok(())
    })?
}

pub(crate) fn srandmember(c: &mut Context<'_>) -> Done {
    if c.args.len() > 3 {
        return Err(CommandError::Syntax);
    }
    let count = if c.args.len() > 2 { Some(c.signed_count(2)?) } else { None };
    let pick = count.map_or(Ok(Pick::Repeated(1)), |count| Pick::of(count, false))?;
    let rng = c.rng();
    let (set, reply) = c.read::<Set>(c.key(1))?;
    let ranks = pick.ranks(set.map_or(0, View::<Set>::len), rng)?;
    if count.is_some() {
        reply.array(ranks.len());
    } else if ranks.is_empty() {
        reply.null();
    }
    for member in ranks.into_iter().filter_map(|rank| set?.nth(rank)) {
        reply.bulk(&member);
    }
    Ok(())
}

pub(crate) fn sscan(c: &mut Context<'_>) -> Done {
    let Some(options) = begin_scan::<Set>(c)? else { return Ok(()) };
    let (set, reply) = c.read::<Set>(c.key(1))?;
    let mut found: Vec<Element<'_>> = Vec::new();
    let mut next = 0;
    if let Some(set) = set {
        next = set.scan(options.cursor, options.count, |member| {
            if options.wants(&member) {
                found.push(member);
            }
        });
    }

    let found: Vec<&[u8]> = pace::each(&found).map(|member| &**member).collect();
    reply_scan(reply, options.cursor_for(next), &found);
    Ok(())
}

/// A set operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Combine {
    /// Intersection.
    Inter,
    /// Union.
    Union,
    /// The first set minus all others.
    Diff,
}

impl Combine {
    /// Computes the members of the intersection, union or difference of `sets`, up to `max` of
    /// them. A missing key counts as an empty set.
    fn members<'a>(
        self,
        sets: &[Option<View<'a, Set>>],
        max: usize,
    ) -> Result<Vec<Element<'a>>, CommandError> {
        let mut lengths = sets.iter().map(|set| set.map_or(0, View::<Set>::len));
        let max_count = match self {
            Self::Inter => lengths.min().unwrap_or(0),
            Self::Union => lengths.sum(),
            Self::Diff => lengths.next().unwrap_or(0),
        };
        ask(max_count.min(max) * 2 * size_of::<Element<'_>>())?;

        let mut members = Vec::new();
        let has = |set: &Option<View<'a, Set>>, member: &[u8]| {
            pace::item();
            set.is_some_and(|set| set.has(member))
        };
        let mut take = |set: &Option<View<'a, Set>>, wants: &dyn Fn(&[u8]) -> bool| {
            let Some(set) = set else { return };
            set.walk_elements(|member| {
                if wants(&member) {
                    members.push(member);
                }
                members.len() < max
            });
        };
        match self {
            Self::Inter => return Ok(intersection(sets, max)),
            Self::Union => {
                for (n, set) in sets.iter().enumerate() {
                    take(set, &|member| !sets[..n].iter().any(|set| has(set, member)));
                }
            }
            Self::Diff => {
                take(&sets[0], &|member| !sets[1..].iter().any(|set| has(set, member)));
            }
        }
        Ok(members)
    }
}

/// Computes up to `max` members that all of `sets` have, in the order of the smallest one.
fn intersection<'a>(sets: &[Option<View<'a, Set>>], max: usize) -> Vec<Element<'a>> {
    let Some(mut sets) = sets.iter().copied().collect::<Option<Vec<_>>>() else {
        return Vec::new();
    };
    sets.sort_by_key(|set| set.len());

    let mut members = Vec::new();
    let larger = sets.get(2..).unwrap_or_default();
    let collect = |member: Element<'a>| {
        if larger.iter().all(|set| set.has(&member)) {
            members.push(member);
        }
        members.len() < max
    };

    match sets[..] {
        [] => {}
        [only] => only.walk_elements(collect),
        [smallest, second, ..] => smallest.walk_common(second, collect),
    }

    members
}

fn combine(c: &mut Context<'_>, how: Combine) -> Done {
    let keys = 1..c.args.len();
    c.expect::<Set>(keys.clone())?;
    let (store, db, now) = (&c.shard.store, c.session.db, c.now);
    let sets: Vec<_> = keys.map(|n| store.peek(db, c.key(n), now)).collect();
    let members = how.members(&sets, usize::MAX)?;
    c.reply.set(members.len());
    members.iter().for_each(|member| c.reply.bulk(member));
    pace::free(members);
    Ok(())
}

fn combine_and_store(c: &mut Context<'_>, how: Combine) -> Done {
    let keys = 2..c.args.len();
    c.expect::<Set>(keys.clone())?;
    let sets = c.views::<Set>(keys.clone());

    let mut members = Vec::new();
    if how == Combine::Union {
        let count: usize = sets.iter().flatten().map(|set| set.len()).sum();
        c.ask_to_store(keys.map(|n| c.bytes_of(c.key(n))).sum(), count * ELEMENT_BYTES)?;
    } else {
        members = how.members(&sets, usize::MAX)?;
        c.ask_to_collect(members.len(), members.iter().map(|member| member.len()))?;
    }

    let mut count = 0;
    let set: Set = c.build(|set: &mut Change<'_, Set>| {
        let mut add = |member: &[u8]| {
            count += usize::from(set.add(member));
            true
        };
        match how {
            // Adding finds the duplicates, so they need no lookup beforehand.
            Combine::Union => sets.iter().flatten().for_each(|set| set.walk(&mut add)),
            _ => members.iter().for_each(|member| _ = add(member)),
        }
    });
    drop(members);

    c.shard.store.replace(c.session.db, c.key(1), set, c.now)?;
    c.reply.count(count);
    Ok(())
}

pub(crate) fn sinter(c: &mut Context<'_>) -> Done {
    combine(c, Combine::Inter)
}

pub(crate) fn sunion(c: &mut Context<'_>) -> Done {
    combine(c, Combine::Union)
}

pub(crate) fn sdiff(c: &mut Context<'_>) -> Done {
    combine(c, Combine::Diff)
}

pub(crate) fn sinterstore(c: &mut Context<'_>) -> Done {
    combine_and_store(c, Combine::Inter)
}

pub(crate) fn sunionstore(c: &mut Context<'_>) -> Done {
    combine_and_store(c, Combine::Union)
}

pub(crate) fn sdiffstore(c: &mut Context<'_>) -> Done {
    combine_and_store(c, Combine::Diff)
}

/// Parses `LIMIT count` of SINTERCARD and ZINTERCARD. 0 means no limit, and the last LIMIT wins.
pub(crate) fn limit_at(c: &Context<'_>, at: usize) -> Result<usize, CommandError> {
    let mut limit = 0;
    for n in (at..c.args.len()).step_by(2) {
        match (c.args.at(n), c.args.get(n + 1)) {
            (word, Some(count)) if word.eq_ignore_ascii_case(b"limit") => {
                let count = number::integer(count).and_then(|n| usize::try_from(n).ok());
                limit = count.ok_or(CommandError::Text("ERR LIMIT can't be negative"))?;
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok(if limit == 0 { usize::MAX } else { limit })
}

pub(crate) fn sintercard(c: &mut Context<'_>) -> Done {
    let keys = c.counted_keys(
        1,
        CommandError::Text("ERR numkeys should be greater than 0"),
        CommandError::Text("ERR Number of keys can't be greater than number of args"),
    )?;
    let max = limit_at(c, keys.end)?;
    c.expect::<Set>(keys.clone())?;
    let count = Combine::Inter.members(&c.views(keys), max)?.len();
    c.reply.count(count);
    Ok(())
}

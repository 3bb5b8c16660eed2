//! List commands.
//!
//! The blocking variants ([`super::blocking`]) share [`pop_first`] and [`move_element`].

#![forbid(unsafe_code)]

use std::ops::Range;

use base::room;
use store::number;
use store::pace;
use store::{Change, End, List, View};

use crate::command::record_cost::RecordCost;
use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

fn push(c: &mut Context<'_>, end: End, only_if_exists: bool) -> Done {
    let (args, key) = (c.args, c.key(1));
    if only_if_exists && c.read::<List>(key)?.0.is_none() {
        c.reply.integer(0);
        return Ok(());
    }
    let len = c.change(key, |list: &mut Change<'_, List>| {
        args.from(2).for_each(|element| list.push(end, element));
        list.view().len()
    })?;
    c.reply.count(len);
    Ok(())
}

pub(crate) fn lpush(c: &mut Context<'_>) -> Done {
    push(c, End::Left, false)
}

pub(crate) fn rpush(c: &mut Context<'_>) -> Done {
    push(c, End::Right, false)
}

pub(crate) fn lpushx(c: &mut Context<'_>) -> Done {
    push(c, End::Left, true)
}

pub(crate) fn rpushx(c: &mut Context<'_>) -> Done {
    push(c, End::Right, true)
}

/// Pops up to `count` elements from one end of the list at argument index `key`, and appends them
/// to the reply.
fn take(c: &mut Context<'_>, key: usize, end: End, count: usize) -> Done {
    c.change_and_reply(c.key(key), |list: &mut Change<'_, List>, reply| {
        let len = list.view().len();
        let count = count.min(len);
        let ranks = if end == End::Left { 0..count } else { len - count..len };
        reply.array(count);
        reply.guarded(|reply| {
            list.view().walk(ranks.clone(), end, |element| {
                reply.bulk(element);
                true
            });
        })?;

        list.remove(ranks);
        Ok(())
    })?
}

fn pop(c: &mut Context<'_>, end: End) -> Done {
    if c.args.len() > 3 {
        return Err(c.wrong_number());
    }
    let key = c.key(1);
    if c.args.len() == 3 {
        let count = c.positive(2)?;
        if c.read::<List>(key)?.0.is_none() {
            c.reply.null_array();
            return Ok(());
        }
        return take(c, 1, end, count);
    }
    c.change_and_reply(key, |list: &mut Change<'_, List>, reply| {
        match list.view().end(end) {
            Some(element) => {
                reply.ask_for_element(element.len())?;
                reply.bulk(&element);
            }
            None => reply.null(),
        }
        list.pop(end);
        Ok(())
    })?
}

pub(crate) fn lpop(c: &mut Context<'_>) -> Done {
    pop(c, End::Left)
}

pub(crate) fn rpop(c: &mut Context<'_>) -> Done {
    pop(c, End::Right)
}

pub(crate) fn llen(c: &mut Context<'_>) -> Done {
    let (list, reply) = c.read::<List>(c.key(1))?;
    reply.count(list.map_or(0, View::<List>::len));
    Ok(())
}

/// Resolves a list index to a zero-based position. Negative indexes count from the end.
fn rank(len: usize, index: i64) -> Option<usize> {
    let index = if index < 0 { index.checked_add(len as i64)? } else { index };
    usize::try_from(index).ok().filter(|rank| *rank < len)
}

/// Resolves the inclusive list indexes `from` and `to` to a range of zero-based positions.
pub(crate) fn ranks(len: usize, from: i64, to: i64) -> Range<usize> {
    let clip = |index: i64| {
        let index = if index < 0 { index.saturating_add(len as i64) } else { index };
        index.clamp(-1, len as i64)
    };
    let (from, to) = (clip(from).max(0) as usize, (clip(to) + 1).min(len as i64) as usize);
    from.min(to)..to
}

pub(crate) fn lindex(c: &mut Context<'_>) -> Done {
    let index = c.integer(2);
    let (list, reply) = c.read::<List>(c.key(1))?;
    let index = if list.is_some() { index? } else { 0 };
    match list.and_then(|list| list.get(rank(list.len(), index)?)) {
        Some(element) => reply.bulk(&element),
        None => reply.null(),
    }
    Ok(())
}

pub(crate) fn lset(c: &mut Context<'_>) -> Done {
    let (index, element, key) = (c.integer(2), c.args.at(3), c.key(1));
    let len = c.read::<List>(key)?.0.map(View::<List>::len).ok_or(CommandError::NoSuchKey)?;
    let rank = rank(len, index?).ok_or(CommandError::Text("ERR index out of range"))?;
    c.change(key, |list: &mut Change<'_, List>| list.set(rank, element))?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn lrange(c: &mut Context<'_>) -> Done {
    let (from, to) = (c.integer(2)?, c.integer(3)?);
    let (list, reply) = c.read::<List>(c.key(1))?;
    let ranks = ranks(list.map_or(0, View::<List>::len), from, to);
    reply.array(ranks.len());
    if let Some(list) = list {
        list.walk(ranks, End::Left, |element| {
            reply.bulk(element);
            true
        });
    }
    Ok(())
}

pub(crate) fn ltrim(c: &mut Context<'_>) -> Done {
    let (from, to) = (c.integer(2)?, c.integer(3)?);
    c.change(c.key(1), |list: &mut Change<'_, List>| {
        let len = list.view().len();
        let kept = ranks(len, from, to);
        list.remove(kept.end..len);
        list.remove(0..kept.start);
    })?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn linsert(c: &mut Context<'_>) -> Done {
    let behind = match c.args.at(2).to_ascii_lowercase().as_slice() {
        b"before" => 0,
        b"after" => 1,
        _ => return Err(CommandError::Syntax),
    };
    let (key, pivot, element) = (c.key(1), c.args.at(3), c.args.at(4));
    let Some(list) = c.read::<List>(key)?.0 else {
        c.reply.integer(0);
        return Ok(());
    };
    let Some(rank) = find(list, pivot) else {
        c.reply.integer(-1);
        return Ok(());
    };
    let len = c.change(key, |list: &mut Change<'_, List>| {
        list.insert(rank + behind, element);
        list.view().len()
    })?;
    c.reply.count(len);
    Ok(())
}

/// The zero-based index of the first list element equal to `wanted`.
fn find(list: View<'_, List>, wanted: &[u8]) -> Option<usize> {
    let (mut rank, mut found) = (0, false);
    list.walk(0..list.len(), End::Left, |element| {
        pace::item();
        found = element == wanted;
        rank += usize::from(!found);
        !found
    });
    found.then_some(rank)
}

pub(crate) fn lrem(c: &mut Context<'_>) -> Done {
    /// The ranks of this many matches need no room.
    const FEW_MATCHES: usize = room::STEP_BYTES / size_of::<usize>();

    let (count, wanted) = (c.integer(2)?, c.args.at(3));
    let (from, max) = match usize::try_from(count) {
        Ok(0) => (End::Left, usize::MAX),
        Ok(max) => (End::Left, max),
        Err(_) => (End::Right, count.unsigned_abs() as usize),
    };
    let key = c.key(1);
    let cost = RecordCost::new(c, key);

    let removed = c.change_and_reply(key, |list: &mut Change<'_, List>, reply| {
        let (len, mut seen, mut found) = (list.view().len(), 0, Vec::new());
        let mut has_room = true;
        list.view().walk(0..len, from, |element| {
            pace::item();
            if element == wanted {
                has_room = found.len() < FEW_MATCHES
                    || !cost.is_limited()
                    || room::take(size_of::<usize>());
                found.push(if from == End::Left { seen } else { len - 1 - seen });
            }
            seen += 1;
            has_room && found.len() < max
        });

        if !has_room {
            return Err(CommandError::NoRoom);
        }
        cost.ask(found.len(), 0, reply)?;

        // Remove from the back, so that the remaining ranks stay valid.
        pace::sort_unstable_by(&mut found, usize::cmp);
        found.iter().rev().for_each(|rank| list.remove(*rank..rank + 1));
        Ok(found.len())
    })??;
    c.reply.count(removed);
    Ok(())
}

/// The options of LPOS.
struct Search {
    /// Number of matches to skip (RANK).
    skip: usize,
    from: End,
    /// Maximum number of positions that LPOS returns (COUNT); `None` returns only the first.
    count: Option<usize>,
    /// Maximum elements to compare (MAXLEN).
    max_len: usize,
}

fn search(c: &Context<'_>) -> Result<Search, CommandError> {
    let mut search = Search { skip: 0, from: End::Left, count: None, max_len: usize::MAX };
    for n in (3..c.args.len()).step_by(2) {
        if c.args.get(n + 1).is_none() {
            return Err(CommandError::Syntax);
        }
        let or_all = |wrong: &'static str| {
            let count = number::integer(c.args.at(n + 1)).and_then(|n| usize::try_from(n).ok());
            let count = count.ok_or(CommandError::Text(wrong))?;
            Ok::<usize, CommandError>(if count == 0 { usize::MAX } else { count })
        };
        match c.args.at(n).to_ascii_lowercase().as_slice() {
            b"rank" => {
                let rank = c.signed_count(n + 1)?;
                if rank == 0 {
                    return Err(CommandError::Text(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the \
                         second ... or use negative to start from the end of the list",
                    ));
                }
                search.from = if rank > 0 { End::Left } else { End::Right };
                search.skip = rank.unsigned_abs() as usize - 1;
            }
            b"count" => search.count = Some(or_all("ERR COUNT can't be negative")?),
            b"maxlen" => search.max_len = or_all("ERR MAXLEN can't be negative")?,
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok(search)
}

pub(crate) fn lpos(c: &mut Context<'_>) -> Done {
    let (Search { mut skip, from, count, max_len }, wanted) = (search(c)?, c.args.at(2));
    let (list, reply) = c.read::<List>(c.key(1))?;
    let max_found = list.map_or(0, View::<List>::len).min(count.unwrap_or(1));
    ask(max_found * size_of::<usize>())?;

    let (mut seen, mut found) = (0, Vec::new());
    if let Some(list) = list {
        let len = list.len();
        list.walk(0..len, from, |element| {
            pace::item();
            if element == wanted && skip > 0 {
                skip -= 1;
            } else if element == wanted {
                found.push(if from == End::Left { seen } else { len - 1 - seen });
            }
            seen += 1;
            seen < max_len && found.len() < count.unwrap_or(1)
        });
    }
    match (count, found.first()) {
        (None, Some(rank)) => reply.count(*rank),
        (None, None) => reply.null(),
        (Some(_), _) => {
            reply.array(found.len());
            found.into_iter().for_each(|rank| reply.count(rank));
        }
    }
    Ok(())
}

/// Moves an element between two lists and encodes it. Returns `false` without a reply if the source
/// is missing.
pub(crate) fn move_element(
    c: &mut Context<'_>,
    (from, to): (usize, usize),
    (taken, put): (End, End),
) -> Result<bool, CommandError> {
    let (from, to) = (c.key(from), c.key(to));
    let (list, reply) = c.read::<List>(from)?;
    let Some(element) = list.and_then(|list| list.end(taken)) else { return Ok(false) };
    // The reply, the moved element, the destination and the journal each have a copy.
    reply.ask_for_element(element.len())?;
    ask(5 * element.len())?;
    reply.bulk(&element);
    let element = element.to_vec();
    c.read::<List>(to)?;
    if from.bytes == to.bytes {
        c.change(to, |list: &mut Change<'_, List>| list.rotate(taken, put, &element))?;
    } else {
        c.change(to, |list: &mut Change<'_, List>| list.push(put, &element))?;
        c.change(from, |list: &mut Change<'_, List>| list.pop(taken))?;
    }
    c.shard.store.note_moved(from.at.slot, to.at.slot);
    Ok(true)
}

/// Parses LEFT or RIGHT.
pub(crate) fn end_at(c: &Context<'_>, at: usize) -> Result<End, CommandError> {
    match c.args.get(at).map(<[u8]>::to_ascii_lowercase).as_deref() {
        Some(b"left") => Ok(End::Left),
        Some(b"right") => Ok(End::Right),
        _ => Err(CommandError::Syntax),
    }
}

pub(crate) fn lmove(c: &mut Context<'_>) -> Done {
    let ends = (end_at(c, 3)?, end_at(c, 4)?);
    if !move_element(c, (1, 2), ends)? {
        c.reply.null();
    }
    Ok(())
}

pub(crate) fn rpoplpush(c: &mut Context<'_>) -> Done {
    if !move_element(c, (1, 2), (End::Right, End::Left))? {
        c.reply.null();
    }
    Ok(())
}

/// Pops up to `count` elements from the first non-empty list, and encodes its key and the elements.
/// Returns `false` without a reply if all keys are missing.
pub(crate) fn pop_first(
    c: &mut Context<'_>,
    keys: Range<usize>,
    end: End,
    count: usize,
) -> Result<bool, CommandError> {
    for key in keys {
        if c.read::<List>(c.key(key))?.0.is_some() {
            c.reply.array(2);
            c.reply.bulk(c.args.at(key));
            take(c, key, end, count)?;
            return Ok(true);
        }
    }
    Ok(false)
}

/// Parses the `COUNT count` option at the end of LMPOP and ZMPOP.
pub(crate) fn count_at(c: &Context<'_>, at: usize) -> Result<usize, CommandError> {
    match (c.args.get(at), c.args.get(at + 1)) {
        (None, _) => Ok(1),
        (Some(word), Some(count)) if word.eq_ignore_ascii_case(b"count") => {
            let count = number::integer(count).and_then(|n| usize::try_from(n).ok());
            let count = count.filter(|count| *count > 0);
            let count = count.ok_or(CommandError::Text("ERR count should be greater than 0"))?;
            if c.args.len() > at + 2 { Err(CommandError::Syntax) } else { Ok(count) }
        }
        _ => Err(CommandError::Syntax),
    }
}

pub(crate) fn lmpop(c: &mut Context<'_>) -> Done {
    let none = CommandError::Text("ERR numkeys should be greater than 0");
    let keys = c.counted_keys(1, none, CommandError::Syntax)?;
    let end = end_at(c, keys.end)?;
    let count = count_at(c, keys.end + 1)?;
    if !pop_first(c, keys, end, count)? {
        c.reply.null_array();
    }
    Ok(())
}

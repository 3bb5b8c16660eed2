//! SORT and SORT_RO.
//!
//! Patterns that read keys of other shards are coordinated by `multi_shard::sort`, which runs the
//! command in [`Phase`]s.

#![forbid(unsafe_code)]

mod column;

use std::ops::Range;

use store::notify::EventClass;
use store::number;
use store::pace;
use store::{Change, End, Hash, Key, Kind, List, MAX_VALUE_BYTES, Set, SortedSet};

use super::options::{is, require};
use crate::command::working_memory::{ELEMENT_BYTES, ask};
use crate::command::{Args, CommandError, CommandSpec, Context, Flags};
use crate::reply::Reply;
use crate::slot::slot_of;

pub(crate) use column::Column;

/// Maximum memory for the values that BY and GET fetch. A few patterns could otherwise copy one
/// large value for each element.
const MAX_FETCHED_BYTES: usize = 2 * MAX_VALUE_BYTES;

/// One step of a SORT whose patterns read keys of other shards. Each step is sent to a shard as an
/// internal command, under a name that clients cannot call.
#[derive(Clone, Copy)]
pub(crate) enum Phase {
    /// The step that reads the key being sorted, given the client's arguments. Returns all elements
    /// if BY needs weights from other keys, or else the sorted range that LIMIT selects.
    Elements,
    /// The phase that resolves a BY or GET pattern: takes the pattern and elements, and returns the
    /// pattern's value for each element.
    Fetch,
    /// The phase for the STORE option: takes a key and values, and stores the values as a list.
    Store,
}

impl Phase {
    pub(crate) const fn name(self) -> &'static [u8] {
        match self {
            Self::Elements => b"sort (elements)",
            Self::Fetch => b"sort (fetch)",
            Self::Store => b"sort (store)",
        }
    }
}

/// The options of SORT.
#[derive(Default)]
pub(crate) struct Options<'a> {
    by: Option<&'a [u8]>,
    pub(crate) gets: Vec<&'a [u8]>,
    /// The offset and the count of LIMIT.
    limit: Option<(i64, i64)>,
    is_descending: bool,
    is_alphabetic: bool,
    /// Index of the destination key.
    pub(crate) destination: Option<usize>,
}

impl<'a> Options<'a> {
    /// Parses the options, and calls `check` with the name and the pattern of each BY and GET.
    pub(crate) fn parse(
        spec: &CommandSpec,
        args: &Args<'a>,
        mut check: impl FnMut(&str, &[u8]) -> Result<(), CommandError>,
    ) -> Result<Self, CommandError> {
        let integer = |n| number::integer(args.at(n)).ok_or(CommandError::NotInteger);
        let (mut options, mut n) = (Self::default(), 2);
        while let Some(word) = args.get(n) {
            n += 1;
            match args.get(n) {
                _ if is(word, "asc") || is(word, "desc") => {
                    options.is_descending = is(word, "desc")
                }
                _ if is(word, "alpha") => options.is_alphabetic = true,
                Some(_) if is(word, "limit") && n + 1 < args.len() => {
                    (options.limit, n) = (Some((integer(n)?, integer(n + 1)?)), n + 2);
                }
                Some(_) if is(word, "store") && spec.flags.has(Flags::WRITE) => {
                    (options.destination, n) = (Some(n), n + 1);
                }
                Some(pattern) if is(word, "by") => {
                    check("BY", pattern)?;
                    (options.by, n) = (Some(pattern), n + 1);
                }
                Some(pattern) if is(word, "get") => {
                    check("GET", pattern)?;
                    options.gets.push(pattern);
                    n += 1;
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(options)
    }

    /// SORT's BY pattern, if it selects a key from which each element's sort weight is read.
    pub(crate) fn weights(&self) -> Option<&'a [u8]> {
        self.by.filter(|by| by.contains(&b'*'))
    }

    /// The indexes that LIMIT and DESC select from `len` elements in ascending order.
    fn page(&self, len: usize) -> Range<usize> {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let start = len.min(offset.max(0) as usize);
        let end = start + usize::try_from(count).unwrap_or(usize::MAX).min(len - start);
        if self.is_descending { len - end..len - start } else { start..end }
    }

    /// Copies the ascending elements that LIMIT has selected, in reverse if DESC was given.
    fn directed<'e>(&self, page: impl DoubleEndedIterator<Item = &'e [u8]>) -> Column {
        if self.is_descending { page.rev().collect() } else { page.collect() }
    }

    /// Sorts elements, by their `weights` if there are any, and returns the range that LIMIT
    /// selects.
    pub(crate) fn sorted_page(
        &self,
        elements: &Column,
        weights: Option<&Column>,
    ) -> Result<Column, CommandError> {
        ask(elements.len() * size_of::<SortRow<'_>>() + 2 * elements.memory())?;

        let mut rows = Vec::with_capacity(elements.len());
        for (row, element) in elements.strings().enumerate() {
            let weight = weights.map(|weights| weights.get(row));
            rows.push(if self.is_alphabetic {
                SortRow { score: 0.0, weight: weight.flatten(), element }
            } else {
                let score = score_of(weight.map_or(element, Option::unwrap_or_default))?;
                SortRow { score, weight: None, element }
            });
        }

        pace::sort_unstable_by(&mut rows, |a, b| {
            let by_text = || (a.weight, a.element).cmp(&(b.weight, b.element));
            a.score.total_cmp(&b.score).then_with(by_text)
        });

        let page = self.directed(rows[self.page(rows.len())].iter().map(|row| row.element));
        pace::free(rows);
        Ok(page)
    }
}

/// An element with its sort keys, in the order of their precedence.
struct SortRow<'a> {
    score: f64,
    weight: Option<&'a [u8]>,
    element: &'a [u8],
}

fn score_of(text: &[u8]) -> Result<f64, CommandError> {
    const NOT_NUMBER: CommandError =
        CommandError::Text("ERR One or more scores can't be converted into double");

    if text.is_empty() {
        return Ok(0.0);
    }
    Ok(number::parse_double(text.trim_ascii_start()).ok_or(NOT_NUMBER)? + 0.0)
}

/// Whether all keys that a SORT BY or GET pattern can expand to are in the same hash slot as `key`.
fn stays_in_slot(pattern: &[u8], key: &[u8]) -> bool {
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else { return true };
    let prefix = &pattern[..star];
    let tag = prefix.iter().position(|byte| *byte == b'{').map(|open| &prefix[open + 1..]);
    let has_tag =
        tag.and_then(|tag| tag.iter().position(|byte| *byte == b'}')).is_some_and(|len| len > 0);
    has_tag && slot_of(prefix) == slot_of(key)
}

/// Whether the command is a SORT whose BY or GET may read keys of any slot.
pub(crate) fn reads_any_slot(spec: &CommandSpec, args: &Args<'_>) -> bool {
    let mut found = false;
    if matches!(spec.name, "sort" | "sort_ro") {
        // The handler reports invalid options.
        let _ = Options::parse(spec, args, |_, pattern| {
            found |= !stays_in_slot(pattern, args.at(1));
            Ok(())
        });
    }
    found
}

/// Rejects a SORT BY or GET pattern whose keys could belong to another cluster node, or to a shard
/// that takes no part in the command.
fn check_pattern(c: &Context<'_>, option: &str, pattern: &[u8]) -> Result<(), CommandError> {
    let is_cluster = c.shard.is_cluster_for(c.session);
    let has_all_keys =
        c.shard.partition.owns_all_keys(c.shard.id) || c.args.at(0) == Phase::Elements.name();
    if has_all_keys && !is_cluster || stays_in_slot(pattern, c.args.at(1)) {
        return Ok(());
    }
    let place = if is_cluster { "in Cluster mode" } else { "with several shards" };
    Err(CommandError::Other(format!(
        "ERR {option} option of SORT denied {place} when keys formed by the pattern may be in different slots."
    )))
}

/// Copies the elements of the list, set or sorted set being sorted, in their stored order. `range`
/// maps the number of elements to the range to copy.
fn elements(
    c: &mut Context<'_>,
    needs_order: bool,
    range: impl Fn(usize) -> Range<usize>,
) -> Result<Column, CommandError> {
    let key = c.key(1);
    let mut all = Column::default();
    let kind = c.shard.store.entry(c.session.db, key, c.now).map_or(Kind::List, |entry| entry.kind);
    let mut has_room = true;
    let mut add = |element: &[u8]| {
        has_room = has_room && all.try_push(Some(element));
        has_room
    };
    if kind == Kind::Set {
        c.read::<Set>(key)?.0.into_iter().for_each(|set| set.walk(&mut add));
        has_room.then_some(()).ok_or(CommandError::NoRoom)?;
        ask(all.memory() + all.len() * ELEMENT_BYTES)?;

        if !needs_order && range(all.len()) == (0..all.len()) {
            return Ok(all);
        }

        let mut members: Vec<&[u8]> = all.strings().collect();
        if needs_order {
            // A set has no order of its own, and the result must be repeatable.
            pace::sort_unstable_by(&mut members, Ord::cmp);
        }
        return Ok(members[range(members.len())].iter().copied().collect());
    } else if kind == Kind::SortedSet {
        let set = c.read::<SortedSet>(key)?.0.filter(|set| !range(set.len()).is_empty());
        set.into_iter().for_each(|set| set.walk(range(set.len()), false, |member, _| add(member)));
    } else if let Some(list) = c.read::<List>(key)?.0.filter(|list| !range(list.len()).is_empty()) {
        list.walk(range(list.len()), End::Left, &mut add);
    }
    has_room.then_some(()).ok_or(CommandError::NoRoom)?;

    // The page is a copy of the column.
    ask(all.memory())?;
    Ok(all)
}

/// Counts the memory of the values that SORT's BY and GET patterns fetch, against the limit
/// [`MAX_FETCHED_BYTES`].
#[derive(Debug, Default)]
pub(crate) struct FetchBudget {
    bytes: usize,
}

impl FetchBudget {
    fn count(&mut self, value: Option<&[u8]>) -> Result<(), CommandError> {
        self.bytes += Column::ROW_BYTES + value.map_or(0, <[u8]>::len);
        require(self.bytes <= MAX_FETCHED_BYTES, "ERR SORT would fetch more than 1 GiB")
    }

    /// Appends a value to a column, unless that exceeds the budget.
    pub(crate) fn copy(
        &mut self,
        value: Option<&[u8]>,
        column: &mut Column,
    ) -> Result<(), CommandError> {
        self.count(value)?;
        column.try_push(value).then_some(()).ok_or(CommandError::NoRoom)
    }
}

/// Expands a SORT BY or GET pattern for one element. Returns the key to read, and the hash field
/// after `->`, if any.
pub(crate) fn expand<'a>(pattern: &'a [u8], element: &[u8]) -> Option<(Vec<u8>, Option<&'a [u8]>)> {
    let star = pattern.iter().position(|byte| *byte == b'*')?;
    let rest = &pattern[star + 1..];
    let arrow = rest.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < rest.len());
    let key = [&pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]].concat();
    Some((key, arrow.map(|at| &rest[at + 2..])))
}

/// Reads the string or hash field that a SORT BY or GET pattern selects for an element. The pattern
/// `#` returns the element itself.
fn look_up<'a>(c: &'a mut Context<'_>, pattern: &[u8], element: &'a [u8]) -> Option<&'a [u8]> {
    if pattern == b"#" {
        return Some(element);
    }

    pace::lookup();
    let (name, field) = expand(pattern, element)?;
    let key = c.shard.hasher.key(&name);
    match field {
        Some(field) => c.read::<Hash>(key).ok()?.0?.get(field),
        None => c.string_bytes(key).ok()?,
    }
}

/// The elements that SORT returns after applying LIMIT, in their final order.
fn page(c: &mut Context<'_>, options: &Options<'_>) -> Result<Column, CommandError> {
    if options.by.is_some() && options.weights().is_none() {
        return Ok(options.directed(elements(c, true, |len| options.page(len))?.strings()));
    }

    let elements = elements(c, false, |len| 0..len)?;
    let weights = options.weights().map(|by| fetch(c, &[by], &elements)).transpose()?;
    options.sorted_page(&elements, weights.as_ref())
}

/// Reads the value of each pattern for the first element, then those for the second, and so on.
fn fetch(
    c: &mut Context<'_>,
    patterns: &[&[u8]],
    elements: &Column,
) -> Result<Column, CommandError> {
    let mut budget = FetchBudget::default();
    let mut values = Column::default();

    for element in elements.strings() {
        for pattern in patterns {
            budget.copy(look_up(c, pattern, element), &mut values)?;
        }
    }
    Ok(values)
}

/// Encodes one value of SORT's reply, or null if it is missing.
pub(crate) fn reply_value(reply: &mut Reply, value: Option<&[u8]>) {
    match value {
        Some(value) => reply.bulk(value),
        None => reply.null(),
    }
}

fn store<'a>(
    c: &mut Context<'_>,
    destination: Key<'_>,
    values: impl ExactSizeIterator<Item = &'a [u8]>,
) -> Result<(), CommandError> {
    let len = values.len();
    let list =
        c.build(|list: &mut Change<'_, List>| values.for_each(|it| list.push(End::Right, it)));
    c.shard.store.replace(c.session.db, destination, list, c.now)?;
    if len > 0 {
        c.notify(destination, EventClass::List, "sortstore");
    }
    c.reply.count(len);
    Ok(())
}

/// Runs [`Phase::Elements`] of a cross-shard SORT: replies with the elements of the sorted key.
fn reply_elements(c: &mut Context<'_>, options: &Options<'_>) -> Result<(), CommandError> {
    let mut budget = FetchBudget::default();
    let elements = match options.weights() {
        Some(_) => elements(c, false, |len| 0..len)?,
        None => page(c, options)?,
    };
    elements.strings().try_for_each(|element| budget.count(Some(element)))?;
    c.reply.array(elements.len());
    // The client's shard copies the elements, and sorts them again.
    ask(4 * elements.memory())?;
    elements.strings().for_each(|element| c.reply.bulk(element));
    Ok(())
}

/// Runs [`Phase::Fetch`] of a cross-shard SORT: replies with a BY or GET pattern's value for each
/// element.
fn reply_fetched(c: &mut Context<'_>) -> Result<(), CommandError> {
    let args = c.args;
    let values = fetch(c, &[args.at(1)], &args.from(2).collect())?;
    ask(3 * values.memory())?;
    reply_column(c.reply, &values);
    Ok(())
}

fn reply_column(reply: &mut Reply, values: &Column) {
    reply.array(values.len());
    (0..values.len()).for_each(|row| reply_value(reply, values.get(row)));
}

/// SORT and SORT_RO.
pub(crate) fn sort(c: &mut Context<'_>) -> Result<(), CommandError> {
    let args = c.args;
    if args.at(0) == Phase::Fetch.name() {
        return reply_fetched(c);
    } else if args.at(0) == Phase::Store.name() {
        return store(c, c.key(1), (2..args.len()).map(|n| args.at(n)));
    }
    let options = Options::parse(c.spec, args, |name, pattern| check_pattern(c, name, pattern))?;
    if args.at(0) == Phase::Elements.name() {
        return reply_elements(c, &options);
    }

    let mut values = page(c, &options)?;
    if !options.gets.is_empty() {
        values = fetch(c, &options.gets, &values)?;
    }

    if let Some(n) = options.destination {
        c.ask_to_store(values.memory(), 0)?;
        return store(c, c.key(n), values.strings());
    }
    c.reply.guarded(|reply| reply_column(reply, &values))
}

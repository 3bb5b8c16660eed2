//! SORT and SORT_RO.

#![forbid(unsafe_code)]

use crate::command::{CommandError, Context, Flags};
use crate::notify::EventClass;
use crate::number;
use crate::slot::slot_of;
use crate::store::{Change, End, Hash, Kind, List, MAX_VALUE_BYTES, Set, SortedSet};

use super::options::{is, require};

/// Memory for the values that BY and GET fetch. A few patterns could otherwise copy one large value
/// for each element.
const MAX_FETCHED_BYTES: usize = 2 * MAX_VALUE_BYTES;

#[derive(Default)]
struct Options<'a> {
    by: Option<&'a [u8]>,
    gets: Vec<&'a [u8]>,
    /// The offset and the count of LIMIT.
    limit: Option<(i64, i64)>,
    is_descending: bool,
    is_alphabetic: bool,
    /// Index of the destination key.
    destination: Option<usize>,
}

/// Rejects a pattern whose keys could belong to another shard or cluster node.
fn check_pattern(c: &Context<'_>, option: &str, pattern: &[u8]) -> Result<(), CommandError> {
    let is_cluster = c.shard.is_cluster_for(c.session);
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else { return Ok(()) };
    let prefix = &pattern[..star];
    let tag = prefix.iter().position(|byte| *byte == b'{').map(|open| &prefix[open + 1..]);
    let has_tag =
        tag.and_then(|tag| tag.iter().position(|byte| *byte == b'}')).is_some_and(|len| len > 0);
    if (has_tag && slot_of(prefix) == c.key(1).at.slot)
        || (!is_cluster && c.shard.partition.owns_all_keys(c.shard.id))
    {
        return Ok(());
    }
    let place = if is_cluster { "in Cluster mode" } else { "with several shards" };
    Err(CommandError::Other(format!(
        "ERR {option} option of SORT denied {place} when keys formed by the pattern may be in different slots."
    )))
}

fn parse<'a>(c: &Context<'a>) -> Result<Options<'a>, CommandError> {
    let (mut options, mut n) = (Options::default(), 2);
    while let Some(word) = c.args.get(n) {
        n += 1;
        match c.args.get(n) {
            _ if is(word, "asc") || is(word, "desc") => options.is_descending = is(word, "desc"),
            _ if is(word, "alpha") => options.is_alphabetic = true,
            Some(_) if is(word, "limit") && n + 1 < c.args.len() => {
                (options.limit, n) = (Some((c.integer(n)?, c.integer(n + 1)?)), n + 2);
            }
            Some(_) if is(word, "store") && c.spec.flags.has(Flags::WRITE) => {
                (options.destination, n) = (Some(n), n + 1);
            }
            Some(pattern) if is(word, "by") => {
                check_pattern(c, "BY", pattern)?;
                (options.by, n) = (Some(pattern), n + 1);
            }
            Some(pattern) if is(word, "get") => {
                check_pattern(c, "GET", pattern)?;
                options.gets.push(pattern);
                n += 1;
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok(options)
}

/// Copies the elements of the key, and returns them with its type.
fn elements(c: &mut Context<'_>) -> Result<(Vec<Vec<u8>>, Kind), CommandError> {
    let (key, mut all) = (c.key(1), Vec::new());
    let kind = c.shard.store.entry(c.session.db, key, c.now).map_or(Kind::List, |entry| entry.kind);
    let mut add = |element: &[u8]| {
        all.push(element.to_vec());
        true
    };
    if kind == Kind::Set {
        c.read::<Set>(key)?.0.into_iter().for_each(|set| set.walk(&mut add));
    } else if kind == Kind::SortedSet {
        let set = c.read::<SortedSet>(key)?.0;
        set.into_iter().for_each(|set| set.walk(0..set.len(), false, |member, _| add(member)));
    } else if let Some(list) = c.read::<List>(key)?.0 {
        list.walk(0..list.len(), End::Left, &mut add);
    }
    Ok((all, kind))
}

/// Looks up the values of patterns, within [`MAX_FETCHED_BYTES`].
#[derive(Default)]
struct Fetcher {
    bytes: usize,
}

impl Fetcher {
    fn fetch(
        &mut self,
        c: &mut Context<'_>,
        pattern: &[u8],
        element: &[u8],
    ) -> Result<Option<Vec<u8>>, CommandError> {
        let value = if pattern == b"#" { Some(element) } else { look_up(c, pattern, element) };
        self.bytes += size_of::<Vec<u8>>() + value.map_or(0, <[u8]>::len);
        require(self.bytes <= MAX_FETCHED_BYTES, "ERR SORT would fetch more than 1 GiB")?;
        Ok(value.map(<[u8]>::to_vec))
    }
}

/// The string, or with `->` the hash field, that a pattern names for an element.
fn look_up<'a>(c: &'a mut Context<'_>, pattern: &[u8], element: &[u8]) -> Option<&'a [u8]> {
    let star = pattern.iter().position(|byte| *byte == b'*')?;
    let rest = &pattern[star + 1..];
    let arrow = rest.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < rest.len());
    let name = [&pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]].concat();
    let key = c.shard.hasher.key(&name);
    match arrow {
        Some(at) => c.read::<Hash>(key).ok()?.0?.get(&rest[at + 2..]),
        None => c.string_bytes(key).ok()?,
    }
}

fn sorted(
    c: &mut Context<'_>,
    options: &Options<'_>,
    elements: Vec<Vec<u8>>,
) -> Result<Vec<Vec<u8>>, CommandError> {
    const NOT_NUMBER: CommandError =
        CommandError::Text("ERR One or more scores can't be converted into double");
    let (mut fetcher, mut rows) = (Fetcher::default(), Vec::with_capacity(elements.len()));
    for element in elements {
        let weight = options.by.map(|by| fetcher.fetch(c, by, &element)).transpose()?;
        if options.is_alphabetic {
            rows.push((0.0, weight.flatten(), element));
            continue;
        }
        let text = weight.as_ref().map_or(&element[..], |it| it.as_deref().unwrap_or_default());
        let score =
            if text.is_empty() { Some(0.0) } else { number::parse_double(text.trim_ascii_start()) };
        rows.push((score.ok_or(NOT_NUMBER)? + 0.0, None, element));
    }
    rows.sort_unstable_by(|a, b| {
        f64::total_cmp(&a.0, &b.0).then_with(|| (&a.1, &a.2).cmp(&(&b.1, &b.2)))
    });
    Ok(rows.into_iter().map(|(.., element)| element).collect())
}

/// SORT and SORT_RO.
pub(crate) fn sort(c: &mut Context<'_>) -> Result<(), CommandError> {
    let options = parse(c)?;
    let (mut elements, kind) = elements(c)?;
    if options.by.is_none_or(|by| by.contains(&b'*')) {
        elements = sorted(c, &options, elements)?;
    } else if kind == Kind::Set {
        elements.sort_unstable(); // a set has no order of its own, and the result must be repeatable
    }
    if options.is_descending {
        elements.reverse();
    }
    let (offset, count) = options.limit.unwrap_or((0, -1));
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let (mut fetcher, mut values) = (Fetcher::default(), Vec::new());
    for element in elements.into_iter().skip(offset.max(0) as usize).take(count) {
        for pattern in &options.gets {
            values.push(fetcher.fetch(c, pattern, &element)?);
        }
        if options.gets.is_empty() {
            values.push(Some(element));
        }
    }
    let Some(destination) = options.destination.map(|n| c.key(n)) else {
        c.reply.array(values.len());
        for value in values {
            match value {
                Some(value) => c.reply.bulk(&value),
                None => c.reply.null(),
            }
        }
        return Ok(());
    };
    let list = c.build(|list: &mut Change<'_, List>| {
        values.iter().for_each(|value| list.push(End::Right, value.as_deref().unwrap_or_default()));
    });
    c.shard.store.replace(c.session.db, destination, list, c.now)?;
    if !values.is_empty() {
        c.notify(destination, EventClass::List, "sortstore");
    }
    c.reply.count(values.len());
    Ok(())
}

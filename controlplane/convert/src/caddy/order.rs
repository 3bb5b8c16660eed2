//! Sorts the directives of a block as Caddy does.
//!
//! Two directives of one name are compared by their paths only if each has exactly one. That is no
//! total order, so the result depends on the algorithm, which must be the stable sort of Go.

use super::directives::{group, split_matcher};
use crate::report::Directive;

/// The length of the runs that are sorted by insertion before they are merged.
const RUN_LEN: usize = 20;

#[derive(Clone, Copy)]
struct Entry<'a> {
    directive: &'a Directive,
    rank: Option<usize>,
    has_matcher: bool,
    path: Option<&'a str>,
}

impl Entry<'_> {
    fn precedes(&self, other: &Self) -> bool {
        match (self.path, other.path) {
            _ if self.rank != other.rank => self.rank < other.rank,
            (Some(a), Some(b)) if a.trim_end_matches('*') == b.trim_end_matches('*') => {
                a.len() < b.len()
            }
            (Some(a), Some(b)) => a.len() > b.len(),
            _ => self.has_matcher && !other.has_matcher,
        }
    }
}

/// Sorts `directives` by the position of their names in `order`, and then by their matchers.
pub(super) fn sorted<'a>(
    directives: Vec<&'a Directive>,
    order: &[&str],
    definitions: &[&'a Directive],
) -> Vec<&'a Directive> {
    let entry = |directive: &'a Directive| {
        let (name, token) =
            (group(directive).unwrap_or(&directive.name), split_matcher(directive).0);
        let path = match definitions.iter().rev().find(|it| it.name == token) {
            Some(definition) => only_path(definition),
            None => Some(token).filter(|it| it.starts_with('/')),
        };
        let rank = order.iter().position(|it| *it == name);
        Entry { directive, rank, has_matcher: token != "*", path }
    };
    // `log` configures the site, and takes no place among its handlers.
    let (logs, handlers): (Vec<_>, Vec<_>) =
        directives.into_iter().partition(|it| it.name == "log");
    let mut entries: Vec<_> = handlers.into_iter().map(entry).collect();
    entries.chunks_mut(RUN_LEN).for_each(insertion_sort);
    let mut len = RUN_LEN;
    while len < entries.len() {
        entries.chunks_mut(2 * len).for_each(|pair| merge(pair, len));
        len *= 2;
    }
    logs.into_iter().chain(entries.iter().map(|it| it.directive)).collect()
}

/// Whether the directive at position `at` of a sorted block has the same matcher as the previous
/// one. Caddy merges such directives, and tests the matcher once, before either changes the path.
pub(super) fn shares_matcher(all: &[&Directive], at: usize, definitions: &[&Directive]) -> bool {
    let [.., previous, own] = all[..=at] else { return false };
    let is_exclusive = |directive| {
        group(directive).is_some_and(|name| {
            name == "rewrite" || all.iter().filter(|it| group(it) == Some(name)).count() > 1
        })
    };
    let matcher = |directive| {
        let token = split_matcher(directive).0;
        match definitions.iter().rev().find(|it| it.name == token) {
            Some(definition) => Some(words(definition)),
            None => token.starts_with('/').then(|| format!("path {token}")),
        }
    };
    !is_exclusive(previous)
        && !is_exclusive(own)
        && own.name != "handle_path"
        && matcher(own).is_some_and(|it| matcher(previous) == Some(it))
}

/// The arguments and block of a directive as one text.
fn words(directive: &Directive) -> String {
    let lines = directive.block.iter().map(|it| format!("{} {}", it.name, words(it)));
    directive.args.join(" ") + &lines.collect::<Vec<_>>().join("\n")
}

/// The path of a named matcher, if it has exactly one.
fn only_path(definition: &Directive) -> Option<&str> {
    let paths: Vec<&str> = match definition.first() {
        "path" => definition.args()[1..].into(),
        "" => definition.children("path").flat_map(Directive::args).collect(),
        _ => return None,
    };
    paths.first().copied().filter(|_| paths.len() == 1)
}

fn insertion_sort(entries: &mut [Entry<'_>]) {
    for next in 1..entries.len() {
        let passed =
            entries[..next].iter().rev().take_while(|it| entries[next].precedes(it)).count();
        entries[next - passed..=next].rotate_right(1);
    }
}

/// Merges the sorted runs before and from `split`, with the SymMerge algorithm of Kim and Kutzner.
fn merge(entries: &mut [Entry<'_>], split: usize) {
    let len = entries.len();
    if split == 0 || split >= len {
        return;
    }
    if split == 1 {
        let end = bisect(1, len, |at| entries[at].precedes(&entries[0]));
        return entries[..end].rotate_left(1);
    }
    if split == len - 1 {
        let start = bisect(0, split, |at| !entries[split].precedes(&entries[at]));
        return entries[start..].rotate_right(1);
    }
    let middle = len / 2;
    let sum = middle + split;
    let (low, high) = if split > middle { (sum - len, middle) } else { (0, split) };
    let start = bisect(low, high, |at| !entries[sum - 1 - at].precedes(&entries[at]));
    entries[start..sum - start].rotate_left(split - start);
    let (left, right) = entries.split_at_mut(middle);
    merge(left, start);
    merge(right, split - start);
}

/// Finds by binary search the first position in `low..high` for which `is_before` is false.
fn bisect(mut low: usize, mut high: usize, is_before: impl Fn(usize) -> bool) -> usize {
    while low < high {
        let middle = low.midpoint(high);
        (low, high) = if is_before(middle) { (middle + 1, high) } else { (low, middle) };
    }
    low
}

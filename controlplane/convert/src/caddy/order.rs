//! Sorts the directives of a block as Caddy does.
//!
//! Two directives of one name are compared by their paths only if each has exactly one. That is no
//! total order, so the result depends on the algorithm. Caddy sorts short blocks by insertion.

use super::directives::{group, split_matcher};
use crate::report::Directive;

/// The most directives that Caddy sorts by insertion.
const MAX_INSERTED: usize = 20;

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
/// Also returns the directives whose order in Caddy is not known.
pub(super) fn sorted<'a>(
    directives: Vec<&'a Directive>,
    order: &[&str],
    definitions: &[&'a Directive],
) -> (Vec<&'a Directive>, Vec<&'a Directive>) {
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
    insertion_sort(&mut entries);
    let is_ambiguous = |equals: &&[Entry<'a>]| {
        entries.len() > MAX_INSERTED
            && equals.iter().filter(|it| it.path.is_some()).count() > 1
            && equals.iter().any(|it| it.has_matcher && it.path.is_none())
    };
    let ambiguous = entries.chunk_by(|a, b| a.rank == b.rank).filter(is_ambiguous).flatten();
    let all = logs.into_iter().chain(entries.iter().map(|it| it.directive));
    (all.collect(), ambiguous.map(|it| it.directive).collect())
}

/// Whether a directive, or one within it, may reject requests.
pub(super) fn may_reject(directive: &Directive) -> bool {
    let is_client_error = |arg: &String| arg.len() == 3 && arg.starts_with('4');
    matches!(&*directive.name, "abort" | "error")
        || directive.name.ends_with("auth")
        || directive.name == "respond" && directive.args.iter().any(is_client_error)
        || directive.block.iter().any(may_reject)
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

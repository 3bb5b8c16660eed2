//! Sets of request paths, as regular expressions that can be compared exactly.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::rc::Rc;

use regex_automata::Anchored;
use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::util::primitives::StateID;
use regex_automata::util::{start, syntax};

use super::encoded::literal;
use super::regex::alternatives;
use super::report::{Unsupported, unsupported};

type Dfa = dense::DFA<Vec<u32>>;

/// Maximum length of a converted path regex. It is somewhat below the limit for routes, because the
/// converter may lengthen a regex to raise its precedence.
const MAX_PATTERN_BYTES: usize = 900;

/// The paths that a regular expression matches completely.
#[derive(Clone, Debug)]
pub(super) struct PathSet {
    pub(super) regex: String,
    pub(super) shape: Shape,
    dfa: Rc<Dfa>,
}

/// Classifies a [`PathSet`] as an exact path or a prefix, which routes can express without a
/// regular expression, or as neither.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Exact(String),
    /// All paths with the given byte prefix, even one that ends in the middle of a segment.
    Prefix(String),
    Other,
}

impl PartialEq for PathSet {
    fn eq(&self, other: &Self) -> bool {
        self.regex == other.regex
    }
}

impl PathSet {
    pub(super) fn all() -> Self {
        Self::prefix("/").expect("a valid expression")
    }

    pub(super) fn exact(path: &str) -> Result<Self, Unsupported> {
        Self::literal(encode(path), "", Shape::Exact)
    }

    pub(super) fn prefix(path: &str) -> Result<Self, Unsupported> {
        Self::literal(encode(path), ".*", Shape::Prefix)
    }

    /// The paths that begin with `path` and go on with the regex `rest`. Only a path with a single
    /// spelling gets the simple `shape`.
    fn literal(path: String, rest: &str, shape: fn(String) -> Shape) -> Result<Self, Unsupported> {
        let regex = literal(&path);
        let shape = if regex == escape(&path) { shape(path) } else { Shape::Other };
        Ok(Self { shape, ..Self::pattern(regex + rest)? })
    }

    /// The paths that `regex` matches from their first byte to their last.
    pub(super) fn pattern(regex: String) -> Result<Self, Unsupported> {
        thread_local!(static COMPILED: RefCell<HashMap<String, Rc<Dfa>>> = RefCell::default());
        let dfa = match COMPILED.with_borrow(|compiled| compiled.get(&regex).cloned()) {
            Some(known) => known,
            None => Rc::new(compile(&regex)?),
        };
        COMPILED.with_borrow_mut(|compiled| compiled.insert(regex.clone(), dfa.clone()));
        Ok(Self { regex, shape: Shape::Other, dfa })
    }

    pub(super) fn contains(&self, text: impl AsRef<[u8]>) -> bool {
        let step = |state, byte: &u8| self.dfa.next_state(state, *byte);
        let state = text.as_ref().iter().fold(start_of(&self.dfa), step);
        self.dfa.is_match_state(self.dfa.next_eoi_state(state))
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        has_path([(self, true), (other, true)])
    }

    pub(super) fn is_subset(&self, other: &Self) -> bool {
        !has_path([(self, true), (other, false)])
    }

    /// Whether this set and `other` have the same members among `paths`.
    pub(super) fn equals_within(&self, other: &Self, paths: &Self) -> bool {
        let has_more = |a, b| has_path([(a, true), (b, false), (paths, true)]);
        self == other || !has_more(self, other) && !has_more(other, self)
    }

    /// Like [`Self::is_subset`], for texts that need not begin with a slash.
    pub(super) fn has_only_texts_of(&self, other: &Self) -> bool {
        !has_text(b"", [(self, true), (other, false)])
    }

    /// Intersects two path sets. Returns `None` if they are disjoint.
    pub(super) fn intersection(&self, other: &Self) -> Result<Option<Self>, Unsupported> {
        if !self.overlaps(other) {
            return Ok(None);
        }
        for (a, b) in [(other, self), (self, other)] {
            if a.is_subset(b) {
                return Ok(Some(a.clone()));
            }
        }
        // A prefix and an ending, such as /assets/ and .css.
        for (a, b) in [(self, other), (other, self)] {
            let Some((prefix, close)) = leading_part(&a.regex) else { continue };
            // The ending may begin with the last slash of the prefix.
            let shorter = prefix.strip_suffix('/').map(|it| format!("{it}(?:/.*)?{close}"));
            let rest = b.regex.strip_prefix(".*?").filter(|rest| rest.starts_with('/'));
            let joined = match shorter.zip(rest) {
                Some((shorter, rest)) => format!("{shorter}{rest}"),
                None => format!("{prefix}{close}(?:{})", b.regex),
            };
            if let Ok(both) = Self::pattern(joined)
                && !has_path([(a, true), (b, true), (&both, false)])
                && both.is_subset(a)
                && both.is_subset(b)
            {
                return Ok(Some(both));
            }
        }
        for (a, b) in [(self, other), (other, self)] {
            if let parts @ [_, _, ..] = &alternatives(&a.regex)[..] {
                let mut common = Vec::new();
                for part in parts {
                    common.extend(Self::pattern(part.clone())?.intersection(b)?.map(|it| it.regex));
                }
                return Self::pattern(format!("(?:{})", common.join("|"))).map(Some);
            }
        }
        unsupported(format!(
            "no single match has the paths of both {} and {}",
            self.regex, other.regex
        ))
    }
}

/// The part of `regex` before its wildcard, and the text that closes that part's group. For an
/// earlier intersection such as `/a/(?:.*?\.(?:css|js))`, that part is `/a/`.
fn leading_part(regex: &str) -> Option<(&str, &str)> {
    let open = regex.strip_suffix(".*").map(|prefix| (prefix, ""));
    let grouped = || regex.strip_suffix(".*)").map(|prefix| (prefix, ")"));
    let joined = || regex.split_once("(?:.*?").map(|(prefix, _)| (prefix, ""));

    open.or_else(grouped).or_else(joined)
}

/// Whether some path is in every set marked `true` and in no set marked `false`. Decided exactly,
/// by searching the product of the sets' DFAs.
fn has_path<const N: usize>(sets: [(&PathSet, bool); N]) -> bool {
    has_text(b"/", sets)
}

fn has_text<const N: usize>(start: &[u8], sets: [(&PathSet, bool); N]) -> bool {
    let dfas = sets.map(|(set, _)| &*set.dfa);
    let step = |states: [StateID; N], byte: u8| -> [StateID; N] {
        std::array::from_fn(|n| dfas[n].next_state(states[n], byte))
    };
    let first = start.iter().copied().fold(dfas.map(start_of), step);
    let (mut open, mut seen) = (vec![first], HashSet::from([first]));
    while let Some(states) = open.pop() {
        if (0..N).all(|n| dfas[n].is_match_state(dfas[n].next_eoi_state(states[n])) == sets[n].1) {
            return true;
        }
        for next in (b'!'..=b'~').map(|byte| step(states, byte)) {
            let is_dead = (0..N).any(|n| sets[n].1 && dfas[n].is_dead_state(next[n]));
            if !is_dead && seen.insert(next) {
                open.push(next);
            }
        }
    }
    false
}

fn start_of(dfa: &Dfa) -> StateID {
    dfa.start_state(&start::Config::new().anchored(Anchored::Yes)).expect("it has anchored starts")
}

fn compile(regex: &str) -> Result<Dfa, Unsupported> {
    if regex.len() > MAX_PATTERN_BYTES {
        return unsupported(format!(
            "a regular expression has more than {MAX_PATTERN_BYTES} bytes"
        ));
    }
    routing::route::check_pattern(regex)
        .or_else(|error| unsupported(format!("{regex} is {error}")))?;
    let built = dense::Builder::new()
        .configure(dense::Config::new().start_kind(StartKind::Anchored))
        .syntax(syntax::Config::new().unicode(false).utf8(false))
        .build(&format!(r"(?:{regex})\z"));
    built.or_else(|_| unsupported(format!("the syntax of {regex} is not supported")))
}

/// Percent-encodes a path. nginx and Caddy match the decoded path, whereas routes match the encoded
/// one.
pub(super) fn encode(path: &str) -> String {
    let mut encoded = String::new();
    for byte in path.bytes() {
        match byte.is_ascii_graphic() && !b"\"#<>?\\^`{|}".contains(&byte) {
            true => encoded.push(byte.into()),
            false => drop(write!(encoded, "%{byte:02X}")),
        }
    }
    encoded
}

/// Percent-encodes a path in which a percent sign stands for itself, as in a location of nginx.
pub(super) fn encode_decoded(path: &str) -> String {
    encode(&path.replace('%', "%25"))
}

/// A regular expression that matches only `text`.
pub(super) fn escape(text: &str) -> String {
    let escaped = text
        .chars()
        .flat_map(|c| r"\.+*?()|[]{}^$".contains(c).then_some('\\').into_iter().chain([c]));
    escaped.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_compared_and_intersected() {
        let set = |regex: &str| PathSet::pattern(regex.into()).unwrap();
        let common = |a, b| set(a).intersection(&set(b)).map(|it| it.map(|it| it.regex));
        assert_eq!(common("/a/.*", "/b/.*"), Ok(None));
        assert_eq!(common("/a.*", "/a/[0-9]+"), Ok(Some("/a/[0-9]+".into())));
        assert_eq!(common("/a/.*", r".*?\.css"), Ok(Some(r"/a/(?:.*?\.css)".into())));
        assert_eq!(common("/a/.*", r".*?/\..*"), Ok(Some(r"/a(?:/.*)?/\..*".into())));
        assert_eq!(
            common("(?i:/a|/a/.*)", r".*\.css"),
            Ok(Some(r"(?:(?i:/a/)(?:.*\.css))".into()))
        );
        assert_eq!(
            common(r"/a/(?:.*?\.(?:css|js))", r".*?\.js"),
            Ok(Some(r"/a/(?:.*?\.js)".into()))
        );
        assert!(common("/se.*", ".*secret").is_err(), "the joined expression lacks /secret");
        assert!(common("/[ab]/x", "/[bc]/.").is_err());
        assert!(PathSet::exact("/a b.c").unwrap().contains("/a%20b.c"));
    }
}

//! Regular expressions with capture groups, for rewriting paths.
//!
//! A search takes time linear in the input, and needs no lock. It allocates only when it meets a
//! larger expression than its [`SearchCache`] has seen.

#![forbid(unsafe_code)]

use std::ops::Range;

use regex_automata::nfa::thompson::pikevm::{Cache, PikeVM};
use regex_automata::util::primitives::NonMaxUsize;
use regex_automata::{Input, PatternID, nfa::thompson};

use super::patterns::{PatternError, check_syntax};
use super::re2;

/// Maximum number of capture groups in an expression, including the whole match.
const MAX_GROUPS: usize = 16;
/// Size limit of a compiled regular expression's NFA. It bounds the search time, since a search may
/// visit every state for each input byte.
const MAX_BYTES: usize = 64 << 10;

/// A compiled expression that may match any part of its input.
#[derive(Debug)]
pub struct CapturePattern(PikeVM);

/// Scratch memory for the searches of one thread.
#[derive(Debug, Default)]
pub struct SearchCache(Option<Cache>);

/// The positions of a match and its groups.
#[derive(Debug)]
pub struct Captures([Option<NonMaxUsize>; 2 * MAX_GROUPS]);

impl CapturePattern {
    /// Compiles an expression in RE2 syntax.
    ///
    /// # Errors
    /// If it is invalid or too complex.
    pub fn new(text: &str) -> Result<Self, PatternError> {
        let text = re2::translate(text);
        let syntax = check_syntax(&text)?;
        let config = thompson::Config::new().utf8(false).nfa_size_limit(Some(MAX_BYTES));
        let built = PikeVM::builder().syntax(syntax).thompson(config).build(&text);
        let pattern = Self(built.map_err(|_| {
            PatternError(format!("too complex: its automaton exceeds {} KiB", MAX_BYTES >> 10))
        })?);
        if pattern.groups() > MAX_GROUPS {
            let max = MAX_GROUPS - 1;
            return Err(PatternError(format!("too complex: it has more than {max} groups")));
        }
        Ok(pattern)
    }

    fn groups(&self) -> usize {
        self.0.get_nfa().group_info().group_len(PatternID::ZERO)
    }

    /// The index of the group with this number or name.
    #[must_use]
    pub fn group(&self, name: &str) -> Option<u8> {
        let named = || self.0.get_nfa().group_info().to_index(PatternID::ZERO, name);
        let index = name.parse().ok().or_else(named)?;
        (index < self.groups()).then_some(index as u8)
    }

    /// Finds the leftmost match in `text`.
    pub fn find(&self, text: &[u8], cache: &mut SearchCache) -> Option<Captures> {
        self.find_at(text, 0, cache)
    }

    /// Finds the leftmost match in `text` that begins at `start` or later.
    pub fn find_at(&self, text: &[u8], start: usize, cache: &mut SearchCache) -> Option<Captures> {
        let input = Input::new(text).range(start..);
        let cache = cache.0.get_or_insert_with(|| self.0.create_cache());
        cache.reset(&self.0);
        let mut captures = Captures([None; 2 * MAX_GROUPS]);
        self.0.search_slots(cache, &input, &mut captures.0[..2 * self.groups()])?;
        Some(captures)
    }
}

impl Captures {
    /// The position of a group. Empty if the group took no part in the match.
    #[must_use]
    pub fn range(&self, group: u8) -> Range<usize> {
        match self.0.get(2 * usize::from(group)..) {
            Some([Some(start), Some(end), ..]) => start.get()..end.get(),
            _ => 0..0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_cache_serves_expressions_of_all_sizes() {
        let mut cache = SearchCache::default();
        for (pattern, text, groups) in [
            ("b", "/abc", Some([2..3, 0..0, 0..0])),
            (r"^/(\w+)/(x)?.*$", "/ab/c", Some([0..5, 1..3, 0..0])),
            ("^b", "/abc", None),
            ("(?i)(A)(B)", "/ab", Some([1..3, 1..2, 2..3])),
        ] {
            let found = CapturePattern::new(pattern).unwrap().find(text.as_bytes(), &mut cache);
            assert_eq!(found.map(|it| [0, 1, 2].map(|n| it.range(n))), groups, "{pattern}");
        }
        for wrong in ["(", "(a{900}){900}", &"(a)".repeat(MAX_GROUPS)] {
            assert!(CapturePattern::new(wrong).is_err(), "{wrong}");
        }
    }
}

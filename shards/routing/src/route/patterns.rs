//! Regular expressions of route matches, compiled to size-limited DFAs. Matching takes one step per
//! byte and needs no allocation or lock.
//!
//! An expression must match the whole input. It operates on bytes, and character classes are
//! ASCII-only.

#![forbid(unsafe_code)]

use std::fmt;

use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input};

use super::re2;
use crate::config::ArchivedConfig;

/// Size limit of a finished DFA.
const MAX_BYTES: usize = 256 << 10;
/// Limit of the memory used to build a DFA.
const MAX_BUILD_BYTES: usize = 2 << 20;

type Dfa = dense::DFA<Vec<u32>>;

/// The compiled regular expressions of a configuration, in index order.
#[derive(Debug, Default)]
pub struct Patterns(Vec<Dfa>);

/// A regular expression is invalid or too complex.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatternError(pub(super) String);

impl fmt::Display for PatternError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Patterns {
    /// Compiles all regular expressions of a configuration.
    ///
    /// # Errors
    /// If one is invalid, which the document validation has already ruled out.
    pub fn of(config: &ArchivedConfig) -> Result<Self, PatternError> {
        config.patterns().map(compile).collect::<Result<_, _>>().map(Self)
    }

    /// Whether the regular expression at index `number` matches all of `text`.
    pub(super) fn matches(&self, number: u32, text: &[u8]) -> bool {
        self.0.get(number as usize).is_some_and(|dfa| is_match(dfa, text))
    }
}

#[inline]
pub(super) fn is_match(dfa: &Dfa, text: &[u8]) -> bool {
    let input = Input::new(text).anchored(Anchored::Yes);
    matches!(dfa.try_search_fwd(&input), Ok(Some(_)))
}

/// Validates a regular expression.
///
/// # Errors
/// If it is invalid or too complex.
pub fn check_pattern(text: &str) -> Result<(), PatternError> {
    compile(text).map(drop)
}

/// Whether a valid regular expression compiles only after translation from RE2 syntax. Older
/// Corelane releases lack that translation and reject such an expression.
pub fn needs_re2_syntax(text: &str) -> bool {
    build(text).is_err()
}

pub(super) fn compile(text: &str) -> Result<Dfa, PatternError> {
    // Stored documents may use syntax that only `regex-syntax` has.
    build(&re2::translate(text)).or_else(|error| build(text).map_err(|_| error))
}

/// Parses an expression, and returns the syntax options to compile it with.
pub(super) fn check_syntax(text: &str) -> Result<syntax::Config, PatternError> {
    let syntax = syntax::Config::new().unicode(false).utf8(false);
    syntax::parse_with(text, &syntax).map_err(|reason| {
        let reason = reason.to_string();
        let last = reason.lines().last().unwrap_or_default();
        PatternError(format!("no regular expression: {}", last.trim_start_matches("error: ")))
    })?;
    Ok(syntax)
}

fn build(text: &str) -> Result<Dfa, PatternError> {
    let config = dense::Config::new()
        .start_kind(StartKind::Anchored)
        .dfa_size_limit(Some(MAX_BYTES))
        .determinize_size_limit(Some(MAX_BUILD_BYTES));
    // Parse it alone first, so that its parentheses cannot escape the enclosing group.
    let syntax = check_syntax(text)?;
    let whole = format!(r"(?:{text})\z");
    let built = dense::Builder::new().configure(config).syntax(syntax).build(&whole);
    built.map_err(|_| {
        PatternError(format!("too complex: its automaton has more than {} KiB", MAX_BYTES >> 10))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_text_has_to_match() {
        for (pattern, text, expect) in [
            ("/users/[0-9]+", "/users/12", true),
            ("/users/[0-9]+", "/users/12/x", false),
            ("/users/[0-9]+", "/a/users/12", false),
            ("a|ab", "ab", true),
            ("/v[12]/.*", "/v2/", true),
            ("/v[12]/.*", "/v3/", false),
            ("(?i)get", "GeT", true),
            (".*", "\u{e9}", true),
            ("", "", true),
            ("", "x", false),
        ] {
            let patterns = Patterns(vec![compile(pattern).expect("an expression")]);
            assert_eq!(patterns.matches(0, text.as_bytes()), expect, "{pattern} {text}");
            assert!(!patterns.matches(1, text.as_bytes()), "there is no other");
        }
    }

    #[test]
    fn patterns_have_their_meaning_in_re2() {
        for (pattern, matching, other) in [
            (r"/files/[\w-.]+", "/files/a-b.txt", "/files/a/b"),
            (r"[\d-z]+", "1-z", "a"),
            ("/{id}", "/{id}", "/id"),
            ("a{,2}", "a{,2}", "aa"),
            ("a{ 2}b{", "a{ 2}b{", "aab{"),
            ("a{2}b{1,}c{0,1}", "aabb", "abc"),
            ("[[a]+", "[a", "]"),
            ("[a&&b~~]+", "a&~b", "c"),
            ("[+--]+", "+,-", "."),
            ("[]a-]+", "]a-", "b"),
            ("[^]a-c]", "d", "b"),
            ("[[:digit:]-x]+", "1-x", "a"),
            (r"[\x41-\x43\]-]+", "B]-", "D"),
            (r"\Qa.{1}\E+\Q(", "a.{1}}(", "ab("),
            (r"\<\x{41}\>\/", "<A>/", "A/"),
            (r"\101\0\C", "A\0\n", "A"),
        ] {
            let patterns = Patterns(vec![compile(pattern).expect(pattern)]);
            assert!(patterns.matches(0, matching.as_bytes()), "{pattern} {matching}");
            assert!(!patterns.matches(0, other.as_bytes()), "{pattern} {other}");
        }
        for invalid in [r"(a)\1", "[a-", r"[.-\w]", "a\\", "[z-a]", r"\x"] {
            assert!(check_pattern(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn invalid_and_oversized_patterns_are_rejected() {
        for (pattern, reason) in
            [("a)|(b", "unopened group"), ("[", "unclosed"), ("(a|b)*a(a|b){30}", "too complex")]
        {
            let error = check_pattern(pattern).expect_err(pattern).to_string();
            assert!(error.contains(reason), "{pattern}: {error}");
        }
    }
}

//! Regular expressions in matches, as automata: a search takes one step a byte, whatever the expression
//! is, and neither memory nor a lock.
//!
//! Owns how large one may become. An expression has to match a whole text. It sees bytes: `.` is any of
//! them, and classes are those of ASCII.

#![forbid(unsafe_code)]

use std::fmt;

use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input};

use crate::config::ArchivedConfig;

/// Bytes of an automaton, and of what is needed to build it.
const MOST_BYTES: usize = 256 << 10;
const MOST_BYTES_MEANWHILE: usize = 2 << 20;

type Dfa = dense::DFA<Vec<u32>>;

/// The expressions of a configuration, in its order.
#[derive(Debug, Default)]
pub struct Patterns(Vec<Dfa>);

/// Why a text is no expression, or too large a one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatternError(String);

impl fmt::Display for PatternError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Patterns {
    /// Those of a configuration; its compiler has looked at them before.
    ///
    /// # Errors
    /// For the first that is none.
    pub fn of(config: &ArchivedConfig) -> Result<Self, PatternError> {
        config.patterns().map(compile).collect::<Result<_, _>>().map(Self)
    }

    /// Whether the expression of that number has the whole text.
    pub(super) fn matches(&self, number: u32, text: &[u8]) -> bool {
        let Some(dfa) = self.0.get(number as usize) else { return false };
        let input = Input::new(text).anchored(Anchored::Yes);
        matches!(dfa.try_search_fwd(&input), Ok(Some(_)))
    }
}

/// Whether a text is an expression.
///
/// # Errors
/// What is wrong with it, in one line.
pub fn check_pattern(text: &str) -> Result<(), PatternError> {
    compile(text).map(drop)
}

fn compile(text: &str) -> Result<Dfa, PatternError> {
    let config = dense::Config::new()
        .start_kind(StartKind::Anchored)
        .dfa_size_limit(Some(MOST_BYTES))
        .determinize_size_limit(Some(MOST_BYTES_MEANWHILE));
    let syntax = syntax::Config::new().unicode(false).utf8(false);
    // By itself first, so that parentheses in it cannot reach beyond it.
    syntax::parse_with(text, &syntax).map_err(|why| {
        let why = why.to_string();
        let last = why.lines().last().unwrap_or_default();
        PatternError(format!("no regular expression: {}", last.trim_start_matches("error: ")))
    })?;
    let whole = format!(r"(?:{text})\z");
    let built = dense::Builder::new().configure(config).syntax(syntax).build(&whole);
    built.map_err(|_| {
        PatternError(format!("too complex: its automaton has more than {} KiB", MOST_BYTES >> 10))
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
    fn what_is_none_or_too_large_is_refused() {
        for (pattern, why) in
            [("a)|(b", "unopened group"), ("[", "unclosed"), ("(a|b)*a(a|b){30}", "too complex")]
        {
            let error = check_pattern(pattern).expect_err(pattern).to_string();
            assert!(error.contains(why), "{pattern}: {error}");
        }
    }
}

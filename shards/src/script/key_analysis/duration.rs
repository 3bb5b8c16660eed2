//! Recognises scripts whose time is bounded by their text and by the data that they touch.

#![forbid(unsafe_code)]

use super::tokens::{Token, tokens};

/// Maximum size of a brief script.
const MAX_BYTES: usize = 2_048;
/// Keywords and library functions with which a short text can run for long, or can reach such a
/// function without naming it.
const UNBOUNDED: [&str; 16] = [
    "for", "while", "repeat", "function", "find", "gfind", "match", "gmatch", "gsub", "rep",
    "sort", "foreach", "foreachi", "next", "pairs", "rawget",
];

/// Whether Lua code is short, and has no loop, function, pattern or sort. Its indexes must be
/// numbers, since any string leads to the string library.
pub(in crate::script) fn is_brief(code: &[u8]) -> bool {
    code.len() <= MAX_BYTES
        && tokens(code).is_some_and(|tokens| {
            let is_computed_index = |it: &[Token<'_>]| {
                it[0].is("[") && !(matches!(it[1], Token::Number(_)) && it[2].is("]"))
            };
            !tokens.iter().any(|token| UNBOUNDED.iter().any(|word| token.is(word)))
                && !tokens.windows(3).any(is_computed_index)
        })
}

#[cfg(test)]
mod tests {
    use super::is_brief;

    #[test]
    fn only_straight_code_is_brief() {
        assert!(is_brief(b"if redis.call('get', KEYS[1]) == 'while' then return 1 end -- for"));
        for code in [
            "while true do end",
            "local function f() return f() end f()",
            "return ARGV[1]:find('.-.-.-b')",
            "return string['rep']('x', 1e9)",
            "return ARGV[1][ARGV[2]](ARGV[1], ARGV[3])",
            "local _, f = next(string, ARGV[1]) return f(ARGV[2], ARGV[3])",
            "return 'unterminated",
            &"x = 1 ".repeat(400),
        ] {
            assert!(!is_brief(code.as_bytes()), "{code}");
        }
    }
}

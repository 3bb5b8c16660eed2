//! Recognises scripts whose time is bounded by their text and by the data that they touch.

#![forbid(unsafe_code)]

use super::tokens::tokens;

/// Maximum size of a brief script.
const MAX_BYTES: usize = 2_048;
/// Keywords and library functions with which a short text can run for long.
const UNBOUNDED: [&str; 13] = [
    "for", "while", "repeat", "function", "find", "gfind", "match", "gmatch", "gsub", "rep",
    "sort", "foreach", "foreachi",
];

/// Whether Lua code is short, and has no loop, function, pattern or sort.
pub(in crate::script) fn is_brief(code: &[u8]) -> bool {
    code.len() <= MAX_BYTES
        && tokens(code).is_some_and(|tokens| {
            !tokens.iter().any(|token| UNBOUNDED.iter().any(|word| token.is(word)))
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
            "return 'unterminated",
            &"x = 1 ".repeat(400),
        ] {
            assert!(!is_brief(code.as_bytes()), "{code}");
        }
    }
}

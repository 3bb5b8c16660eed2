//! Reads Lua source that was written for LuaJIT.
//!
//! Lua 5.1 reads `"\x41"` as `x41` without an error, which would corrupt binary request bodies.
//! The escapes `\x`, `\u{}` and `\z` are therefore rewritten. Line numbers do not change.

use std::io;
use std::path::Path;

use crate::options::decode;

/// The source of a file, ready for Lua 5.1.
pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    // A script that is not Unicode keeps its bytes: its strings may be in any encoding.
    let mut text = decode(&bytes).map_or(bytes, String::into_bytes);
    if text.starts_with(b"#") {
        text.splice(..0, *b"--");
    }
    Ok(rewrite_escapes(&text))
}

fn rewrite_escapes(mut rest: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(rest.len());
    while let Some(&first) = rest.first() {
        let verbatim = match rest {
            [b'"' | b'\'', after @ ..] => {
                rest = rewrite_string(first, after, &mut out);
                continue;
            }
            [b'-', b'-', comment @ ..] => {
                let line = || comment.iter().take_while(|byte| **byte != b'\n').count();
                2 + long_bracket(comment).unwrap_or_else(line)
            }
            _ => long_bracket(rest).unwrap_or(1),
        };
        out.extend_from_slice(&rest[..verbatim]);
        rest = &rest[verbatim..];
    }
    out
}

/// Length of the `[==[ ... ]==]` at the start of `text`, if there is one.
fn long_bracket(text: &[u8]) -> Option<usize> {
    let level = text.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    if text.get(level + 1) != Some(&b'[') {
        return None;
    }
    let close = format!("]{}]", "=".repeat(level));
    let end = text.windows(close.len()).position(|window| window == close.as_bytes());
    Some(end.map_or(text.len(), |end| end + close.len()))
}

/// Copies a quoted string whose opening quote has been consumed. Returns the text after it.
fn rewrite_string<'a>(quote: u8, mut rest: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
    out.push(quote);
    let mut skipped_lines = 0;
    loop {
        if let Some((bytes, after)) = numeric_escape(rest) {
            out.extend(bytes.iter().flat_map(|byte| format!("\\{byte:03}").into_bytes()));
            rest = after;
            continue;
        }
        rest = match rest {
            [b'\\', b'z', after @ ..] => {
                let blanks = after.iter().take_while(|byte| byte.is_ascii_whitespace());
                skipped_lines += blanks.filter(|byte| **byte == b'\n').count();
                after.trim_ascii_start()
            }
            [b'\\', escaped, after @ ..] => {
                out.extend([b'\\', *escaped]);
                after
            }
            [byte, after @ ..] if *byte == quote => {
                out.push(quote);
                out.extend(std::iter::repeat_n(b'\n', skipped_lines));
                return after;
            }
            [byte, after @ ..] => {
                out.push(*byte);
                after
            }
            [] => return rest,
        };
    }
}

/// The bytes that `\xHH` or `\u{H...}` at the start of `text` stands for, and the text after it.
fn numeric_escape(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let hex = |digits| u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
    if let Some(rest) = text.strip_prefix(b"\\x") {
        let (digits, after) = rest.split_at_checked(2)?;
        return Some((vec![hex(digits)? as u8], after));
    }
    let rest = text.strip_prefix(b"\\u{")?;
    let end = rest.iter().position(|byte| *byte == b'}')?;
    Some((char::from_u32(hex(&rest[..end])?)?.to_string().into_bytes(), &rest[end + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_rewritten_only_in_quoted_strings() {
        for (source, expected) in [
            (r#"a = "\x0a1" .. '\u{e9}'"#, r#"a = "\0101" .. '\195\169'"#),
            ("a = 'x\\z\n   y' b()", "a = 'xy'\n b()"),
            (r#"a = "\\x41\"\x41""#, r#"a = "\\x41\"\065""#),
            ("-- don't\na = '\\x41'", "-- don't\na = '\\065'"),
            (r"a = [=[ ]] '\x41' ]=] --[[ '\x41' ]]", r"a = [=[ ]] '\x41' ]=] --[[ '\x41' ]]"),
            (r"a = 'unfinished\", r"a = 'unfinished\"),
        ] {
            assert_eq!(String::from_utf8(rewrite_escapes(source.as_bytes())).unwrap(), expected);
        }
    }
}

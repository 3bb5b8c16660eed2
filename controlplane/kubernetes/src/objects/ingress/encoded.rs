//! Adapts the expressions of Ingress paths to the percent-encoded paths that routes match. nginx
//! matches decoded paths, so `.` and classes also match escapes, and an expression can name blanks
//! and characters beyond ASCII.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use routing::route::encoded::{Unit, class, token_len};

/// Makes `regex` match the escapes of the characters that it accepts. Capture groups keep their
/// numbers, and an escape that is written out, such as `%20`, still matches itself.
pub(super) fn translate(regex: &str) -> String {
    let (mut out, mut rest) = (String::new(), regex);
    while !rest.is_empty() {
        let token;
        (token, rest) = rest.split_at(match rest.starts_with(r"\Q") {
            true => rest.find(r"\E").map_or(rest.len(), |at| at + 2),
            false => token_len(rest),
        });
        let symbol = token.strip_prefix('\\').unwrap_or(token);
        let is_repeated = rest.starts_with(['*', '+', '?', '{']);
        match token.as_bytes() {
            // Most paths have a dot, which is not worth compiling a class.
            b"." => out += if rest.starts_with(['*', '+']) { "." } else { "(?:[^%]|%..)" },
            [b'[', ..] | [b'\\', b's' | b'S' | b'W' | b'D' | b'x', ..] => {
                // The check of the whole expression reports an invalid class.
                let translated = class(token, Unit::Byte, rest.starts_with(['*', '+']));
                let translated = translated.unwrap_or_else(|_| token.into());
                match token.contains('%') && translated != token {
                    true => out.extend(["(?:", token, "|", &translated, ")"]),
                    false => out += &translated,
                }
            }
            [b'(', ..] | [b'\\', b'Q', ..] => out += token,
            _ if symbol == " " || !symbol.is_ascii() => {
                out += if is_repeated { "(?:" } else { "" };
                out.extend(utf8_percent_encode(symbol, NON_ALPHANUMERIC));
                out += if is_repeated { ")" } else { "" };
            }
            // A client may send other punctuation plain or escaped.
            &[byte] if b"!\"&',:;<=>@`".contains(&byte) => out += &either(token, byte),
            &[b'\\', byte] if b"!\"$&'()*+,:;=?@[\\]^`{|}".contains(&byte) => {
                out += &either(token, byte);
            }
            _ => out += token,
        }
    }
    out
}

fn either(token: &str, byte: u8) -> String {
    format!("(?:{token}|%{byte:02X})")
}

/// The number of bytes that [`translate`] adds to `regex`.
pub(super) fn growth(regex: &str) -> usize {
    translate(regex).len().saturating_sub(regex.len())
}

/// A suffix for an expression that changes only its length, by 4 + `blanks` bytes.
pub(super) fn padding(blanks: usize) -> String {
    format!("(?x){}", " ".repeat(blanks))
}

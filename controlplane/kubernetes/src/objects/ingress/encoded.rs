//! Adapts the expressions of Ingress paths to the percent-encoded paths that routes match. nginx
//! matches decoded paths, so an expression can name blanks and characters beyond ASCII.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

const WHITESPACE: &str = "%20|%0[9A-D]";
/// Any byte beyond ASCII. In a class, nginx takes such a character for several bytes, too.
const HIGH_BYTE: &str = "%[89A-F][0-9A-F]";

/// Makes `regex` match the escapes of its whitespace and of its characters beyond ASCII. Capture
/// groups keep their numbers, and an expression without such characters stays as it is.
pub(super) fn translate(regex: &str) -> String {
    let (mut out, mut rest) = (String::new(), regex);
    while !rest.is_empty() {
        let token;
        (token, rest) = rest.split_at(token_len(rest));
        let symbol = token.strip_prefix('\\').unwrap_or(token);
        if token.starts_with('[') {
            out += &class(token);
        } else if token == r"\s" {
            out.extend(["(?:", WHITESPACE, ")"]);
        } else if symbol == " " || !symbol.is_ascii() {
            let is_repeated = rest.starts_with(['*', '+', '?', '{']);
            out += if is_repeated { "(?:" } else { "" };
            out.extend(utf8_percent_encode(symbol, NON_ALPHANUMERIC));
            out += if is_repeated { ")" } else { "" };
        } else {
            out += token;
        }
    }
    out
}

/// The length of the first character, escape or class of `regex`.
fn token_len(regex: &str) -> usize {
    let char_len = |at: usize| regex[at..].chars().next().map_or(0, char::len_utf8);
    let atom_len =
        |at: usize| if regex[at..].starts_with('\\') { 1 + char_len(at + 1) } else { char_len(at) };
    if !regex.starts_with('[') {
        return atom_len(0);
    }
    let first = if regex.starts_with("[^") { 2 } else { 1 };
    let mut at = first;
    while at < regex.len() && (at == first || !regex[at..].starts_with(']')) {
        let named = regex[at..].strip_prefix("[:").and_then(|rest| rest.find(":]"));
        at += named.map_or_else(|| atom_len(at), |len| len + 4);
    }
    regex.len().min(at + 1)
}

fn class(token: &str) -> String {
    let has_whitespace = [r"\s", "[:space:]", "[:blank:]"].iter().any(|it| token.contains(it));
    let escapes = [
        (token.contains(' '), "%20"),
        (has_whitespace, WHITESPACE),
        (!token.is_ascii(), HIGH_BYTE),
    ];
    let escapes: Vec<_> = escapes.iter().filter(|it| it.0).map(|it| it.1).collect();
    if escapes.is_empty() || token.starts_with("[^") {
        return token.into();
    }
    format!("(?:{token}|{})", escapes.join("|"))
}

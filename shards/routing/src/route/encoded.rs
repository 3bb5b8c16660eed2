//! Building blocks that adapt regular expressions for decoded paths, as nginx and Caddy have them,
//! to the percent-encoded paths that routes match. Nothing here runs for a request.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use super::patterns::{PatternError, compile, is_match};

/// The unit that `.` and a class match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Unit {
    /// A byte, as in nginx.
    Byte,
    /// A UTF-8 character, as in Caddy.
    Char,
}

/// Whether `byte` has no escape in a normalized path.
pub fn is_always_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte)
}

/// Whether `byte` occurs only as an escape in a normalized path.
pub fn is_always_encoded(byte: u8) -> bool {
    !byte.is_ascii_graphic() || b"#%?\\".contains(&byte)
}

/// The length of the first token of `regex`: a character, escape, class, repetition count or the
/// opening of a group.
pub fn token_len(regex: &str) -> usize {
    let through = |ends: &[char]| regex.find(ends).map_or(regex.len(), |at| at + 1);
    let char_len = |at: usize| regex[at..].chars().next().map_or(0, char::len_utf8);
    match regex.as_bytes() {
        [b'(', b'?', ..] => through(&[':', ')', '>', '=', '!']),
        [b'{', b'0'..=b'9', ..] | [b'\\', b'x', b'{', ..] => through(&['}']),
        [b'\\', b'x', a, b, ..] if a.is_ascii() && b.is_ascii() => 4,
        [b'\\', ..] => 1 + char_len(1),
        [b'[', ..] => {
            let first = if regex.starts_with("[^") { 2 } else { 1 };
            let mut at = first;
            while at < regex.len() && (at == first || !regex[at..].starts_with(']')) {
                at += match &regex[at..] {
                    rest if rest.starts_with("[:") => rest.find(":]").map_or(1, |end| end + 2),
                    rest if rest.starts_with('\\') => 1 + char_len(at + 1),
                    _ => char_len(at),
                };
            }
            regex.len().min(at + 1)
        }
        _ => char_len(0),
    }
}

/// Translates a token that matches one of several decoded characters, such as `.` or `[^/]`. With
/// `may_stay`, a token that matches every escape is kept, which suits one that is repeated.
///
/// # Errors
/// If the token is invalid, or with [`Unit::Char`] lists single characters beyond ASCII.
pub fn class(token: &str, unit: Unit, may_stay: bool) -> Result<String, PatternError> {
    let ascii = |byte: u8| match byte.is_ascii() {
        true => char::from(byte).to_string(),
        false => format!(r"\x{byte:02X}"),
    };
    let bytes: String = token.replace(r"\<", "<").replace(r"\>", ">").bytes().map(ascii).collect();
    let set = compile(&format!("(?s:{bytes})"))?;
    let has = |byte: u8| is_match(&set, &[byte]);
    let encodable = || (0..=u8::MAX).filter(|byte| !is_always_plain(*byte));
    if !encodable().any(has) || may_stay && encodable().all(has) {
        return Ok(token.into());
    }
    let is_negated = token.starts_with("[^") || matches!(token, "." | r"\S" | r"\W" | r"\D");
    let is_listed = |byte: u8| match is_negated {
        true => byte == b'%' || !is_always_encoded(byte) && !has(byte),
        false => !is_always_encoded(byte) && has(byte),
    };
    let listed = ranges((0..=u8::MAX).filter(|byte| is_listed(*byte)));
    let (mut parts, negation) = (Vec::new(), if is_negated { "^" } else { "" });
    parts.extend((!listed.is_empty()).then(|| format!("[{negation}{listed}]")));
    parts.extend(escapes(if unit == Unit::Byte { 16 } else { 8 }, has));
    if unit == Unit::Char && (0x80..=u8::MAX).any(has) {
        if !(0x80..=u8::MAX).all(has) {
            return Err(PatternError("a class with characters beyond ASCII".into()));
        }
        parts.push("%[89A-F].(?:%[89AB].)*".into());
    }
    Ok(format!("(?:{})", parts.join("|")))
}

/// Regexes for the escapes of the bytes that `has` accepts, among those whose first hexadecimal
/// digit is below `first_digits`.
fn escapes(first_digits: u8, has: impl Fn(u8) -> bool) -> Vec<String> {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    let digits = |list: &[u8]| match list {
        [only] => char::from(DIGITS[usize::from(*only)]).into(),
        _ if list.len() == DIGITS.len() => ".".into(),
        _ => format!("[{}]", ranges(list.iter().map(|it| DIGITS[usize::from(*it)]))),
    };
    let mut firsts_by_seconds: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    for first in 0..first_digits {
        let occurs =
            |second: &u8| !is_always_plain(first << 4 | second) || (first, *second) == (2, 15);
        let seconds: Vec<u8> = (0..16).filter(occurs).filter(|it| has(first << 4 | it)).collect();
        let is_complete = seconds.len() == (0..16).filter(occurs).count();
        if !seconds.is_empty() {
            let seconds = if is_complete { (0..16).collect() } else { seconds };
            firsts_by_seconds.entry(seconds).or_default().push(first);
        }
    }
    let regex = |(seconds, firsts): (&Vec<u8>, &Vec<u8>)| {
        let (first, second): (String, String) = (digits(firsts), digits(seconds));
        format!("%{first}{second}")
    };
    firsts_by_seconds.iter().map(regex).collect()
}

/// The inside of a class of ascending, visible `bytes`.
fn ranges(bytes: impl Iterator<Item = u8>) -> String {
    let symbol = |byte: u8| match b"\\]^-[&~".contains(&byte) {
        true => format!("\\{}", char::from(byte)),
        false => char::from(byte).to_string(),
    };
    let bytes: Vec<u8> = bytes.collect();
    let run = |run: &[u8]| match run {
        [first, _, .., last] => format!("{}-{}", symbol(*first), symbol(*last)),
        _ => run.iter().map(|byte| symbol(*byte)).collect(),
    };
    bytes.chunk_by(|a, b| a + 1 == *b).map(run).collect()
}

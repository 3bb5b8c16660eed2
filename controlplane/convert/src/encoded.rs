//! Translates texts and regular expressions for decoded paths, which nginx and Caddy match, into
//! regular expressions for the percent-encoded paths that routes match.
//!
//! Encoded and repeated slashes are not handled here: AccessPolicies and
//! [`with_slash_aliases`](super::regex::with_slash_aliases) cover them.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

use routing::route::aliases::escaped;

use super::path_set::{PathSet, encode, escape};
use super::report::{Unsupported, unsupported};

/// What `.` and a class match: a byte in nginx, and a UTF-8 character in Caddy.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Unit {
    Byte,
    Char,
}

/// The normalized paths without an encoded slash.
const NORMAL_PATH: &str =
    r"(?:[^%#?\\]|%(?:[0189A-F][0-9A-F]|2[0-9A-C]|3[A-F]|40|5[B-E]|60|7[BCDF]))*";

fn is_always_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte)
}

fn is_always_encoded(byte: u8) -> bool {
    !byte.is_ascii_graphic() || b"#%?\\".contains(&byte)
}

/// A regex for all spellings of `byte` in a normalized path.
fn spellings(byte: u8) -> String {
    let plain = escape(char::from(byte).encode_utf8(&mut [0; 4]));
    match byte {
        _ if is_always_plain(byte) => plain,
        _ if is_always_encoded(byte) => format!("%{byte:02X}"),
        _ => format!("(?:{plain}|%{byte:02X})"),
    }
}

/// A regex for all spellings of the percent-encoded `path`, such as `/a+b` and `/a%2Bb`.
pub(super) fn literal(path: &str) -> String {
    let (mut regex, mut rest) = (String::new(), path.as_bytes());
    while let [first, ..] = rest {
        let (byte, len) = escaped(rest).map_or((*first, 1), |byte| (byte, 3));
        regex += &if (byte, len) == (b'/', 3) { "%2F".to_owned() } else { spellings(byte) };
        rest = &rest[len..];
    }
    regex
}

/// A regex for all spellings of a character in upper and lower case. `(?i)` only covers ASCII.
pub(super) fn any_case(symbol: char) -> String {
    let cases: [String; 2] = [symbol.to_lowercase().collect(), symbol.to_uppercase().collect()];
    let mut all = vec![encode(&symbol.to_string())];
    all.extend(cases.iter().map(|it| encode(it)).filter(|it| *it != encode(&symbol.to_string())));
    format!("(?:{})", all.join("|"))
}

/// Translates `regex`, which matches whole decoded paths. Capture groups keep their numbers. The
/// result is the most readable of the forms that match the right paths.
pub(super) fn translate(regex: &str, unit: Unit) -> Result<String, Unsupported> {
    // Comparing the forms is slow, and the locations of a server are listed many times.
    thread_local!(static KNOWN: RefCell<HashMap<(String, Unit), String>> = RefCell::default());
    let key = (regex.to_owned(), unit);
    if let Some(known) = KNOWN.with_borrow(|known| known.get(&key).cloned()) {
        return Ok(known);
    }
    let form = |keeps_wildcards| PathSet::pattern(rewritten(regex, unit, keeps_wildcards)?);
    let short = form(true)?;
    let exact = form(false).unwrap_or_else(|_| short.clone());
    let normal = PathSet::pattern(NORMAL_PATH.into())?;
    let mut shorter = PathSet::pattern(regex.into()).into_iter().chain([short]);
    let best = shorter.find(|it| it.equals_within(&exact, &normal)).unwrap_or(exact).regex;
    KNOWN.with_borrow_mut(|known| known.insert(key, best.clone()));
    Ok(best)
}

/// Rewrites each token of `regex`. With `keeps_wildcards`, those such as `.*` stay as they are,
/// although they can also end in the middle of an escape.
fn rewritten(regex: &str, unit: Unit, keeps_wildcards: bool) -> Result<String, Unsupported> {
    let folds_case = unit == Unit::Char && regex.contains("(?i");
    let (mut out, mut rest) = (String::new(), regex);
    while !rest.is_empty() {
        let token;
        (token, rest) = rest.split_at(token_len(rest));
        let is_repeated = rest.starts_with(['*', '+', '?', '{']);
        let atom = |byte| match spellings(byte) {
            regex if is_repeated && is_always_encoded(byte) => format!("(?:{regex})"),
            regex => regex,
        };
        let ends_word = out.ends_with(|it: char| it.is_ascii_alphanumeric() || "/)+".contains(it));
        let symbol = token.trim_start_matches('\\').chars().next().unwrap_or('\\');
        let translated: String = match token.as_bytes() {
            [b'(', b'?', flags @ .., b':' | b')'] if flags.contains(&b'x') => {
                return unsupported("the flag x of a regular expression has no counterpart");
            }
            [b'(', ..] | [b'{', _, ..] | [b')' | b'|' | b'*' | b'+' | b'?' | b'^' | b'$'] => {
                token.into()
            }
            // An escape ends with a letter or digit, but stands for neither.
            br"\b" if !ends_word => r"(?:\b|%..)".into(),
            [b'\\', b'b' | b'B' | b'A' | b'z'] => token.into(),
            _ if !symbol.is_ascii() && folds_case => any_case(symbol),
            _ if !symbol.is_ascii() && unit == Unit::Char => {
                format!("(?:{})", encode(&symbol.to_string()))
            }
            _ if !symbol.is_ascii() => symbol.to_string().bytes().map(atom).collect(),
            [b'\\', byte] if !byte.is_ascii_alphanumeric() => atom(*byte),
            [b'.' | b'[' | b'\\', ..] => {
                class(token, unit, keeps_wildcards && rest.starts_with(['*', '+']))?
            }
            _ => token.bytes().map(atom).collect(),
        };
        out += &translated;
    }
    Ok(out)
}

/// The length of the first token of `regex`: a character, escape, class, repetition count or the
/// opening of a group.
fn token_len(regex: &str) -> usize {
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

/// Translates a token that matches one of several characters.
fn class(token: &str, unit: Unit, may_stay: bool) -> Result<String, Unsupported> {
    let ascii = |byte: u8| match byte.is_ascii() {
        true => char::from(byte).to_string(),
        false => format!(r"\x{byte:02X}"),
    };
    let bytes: String = token.replace(r"\<", "<").replace(r"\>", ">").bytes().map(ascii).collect();
    let set = PathSet::pattern(format!("(?s:{bytes})"))?;
    let has = |byte: u8| set.contains([byte]);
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
            return unsupported(format!("{token} lists characters beyond ASCII"));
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

//! Translates texts and regular expressions for decoded paths, which nginx and Caddy match, into
//! regular expressions for the percent-encoded paths that routes match.
//!
//! Encoded and repeated slashes are not handled here: each rule has `decodePath`.

use std::cell::RefCell;
use std::collections::HashMap;

use routing::route::aliases::escaped;
pub(super) use routing::route::encoded::Unit;
use routing::route::encoded::{class, is_always_encoded, is_always_plain, token_len};

use super::path_set::{PathSet, encode, escape};
use super::report::{Unsupported, unsupported};

/// The normalized paths without an encoded slash.
const NORMAL_PATH: &str =
    r"(?:[^%#?\\]|%(?:[0189A-F][0-9A-F]|2[0-9A-C]|3[A-F]|40|5[B-E]|60|7[BCDF]))*";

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
pub(super) fn rewritten(
    regex: &str,
    unit: Unit,
    keeps_wildcards: bool,
) -> Result<String, Unsupported> {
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
                class(token, unit, keeps_wildcards && rest.starts_with(['*', '+']))
                    .or_else(|error| unsupported(format!("{token} is {error}")))?
            }
            _ => token.bytes().map(atom).collect(),
        };
        out += &translated;
    }
    Ok(out)
}

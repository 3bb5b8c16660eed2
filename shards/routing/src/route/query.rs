//! Matches query parameters by their decoded names and values.
//!
//! Decoding follows application/x-www-form-urlencoded: `+` is a space, `%XX` is a byte, and an
//! invalid escape is literal.

#![forbid(unsafe_code)]

/// Whether the first query parameter called `name` has `value`. Does not allocate.
pub(super) fn has(query: &[u8], name: &[u8], value: &[u8]) -> bool {
    values(query, name).next().is_some_and(|there| is(there, value))
}

/// The values of all query parameters called `name`, still percent-encoded.
pub fn values<'a>(query: &'a [u8], name: &[u8]) -> impl Iterator<Item = &'a [u8]> {
    let pairs = query.split(|byte| *byte == b'&').map(|pair| {
        let at = pair.iter().position(|byte| *byte == b'=').unwrap_or(pair.len());
        (&pair[..at], pair.get(at + 1..).unwrap_or_default())
    });
    pairs.filter(move |(there, _)| is(there, name)).map(|(_, value)| value)
}

/// Decodes a percent-encoded query value.
pub fn decoded(mut encoded: &[u8]) -> impl Iterator<Item = u8> {
    std::iter::from_fn(move || {
        let (byte, rest) = decode(encoded)?;
        encoded = rest;
        Some(byte)
    })
}

/// Whether `encoded` decodes to `plain`.
fn is(encoded: &[u8], plain: &[u8]) -> bool {
    let mut rest = encoded;
    for &expected in plain {
        let Some((byte, after)) = decode(rest) else { return false };
        if byte != expected {
            return false;
        }
        rest = after;
    }
    rest.is_empty()
}

/// Decodes the first byte, and returns it with the remaining input.
fn decode(encoded: &[u8]) -> Option<(u8, &[u8])> {
    let (&first, rest) = encoded.split_first()?;
    match (first, rest) {
        (b'+', _) => Some((b' ', rest)),
        (b'%', [high, low, after @ ..]) => match (digit(*high), digit(*low)) {
            (Some(high), Some(low)) => Some((high << 4 | low, after)),
            _ => Some((b'%', rest)),
        },
        _ => Some((first, rest)),
    }
}

fn digit(byte: u8) -> Option<u8> {
    (byte as char).to_digit(16).map(|digit| digit as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_parameter_of_a_name_is_used_and_decoded() {
        for (query, expect) in [
            ("", false),
            ("a=1", true),
            ("b=2&a=1&a=2", true),
            ("a=2&a=1", false),
            ("a", false),
            ("%61=%31", true),
            ("a=1%", false),
            ("aa=1", false),
            ("a=11", false),
            ("a=", false),
        ] {
            assert_eq!(has(query.as_bytes(), b"a", b"1"), expect, "{query}");
        }
        assert!(has(b"q=a+b%2Bc%zz", b"q", b"a b+c%zz"));
        assert!(has(b"flag&x=1", b"flag", b""), "a name without a value has an empty one");
    }
}

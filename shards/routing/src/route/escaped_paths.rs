//! The exact paths, prefixes and regular expressions of routes that contain escaped punctuation.
//!
//! Routes match bytes, so `/@corp` misses the rule of `/%40corp`, although a backend reads both
//! alike. The route's spelling therefore counts as one more reading of such a path.

#![forbid(unsafe_code)]

use std::collections::{BTreeSet, HashMap};

use super::aliases::{Alias, escaped_punctuation};
use super::encoded::is_always_plain;
use crate::config::{ArchivedConfig, MAX_SEGMENTS, PathKind};

/// The spellings of routes with escaped punctuation.
#[derive(Debug, Default)]
pub struct EscapedPaths {
    /// The exact paths and prefixes, by their decoded form. None ends with a slash.
    paths: HashMap<Vec<u8>, Vec<Vec<u8>>>,
    /// The distinct sets of bytes that a regular expression writes as escapes, each as a bit mask.
    pattern_escapes: BTreeSet<u128>,
}

impl EscapedPaths {
    /// Collects the paths of all routes.
    #[must_use]
    pub fn of(config: &ArchivedConfig) -> Self {
        let mut paths = Self::default();
        for entry in config.paths.iter() {
            if entry.kind == PathKind::Pattern {
                paths.insert_pattern(config.bytes(&entry.path));
            } else {
                paths.insert(config.bytes(&entry.path));
            }
        }
        paths
    }

    fn insert_pattern(&mut self, pattern: &[u8]) {
        // An expression that names an escaped delimiter means that spelling, and not each segment or
        // session parameter.
        let is_delimiter = |byte: u8| is_always_plain(byte) || byte == b';';
        let escapes = pattern.windows(3).filter_map(escaped_punctuation);

        let bytes = mask_of(escapes.filter(|byte| !is_delimiter(*byte)));
        if bytes != 0 {
            self.pattern_escapes.insert(bytes);
        }
    }

    fn insert(&mut self, path: &[u8]) {
        let path = path.strip_suffix(b"/").unwrap_or(path);
        if !path.windows(3).any(|three| escaped_punctuation(three).is_some()) {
            return;
        }

        let mut decoded = Vec::new();
        Alias::Decoded.write(path, &mut decoded);

        let spellings = self.paths.entry(decoded).or_default();
        if !spellings.iter().any(|known| known == path) {
            spellings.push(path.to_vec());
        }
    }

    /// Whether no route has escaped punctuation, as is usual.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.paths.is_empty() && self.pattern_escapes.is_empty()
    }

    /// The spellings that routes have for the `decoded` path or for one of its prefixes, each with
    /// the rest of the path. Those with the escapes of each regular expression follow.
    pub fn respell<'a>(&'a self, decoded: &'a [u8]) -> impl Iterator<Item = Vec<u8>> + 'a {
        let max_len = if self.paths.is_empty() { 0 } else { decoded.len() };
        let ends = (1..=max_len).filter(|end| matches!(decoded.get(*end), None | Some(b'/')));
        let of_paths = ends.take(MAX_SEGMENTS).flat_map(move |end| {
            let (prefix, rest) = decoded.split_at(end);
            self.paths.get(prefix).into_iter().flatten().map(move |own| [own, rest].concat())
        });

        let has_patterns = !self.pattern_escapes.is_empty();
        let present = if has_patterns { mask_of(decoded.iter().copied()) } else { 0 };
        let sets = self.pattern_escapes.iter().filter(move |bytes| *bytes & present != 0);
        of_paths.chain(sets.map(|bytes| escape_where(decoded, |byte| bytes & mask_of([byte]) != 0)))
    }
}

/// A mask with one bit for each ASCII byte among `bytes`.
fn mask_of(bytes: impl IntoIterator<Item = u8>) -> u128 {
    bytes.into_iter().filter(u8::is_ascii).fold(0, |mask, byte| mask | 1 << byte)
}

/// A copy of `text` with percent escapes for the bytes that `needs_escape` selects.
pub fn escape_where(text: &[u8], needs_escape: impl Fn(u8) -> bool) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(text.len());
    for &byte in text {
        if needs_escape(byte) {
            escaped.extend_from_slice(format!("%{byte:02X}").as_bytes());
        } else {
            escaped.push(byte);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_gets_the_spellings_of_its_prefixes() {
        let mut paths = EscapedPaths::default();
        for path in ["/%40corp/", "/%40corp", "/@corp/a%5B1%5D", "/a%20b", "/plain"] {
            paths.insert(path.as_bytes());
        }
        paths.insert_pattern(b"/x%3Ay/.*(%2F|%3B)");

        for (path, expected) in [
            ("/@corp", &["/%40corp"][..]),
            ("/@corp/a[1]/x", &["/%40corp/a[1]/x", "/@corp/a%5B1%5D/x"]),
            ("/@corporate", &[]),
            ("/x:y/a;b", &["/x%3Ay/a;b"]),
            ("/a%20b", &[]),
        ] {
            let spellings = paths.respell(path.as_bytes()).map(|it| String::from_utf8(it).unwrap());
            assert_eq!(spellings.collect::<Vec<_>>(), expected, "{path}");
        }
    }
}

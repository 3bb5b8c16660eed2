//! The exact paths and prefixes of routes that contain escaped punctuation.
//!
//! Routes match bytes, so `/@corp` misses the rule of `/%40corp`, although a backend reads both
//! alike. The route's spelling therefore counts as one more reading of such a path.

#![forbid(unsafe_code)]

use std::collections::HashMap;

use super::aliases::{Alias, escaped_punctuation};
use crate::config::{ArchivedConfig, MAX_SEGMENTS, PathKind};

/// The route paths with escaped punctuation, by their decoded form. None ends with a slash.
#[derive(Debug, Default)]
pub struct EscapedPaths(HashMap<Vec<u8>, Vec<Vec<u8>>>);

impl EscapedPaths {
    /// Collects the paths of all routes.
    #[must_use]
    pub fn of(config: &ArchivedConfig) -> Self {
        let mut paths = Self::default();
        for entry in config.paths.iter().filter(|entry| entry.kind != PathKind::Pattern) {
            paths.insert(config.bytes(&entry.path));
        }
        paths
    }

    fn insert(&mut self, path: &[u8]) {
        let path = path.strip_suffix(b"/").unwrap_or(path);
        if !path.windows(3).any(|three| escaped_punctuation(three).is_some()) {
            return;
        }

        let mut decoded = Vec::new();
        Alias::Decoded.write(path, &mut decoded);

        let spellings = self.0.entry(decoded).or_default();
        if !spellings.iter().any(|known| known == path) {
            spellings.push(path.to_vec());
        }
    }

    /// Whether no route has escaped punctuation, as is usual.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The spellings that routes have for the `decoded` path or for one of its prefixes, each with
    /// the rest of the path.
    pub fn respell<'a>(&'a self, decoded: &'a [u8]) -> impl Iterator<Item = Vec<u8>> + 'a {
        let max_len = if self.is_empty() { 0 } else { decoded.len() };
        let ends = (1..=max_len).filter(|end| matches!(decoded.get(*end), None | Some(b'/')));

        ends.take(MAX_SEGMENTS).flat_map(move |end| {
            let (prefix, rest) = decoded.split_at(end);
            self.0.get(prefix).into_iter().flatten().map(move |own| [own, rest].concat())
        })
    }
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

        for (path, expected) in [
            ("/@corp", &["/%40corp"][..]),
            ("/@corp/a[1]/x", &["/%40corp/a[1]/x", "/@corp/a%5B1%5D/x"]),
            ("/@corporate", &[]),
            ("/a%20b", &[]),
        ] {
            let spellings = paths.respell(path.as_bytes()).map(|it| String::from_utf8(it).unwrap());
            assert_eq!(spellings.collect::<Vec<_>>(), expected, "{path}");
        }
    }
}

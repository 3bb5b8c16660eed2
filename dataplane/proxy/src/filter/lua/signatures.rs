//! Lets a valid signature cover the other readings of its path.
//!
//! A script that checks a signed URL would reject each second run, since the signature is for the
//! path as it was sent. So a second run gets the first run's HMAC if the key is equal, and the text
//! differs only by the whole path.

use routing::identity::Pairs;

use crate::views::ClientRequest;

/// Maximum total size of the keys and texts that one run records. Later ones are left out.
const MAX_RECORDED_BYTES: usize = 128 << 10;
/// Maximum number of times that one text may contain the path.
const MAX_OCCURRENCES: usize = 4;
/// Maximum number of slashes that are tried as the start of one occurrence. It bounds the work for a
/// hostile text.
const MAX_CANDIDATES: usize = 64;

/// The path of a script's first run, and the texts that the run has signed.
#[derive(Debug, Default)]
pub(super) struct Signatures {
    /// The value of `path`. Empty if the run is not recorded.
    pub(super) path: Vec<u8>,
    /// The path of `request.uri`.
    pub(super) uri_path: Vec<u8>,
    /// The key and the text of each call of `hash.hmac_sha256`.
    calls: Pairs,
}

impl Signatures {
    pub(super) fn clear(&mut self) {
        self.path.clear();
        self.uri_path.clear();
        self.calls.clear();
    }

    pub(super) fn bytes(&self) -> usize {
        self.path.len() + self.uri_path.len() + self.calls.bytes()
    }

    /// Starts recording the run for `request`.
    pub(super) fn begin(&mut self, request: &ClientRequest<'_>) {
        request.path.clone_into(&mut self.path);
        request.uri.path.clone_into(&mut self.uri_path);
    }

    pub(super) fn record(&mut self, key: &[u8], text: &[u8]) {
        let has_room = self.calls.bytes() + key.len() + text.len() <= MAX_RECORDED_BYTES;
        if has_room && !self.path.is_empty() {
            self.calls.push(key, text);
        }
    }

    /// The text that the first run has signed where the second run, for `request`, has `text`.
    pub(super) fn original(
        &self,
        key: &[u8],
        text: &[u8],
        request: &ClientRequest<'_>,
    ) -> Option<&[u8]> {
        let calls = self.calls.iter().filter(|(own_key, _)| *own_key == key);

        calls.map(|(_, first)| first).find(|first| {
            differs_by_path(first, text, &self.path, request.path)
                || differs_by_path(first, text, &self.uri_path, request.uri.path)
        })
    }
}

/// Whether `second` is `first` with `new_path` in the place of `old_path`.
fn differs_by_path(mut first: &[u8], mut second: &[u8], old_path: &[u8], new_path: &[u8]) -> bool {
    for _ in 0..MAX_OCCURRENCES {
        // The path must cover the first difference, or end right before it.
        let common = first.iter().zip(second).take_while(|(one, other)| one == other).count();
        let starts = common.saturating_sub(old_path.len())..=common;
        let mut candidates = starts.filter(|at| first.get(*at) == Some(&b'/')).take(MAX_CANDIDATES);

        let rests = candidates.find_map(|at| {
            first[at..].strip_prefix(old_path).zip(second[at..].strip_prefix(new_path))
        });
        let Some((first_rest, second_rest)) = rests else { return false };
        if first_rest == second_rest {
            return true;
        }

        first = first_rest;
        second = second_rest;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_may_differ_only_by_the_whole_path() {
        for (first, second, old_path, new_path, expected) in [
            ("/a%40b:17", "/a@b:17", "/a%40b", "/a@b", true),
            ("/a;b", "/a", "/a;b", "/a", true),
            ("https://h//:17", "https://h/:17", "//", "/", true),
            ("GET //a //a", "GET /a /a", "//a", "/a", true),
            ("/a%40b:17", "/a@b:18", "/a%40b", "/a@b", false),
            ("user://a", "admin:/a", "//a", "/a", false),
            ("/a%40b", "/a@b", "/x/a%40b", "/x/a@b", false),
        ] {
            let [first_text, second_text, old, new] =
                [first, second, old_path, new_path].map(str::as_bytes);
            assert_eq!(differs_by_path(first_text, second_text, old, new), expected, "{first}");
        }
    }
}

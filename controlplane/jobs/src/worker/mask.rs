//! Replaces the values of Secrets in a stream of output.

use std::borrow::Cow;
use std::sync::Arc;

const MASK: &[u8] = b"***";
/// Minimum length of a secret value that is masked in job output. Masking shorter ones would garble
/// the output, and the masked positions would give the value away.
const MIN_BYTES: usize = 4;

/// Masks values even if they are split between chunks or overlap.
#[derive(Clone, Default)]
pub(super) struct Masker {
    /// The byte patterns to mask, sorted so that patterns with the same first byte are adjacent.
    patterns: Arc<[Vec<u8>]>,
    /// The buffered tail of the input, which may be the start of a secret value.
    pending: Vec<u8>,
    /// Number of bytes at the start of `pending` that belong to a secret whose mask has already
    /// been written.
    covered: usize,
}

impl std::fmt::Debug for Masker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Masker({} patterns)", self.patterns.len())
    }
}

impl Masker {
    /// Creates a masker that redacts each of `values`, and each line of a multi-line value, with
    /// surrounding whitespace trimmed.
    pub(super) fn new<'a>(values: impl Iterator<Item = &'a str>) -> Self {
        let texts = values.flat_map(|value| value.lines().chain([value])).map(str::trim);
        let mut patterns: Vec<Vec<u8>> =
            texts.filter(|text| text.len() >= MIN_BYTES).map(Into::into).collect();
        patterns.sort();
        patterns.dedup();
        Self { patterns: patterns.into(), ..Self::default() }
    }

    /// Takes a chunk of output and returns it with secrets masked. A tail that may be the start of
    /// a secret is held back until the next chunk.
    pub(super) fn push<'a>(&mut self, chunk: &'a [u8]) -> Cow<'a, [u8]> {
        if self.patterns.is_empty() {
            return Cow::Borrowed(chunk);
        }
        self.pending.extend(chunk);
        Cow::Owned(self.scan(false))
    }

    /// Returns the output that was held back, at the end of the stream.
    pub(super) fn finish(&mut self) -> Vec<u8> {
        self.scan(true)
    }

    /// Masks a whole text, independently of the stream.
    pub(super) fn mask(&self, text: &str) -> String {
        let mut masker = Self { patterns: self.patterns.clone(), pending: text.into(), covered: 0 };
        String::from_utf8_lossy(&masker.finish()).into_owned()
    }

    fn scan(&mut self, is_end: bool) -> Vec<u8> {
        let (mut masked, mut position) = (Vec::with_capacity(self.pending.len()), 0);
        while let rest @ [byte, ..] = &self.pending[position..] {
            let first = self.patterns.partition_point(|pattern| pattern[0] < *byte);
            let candidates = || self.patterns[first..].iter().take_while(|it| it[0] == *byte);
            if !is_end && candidates().any(|it| it.len() > rest.len() && it.starts_with(rest)) {
                break;
            }
            let matched = candidates().filter(|it| rest.starts_with(it)).map(Vec::len).max();
            match matched {
                _ if self.covered > 0 => {}
                Some(_) => masked.extend(MASK),
                None => masked.push(*byte),
            }
            self.covered = self.covered.max(matched.unwrap_or(0)).saturating_sub(1);
            position += 1;
        }
        self.pending.drain(..position);
        masked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_masked_however_the_stream_is_split() {
        let values = ["hunter2\n", "ter2-and-more", "line one\r\nline two", "on", "hunter22"];
        let input = "a hunter2 hunter22 hunter2-and-more on hunt line two. hunte";
        let expected = "a *** *** *** on hunt ***. hunte";
        let masker = Masker::new(values.into_iter());
        assert_eq!(masker.mask(input), expected);
        for size in 1..input.len() {
            let (mut masker, mut output) = (masker.clone(), Vec::new());
            for chunk in input.as_bytes().chunks(size) {
                output.extend_from_slice(&masker.push(chunk));
            }
            output.extend(masker.finish());
            assert_eq!(String::from_utf8(output).unwrap(), expected, "chunks of {size}");
        }
    }

    #[test]
    fn only_the_beginning_of_a_value_is_held_back() {
        let mut masker = Masker::new(["hunter2"].into_iter());
        assert_eq!(&*masker.push(b"progress\n"), b"progress\n");
        assert_eq!(&*masker.push(b"a hun"), b"a ");
    }
}

//! Reads headers from a parsed head, or from stored header lines.

use http_codec::Fields;

/// A set of headers.
pub(super) trait Headers<'a>: Copy {
    /// The values of all headers named `name`, compared case-insensitively.
    fn values(self, name: &[u8]) -> impl Iterator<Item = &'a [u8]>;

    fn first(self, name: &[u8]) -> Option<&'a [u8]> {
        self.values(name).next()
    }

    /// The value of a header that has exactly one line.
    fn only(self, name: &[u8]) -> Option<&'a [u8]> {
        let mut values = self.values(name);
        values.next().filter(|_| values.next().is_none())
    }

    fn has(self, name: &[u8]) -> bool {
        self.first(name).is_some()
    }

    /// The members of a comma-separated header (RFC 9110 section 5.6.1).
    fn members(self, name: &[u8]) -> impl Iterator<Item = &'a [u8]> {
        self.values(name).flat_map(split_list)
    }
}

/// The forwarded headers of a parsed head, and the bytes of that head.
#[derive(Clone, Copy)]
pub(crate) struct ParsedHeaders<'a>(pub(crate) &'a Fields, pub(crate) &'a [u8]);

/// Complete header lines, each with its CRLF.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lines<'a>(pub(crate) &'a [u8]);

impl<'a> Headers<'a> for ParsedHeaders<'a> {
    fn values(self, name: &[u8]) -> impl Iterator<Item = &'a [u8]> {
        self.0.forwarded(self.1, name).map(move |value| value.of(self.1))
    }
}

impl<'a> Headers<'a> for Lines<'a> {
    fn values(self, name: &[u8]) -> impl Iterator<Item = &'a [u8]> {
        self.named(name)
    }
}

impl<'a> Lines<'a> {
    /// The name and the whole line of each header.
    pub(crate) fn iter(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let lines = self.0.split_inclusive(|byte| *byte == b'\n');
        lines.map(|line| (line.split(|byte| *byte == b':').next().unwrap_or_default(), line))
    }

    /// The values of all lines with this name.
    pub(crate) fn named(self, name: &[u8]) -> impl Iterator<Item = &'a [u8]> {
        let lines = self.iter().filter(move |(own, _)| own.eq_ignore_ascii_case(name));
        lines.map(|(own, line)| line.get(own.len() + 1..).unwrap_or_default().trim_ascii())
    }

    /// Appends the lines whose names pass `is_kept`.
    pub(super) fn copy_if(self, out: &mut Vec<u8>, is_kept: impl Fn(&[u8]) -> bool) {
        self.iter()
            .filter(|(name, _)| is_kept(name))
            .for_each(|(_, line)| out.extend_from_slice(line));
    }
}

/// Whether `name` is one of `names`, ignoring case.
pub(super) fn is_any(name: &[u8], names: &[&str]) -> bool {
    names.iter().any(|other| other.as_bytes().eq_ignore_ascii_case(name))
}

/// Splits a value at the commas outside of quoted strings, and drops empty members.
pub(super) fn split_list(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_separator = move |byte: &u8| {
        let is_literal = std::mem::take(&mut is_escaped);
        is_escaped = is_quoted && !is_literal && *byte == b'\\';
        is_quoted ^= !is_literal && *byte == b'"';
        !is_quoted && *byte == b','
    };
    value.split(is_separator).map(<[u8]>::trim_ascii).filter(|member| !member.is_empty())
}

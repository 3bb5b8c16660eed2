//! Parses `Cache-Control` (RFC 9111 section 5.2, RFC 5861).

use super::headers::{Headers, split_list};

/// The value used for delta-seconds that overflow (RFC 9111 section 1.2.2).
const MAX_SECONDS: u32 = 1 << 31;

/// The cache directives of a request or a response. Times are seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Directives {
    pub(super) max_age: Option<u32>,
    pub(super) s_maxage: Option<u32>,
    pub(super) max_stale: Option<u32>,
    pub(super) min_fresh: Option<u32>,
    pub(super) stale_while_revalidate: Option<u32>,
    pub(super) stale_if_error: Option<u32>,
    pub(super) no_store: bool,
    /// Whether `no-cache` is present without header names.
    pub(super) no_cache: bool,
    pub(super) private: bool,
    pub(super) public: bool,
    /// Whether `must-revalidate` or `proxy-revalidate` is present.
    pub(super) must_revalidate: bool,
    pub(super) must_understand: bool,
    pub(super) only_if_cached: bool,
}

impl Directives {
    /// Parses `Cache-Control` values. If a directive with a duration is repeated, the first
    /// occurrence wins. An invalid duration counts as 0 (RFC 9111 section 4.2.1).
    pub(super) fn parse<'a>(values: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut all = Self::default();
        for (name, argument) in values.flat_map(split_list).map(split_directive) {
            let set =
                |time: &mut Option<u32>| _ = time.get_or_insert(seconds(argument).unwrap_or(0));
            let mut lower = [0; 24];
            let Some(lower) = lower.get_mut(..name.len()) else { continue };
            lower.copy_from_slice(name);
            lower.make_ascii_lowercase();
            match &*lower {
                b"max-age" => set(&mut all.max_age),
                b"s-maxage" => set(&mut all.s_maxage),
                b"max-stale" if argument.is_empty() => all.max_stale = Some(MAX_SECONDS),
                b"max-stale" => set(&mut all.max_stale),
                b"min-fresh" => set(&mut all.min_fresh),
                b"stale-while-revalidate" => set(&mut all.stale_while_revalidate),
                b"stale-if-error" => set(&mut all.stale_if_error),
                b"no-store" => all.no_store = true,
                b"no-cache" => all.no_cache |= argument.is_empty(),
                b"private" => all.private = true,
                b"public" => all.public = true,
                b"must-revalidate" | b"proxy-revalidate" => all.must_revalidate = true,
                b"must-understand" => all.must_understand = true,
                b"only-if-cached" => all.only_if_cached = true,
                _ => {}
            }
        }
        all
    }
}

/// The name of a directive, and its argument without quotes.
fn split_directive(directive: &[u8]) -> (&[u8], &[u8]) {
    let is_name = |byte: &&u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    match directive.split_at(directive.iter().take_while(is_name).count()) {
        (name, [b'=', b'"', argument @ .., b'"'] | [b'=', argument @ ..]) => (name, argument),
        (name, _) => (name, b""),
    }
}

/// Parses delta-seconds (RFC 9111 section 1.2.2).
pub(super) fn seconds(digits: &[u8]) -> Option<u32> {
    let add = |sum: u32, digit: &u8| {
        let digit = char::from(*digit).to_digit(10)?;
        Some(sum.saturating_mul(10).saturating_add(digit).min(MAX_SECONDS))
    };
    digits.iter().try_fold(0, add).filter(|_| !digits.is_empty())
}

/// The header names in `no-cache="..."`, which must not be reused (RFC 9111 section 5.2.2.4).
pub(super) fn unreusable_headers<'a>(headers: impl Headers<'a>) -> impl Iterator<Item = &'a [u8]> {
    let directives = headers.members(b"cache-control").map(split_directive);
    let lists = directives.filter(|(name, _)| name.eq_ignore_ascii_case(b"no-cache"));
    lists.flat_map(|(_, names)| split_list(names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_strict_and_restrictions_are_lenient() {
        let parse = |text: &str| Directives::parse(text.split('\n').map(str::as_bytes));
        for (text, max_age) in [
            ("MAX-AGE=007", Some(7)),
            ("max-age=\"7\"", Some(7)),
            ("max-age=7\nmax-age=9", Some(7)),
            ("max-age=99999999999999", Some(MAX_SECONDS)),
            ("max-age=-7", Some(0)),
            ("max-age = 7", Some(0)),
            ("max-age='7'", Some(0)),
            ("x=\"a\\\", max-age=9\", max-age=7", Some(7)),
            ("x-max-age=7,,", None),
        ] {
            assert_eq!(parse(text).max_age, max_age, "{text}");
        }
        assert!(parse("private=\"x\"").private && parse("No-Store; x").no_store);
        assert!(parse("no-cache").no_cache && !parse("no-cache=\"a, b\"").no_cache);
    }
}

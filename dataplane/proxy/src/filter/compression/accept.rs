//! Parses `Accept-Encoding` (RFC 9110 section 12.5.3).

use routing::config::extension_filters::Encoding;

use crate::filter::context::list_members;

/// The client's weight of each [`Encoding`], in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AcceptEncoding([u16; Encoding::ALL.len()]);

impl AcceptEncoding {
    /// Parses the values of `Accept-Encoding`. Without the header, no encoding is accepted, since
    /// clients that omit it rarely decode any.
    pub(crate) fn parse<'a>(values: impl Iterator<Item = &'a [u8]>) -> Self {
        let (mut named, mut others, mut identity) = ([None; Encoding::ALL.len()], 0, 0);
        for member in list_members(values) {
            let mut parts = member.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
            let name = parts.next().unwrap_or_default();
            let weight = parts.next().map_or(1_000, |it| parse_weight(it).unwrap_or(0));
            let is_named = |it: &Encoding| name.eq_ignore_ascii_case(it.name().as_bytes());
            match Encoding::ALL.into_iter().find(is_named) {
                Some(encoding) => named[encoding as usize] = Some(weight),
                None if name == b"*" => others = weight,
                None if name.eq_ignore_ascii_case(b"identity") => identity = weight,
                None => {}
            }
        }
        let weights = named.map(|weight| weight.unwrap_or(others));
        Self(weights.map(|weight| if weight < identity { 0 } else { weight }))
    }

    /// Returns the encoding in `offered` with the highest q-value in `Accept-Encoding`. On a tie,
    /// the first wins.
    pub(crate) fn best(self, offered: impl Iterator<Item = Encoding>) -> Option<Encoding> {
        let weight = |encoding: &Encoding| self.0[*encoding as usize];
        offered.filter(|it| weight(it) > 0).min_by_key(|it| std::cmp::Reverse(weight(it)))
    }
}

fn parse_weight(parameter: &[u8]) -> Option<u16> {
    let [b'q' | b'Q', b'=', number @ ..] = parameter else { return None };
    let number: f32 = std::str::from_utf8(number).ok()?.parse().ok()?;
    (0.0..=1.0).contains(&number).then(|| (number * 1_000.0).round() as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_weight_wins_and_then_our_order() {
        for (header, expected) in [
            ("gzip, deflate, br, zstd", Some("zstd")),
            ("GZIP", Some("gzip")),
            ("br;q=0.5, gzip ; Q=0.8", Some("gzip")),
            ("gzip;q=0", None),
            ("gzip;q=0.000, br;q=0.001", Some("br")),
            ("*", Some("zstd")),
            ("*;q=0.5, zstd;q=0", Some("br")),
            ("identity, gzip;q=0.1", None),
            ("identity, *;q=0", None),
            ("gzip;q=nan, br;q=7, zstd;x", None),
            (",;,", None),
        ] {
            let accepted = AcceptEncoding::parse([header.as_bytes()].into_iter());
            let best = accepted.best(Encoding::ALL.into_iter());
            assert_eq!(best.map(Encoding::name), expected, "{header}");
        }
    }
}

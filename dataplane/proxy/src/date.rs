//! Formats the HTTP date, such as `Sun, 06 Nov 1994 08:49:37 GMT` (RFC 9110 section 5.6.7), once
//! per second.

#![forbid(unsafe_code)]

const DAYS: [&[u8; 3]; 7] = [b"Thu", b"Fri", b"Sat", b"Sun", b"Mon", b"Tue", b"Wed"];
const MONTHS: [&[u8; 3]; 12] = [
    b"Jan", b"Feb", b"Mar", b"Apr", b"May", b"Jun", b"Jul", b"Aug", b"Sep", b"Oct", b"Nov", b"Dec",
];

/// Caches the formatted date of the most recently requested second.
#[derive(Debug)]
pub(super) struct Date {
    second: u64,
    text: [u8; 29],
}

impl Default for Date {
    fn default() -> Self {
        Self { second: 0, text: imf_fixdate(0) }
    }
}

impl Date {
    /// The HTTP date of a Unix timestamp.
    pub(super) fn at(&mut self, second: u64) -> &[u8; 29] {
        if self.second != second {
            *self = Self { second, text: imf_fixdate(second) };
        }
        &self.text
    }
}

/// The Unix timestamp of an HTTP date. `None` for the obsolete formats, and for dates before 1970.
pub(super) fn parse(text: &[u8]) -> Option<u64> {
    let text: &[u8; 29] = text.try_into().ok()?;
    let number =
        |at: usize, len: usize| std::str::from_utf8(&text[at..at + len]).ok()?.parse::<u64>().ok();
    let month = MONTHS.iter().position(|name| text[8..11] == **name)? as u64;
    // The inverse of `civil`, with years that begin in March.
    let year = number(12, 4)?.checked_sub((month < 2).into())?;
    let of_year = (153 * ((month + 10) % 12) + 2) / 5 + number(5, 2)?;
    let days = (year * 365 + year / 4 - year / 100 + year / 400 + of_year).checked_sub(719_469)?;
    let second = days * 86_400 + number(17, 2)? * 3_600 + number(20, 2)? * 60 + number(23, 2)?;
    (imf_fixdate(second)[3..] == text[3..]).then_some(second)
}

/// Parses an HTTP date in any of the three formats of RFC 9110 section 5.6.7, ignoring case (RFC
/// 9111 section 4.2).
pub(super) fn parse_any(text: &[u8]) -> Option<u64> {
    let mut fixed = imf_fixdate(0);
    let (weekday, rest) = text.split_at(text.iter().position(|byte| b", ".contains(byte))?);
    let (day, month, year, time, zone): (_, _, &[u8], _, &[u8]) = match *rest {
        [b',', b' ', d0, d1, b' ', _, _, _, b' ', _, _, _, _, b' ', ..]
            if (weekday.len(), rest.len()) == (3, 26) =>
        {
            ([d0, d1], &rest[5..8], &rest[9..13], &rest[14..22], &rest[22..])
        }
        [b',', b' ', d0, d1, b'-', _, _, _, b'-', decade, _, b' ', ..] if rest.len() == 24 => {
            fixed[12..14].copy_from_slice(if decade < b'7' { b"20" } else { b"19" });
            ([d0, d1], &rest[5..8], &rest[9..11], &rest[12..20], &rest[20..])
        }
        [b' ', _, _, _, b' ', d0, d1, b' ', .., b' ', _, _, _, _] if rest.len() == 21 => (
            [if d0 == b' ' { b'0' } else { d0 }, d1],
            &rest[1..4],
            &rest[17..],
            &rest[8..16],
            b" GMT",
        ),
        _ => return None,
    };
    fixed[5..7].copy_from_slice(&day);
    fixed[8..11].copy_from_slice(*MONTHS.iter().find(|name| name.eq_ignore_ascii_case(month))?);
    fixed[16 - year.len()..16].copy_from_slice(year);
    fixed[17..25].copy_from_slice(time);
    parse(&fixed).filter(|_| weekday.len() >= 3 && zone.eq_ignore_ascii_case(b" GMT"))
}

/// Formats a Unix timestamp as an HTTP date.
pub(super) fn imf_fixdate(second: u64) -> [u8; 29] {
    let (days, rest) = (second / 86_400, second % 86_400);
    let (year, month, day) = civil(days);
    let mut text = *b"Thu, 01 Jan 1970 00:00:00 GMT";
    text[..3].copy_from_slice(DAYS[(days % 7) as usize]);
    two(&mut text[5..7], day);
    text[8..11].copy_from_slice(MONTHS[month as usize - 1]);
    two(&mut text[12..14], year / 100);
    two(&mut text[14..16], year % 100);
    two(&mut text[17..19], rest / 3_600);
    two(&mut text[20..22], rest / 60 % 60);
    two(&mut text[23..25], rest % 60);
    text
}

fn two(place: &mut [u8], n: u64) {
    place.copy_from_slice(&[b'0' + (n / 10 % 10) as u8, b'0' + (n % 10) as u8]);
}

/// Year, month and day of a day since 1970 (Hinnant, "chrono-Compatible Low-Level Date
/// Algorithms", `civil_from_days`).
fn civil(days: u64) -> (u64, u64, u64) {
    let z = days + 719_468;
    let (era, of_era) = (z / 146_097, z % 146_097);
    let year = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year + year / 4 - year / 100);
    let from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    (year + era * 400 + u64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_dates_are_parsed_again() {
        for second in (0..5_000_000_000).step_by(999_983) {
            assert_eq!(parse(&imf_fixdate(second)), Some(second));
        }
        for wrong in ["", "Sun, 31 Feb 1994 08:49:37 GMT", "Sun, 06 Nov 0000 08:49:37 GMT"] {
            assert_eq!(parse(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn dates_of_the_specification_and_of_leap_years() {
        let mut date = Date::default();
        for (second, text) in [
            (784_111_777, "Sun, 06 Nov 1994 08:49:37 GMT"),
            (0, "Thu, 01 Jan 1970 00:00:00 GMT"),
            (951_782_400, "Tue, 29 Feb 2000 00:00:00 GMT"),
            (1_709_251_199, "Thu, 29 Feb 2024 23:59:59 GMT"),
            (4_107_542_400, "Mon, 01 Mar 2100 00:00:00 GMT"),
        ] {
            assert_eq!(std::str::from_utf8(date.at(second)).unwrap(), text);
        }
    }
}

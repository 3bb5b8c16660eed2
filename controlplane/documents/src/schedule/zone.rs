//! Looks up time zones in the bundled database, which is the same on every node.

use std::sync::OnceLock;

use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::suggest::nearest;

/// Abbreviations such as `PST` that users mistake for IANA time zone names, each with the zones to
/// suggest instead.
const ABBREVIATIONS: [(&str, &str); 16] = [
    ("AEDT", "Australia/Sydney"),
    ("AEST", "Australia/Sydney"),
    ("AKST", "America/Anchorage"),
    ("BST", "Europe/London"),
    ("CDT", "America/Chicago"),
    ("CEST", "Europe/Berlin"),
    ("CST", "America/Chicago or Asia/Shanghai"),
    ("EDT", "America/New_York"),
    ("EEST", "Europe/Athens"),
    ("IST", "Asia/Kolkata, Europe/Dublin or Asia/Jerusalem"),
    ("JST", "Asia/Tokyo"),
    ("KST", "Asia/Seoul"),
    ("MDT", "America/Denver"),
    ("PDT", "America/Los_Angeles"),
    ("PST", "America/Los_Angeles"),
    ("SGT", "Asia/Singapore"),
];

fn database() -> &'static TimeZoneDatabase {
    static DATABASE: OnceLock<TimeZoneDatabase> = OnceLock::new();
    DATABASE.get_or_init(TimeZoneDatabase::bundled)
}

/// Looks up a time zone by its IANA name, ignoring case.
///
/// # Errors
/// A message with a suggestion, if the name is unknown.
pub fn zone(name: &str) -> Result<TimeZone, String> {
    let name = name.trim();
    database().get(name).map_err(|_| {
        let hint =
            suggestion(name).map(|zone| format!("; did you mean {zone}?")).unwrap_or_default();
        let displayed = name.escape_debug();
        format!("expected a time zone, as in Europe/Berlin or UTC, not '{displayed}'{hint}")
    })
}

/// All zone names, sorted.
pub fn zone_names() -> Vec<String> {
    let mut names: Vec<_> = database().available().map(|name| name.to_string()).collect();
    names.sort_unstable();
    names
}

fn suggestion(name: &str) -> Option<String> {
    if let Some((_, zone)) =
        ABBREVIATIONS.iter().find(|(short, _)| name.eq_ignore_ascii_case(short))
    {
        return Some((*zone).into());
    }
    let (name, names) = (name.replace(' ', "_"), zone_names());
    // Edit distance would not match a city without its region.
    let city =
        |zone: &str| zone.rsplit('/').next().is_some_and(|city| city.eq_ignore_ascii_case(&name));
    let by_city = names.iter().find(|zone| city(zone)).cloned();
    by_city.or_else(|| nearest(&name, names.iter().map(String::as_str)).map(str::to_owned))
}

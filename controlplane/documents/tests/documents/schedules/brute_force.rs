//! Compares computed run times with a brute-force scan of every minute and every day.

use documents::schedule::{zone, zone_names};
use fastrand::Rng;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp, ToSpan};

use super::sample::Sample;
use super::{at, parse, seed};

/// Time zones with unusual clock changes: by half an hour, two hours or a whole day, at midnight,
/// or during Ramadan.
pub(crate) const TELLING: [&str; 14] = [
    "Europe/Berlin",
    "Europe/Dublin",
    "America/New_York",
    "America/Santiago",
    "America/Havana",
    "America/Scoresbysund",
    "Australia/Lord_Howe",
    "Australia/Sydney",
    "Africa/Cairo",
    "Africa/Casablanca",
    "Antarctica/Troll",
    "Asia/Kathmandu",
    "Pacific/Apia",
    "UTC",
];

const THREE_HOURS: i32 = 3 * 3_600;

/// Draws a time zone and an instant. Half of the instants are near one of the zone's transitions.
pub(crate) fn place(rng: &mut Rng, names: &[String]) -> (String, Timestamp) {
    let name = match rng.bool() {
        true => TELLING[rng.usize(..TELLING.len())].to_owned(),
        false => names[rng.usize(..names.len())].clone(),
    };
    let from = Timestamp::from_second(rng.i64(0..2_000_000_000)).expect("in time");
    let zone = zone(&name).expect("a zone");
    let change = zone.following(from).next().filter(|_| rng.bool());
    let hours = SignedDuration::from_secs(rng.i64(-7_200..86_400));
    (name, change.map_or(from, |change| change.timestamp() - hours))
}

/// Returns the instants at which a local minute is due, following the documented daylight-saving
/// rules.
fn instants(zone: &TimeZone, local: jiff::civil::DateTime, follows_clock: bool) -> Vec<Timestamp> {
    let ambiguous = zone.to_ambiguous_timestamp(local);
    let with = |offset: Offset| offset.to_timestamp(local).expect("in time");
    match ambiguous.offset() {
        AmbiguousOffset::Unambiguous { offset } => vec![with(offset)],
        AmbiguousOffset::Gap { before, after } => {
            let moved = after.seconds() - before.seconds() >= THREE_HOURS;
            let beyond = with(before);
            let change = zone.preceding(beyond + 1.second()).next().expect("the gap's");
            Vec::from_iter((!follows_clock && !moved).then_some(change.timestamp()))
        }
        AmbiguousOffset::Fold { before, after } => {
            let moved = before.seconds() - after.seconds() >= THREE_HOURS;
            let first = with(before);
            let second = with(after);
            if follows_clock || moved { vec![first, second] } else { vec![first] }
        }
    }
}

#[test]
#[ignore = "all: slow"]
fn runs_match_a_scan_of_every_minute() {
    let (mut rng, names) = (Rng::with_seed(seed()), zone_names());
    let (mut runs, mut skipped) = (0, 0);
    for _ in 0..600 {
        let mut sample = Sample::random(&mut rng);
        if sample.with_seconds {
            continue; // the scan only covers whole minutes
        }
        if rng.bool() {
            // Most date restrictions would match nothing within the scanned days.
            sample.fields[3..6].fill_with(|| vec![super::sample::Item::Star]);
        }
        let (name, from) = place(&mut rng, &names);
        let zone = zone(&name).expect("a zone");
        let end = from + 50.hours();
        let first = zone.to_datetime(from).date().to_datetime(jiff::civil::Time::midnight());
        let minutes = (-1_440..4 * 1_440).map(|n| first + n.minutes());
        let mut expected: Vec<_> = minutes
            .filter(|local| sample.fits(*local))
            .flat_map(|local| instants(&zone, local, sample.follows_clock()))
            .filter(|at| *at > from && *at < end)
            .collect();
        expected.sort_unstable();
        expected.dedup();
        let schedule = parse(&sample.text(), &name, from);
        let seen: Vec<_> = schedule.runs(&zone, from).take_while(|at| *at < end).collect();
        assert_eq!(seen, expected, "'{}' in {name} after {from}", sample.text());
        runs += seen.len();
        skipped += usize::from(seen.is_empty());
    }
    assert!(runs > 2_000 && skipped < 400, "it is about something: {runs} {skipped}");
}

/// Covers schedules whose days are far apart, such as the fifth Friday of February.
#[test]
#[ignore = "ci: slow"]
fn runs_match_a_scan_of_thirty_years() {
    let (mut rng, utc) = (Rng::with_seed(seed()), TimeZone::UTC);
    let (from, mut days) = (at("1999-12-31T12:00:00Z"), 0);
    for _ in 0..60 {
        let mut sample = Sample::random(&mut rng);
        sample.with_seconds = false;
        sample.fields[..3].fill_with(|| vec![super::sample::Item::Value(0)]);
        let dates =
            jiff::civil::date(2000, 1, 1).series(1.day()).take_while(|day| day.year() < 2030);
        let expected: Vec<_> = dates.filter(|date| sample.fits_day(*date)).collect();
        let schedule = parse(&sample.text(), "UTC", from);
        let seen = schedule.runs(&utc, from).map(|at| utc.to_datetime(at).date());
        let seen: Vec<_> = seen.take_while(|day| day.year() < 2030).collect();
        assert_eq!(seen, expected, "'{}'", sample.text());
        days += seen.len();
    }
    assert!(days > 4_000, "it is about something: {days}");
}

//! Schedules and their next runs, worked out by hand from a calendar.

use documents::schedule::zone;
use jiff::Timestamp;

use super::{at, parse};

/// Asserts the next runs after `from`, given as comma-separated local times with offsets.
#[track_caller]
fn check(expression: &str, zone_name: &str, from: &str, expect: &str) {
    let (from, time_zone) = (at(from), zone(zone_name).expect("a zone"));
    let schedule = parse(expression, zone_name, from);
    let expected: Vec<&str> = expect.split(", ").filter(|run| !run.is_empty()).collect();
    let format = |run: Timestamp| {
        let local = run.to_zoned_datetime(time_zone.clone());
        let format =
            if local.second() == 0 { "%Y-%m-%d %H:%M%:::z" } else { "%Y-%m-%d %H:%M:%S%:::z" };
        local.strftime(format).to_string()
    };
    let seen: Vec<String> =
        schedule.runs(&time_zone, from).take(expected.len().max(1)).map(format).collect();
    assert_eq!(seen, expected, "{expression} in {zone_name}");
}

const NEW_YEAR: &str = "2027-01-01T00:00:00Z"; // a Friday

#[test]
fn fields() {
    for (expression, expect) in [
        ("* * * * *", "2027-01-01 00:01+00, 2027-01-01 00:02+00"),
        ("*/15 * * * *", "2027-01-01 00:15+00, 2027-01-01 00:30+00"),
        (
            "5/20 3 * * *",
            "2027-01-01 03:05+00, 2027-01-01 03:25+00, 2027-01-01 03:45+00, 2027-01-02 03:05+00",
        ),
        (
            "0 9-17/4 * * *",
            "2027-01-01 09:00+00, 2027-01-01 13:00+00, 2027-01-01 17:00+00, 2027-01-02 09:00+00",
        ),
        ("0 22-2/2 * * *", "2027-01-01 02:00+00, 2027-01-01 22:00+00, 2027-01-02 00:00+00"),
        ("0 0 1 nov-Feb *", "2027-02-01 00:00+00, 2027-11-01 00:00+00, 2027-12-01 00:00+00"),
        ("0 0 * * 0", "2027-01-03 00:00+00, 2027-01-10 00:00+00"),
        ("0 0 * * 7", "2027-01-03 00:00+00, 2027-01-10 00:00+00"),
        (
            "0 0 * * fri-MON",
            "2027-01-02 00:00+00, 2027-01-03 00:00+00, 2027-01-04 00:00+00, 2027-01-08 00:00+00",
        ),
        ("0 0 * * 5-7", "2027-01-02 00:00+00, 2027-01-03 00:00+00, 2027-01-08 00:00+00"),
        ("0 0 * * 6-0", "2027-01-02 00:00+00, 2027-01-03 00:00+00, 2027-01-09 00:00+00"),
        ("30 0 0 * * ?", "2027-01-01 00:00:30+00, 2027-01-02 00:00:30+00"),
        ("*/40 59 23 * * *", "2027-01-01 23:59+00, 2027-01-01 23:59:40+00, 2027-01-02 23:59+00"),
        ("0 0 13 * FRI", "2027-01-08 00:00+00, 2027-01-13 00:00+00, 2027-01-15 00:00+00"),
        ("0 0 */2 * FRI", "2027-01-15 00:00+00, 2027-01-29 00:00+00, 2027-02-05 00:00+00"),
        ("@hourly", "2027-01-01 01:00+00"),
        ("@daily", "2027-01-02 00:00+00"),
        ("@midnight", "2027-01-02 00:00+00"),
        ("@weekly", "2027-01-03 00:00+00"),
        ("@monthly", "2027-02-01 00:00+00"),
        ("@yearly", "2028-01-01 00:00+00"),
        ("@Annually", "2028-01-01 00:00+00"),
        ("@every 90s", "2027-01-01 00:01:30+00, 2027-01-01 00:03+00"),
        ("@every 1d12h", "2027-01-02 12:00+00, 2027-01-04 00:00+00"),
        ("@at 2027-01-01T00:00:01Z", "2027-01-01 00:00:01+00"),
        ("@at 2027-01-01T00:00:00Z", ""),
        ("0 0 30 2 *", ""),
        ("0 0 31 4,6,9,11 ?", ""),
    ] {
        check(expression, "UTC", NEW_YEAR, expect);
    }
}

#[test]
fn days_of_the_month() {
    for (expression, expect) in [
        ("0 0 L * *", "2027-01-31 00:00+00, 2027-02-28 00:00+00, 2027-03-31 00:00+00"),
        ("0 0 L-2 * *", "2027-01-29 00:00+00, 2027-02-26 00:00+00"),
        ("0 0 L-30 * *", "2027-03-01 00:00+00, 2027-05-01 00:00+00"),
        ("0 0 LW * *", "2027-01-29 00:00+00, 2027-02-26 00:00+00, 2027-03-31 00:00+00"),
        ("0 0 wl 10 *", "2027-10-29 00:00+00, 2028-10-31 00:00+00"),
        // 1 May 2027 is a Saturday, 15 August a Sunday, 31 October a Sunday.
        ("0 0 1W 5 *", "2027-05-03 00:00+00"),
        ("0 0 15W 8 *", "2027-08-16 00:00+00"),
        ("0 0 31W 10 *", "2027-10-29 00:00+00"),
        ("0 0 31W * *", "2027-01-29 00:00+00, 2027-03-31 00:00+00"),
        (
            "0 0 1,L 2 *",
            "2027-02-01 00:00+00, 2027-02-28 00:00+00, 2028-02-01 00:00+00, 2028-02-29 00:00+00",
        ),
        ("0 0 * * FRI#2", "2027-01-08 00:00+00, 2027-02-12 00:00+00"),
        ("0 0 * * 5#5", "2027-01-29 00:00+00, 2027-04-30 00:00+00"),
        ("0 0 * * 7#1,mon#L", "2027-01-03 00:00+00, 2027-01-25 00:00+00, 2027-02-07 00:00+00"),
        ("0 0 * * friL", "2027-01-29 00:00+00, 2027-02-26 00:00+00"),
        ("0 0 29 2 *", "2028-02-29 00:00+00, 2032-02-29 00:00+00"),
        // A 29 February on a Monday comes every 28 years, but for years such as 2100.
        ("0 0 */28 2 MON#5", "2044-02-29 00:00+00, 2072-02-29 00:00+00, 2112-02-29 00:00+00"),
    ] {
        check(expression, "UTC", NEW_YEAR, expect);
    }
    // 2000 was a leap year, 1900 was not and 2100 will not be.
    check("0 0 29 2 *", "UTC", "1896-03-01T00:00:00Z", "1904-02-29 00:00+00");
    check("0 0 29 2 *", "UTC", "1996-03-01T00:00:00Z", "2000-02-29 00:00+00");
    check("0 0 29 2 *", "UTC", "2096-03-01T00:00:00Z", "2104-02-29 00:00+00");
}

#[test]
fn a_time_that_the_clock_skips_comes_right_after_the_gap() {
    for (expression, zone, from, expect) in [
        (
            "30 2 * * *",
            "Europe/Berlin",
            "2027-03-27T12:00:00Z",
            "2027-03-28 03:00+02, 2027-03-29 02:30+02",
        ),
        (
            "30 2 * * *",
            "America/New_York",
            "2027-03-13T12:00:00Z",
            "2027-03-14 03:00-04, 2027-03-15 02:30-04",
        ),
        // Runs once if several times fall into the gap, or if another run is due at its end.
        (
            "0,30 2 * * *",
            "Europe/Berlin",
            "2027-03-27T12:00:00Z",
            "2027-03-28 03:00+02, 2027-03-29 02:00+02",
        ),
        (
            "0 2,3 * * *",
            "Europe/Berlin",
            "2027-03-27T12:00:00Z",
            "2027-03-28 03:00+02, 2027-03-29 02:00+02",
        ),
        // Starting just before the gap, and at its end.
        ("30 2 * * *", "Europe/Berlin", "2027-03-28T00:59:59Z", "2027-03-28 03:00+02"),
        ("30 2 * * *", "Europe/Berlin", "2027-03-28T01:00:00Z", "2027-03-29 02:30+02"),
        // The southern hemisphere, a half-hour shift, and a shift at midnight.
        ("30 2 * * *", "Australia/Sydney", "2027-10-02T12:00:00Z", "2027-10-03 03:00+11"),
        (
            "15 2 * * *",
            "Australia/Lord_Howe",
            "2027-10-02T12:00:00Z",
            "2027-10-03 02:30+11, 2027-10-04 02:15+11",
        ),
        ("45 2 * * *", "Australia/Lord_Howe", "2027-10-02T12:00:00Z", "2027-10-03 02:45+11"),
        (
            "0 0 * * *",
            "Africa/Cairo",
            "2027-04-29T12:00:00Z",
            "2027-04-30 01:00+03, 2027-05-01 00:00+03",
        ),
        (
            "@daily",
            "America/Santiago",
            "2027-09-04T12:00:00Z",
            "2027-09-05 01:00-03, 2027-09-06 00:00-03",
        ),
        // A gap over midnight moves the run to the next day.
        ("30 23 * * SAT", "America/Scoresbysund", "2027-03-27T12:00:00Z", "2027-03-28 00:00-01"),
        // With `*` in the minute or hour, the schedule follows the wall clock and skips the gap.
        ("*/30 2 * * *", "Europe/Berlin", "2027-03-27T12:00:00Z", "2027-03-29 02:00+02"),
        (
            "*/30 * * * *",
            "Europe/Berlin",
            "2027-03-28T00:29:00Z",
            "2027-03-28 01:30+01, 2027-03-28 03:00+02",
        ),
        (
            "30 * * * *",
            "Europe/Berlin",
            "2027-03-28T00:00:00Z",
            "2027-03-28 01:30+01, 2027-03-28 03:30+02",
        ),
    ] {
        check(expression, zone, from, expect);
    }
}

#[test]
fn a_time_that_the_clock_repeats_comes_once() {
    for (expression, zone, from, expect) in [
        (
            "30 2 * * *",
            "Europe/Berlin",
            "2027-10-30T12:00:00Z",
            "2027-10-31 02:30+02, 2027-11-01 02:30+01",
        ),
        (
            "30 1 * * *",
            "America/New_York",
            "2027-11-06T12:00:00Z",
            "2027-11-07 01:30-04, 2027-11-08 01:30-05",
        ),
        // Starting within the repeated hour.
        ("30 2 * * *", "Europe/Berlin", "2027-10-31T01:00:00Z", "2027-11-01 02:30+01"),
        ("0 3 * * *", "Europe/Berlin", "2027-10-31T01:00:00Z", "2027-10-31 03:00+01"),
        (
            "45 1 * * *",
            "Australia/Lord_Howe",
            "2027-04-03T12:00:00Z",
            "2027-04-04 01:45+11, 2027-04-05 01:45+10:30",
        ),
        (
            "0 0 * * *",
            "America/Havana",
            "2027-11-06T12:00:00Z",
            "2027-11-07 00:00-04, 2027-11-08 00:00-05",
        ),
        // With `*` in the minute or hour, the schedule follows the wall clock and runs twice.
        (
            "*/30 2 * * *",
            "Europe/Berlin",
            "2027-10-30T12:00:00Z",
            "2027-10-31 02:00+02, 2027-10-31 02:30+02, 2027-10-31 02:00+01, 2027-10-31 02:30+01, 2027-11-01 02:00+01",
        ),
        (
            "30 * * * *",
            "Europe/Berlin",
            "2027-10-31T00:00:00Z",
            "2027-10-31 02:30+02, 2027-10-31 02:30+01, 2027-10-31 03:30+01",
        ),
    ] {
        check(expression, zone, from, expect);
    }
}

/// Schedules handle a time zone that skips a whole day, as Samoa did on 30 December 2011 and
/// Kwajalein on 21 August 1993.
#[test]
fn a_clock_that_is_moved_by_hours_is_followed() {
    check(
        "0 12 * * *",
        "Pacific/Apia",
        "2011-12-29T00:00:00Z",
        "2011-12-29 12:00-10, 2011-12-31 12:00+14",
    );
    check(
        "0 12 * * *",
        "Pacific/Kwajalein",
        "1993-08-20T00:00:00Z",
        "1993-08-20 12:00-12, 1993-08-22 12:00+12",
    );
}

#[test]
fn an_instant_without_an_offset_uses_the_jobs_zone() {
    check("@at 2027-07-01T00:00", "Europe/Berlin", NEW_YEAR, "2027-07-01 00:00+02");
    check("@at 2027-07-01 00:00:00+00:00", "Europe/Berlin", NEW_YEAR, "2027-07-01 02:00+02");
}

#[test]
fn runs_are_after_the_instant_and_not_at_it() {
    let runs =
        |from: &str| parse("* * * * *", "UTC", at(from)).next(&zone("UTC").unwrap(), at(from));
    for (from, expect) in [
        ("2027-01-01T00:00:00Z", "2027-01-01T00:01:00Z"),
        ("2026-12-31T23:59:59.999Z", "2027-01-01T00:00:00Z"),
        ("1969-12-31T23:59:59.5Z", "1970-01-01T00:00:00Z"),
        ("1960-01-01T00:00:00.5Z", "1960-01-01T00:01:00Z"),
    ] {
        assert_eq!(runs(from), Some(at(expect)), "{from}");
    }
}

#[test]
fn no_run_follows_the_maximum_timestamp() {
    let end = Timestamp::MAX;
    for (expression, zone_name) in
        [("* * * * *", "UTC"), ("0 0 29 2 *", "Europe/Berlin"), ("@every 1d", "UTC")]
    {
        let schedule = parse(expression, zone_name, at(NEW_YEAR));
        assert_eq!(schedule.next(&zone(zone_name).unwrap(), end), None, "{expression}");
    }
}

/// `H` must map a job name to the same times in every release, so these values may never change.
#[test]
fn h_is_derived_from_the_job_name() {
    let first = |name: &str, expression: &str| {
        let zone = zone("UTC").unwrap();
        let job = documents::schedule::Job { name, zone: &zone, since: at(NEW_YEAR) };
        let read = documents::schedule::Expression::parse(expression, job).unwrap();
        assert!(read.uses_name);
        read.schedule.next(&zone, at(NEW_YEAR)).unwrap().to_string()
    };
    assert_eq!(
        [
            first("backup", "H H * * *"),
            first("report", "H H * * *"),
            first("backup", "H H(0-7) H * *")
        ],
        ["2027-01-01T23:44:00Z", "2027-01-01T23:05:00Z", "2027-01-15T07:44:00Z"]
    );
    let mut minutes = [0; 60];
    for n in 0..6_000 {
        let at = first(&format!("job-{n}"), "H * * * *");
        minutes[at[14..16].parse::<usize>().unwrap()] += 1;
    }
    assert!(minutes.iter().all(|jobs| (60..150).contains(jobs)), "evenly spread: {minutes:?}");
    for n in 0..100 {
        let at = first(&format!("job-{n}"), "H(10-19)/5 * * * *");
        assert!((10..15).contains(&at[14..16].parse::<u8>().unwrap()), "{at}");
    }
}

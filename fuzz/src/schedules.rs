//! Fuzzes the schedule parser.

use documents::schedule::{Expression, Job, clock_warnings, zone};

/// Time zones with no transitions, and with shifts of an hour, of half an hour, at midnight and of
/// a whole day.
const ZONES: [&str; 6] = [
    "UTC",
    "Europe/Berlin",
    "Australia/Lord_Howe",
    "Africa/Cairo",
    "Pacific/Apia",
    "America/Scoresbysund",
];

/// Checks that any expression yields either increasing run times or an error with a valid position.
/// The first byte selects the time zone, and the next four the start time.
pub fn schedules(data: &[u8]) {
    let Some((head, text)) = data.split_at_checked(5) else { return };
    let zone = zone(ZONES[usize::from(head[0]) % ZONES.len()]).expect("a zone");
    let seconds = i64::from(u32::from_le_bytes([head[1], head[2], head[3], head[4]]));
    let from = jiff::Timestamp::from_second(seconds).expect("in time");
    let text = String::from_utf8_lossy(text);
    let job = Job { name: "job", zone: &zone, since: from };
    let read = match Expression::parse(&text, job) {
        Ok(read) => read,
        Err(error) => {
            let end = text.chars().count() + 1;
            assert!((1..=end).contains(&error.column), "a place in the text: {error}");
            assert!(error.width >= 1 && error.column + error.width <= end + 1, "{error:?}");
            assert!(!error.text.chars().any(char::is_control), "one line: {error:?}");
            return;
        }
    };
    let again = Expression::parse(&text, job).expect("as before");
    assert_eq!(again.schedule, read.schedule, "the same schedule");
    let mut last = from;
    for run in read.schedule.runs(&zone, from).take(5) {
        assert!(run > last, "runs rise: {run} after {last}");
        let between = last + run.duration_since(last) / 2;
        assert_eq!(read.schedule.next(&zone, between), Some(run), "from {between}, too");
        last = run;
    }
    let warnings = clock_warnings(&read.schedule, &zone, from);
    assert!(warnings.len() <= 2, "{warnings:?}");
}

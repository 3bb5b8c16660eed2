//! Errors for invalid cron expressions, and warnings for likely mistakes.

use documents::schedule::{Expression, Job, clock_warnings, zone};

use super::at;

/// Returns an expression's error with its column and width, or else its warnings.
fn message(expression: &str, zone_name: &str) -> String {
    let (zone, since) = (zone(zone_name).expect("a zone"), at("2027-01-01T00:00:00Z"));
    match Expression::parse(expression, Job { name: "job", zone: &zone, since }) {
        Err(error) => format!("{}+{}: {}", error.column, error.width, error.text),
        Ok(mut read) => {
            read.warnings.extend(clock_warnings(&read.schedule, &zone, since));
            read.warnings.join("; ")
        }
    }
}

#[track_caller]
fn check(expression: &str, expect: &str) {
    assert_eq!(message(expression, "Europe/Berlin"), expect, "{expression:?}");
}

#[test]
fn errors_have_a_position_and_an_expectation() {
    for (expression, place, words) in [
        ("", "1+1", "expected 5 fields"),
        ("* * * *", "1+7", "not 4"),
        ("0 5 * * * /bin/true", "11+9", "the command of a crontab's line"),
        ("0 5 * * * root /bin/true", "16+9", "no fields for years or the command"),
        ("60 * * * *", "1+2", "expected a minute from 0 to 59, not '60'"),
        ("* 24 * * *", "3+2", "expected an hour from 0 to 23, not '24'"),
        ("* * 0 * *", "5+1", "expected a day from 1 to 31"),
        ("* * * 13 *", "7+2", "expected a month from 1 to 12 or JAN to DEC, not '13'"),
        ("* * * JANUAR *", "7+6", "expected a month"),
        ("* * * * 8", "9+1", "expected a weekday"),
        ("* * * * L", "9+1", "expected a weekday before L"),
        ("* * * * 5#6", "11+1", "expected #1 to #5"),
        ("1,,2 * * * *", "3+1", "expected a minute from 0 to 59"),
        ("1,2, * * * *", "5+1", "expected a minute from 0 to 59"),
        ("1- * * * *", "3+1", "expected a minute from 0 to 59"),
        ("-1 * * * *", "1+1", "expected a minute from 0 to 59"),
        ("*/0 * * * *", "3+1", "expected a step from 1"),
        ("*/ * * * *", "3+1", "expected a step from 1"),
        ("*/5/5 * * * *", "3+3", "expected a step from 1"),
        ("** * * * *", "1+2", "expected a minute"),
        ("? * * * *", "1+1", "? is for days"),
        ("H(5-1) * * * *", "2+5", "expected the smaller value first"),
        ("H(5 * * * *", "2+2", "expected H or H(FIRST-LAST)"),
        ("* * L-31 * *", "5+4", "expected L-1 to L-30"),
        ("* * 32W * *", "5+2", "expected a day"),
        ("TZ=UTC 0 0 * * *", "1+6", "the time zone is no part"),
        ("@dayly", "1+6", "did you mean @daily?"),
        ("@reboot", "1+7", "@reboot is no time"),
        ("@daily 5", "8+1", "expected nothing after @daily"),
        ("@every", "7+1", "as in @every 90s"),
        ("@every 0s", "8+2", "as in @every 90s"),
        ("@every 500ms", "8+5", "as in @every 90s"),
        ("@every 99999999999999999999s", "8+21", "as in @every 90s"),
        ("@every 9999999999999999999d", "8+20", "as in @every 90s"),
        ("@at tomorrow", "5+8", "as in @at 2027-01-01T00:00:00Z"),
        ("\u{a0}0 0 * * x\u{1b}[0m", "10+5", "not 'x\\u{1b}[0m'"),
    ] {
        let message = message(expression, "UTC");
        assert!(
            message.starts_with(&format!("{place}: ")) && message.contains(words),
            "{expression:?}: {message}"
        );
    }
}

/// Expressions pasted from web pages, chats or files may have stray quotes and Unicode look-alikes.
#[test]
fn pasted_expressions_are_normalized() {
    let daily = super::parse("0 5 1-3 * *", "UTC", at("2027-01-01T00:00:00Z"));
    for pasted in [
        "0 5 1-3 * *\n",
        "\u{feff}0 5 1-3 * *\r\n",
        "  0\t5 \u{a0}1-3\u{202f}* *",
        "\u{201c}0 5 1\u{2013}3 * *\u{201d}",
        "`0 5 1\u{2212}3 \u{2217} *`",
        "'0 5 1-3 * *'",
        "0 5 1-3 \\* \\*",
        "0 \u{200b}5 1-\u{200b}3 * *",
        "\u{ff10} 5 1\u{ff0d}3 \u{ff0a} *",
        "00 05 01-03 * *",
    ] {
        let read = super::parse(pasted, "UTC", at("2027-01-01T00:00:00Z"));
        assert_eq!(read, daily, "{pasted:?}");
    }
}

#[test]
fn likely_mistakes_get_warnings() {
    check("0 5 * * *", "");
    check("*/5 * * * *", "");
    check("* 9-17 * * MON-FRI", "");
    check("0 0 30 2 *", "it never runs, because none of its months has this day");
    check(
        "0 0 13 * FRI",
        "with a day of month and a day of week, it runs on days that match either of them",
    );
    check("* 5 * * *", "* in the minutes is 60 runs in that hour; 0 is one");
    check("* 0 5 * * *", "* in the seconds is 60 runs a minute; 0 is one");
    check("*/90 * * * *", "*/90 in the minutes is 0 alone, once each hour");
    check(
        "*/45 * * * *",
        "*/45 in the minutes starts again each hour, so the last step is 15 instead of 45",
    );
    check("0 5 31 * *", "FEB, APR, JUN, SEP, NOV have no day 31; L is the last day of each month");
    check("0 5 29 2 *", "FEB has a day 29 in leap years only");
    check("0 0 12 ? * MON-FRI", "");
    check(
        "0 0 12 ? * 2-6",
        "weekdays count from 0 for Sunday here, and from 1 in Quartz: names as MON mean the same in both",
    );
}

#[test]
fn warnings_of_daylight_saving() {
    check(
        "30 2 * * *",
        "on 2027-03-28 the clock goes from 02:00 to 03:00: the run of 02:30 starts at 03:00; on \
         2027-10-31 the clock shows 02:00 to 03:00 twice: the run of 02:30 starts once, the \
         first time",
    );
    check(
        "*/30 2 * * *",
        "on 2027-03-28 the clock goes from 02:00 to 03:00: jobs that are due then do not run; on \
         2027-10-31 the clock shows 02:00 to 03:00 twice: jobs that are due then run twice",
    );
    check("30 2 1 * *", "");
    check("@every 1h", "");
    assert_eq!(message("30 2 * * *", "Asia/Tokyo"), "");
}

#[test]
fn an_unknown_zone_gets_a_suggestion() {
    for (name, suggestion) in [
        ("Europe/Berln", "Europe/Berlin"),
        ("Berlin", "Europe/Berlin"),
        ("New York", "America/New_York"),
        ("PST", "America/Los_Angeles"),
        ("Amerika/New_York", "America/New_York"),
    ] {
        let error = zone(name).expect_err(name);
        assert!(error.ends_with(&format!("did you mean {suggestion}?")), "{error}");
    }
    for name in ["", "\u{1b}[2J", "../../etc/passwd", "Nowhere/Land"] {
        let error = zone(name).expect_err(name);
        assert!(!error.contains("did you mean") && !error.contains('\u{1b}'), "{error}");
    }
    assert_eq!(zone(" europe/berlin\n").unwrap().iana_name(), Some("Europe/Berlin"));
}

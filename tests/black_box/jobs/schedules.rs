//! Tests `corelane job next` and checks the examples in docs/jobs/schedules.md, without a node.
//! `CORELANE_UPDATE=1` regenerates the outputs on that page.

use std::process::{Command, Output};
use std::time::Duration;

use serde_json::Value;
use support::node::binary;
use support::{root, tools};

fn corelane(args: &[&str]) -> Output {
    tools::run(Command::new(binary()).args(args), Duration::from_secs(10))
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("text")
}

/// Returns the run times and warnings that `corelane job next -o json` prints.
#[track_caller]
fn next(args: &[&str]) -> (Vec<String>, String) {
    let output = corelane(&[&["job", "next", "-o", "json"], args].concat());
    let (message, warnings) = (text(output.stdout), text(output.stderr));
    assert!(output.status.success(), "{args:?}: {warnings}");
    let runs: Value =
        serde_json::from_str(&message).unwrap_or_else(|error| panic!("{message}: {error}"));
    let runs = runs.as_array().expect("an array").iter();
    (runs.map(|run| run.as_str().expect("a text").to_owned()).collect(), warnings)
}

/// Splits a command line like a shell, supporting only single quotes.
fn words(command: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for (n, part) in command.split('\'').enumerate() {
        if n % 2 == 1 { words.push(part) } else { words.extend(part.split_whitespace()) }
    }
    words
}

/// Regenerates docs/jobs/schedules.md: the output below each command, and the run times in each
/// table row.
fn written_anew(page: &str) -> String {
    let (mut anew, mut in_console) = (String::new(), false);
    for line in page.lines() {
        if let Some(command) = line.strip_prefix("$ corelane ").filter(|_| in_console) {
            let output = corelane(&words(command));
            anew += &format!("{line}\n{}{}", text(output.stdout), text(output.stderr));
        } else if !in_console || line == "```" {
            anew += &row(line).unwrap_or_else(|| line.to_owned());
            anew.push('\n');
        }
        if line.starts_with("```") {
            in_console = line == "```console";
        }
    }
    anew
}

/// Regenerates the table row of a cron expression with its next two runs.
fn row(line: &str) -> Option<String> {
    let cells: Vec<&str> = line.strip_prefix("| `")?.split(" | ").collect();
    let [expression, _, about] = cells[..] else { return None };
    let expression = expression.strip_suffix('`')?;
    if !expression.contains(' ') && !expression.starts_with('@') {
        return None;
    }
    let (runs, _) = next(&["--cron", expression, "--from", "2027-01-01T00:00:00Z", "-n", "2"]);
    let short = |run: &String| run.replace('T', " ").replace(":00Z", "").replace('Z', "");
    let runs: Vec<String> = runs.iter().map(short).collect();
    Some(format!("| `{expression}` | {} | {about}", runs.join(", ")))
}

#[test]
#[ignore = "ci: slow"]
fn documented_examples_match_the_output() {
    let path = root().join("docs/jobs/schedules.md");
    let page = std::fs::read_to_string(&path).expect("the page");
    let anew = written_anew(&page);
    assert!(anew.matches("$ corelane job next").count() >= 6, "there are examples");
    assert!(anew.matches("| 2027-").count() >= 20, "there are rows");
    if std::env::var_os("CORELANE_UPDATE").is_some() {
        std::fs::write(&path, &anew).expect("write");
    } else {
        assert!(anew == page, "CORELANE_UPDATE=1 regenerates it:\n{anew}");
    }
}

#[test]
fn json_is_an_array_of_instants_after_from() {
    let args = ["--cron", "0 0 * * *", "--tz", "Asia/Kolkata", "--from", "2026-12-31T18:30:00Z"];
    let (runs, warnings) = next(&[&args[..], &["-n", "2"]].concat());
    assert_eq!(runs, ["2027-01-01T18:30:00Z", "2027-01-02T18:30:00Z"]);
    assert!(warnings.is_empty(), "{warnings}");
    assert_eq!(next(&args).0.len(), 5, "without -n");
}

#[test]
fn a_schedule_without_runs_gives_a_warning() {
    let (runs, warnings) = next(&["--cron", "0 0 30 2 *"]);
    assert!(runs.is_empty() && warnings.contains("never runs"), "{warnings}");
    let (runs, warnings) = next(&["--cron", "@at 2020-01-01T00:00:00Z"]);
    assert!(runs.is_empty() && warnings.contains("not after"), "{warnings}");
    let (_, warnings) = next(&["--cron", "H H * * *"]);
    assert!(warnings.contains("--name"), "{warnings}");
}

#[test]
fn without_from_runs_are_after_now() {
    let seconds = |run: &str| run[17..19].parse::<u8>().expect("seconds");
    let (runs, _) = next(&["--cron", "* * * * *", "-n", "3"]);
    assert!(runs.iter().all(|run| seconds(run) == 0) && runs.is_sorted(), "{runs:?}");
}

#[test]
fn errors_point_at_the_invalid_input() {
    for (args, expect) in [
        (
            &["--cron", "0 0 1 13 *"][..],
            "corelane: --cron: column 7: expected a month from 1 to 12 or JAN to DEC, not '13'\n  0 0 1 13 *\n        ^^\n",
        ),
        (
            &["--cron", "0 0 * * *", "--tz", "Europe/Berln"],
            "corelane: --tz: expected a time zone, as in Europe/Berlin or UTC, not 'Europe/Berln'; did you \
             mean Europe/Berlin?\n",
        ),
        (
            &["--cron", "0 0 * * *", "--from", "tomorrow"],
            "corelane: --from: expected an instant, as in 2027-01-01T00:00:00Z, not 'tomorrow'\n",
        ),
    ] {
        let output = corelane(&[&["job", "next"], args].concat());
        assert_eq!((output.status.code(), text(output.stdout)), (Some(1), String::new()));
        assert_eq!(text(output.stderr), expect);
    }
}

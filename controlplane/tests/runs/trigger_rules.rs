//! Every combination of a rule and upstream outcomes.

use controlplane::schedule::{Outcome, TriggerRule, Upstream, Verdict};

/// What Airflow's scheduler does, by its `trigger_rule_dep.py` of 2026: it runs (R), waits (.), is
/// skipped (s) or has failed upstream (F). The last column says which outcomes there are among the
/// jobs that it depends on; how many of each does not matter.
const AIRFLOW: &str = "
. . . . . . . . . . . R  unfinished
R s R R s s R R R R R R  success
. s . . s . R R . . . R  unfinished success
F R R F s R F R F F R R  failed
F . . . s R . R F F . R  unfinished failed
F s R R s R R R F F R R  success failed
F s . . s R R R F F . R  unfinished success failed
F R R F s R F s F F R R  upstream_failed
F . . . s R . . F F . R  unfinished upstream_failed
F s R R s R R R F F R R  success upstream_failed
F s . . s R R R F F . R  unfinished success upstream_failed
F R R F s R F R F F R R  failed upstream_failed
F . . . s R . R F F . R  unfinished failed upstream_failed
F s R R s R R R F F R R  success failed upstream_failed
F s . . s R R R F F . R  unfinished success failed upstream_failed
s s R s R s s s R s s R  skipped
s s . s . . . . . . s R  unfinished skipped
s s R s s s R R R R s R  success skipped
s s . s s . R R . . s R  unfinished success skipped
F s R s s R F R F F s R  failed skipped
F s . s s R . R F F s R  unfinished failed skipped
F s R s s R R R F F s R  success failed skipped
F s . s s R R R F F s R  unfinished success failed skipped
F s R s s R F s F F s R  upstream_failed skipped
F s . s s R . . F F s R  unfinished upstream_failed skipped
F s R s s R R R F F s R  success upstream_failed skipped
F s . s s R R R F F s R  unfinished success upstream_failed skipped
F s R s s R F R F F s R  failed upstream_failed skipped
F s . s s R . R F F s R  unfinished failed upstream_failed skipped
F s R s s R R R F F s R  success failed upstream_failed skipped
F s . s s R R R F F s R  unfinished success failed upstream_failed skipped
";

/// Columns of the table.
const RULES: [&str; 12] = [
    "all_success",
    "all_failed",
    "all_done",
    "all_done_min_one_success",
    "all_skipped",
    "one_failed",
    "one_success",
    "one_done",
    "none_failed",
    "none_failed_min_one_success",
    "none_skipped",
    "always",
];

const OUTCOMES: [(&str, Outcome); 4] = [
    ("success", Outcome::Success),
    ("failed", Outcome::Failed),
    ("upstream_failed", Outcome::UpstreamFailed),
    ("skipped", Outcome::Skipped),
];

fn letter(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Run => "R",
        Verdict::Wait => ".",
        Verdict::End(Outcome::Skipped) => "s",
        Verdict::End(Outcome::UpstreamFailed) => "F",
        Verdict::End(other) => panic!("a job that never ran is not {other:?}"),
    }
}

/// Outcomes of four jobs, of which the fifth kind is none yet; and their names.
fn combination(mut number: usize) -> (Upstream, Vec<&'static str>) {
    let (mut upstream, mut names) = (Upstream::waiting(4), Vec::new());
    for _ in 0..4 {
        match OUTCOMES.get(number % 5) {
            Some((name, outcome)) => {
                upstream.end(*outcome);
                names.push(*name);
            }
            None => names.push("unfinished"),
        }
        number /= 5;
    }
    (upstream, names)
}

#[test]
fn each_rule_with_all_outcomes_of_four_jobs() {
    let rows: Vec<(&str, Vec<&str>)> = AIRFLOW
        .lines()
        .filter_map(|line| line.split_once("  "))
        .map(|(verdicts, names)| (verdicts, names.split(' ').collect()))
        .collect();
    let mut checked = 0;
    for number in 0..5_usize.pow(4) {
        let (upstream, names) = combination(number);
        let same = |row: &[&str]| {
            names.iter().all(|name| row.contains(name))
                && row.iter().all(|name| names.contains(name))
        };
        let (verdicts, _) = rows.iter().find(|(_, row)| same(row)).expect("a row for each");
        for (name, expect) in RULES.iter().zip(verdicts.split(' ')) {
            let rule: TriggerRule = name.parse().expect("a rule");
            assert_eq!(rule.to_string(), *name);
            assert_eq!(letter(rule.decide(upstream)), expect, "{name}: {names:?}");
            checked += 1;
        }
    }
    assert_eq!(checked, 625 * TriggerRule::all().count());
}

/// Once a job runs, no later outcome says that it should not have.
#[test]
fn what_runs_is_not_taken_back() {
    for number in 0..5_usize.pow(4) {
        let (upstream, names) = combination(number);
        for rule in TriggerRule::all().filter(|rule| rule.decide(upstream) == Verdict::Run) {
            for (_, outcome) in OUTCOMES.iter().filter(|_| upstream.unfinished > 0) {
                let mut later = upstream;
                later.end(*outcome);
                assert_eq!(rule.decide(later), Verdict::Run, "{rule}: {names:?}, then {outcome:?}");
            }
        }
    }
}

#[test]
fn without_dependencies_a_job_runs() {
    for rule in TriggerRule::all() {
        assert_eq!(rule.decide(Upstream::default()), Verdict::Run, "{rule}");
    }
}

#[test]
fn a_rule_that_there_is_not() {
    let error = "all_sucess".parse::<TriggerRule>().expect_err("a typing error");
    assert!(error.ends_with("not 'all_sucess'; did you mean all_success?"), "{error}");
}

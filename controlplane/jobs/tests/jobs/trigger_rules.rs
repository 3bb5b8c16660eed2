//! Tests every combination of a trigger rule and upstream outcomes.

use documents::schedule::{Outcome, TriggerRule, Upstream, Verdict};

/// Verdicts of Airflow's scheduler (`trigger_rule_dep.py`, 2026), one column per entry of `RULES`:
/// run (R), wait (.), skip (s) or upstream failed (F). The last column lists the outcomes present
/// among the dependencies, whose counts do not matter.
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

/// The trigger rule of each column of `AIRFLOW`.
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

/// Decodes `number` in base 5 into the outcomes of four jobs, where 4 means unfinished. Also
/// returns their names.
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

/// Once a rule decides to run a job, no later outcome reverses that decision.
#[test]
fn a_decision_to_run_is_final() {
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
fn an_unknown_rule_gets_a_suggestion() {
    let error = "all_sucess".parse::<TriggerRule>().expect_err("a typing error");
    assert!(error.ends_with("not 'all_sucess'; did you mean all_success?"), "{error}");
}

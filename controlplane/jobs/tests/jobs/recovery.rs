//! Tests of recovery after failures: workers that return, retries on other nodes, and graphs that
//! are repeated late.

use documents::schedule::{ConcurrencyPolicy, Delivery, HistoryLimits, JobSpec};
use jobs::{Ending, FencingToken, RunId, WorkerHello, WorkerId};

use super::decisions::{Script, minutely};
use super::places::{job, placed, script};
use super::{at, offer};

/// Reconnects worker 1, which reports the attempts with these tokens.
fn come_back(script: &mut Script, tokens: &[u64]) {
    let tries = tokens.iter().copied().map(FencingToken).collect();
    let hello =
        WorkerHello { session: 1, offer: offer(9), attempts: tries, ..WorkerHello::default() };
    script.scheduler.join(WorkerId(1), &hello, script.now);
}

fn after(name: &str, upstream: &str) -> JobSpec {
    JobSpec { schedule: None, depends_on: vec![upstream.into()], ..minutely(name) }
}

#[test]
fn attempts_of_a_returning_worker_count() {
    let once = JobSpec { delivery: Delivery::AtMostOnce, ..job("once", 0, 0) };
    let mut script = script(vec![job("a", 0, 0), once, after("next", "once")], &[offer(9)]);
    assert_eq!(placed(&mut script, &["a", "once"]), "1 1");
    script.scheduler.give_up(WorkerId(1), script.now);
    script.after(1, "");
    script.runs("a#1:Waiting once#2:Unknown next#3:UpstreamFailed");
    come_back(&mut script, &[1, 2]);
    script.report(1, Ending::Succeeded);
    script.after(1, "");
    script.runs("a#1:Succeeded once#2:Running");
    script.report(2, Ending::Succeeded);
    script.after(1, "next#4:3");
}

#[test]
fn a_replaced_or_overtaken_attempt_is_stopped() {
    let mut solo = JobSpec { delivery: Delivery::AtMostOnce, ..job("solo", 0, 0) };
    solo.policy.concurrency = ConcurrencyPolicy::Forbid;
    let mut script = script(vec![job("a", 0, 0), solo], &[offer(9), offer(9)]);
    assert_eq!(placed(&mut script, &["a"]), "1");
    script.scheduler.give_up(WorkerId(1), script.now);
    script.after(1, "a#1:2");
    come_back(&mut script, &[1]);
    script.after(1, "stop:1");
    assert_eq!(placed(&mut script, &["solo"]), "1");
    script.scheduler.give_up(WorkerId(1), script.now);
    assert_eq!(placed(&mut script, &["solo"]), "2");
    come_back(&mut script, &[3]);
    script.after(1, "stop:3");
}

#[test]
fn a_run_that_keeps_losing_its_node_backs_off() {
    let mut script = script(vec![job("a", 0, 0)], &[offer(9)]);
    placed(&mut script, &["a"]);
    for (token, wait) in [(2, 0), (3, 0), (4, 1), (5, 2), (6, 4)] {
        come_back(&mut script, &[]);
        if wait > 0 {
            script.after(wait - 1, "");
        }
        script.after(wait.min(1), &format!("a#1:{token}"));
    }
}

#[test]
fn retries_prefer_other_nodes() {
    let mut spec = job("a", 0, 0);
    spec.retries.limit = 5;
    let mut script = script(vec![spec], &[offer(9), offer(9), offer(9)]);
    placed(&mut script, &["a"]);
    for (token, node) in [(1, 2), (2, 3), (3, 1), (4, 2)] {
        script.report(token, Ending::Failed);
        script.after(3_600, &format!("a#1:{}", token + 1));
        assert_eq!(script.scheduler.run_list(None)[0].node, Some(node));
    }
}

#[test]
fn small_runs_do_not_starve_a_large_one_of_higher_priority() {
    let mut large = job("large", 2_000, 0);
    large.placement.priority = 1_000;
    let mut script = script(vec![large, job("small", 500, 0), job("tiny", 0, 0)], &[offer(9)]);
    assert_eq!(placed(&mut script, &["small"]), "1");
    assert_eq!(placed(&mut script, &["large", "small", "tiny"]), "- - 1");
    assert!(
        script.reason(1).contains("for run 2, which has a higher priority"),
        "{}",
        script.reason(1)
    );
    script.report(1, Ending::Succeeded);
    script.after(0, "large#2:3");
    script.report(3, Ending::Succeeded);
    script.after(0, "small#3:4");
    assert_eq!(placed(&mut script, &["large", "small"]), "- -");
    script.scheduler.cancel(RunId(5), script.now).expect("it waits");
    script.after(0, "small#6:5");
}

/// Runs everything that is ready. Attempts of `failing` fail.
fn run_all(script: &mut Script, failing: &str) {
    loop {
        script.scheduler.advance(script.now);
        script.scheduler.take().0.into_iter().for_each(|change| script.state.apply(change));
        let runs = script.scheduler.run_list(None);
        let Some(run) = runs.iter().rfind(|run| run.state == "Running") else { return };
        let ending = if run.job == failing { Ending::Failed } else { Ending::Succeeded };
        script.report(run.fencing_token.expect("a token"), ending);
    }
}

fn chain() -> Script {
    let history = HistoryLimits { succeeded: 1, failed: 1 };
    let jobs = [super::job("a", "@daily"), after("b", "a"), after("c", "b")];
    Script::new(jobs.map(|spec| JobSpec { history, ..spec }).into())
}

#[test]
fn a_failed_graph_stays_whole_in_the_history() {
    let mut script = chain();
    for failing in ["b", "", "", ""] {
        script.scheduler.run("a", script.now).expect("a run");
        run_all(&mut script, failing);
    }
    script.runs(
        "a#1:Succeeded b#2:Failed c#3:UpstreamFailed a#10:Succeeded b#11:Succeeded c#12:Succeeded",
    );
    script.scheduler.run_again(RunId(2), script.now).expect("it has failed");
    script.after(0, "b#2:12");
    script.report(12, Ending::Succeeded);
    script.after(0, "c#13:13");
}

#[test]
fn a_dismissed_graph_that_left_the_history_is_not_backfilled_again() {
    let mut script = chain();
    let days = (at("2024-03-01T00:00:00Z"), at("2024-03-10T00:00:00Z"));
    for (failing, expected) in [("b", 10), ("", 0)] {
        assert_eq!(
            script.scheduler.backfill("a", days, None, script.now).expect("a range").len(),
            expected
        );
        run_all(&mut script, failing);
        script.scheduler.dismiss_all("a").expect("a job");
        script.after(0, "");
    }
}

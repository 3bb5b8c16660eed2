//! Scripted tests of the scheduler's decisions on documents, reports and requests.

use std::sync::Arc;

use documents::schedule::{
    ConcurrencyPolicy, Delivery, HistoryLimits, JobSpec, MissedRuns, TriggerRule,
};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use jobs::{Effect, Ending, FencingToken, RunId, Scheduler, State, WorkerHello, WorkerId};

use super::{at, job, offer};

const START: &str = "2027-01-01T00:00:00Z";

pub(super) struct Script {
    pub(super) scheduler: Scheduler,
    pub(super) state: State,
    pub(super) now: Timestamp,
    jobs: Vec<Arc<JobSpec>>,
}

impl Script {
    pub(super) fn new(jobs: Vec<JobSpec>) -> Self {
        let jobs: Vec<_> = jobs.into_iter().map(Arc::new).collect();
        let scheduler = Scheduler::new(State::default(), jobs.clone(), 0, at(START));
        let mut script = Self { scheduler, state: State::default(), now: at(START), jobs };
        script.join(1, 4);
        script
    }

    /// Joins worker 0 in a new session with `places` command slots.
    fn join(&mut self, session: u64, places: u32) {
        let hello = WorkerHello { session, offer: offer(places), ..WorkerHello::default() };
        self.scheduler.join(WorkerId(0), &hello, self.now);
    }

    /// Advances time and asserts the resulting effects: `JOB#RUN:TOKEN` for a launch, `stop:TOKEN`
    /// for a stop.
    #[track_caller]
    pub(super) fn after(&mut self, seconds: i64, expect: &str) {
        self.now += SignedDuration::from_secs(seconds);
        self.scheduler.advance(self.now);
        let (changes, effects) = self.scheduler.take();
        changes.into_iter().for_each(|change| self.state.apply(change));
        assert_eq!(&self.state, self.scheduler.state(), "the changes say all");
        let words: Vec<String> = effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Launch(_, it) => {
                    Some(format!("{}#{}:{}", it.spec.name, it.run.0, it.token.0))
                }
                Effect::Stop(_, token) => Some(format!("stop:{}", token.0)),
                Effect::Discard(..) | Effect::RemoveWorkspace(..) => None,
            })
            .collect();
        assert_eq!(words.join(" "), expect, "at {}", self.now);
    }

    pub(super) fn report(&mut self, token: u64, ending: Ending) {
        self.scheduler.report(FencingToken(token), ending, "as told".into(), self.now);
    }

    /// Asserts all runs and their states as `JOB#RUN:STATE`, oldest first.
    #[track_caller]
    pub(super) fn runs(&self, expect: &str) {
        let runs = self.scheduler.run_list(None).into_iter().rev();
        let runs: Vec<_> =
            runs.map(|run| format!("{}#{}:{}", run.job, run.run, run.state)).collect();
        assert_eq!(runs.join(" "), expect);
    }

    pub(super) fn reason(&self, job: usize) -> String {
        self.scheduler.job_list(None, usize::MAX, self.now)[job].reason.clone().unwrap_or_default()
    }

    fn restart(&mut self, places: u32) {
        self.scheduler = Scheduler::new(self.state.clone(), self.jobs.clone(), 0, self.now);
        self.join(self.now.as_second().unsigned_abs(), places);
    }
}

pub(super) fn minutely(name: &str) -> JobSpec {
    job(name, "* * * * *")
}

#[test]
fn failures_are_retried_with_growing_backoff() {
    let mut spec = minutely("a");
    spec.schedule = Some("@at 2027-01-01T00:01:00Z".into());
    spec.retries.limit = 2;
    let mut script = Script::new(vec![spec]);
    script.after(59, "");
    script.after(1, "a#1:1");
    script.report(1, Ending::Failed);
    script.after(9, "");
    assert!(script.reason(0).contains("run 1 waits: try 2 comes at"), "{}", script.reason(0));
    script.after(2, "a#1:2");
    script.report(2, Ending::TimedOut);
    script.after(19, "");
    script.after(3, "a#1:3");
    let run = &script.scheduler.run_list(None)[0];
    assert_eq!(run.started.as_deref(), Some("2027-01-01T00:01:00Z"));
    assert_eq!(run.latest_started, Some(script.now.to_string()));
    script.report(1, Ending::Succeeded); // a late report of an earlier attempt
    script.runs("a#1:Running");
    script.report(3, Ending::Failed);
    script.after(600, "");
    script.runs("a#1:Failed");
    assert_eq!(script.scheduler.run_again(RunId(1), script.now), Ok(RunId(1)));
    script.after(0, "a#1:4");
}

#[test]
fn runs_that_overlap_wait_or_replace() {
    let mut forbid = minutely("a");
    forbid.policy.concurrency = ConcurrencyPolicy::Forbid;
    let mut script = Script::new(vec![forbid]);
    script.after(60, "a#1:1");
    script.after(60, "");
    let reason = "a run is due and waits: run 1 is active (concurrencyPolicy: Forbid)";
    assert_eq!(script.reason(0), reason);
    assert_eq!(script.scheduler.run("a", script.now), Ok(RunId(2)));
    script.after(0, "");
    assert!(script.reason(0).contains("run 1 is active (concurrencyPolicy: Forbid)"));
    script.report(1, Ending::Succeeded);
    script.after(0, "a#2:2");
    script.report(2, Ending::Succeeded);
    script.after(0, "a#3:3");

    let mut replace = minutely("b");
    replace.policy.concurrency = ConcurrencyPolicy::Replace;
    let mut script = Script::new(vec![replace]);
    script.after(60, "b#1:1");
    script.after(60, "stop:1");
    script.after(1, "");
    script.report(1, Ending::Cancelled);
    script.after(0, "b#2:2");
    script.runs("b#1:Cancelled b#2:Running");
}

#[test]
fn delivery_mode_applies_after_a_crash() {
    let mut once = minutely("once");
    once.delivery = Delivery::AtMostOnce;
    let mut script = Script::new(vec![once, minutely("often")]);
    script.after(60, "often#1:1 once#2:2");
    script.restart(4);
    script.after(1, "often#1:3");
    script.runs("often#1:Running once#2:Unknown");
}

#[test]
fn a_cancelled_run_ends_and_does_not_come_back() {
    let mut spec = minutely("a");
    spec.retries.limit = 5;
    let mut script = Script::new(vec![spec]);
    script.after(60, "a#1:1");
    assert_eq!(script.scheduler.cancel(RunId(1), script.now), Ok(()));
    script.after(0, "stop:1");
    script.runs("a#1:Ending");
    script.restart(4);
    script.after(1, "");
    script.runs("a#1:Cancelled");
    let again = script.scheduler.cancel(RunId(1), script.now);
    assert_eq!(again.unwrap_err().to_string(), "run 1 has ended already: Cancelled");
}

#[test]
fn commands_wait_for_a_worker_and_pauses_end() {
    let mut script = Script::new(vec![minutely("a")]);
    script.restart(0);
    script.after(90, "");
    assert!(script.reason(0).contains("--worker"));
    assert!(
        script
            .scheduler
            .run("a", script.now)
            .is_err_and(|reason| reason.to_string().contains("--worker"))
    );
    script.restart(1);
    script.after(0, "a#1:1");
    assert_eq!(script.scheduler.pause("a", true), Ok(()));
    script.after(300, "");
    assert!(script.reason(0).starts_with("paused"));
    assert_eq!(script.scheduler.pause("default/a", false), Ok(()));
    script.after(0, "");
    assert!(script.reason(0).contains("run 2 waits: 1 others are running"), "{}", script.reason(0));
    script.report(1, Ending::Succeeded);
    script.after(0, "a#2:2");
    let unknown = script.scheduler.pause("aa", true);
    assert_eq!(unknown.unwrap_err().to_string(), "there is no job 'aa'; did you mean a?");
}

/// Each pause and resume re-evaluates the job, which must not create duplicate runs.
#[test]
fn a_job_that_was_paused_without_a_worker_runs_once() {
    let mut script = Script::new(vec![minutely("a")]);
    script.restart(0);
    for paused in [true, false, true, false] {
        script.after(1, "");
        assert_eq!(script.scheduler.pause("a", paused), Ok(()));
    }
    script.after(60, "");
    script.join(9, 4);
    script.after(0, "a#1:1");
}

#[test]
fn a_backfill_skips_instants_that_already_ran() {
    let mut script = Script::new(vec![job("a", "0 * * * *")]);
    script.after(3_600, "a#1:1");
    script.after(600, "");
    let range = (at("2026-12-31T23:00:00Z"), at("2027-01-01T01:00:00Z"));
    let runs = script.scheduler.backfill("a", range, None, script.now);
    assert_eq!(runs, Ok(vec![RunId(2), RunId(3)]));
    script.after(0, "a#2:2 a#3:3");
    assert!(
        script
            .scheduler
            .backfill("a", (range.0, at("2028-01-01T00:00:00Z")), None, script.now)
            .is_err()
    );
    assert!(
        script.scheduler.backfill("a", (range.1, range.0), None, script.now).is_err(),
        "reversed"
    );
}

/// An `@every` interval extends back before the job's creation, and overlapping backfills run each
/// scheduled time once.
#[test]
fn an_interval_schedule_can_be_backfilled() {
    let mut script = Script::new(vec![job("a", "@every 90m")]);
    script.after(10, "");
    let backfill = |script: &mut Script, from, to| {
        let runs =
            script.scheduler.backfill("a", (at(from), at(to)), None, script.now).expect("a range");
        let scheduled = |run: &RunId| script.scheduler.state().run(*run).expect("a run").scheduled;
        runs.iter().map(|run| scheduled(run).to_string()).collect::<Vec<_>>()
    };
    let seen = backfill(&mut script, "2026-12-31T20:00:00Z", "2026-12-31T23:00:00Z");
    assert_eq!(seen, ["2026-12-31T21:00:00Z", "2026-12-31T22:30:00Z"]);
    let seen = backfill(&mut script, "2026-12-31T19:30:00Z", "2027-01-01T00:00:00Z");
    assert_eq!(seen, ["2026-12-31T19:30:00Z", START]);
}

#[test]
fn a_backfill_includes_its_last_day() {
    let mut spec = job("a", "30 2 * * *");
    spec.zone = TimeZone::get("Europe/Berlin").expect("a zone");
    let mut script = Script::new(vec![spec]);
    let end = |script: &Script, text| script.scheduler.last_instant("a", text, script.now);
    assert_eq!(end(&script, "2026-12-30"), Ok(at("2026-12-30T22:59:59.999999999Z")));
    assert_eq!(end(&script, "2026-12-30T00:00"), Ok(at("2026-12-29T23:00:00Z")));
    assert_eq!(end(&script, "2026-12-30T00:00:00Z"), Ok(at("2026-12-30T00:00:00Z")));
    script.after(60, "");
    assert_eq!(end(&script, "2027-01-01"), Ok(script.now), "today has not ended");
    assert_eq!(end(&script, "2027-01-02"), Ok(at("2027-01-01T23:00:00Z")), "tomorrow is refused");
}

#[test]
fn a_backfill_creates_a_run_for_each_item() {
    let mut spec = job("a", "0 * * * *");
    spec.items = ["x", "y", "z"].map(str::to_owned).into();
    let mut script = Script::new(vec![spec]);
    script.after(10, "");
    let range = (at("2026-12-31T23:00:00Z"), at("2027-01-01T00:00:00Z"));
    let runs = script.scheduler.backfill("a", range, None, script.now);
    assert_eq!(runs, Ok((1..=6).map(RunId).collect()));
    let year = (at("2026-06-01T00:00:00Z"), at("2027-01-01T00:00:00Z"));
    let refused = script.scheduler.backfill("a", year, None, script.now);
    assert!(
        refused.is_err_and(|reason| reason.to_string().contains("10000")),
        "5,136 hours with three runs each"
    );
}

/// Reported lateness excludes jitter, and messages show times in whole seconds.
#[test]
fn late_runs_are_reported() {
    let mut spec = minutely("a");
    spec.policy.delay = SignedDuration::from_secs(20);
    let mut script = Script::new(vec![spec]);
    script.after(81, "a#1:1");
    assert_eq!(script.scheduler.run_list(None)[0].late_ms, Some(1_000));
    script.report(1, Ending::Succeeded);

    let mut spec = minutely("b");
    spec.policy.deadline = Some(SignedDuration::from_millis(1_500));
    let mut script = Script::new(vec![spec]);
    script.after(90, "");
    assert_eq!(
        script.reason(0),
        "runs due before 2027-01-01T00:01:29Z were left out: it was too late for them (missedRuns, \
         startingDeadlineSeconds)"
    );
}

#[test]
fn a_backfill_repeats_no_success_that_left_the_history() {
    let mut spec = job("a", "0 0 * * *");
    spec.history = HistoryLimits { succeeded: 1, failed: 0 };
    let mut script = Script::new(vec![spec]);
    for day in 1..=3 {
        script.after(86_400, &format!("a#{day}:{day}"));
        script.report(day, Ending::Succeeded);
    }
    script.after(0, "");
    let range = (at("2026-12-30T00:00:00Z"), at("2027-01-04T00:00:00Z"));
    let backfill = |script: &mut Script| {
        let runs = script.scheduler.backfill("a", range, None, script.now).expect("a range");
        runs.into_iter().map(|run| run.0).collect::<Vec<_>>()
    };
    assert_eq!(backfill(&mut script), [4, 5, 6], "those before the job was there");
    script.after(0, "a#4:4 a#5:5 a#6:6");
    script.report(4, Ending::Succeeded);
    script.report(5, Ending::Failed);
    script.report(6, Ending::Succeeded);
    script.scheduler.dismiss(RunId(5)).expect("a failed day");
    script.after(0, "");
    script.runs("a#6:Succeeded");
    // A compacted log gives the same state.
    let mut short = State::default();
    for change in script.state.snapshot() {
        let text = serde_json::to_string(&change).expect("JSON");
        short.apply(serde_json::from_str(&text).expect("a change"));
    }
    assert_eq!(short, script.state);
    script.restart(4);
    assert_eq!(backfill(&mut script), [] as [u64; 0], "the failed day was dismissed");
}

/// Returns the job chain `load`, `clean`, `report`, plus an `alarm` job that runs if `clean` or
/// `report` fails.
fn graph() -> Vec<JobSpec> {
    let step = |name: &str, on: &[&str], rule| {
        let depends_on = on.iter().map(|on| (*on).into()).collect();
        JobSpec { schedule: None, depends_on, rule, ..minutely(name) }
    };
    let mut load = job("load", "0 * * * *");
    load.policy.missed = MissedRuns::All;
    vec![
        step("alarm", &["clean", "report"], TriggerRule::OneFailed),
        step("clean", &["load"], TriggerRule::AllSuccess),
        load,
        step("report", &["clean"], TriggerRule::AllSuccess),
    ]
}

#[test]
fn a_graph_runs_in_its_order() {
    let mut script = Script::new(graph());
    script.after(3_600, "load#1:1");
    script.report(1, Ending::Succeeded);
    script.after(5, "clean#2:2");
    script.report(2, Ending::Succeeded);
    script.after(5, "report#3:3");
    script.report(3, Ending::Succeeded);
    script.after(5, "");
    script.runs("load#1:Succeeded clean#2:Succeeded report#3:Succeeded alarm#4:Skipped");
    let instants = script.scheduler.run_list(None);
    assert!(instants.iter().all(|run| run.scheduled == "2027-01-01T01:00:00Z"), "the first one's");
    let reason = "clean is Succeeded, report is Succeeded (triggerRule: one_failed)";
    assert_eq!(instants[0].detail, reason);
}

#[test]
fn a_graph_resumes_from_a_failed_step() {
    let mut script = Script::new(graph());
    script.after(3_600, "load#1:1");
    script.report(1, Ending::Succeeded);
    script.after(0, "clean#2:2");
    script.report(2, Ending::Failed);
    script.after(0, "alarm#4:3");
    script.runs("load#1:Succeeded clean#2:Failed report#3:UpstreamFailed alarm#4:Running");
    let reason = "clean is Failed (triggerRule: all_success)";
    assert_eq!(script.scheduler.run_list(None)[1].detail, reason);
    script.report(3, Ending::Succeeded);
    script.after(0, "");
    script.restart(4);
    assert_eq!(script.scheduler.run_again(RunId(3), script.now), Ok(RunId(2)), "what starts");
    script.after(0, "clean#2:4");
    script.report(4, Ending::Succeeded);
    script.after(0, "report#5:5");
    script.report(5, Ending::Succeeded);
    script.after(0, "");
    script.runs("load#1:Succeeded clean#2:Succeeded report#5:Succeeded alarm#6:Skipped");
    let again = script.scheduler.run_again(RunId(1), script.now);
    let reason = "run 1 has succeeded; `corelane job run load` starts another";
    assert_eq!(again.unwrap_err().to_string(), reason);
}

/// Repeating a failed step also repeats the steps after it. Uses a chain of four jobs, in which the
/// third runs regardless of the second's outcome.
#[test]
fn steps_after_a_failed_one_run_again_too() {
    let step = |name: &str, on: &str, rule| {
        let depends_on = vec![on.into()];
        JobSpec { schedule: None, depends_on, rule, ..minutely(name) }
    };
    let mut script = Script::new(vec![
        job("one", "0 * * * *"),
        step("two", "one", TriggerRule::AllSuccess),
        step("three", "two", TriggerRule::AllDone),
        step("four", "three", TriggerRule::AllSuccess),
    ]);
    let end = |script: &mut Script, started: &str, token, ending| {
        script.after(0, started);
        script.report(token, ending);
    };
    script.now += SignedDuration::from_hours(1);
    end(&mut script, "one#1:1", 1, Ending::Succeeded);
    end(&mut script, "two#2:2", 2, Ending::Failed);
    end(&mut script, "three#3:3", 3, Ending::Failed);
    script.after(0, "");
    script.runs("one#1:Succeeded two#2:Failed three#3:Failed four#4:UpstreamFailed");
    // A rerun can be requested by the number of the graph's first run, as well as of the failed
    // one.
    assert_eq!(script.scheduler.run_again(RunId(1), script.now), Ok(RunId(2)));
    end(&mut script, "two#2:4", 4, Ending::Failed);
    end(&mut script, "three#5:5", 5, Ending::Succeeded);
    end(&mut script, "four#6:6", 6, Ending::Succeeded);
    script.after(0, "");
    assert_eq!(script.scheduler.run_again(RunId(2), script.now), Ok(RunId(2)));
    end(&mut script, "two#2:7", 7, Ending::Succeeded);
    end(&mut script, "three#7:8", 8, Ending::Succeeded);
    end(&mut script, "four#8:9", 9, Ending::Succeeded);
    script.after(0, "");
    script.runs("one#1:Succeeded two#2:Succeeded three#7:Succeeded four#8:Succeeded");
}

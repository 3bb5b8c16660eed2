//! Tests of the placement of runs, lost and drained workers, and jobs with several runs per
//! scheduled time.

use documents::schedule::{Action, ConcurrencyPolicy, Delivery, JobSpec, Strategy, TriggerRule};
use jobs::{
    AttemptResult, Effect, Ending, FencingToken, Offer, RunId, Scheduler, State, WorkerHello,
    WorkerId,
};

use super::decisions::{Script, minutely};
use super::{at, offer};

fn worker(script: &mut Script, id: u64, offer: Offer) {
    let hello = WorkerHello { session: 1, offer, ..WorkerHello::default() };
    script.scheduler.join(WorkerId(id), &hello, script.now);
}

/// Returns an unscheduled job with the given CPU and memory limits, where 0 means no limit.
pub(super) fn job(name: &str, cpu: u32, memory: u64) -> JobSpec {
    let mut spec = JobSpec { schedule: Some("@yearly".into()), ..minutely(name) };
    if let Action::Command(command) = &mut spec.action {
        command.limits.cpu = Some(cpu).filter(|cpu| *cpu > 0);
        command.limits.memory = Some(memory).filter(|memory| *memory > 0);
    }
    spec
}

/// Returns a scheduler whose only workers, numbered from 1, have these capacities and labels.
pub(super) fn script(jobs: Vec<JobSpec>, offers: &[Offer]) -> Script {
    let mut script = Script::new(jobs);
    script.scheduler.lose(WorkerId(0), "", script.now);
    (1..).zip(offers).for_each(|(id, offer)| worker(&mut script, id, offer.clone()));
    script
}

/// Starts a run of each job. Returns the worker of each run, or `-` if it waits.
pub(super) fn placed(script: &mut Script, jobs: &[&str]) -> String {
    let run = |job: &&str| script.scheduler.run(job, script.now).expect("it may run");
    let runs: Vec<RunId> = jobs.iter().map(run).collect();
    script.scheduler.advance(script.now);
    let (changes, effects) = script.scheduler.take();
    changes.into_iter().for_each(|change| script.state.apply(change));
    let place = |run: &RunId| {
        let mut launches = effects.iter().filter_map(|effect| match effect {
            Effect::Launch(worker, launch) if launch.run == *run => Some(worker.0.to_string()),
            _ => None,
        });
        launches.next().unwrap_or_else(|| "-".into())
    };
    runs.iter().map(place).collect::<Vec<_>>().join(" ")
}

#[test]
fn spread_takes_the_emptiest_and_fit_the_fullest() {
    let three = [offer(9), offer(9), offer(9)];
    let mut jobs = vec![job("a", 500, 0), job("large", 2_000, 0)];
    assert_eq!(
        placed(&mut script(jobs.clone(), &three), &["a", "a", "a", "a", "large"]),
        "1 2 3 1 -"
    );
    jobs[0].placement.strategy = Strategy::Fit;
    assert_eq!(
        placed(&mut script(jobs, &three), &["a", "a", "a", "a", "large", "a"]),
        "1 1 1 1 2 3"
    );
}

#[test]
fn a_command_that_ends_its_node_waits_and_reaches_no_second_one() {
    let offer = Offer { shares_fate: true, ..offer(9) };
    let lethal = JobSpec { delivery: Delivery::AtLeastOnce, ..job("lethal", 0, 0) };
    let mut script = script(vec![lethal], &[offer.clone(), offer.clone()]);
    assert_eq!(placed(&mut script, &["lethal"]), "1");
    let node = |script: &Script| script.scheduler.run_list(None)[0].node;

    for (attempt, wait) in [(2, 60), (3, 120)] {
        script.scheduler.give_up(WorkerId(1), script.now);
        script.after(wait - 1, "");
        worker(&mut script, 1, offer.clone());
        script.after(1, &format!("lethal#1:{attempt}"));
        assert_eq!(node(&script), Some(1));
    }

    // A node that stays away must not hold the run back.
    script.scheduler.give_up(WorkerId(1), script.now);
    script.after(240, "lethal#1:4");
    assert_eq!(node(&script), Some(2));
}

#[test]
fn every_node_runs_once_on_each_open_worker() {
    let mut all = job("all", 0, 0);
    all.placement.every_node = true;
    all.retries.limit = 1;
    let mut script = script(vec![all], &[offer(9), offer(9), offer(9), offer(0)]);
    script.scheduler.cordon(WorkerId(2)).expect("a worker");
    script.scheduler.set_awaiting_workers(true);
    assert_eq!(placed(&mut script, &["all"]), "-");
    worker(&mut script, 5, offer(9));
    script.scheduler.set_awaiting_workers(false);
    script.after(0, "");
    script.after(0, "all#1:1 all#2:2 all#3:3");
    script.report(1, Ending::Failed);
    script.scheduler.give_up(WorkerId(3), script.now);
    script.after(20, "all#1:4");
    script.runs("all#1:Running all#2:Unknown all#3:Running");
    let nodes: Vec<_> = script.scheduler.run_list(None).iter().map(|run| run.node).collect();
    assert_eq!(nodes, [Some(5), Some(3), Some(1)], "the retry stays on its worker");
}

#[test]
fn a_cordon_stops_nothing_and_outlives_the_scheduler() {
    let mut script = script(vec![job("a", 0, 0)], &[offer(9)]);
    assert_eq!(placed(&mut script, &["a"]), "1");
    script.scheduler.cordon(WorkerId(1)).expect("a worker");
    script.after(1, "");
    assert_eq!(placed(&mut script, &["a"]), "-");
    let mut restored = State::default();
    script.state.snapshot().for_each(|change| restored.apply(change));
    assert!(restored.is_cordoned(WorkerId(1)));
    script.scheduler.drain(WorkerId(1), false).expect("a worker");
    script.after(1, "a#2:2");
}

#[test]
fn a_declined_attempt_is_no_failure_and_moves_to_another_worker() {
    let once = JobSpec { delivery: Delivery::AtMostOnce, ..job("a", 0, 0) };
    let mut script = script(vec![once], &[offer(9), offer(9)]);
    assert_eq!(placed(&mut script, &["a"]), "1");
    let result = AttemptResult::new(FencingToken(1), Ending::Unknown, "");
    let declined = AttemptResult { is_declined: true, ..result };
    script.scheduler.update_offer(WorkerId(1), &offer(9), true);
    script.scheduler.report_result(WorkerId(1), declined, script.now);
    script.after(0, "a#1:2");
    assert_eq!(script.scheduler.run_list(None)[0].node, Some(2));
}

#[test]
fn only_the_worker_of_an_attempt_reports_it() {
    let once = JobSpec { delivery: Delivery::AtMostOnce, ..job("a", 0, 0) };
    let mut script = script(vec![once], &[offer(9), offer(9)]);
    assert_eq!(placed(&mut script, &["a"]), "1");
    let result = AttemptResult::new(FencingToken(1), Ending::Succeeded, "");
    script.scheduler.report_result(WorkerId(2), result, script.now);
    script.runs("a#1:Running");
    // A worker that leaves without a result has never received the attempt.
    script.scheduler.leave(WorkerId(1), script.now);
    script.after(0, "a#1:2");
}

#[test]
fn a_run_too_large_for_any_worker_gets_one_exclusively() {
    let mut script = script(vec![job("a", 100, 0), job("huge", 64_000, 0)], &[offer(9)]);
    assert_eq!(placed(&mut script, &["huge", "a"]), "1 -");
    let reason = script.reason(0);
    assert!(reason.contains("its limits want 0.100 processors"), "{reason}");
}

#[test]
fn a_node_selector_requires_matching_labels() {
    let mut picky = job("a", 0, 0);
    picky.placement.labels = vec![("disk".into(), "ssd".into())];
    let mut script = script(vec![picky], &[offer(9), offer(9)]);
    assert_eq!(placed(&mut script, &["a"]), "-");
    assert!(script.reason(0).contains("no worker has the labels disk=ssd"), "{}", script.reason(0));
    let labels = [("disk".to_owned(), "ssd".to_owned())].into();
    worker(&mut script, 7, Offer { labels, ..offer(9) });
    assert_eq!(placed(&mut script, &["a"]), "7");
    script.runs("a#1:Running a#2:Running");
}

#[test]
fn higher_priorities_come_first_and_large_runs_do_not_block_others() {
    let mut urgent = job("urgent", 0, 0);
    urgent.placement.priority = 5;
    let mut script = script(vec![job("a", 0, 0), urgent], &[offer(1)]);
    assert_eq!(placed(&mut script, &["a"]), "1");
    assert_eq!(placed(&mut script, &["a", "urgent"]), "- -");
    script.report(1, Ending::Succeeded);
    script.after(0, "urgent#3:2");
    script.report(2, Ending::Succeeded);
    script.after(0, "a#2:3");

    let jobs = vec![job("small", 0, 0), job("large", 1_500, 0)];
    let mut script = self::script(jobs, &[offer(9)]);
    assert_eq!(placed(&mut script, &["large", "large", "small"]), "1 - 1");
}

#[test]
fn delivery_mode_applies_when_a_worker_is_lost_or_drained() {
    let mut once = job("once", 0, 0);
    once.delivery = Delivery::AtMostOnce;
    let jobs = vec![job("often", 0, 0), once];
    let mut script = script(jobs.clone(), &[offer(9)]);
    assert_eq!(placed(&mut script, &["often", "once"]), "1 1");
    worker(&mut script, 2, offer(9));
    assert_eq!(script.scheduler.drain(WorkerId(1), true), Ok(()));
    script.after(0, "stop:1");
    script.report(1, Ending::Cancelled);
    script.after(0, "often#1:3");
    script.runs("often#1:Running once#2:Running");
    assert_eq!(script.scheduler.run_list(Some("often"))[0].node, Some(2), "elsewhere");
    assert!(
        script
            .scheduler
            .drain(WorkerId(9), true)
            .is_err_and(|reason| reason.to_string().contains("workers"))
    );

    script.scheduler.lose(WorkerId(1), "gone", script.now);
    script.scheduler.lose(WorkerId(2), "gone", script.now);
    script.after(0, "");
    script.runs("often#1:Waiting once#2:Unknown");
    // A drain persists when the worker rejoins, until it is lifted explicitly.
    worker(&mut script, 1, offer(9));
    script.after(0, "");
    assert!(script.reason(0).contains("node 1 takes nothing more"), "{}", script.reason(0));
    assert_eq!(script.scheduler.drain(WorkerId(1), false), Ok(()));
    script.after(0, "often#1:4");
}

/// After a scheduler failover, running attempts continue, and a launch that never reached its
/// worker is repeated.
#[test]
fn a_new_scheduler_reconciles_attempts_with_its_workers() {
    let mut once = job("once", 0, 0);
    once.delivery = Delivery::AtMostOnce;
    let jobs = vec![once];
    let mut script = script(jobs.clone(), &[offer(9), offer(9)]);
    assert_eq!(placed(&mut script, &["once", "once", "once"]), "1 2 1");
    let jobs: Vec<_> = jobs.into_iter().map(Into::into).collect();
    script.scheduler = Scheduler::new(script.state.clone(), jobs, 0, script.now);
    assert_eq!(script.scheduler.expected().count(), 2);
    // Worker 1 has received only the first run, and worker 2 has restarted.
    let tries = [FencingToken(1)].into();
    let hello =
        WorkerHello { session: 1, offer: offer(9), attempts: tries, ..WorkerHello::default() };
    script.scheduler.join(WorkerId(1), &hello, script.now);
    let hello = WorkerHello { session: 2, offer: offer(9), ..WorkerHello::default() };
    script.scheduler.join(WorkerId(2), &hello, script.now);
    script.after(0, "once#3:4");
    script.runs("once#1:Running once#2:Unknown once#3:Running");
    script.report(1, Ending::Succeeded);
    script.runs("once#1:Succeeded once#2:Unknown once#3:Running");
}

/// Each `withItems` item gets its own run. The runs of one scheduled time are concurrent, and
/// dependent jobs consider all of them.
#[test]
fn a_run_for_each_item() {
    let mut each = job("each", 0, 0);
    each.items = ["x", "y", "z"].map(str::to_owned).into();
    each.policy.concurrency = ConcurrencyPolicy::Forbid;
    let follow = |name: &str, rule| JobSpec {
        schedule: None,
        depends_on: vec!["each".into()],
        rule,
        ..minutely(name)
    };
    let jobs =
        vec![each, follow("all", TriggerRule::AllSuccess), follow("any", TriggerRule::OneSuccess)];
    let mut script = Script::new(jobs);
    assert_eq!(script.scheduler.run("each", script.now), Ok(RunId(1)));
    script.after(0, "each#1:1 each#2:2 each#3:3");
    let items: Vec<_> =
        script.scheduler.run_list(None).into_iter().filter_map(|it| it.item).collect();
    assert_eq!(items, ["z", "y", "x"]);
    assert_eq!(script.scheduler.run("each", script.now), Ok(RunId(4)));
    script.after(0, "");
    script.report(1, Ending::Succeeded);
    script.after(0, "any#7:4");
    script.report(2, Ending::Failed);
    script.after(0, "");
    script.runs(
        "each#1:Succeeded each#2:Failed each#3:Running each#4:Waiting each#5:Waiting each#6:Waiting \
         any#7:Running all#8:UpstreamFailed",
    );
    // The next three start once the first three have all ended.
    script.report(3, Ending::Succeeded);
    script.after(0, "each#4:5 each#5:6 each#6:7");
    assert_eq!(script.scheduler.run_again(RunId(8), script.now), Ok(RunId(2)));
    (5..8).for_each(|token| script.report(token, Ending::Succeeded));
    script.after(0, "each#2:8 all#9:9 any#10:10");
    script.report(8, Ending::Succeeded);
    script.after(0, "all#11:11");
}

#[test]
fn the_state_records_the_documents_revision() {
    let mut scheduler = Scheduler::new(State::default(), Vec::new(), 3, at("2027-01-01T00:00:00Z"));
    let (changes, _) = scheduler.take();
    let mut state = State::default();
    changes.into_iter().for_each(|change| state.apply(change));
    assert_eq!(state.documents(), 3);
    let mut copy = State::default();
    state.snapshot().for_each(|change| copy.apply(change));
    assert_eq!(copy, state);
}

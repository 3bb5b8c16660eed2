//! Tests of the queues of tasks: turns, priorities, rates, final statuses, losses and health.

use std::time::Duration;

use jobs::Ending::{Failed, Succeeded};
use jobs::{AttemptResult, RunId, WorkerHello};
use serde_json::json;

use super::harness::{Harness, WORKER, document, job};
use super::tasks::{counts, empty_tasks, enqueue, running};

pub(super) fn http_job(name: &str, fields: &str) -> String {
    document("ScheduledJob", name, &format!("http: {{url: 'http://10.0.0.7/'}}, {fields}"))
}

/// Fails the oldest running attempt with an HTTP response.
fn respond(harness: &mut Harness, status: u16, retry_after: Option<u64>) {
    let result = AttemptResult {
        status: Some(status),
        retry_after: retry_after.map(Duration::from_secs),
        ..AttemptResult::new(harness.running.remove(0).token, Failed, format!("answered {status}"))
    };
    harness.scheduler.report_result(WORKER, result, harness.now);
    harness.after(0);
}

/// Loses the running attempts, and lets their backoff pass.
fn lose_worker(harness: &mut Harness) {
    harness.running.clear();
    harness.scheduler.give_up(WORKER, harness.now);

    let hello = WorkerHello { offer: harness.offer.clone(), ..WorkerHello::default() };
    harness.scheduler.join(WORKER, &hello, harness.now);
    harness.after(60);
}

#[test]
fn hung_queues_leave_slots_to_the_others() {
    let names = ["crm", "erp", "mail", "report"];
    let mut harness = Harness::new(&names.map(|name| http_job(name, "")));
    harness.offer.requests = 64;
    harness.fail_over();
    let held = |harness: &Harness| {
        names.map(|name| harness.running.iter().filter(|it| *it.spec.name == *name).count())
    };

    for name in &names[..2] {
        harness.scheduler.enqueue_tasks(name, &vec![Default::default(); 200], harness.now).unwrap();
        harness.after(1);
    }
    assert_eq!(held(&harness), [64, 13, 0, 0]);

    // A queue at its share goes on as its attempts end, although the first one still hangs.
    harness.end("erp", Succeeded);
    assert_eq!(held(&harness), [64, 13, 0, 0]);

    harness.scheduler.enqueue_tasks("mail", &[Default::default()], harness.now).unwrap();
    harness.run("report");
    assert_eq!(held(&harness), [64, 13, 1, 1]);

    harness.fail_over();
    harness.end("mail", Succeeded);
    harness.run("report");
    assert_eq!(held(&harness), [64, 13, 0, 2]);
}

/// Three jobs that compete for one slot, of a pool or of the worker.
fn one_slot(is_pool: bool, third: &str) -> Harness {
    let pool = if is_pool { "pool: db," } else { "" };
    let mut harness = Harness::new(&[
        document("JobPool", "db", "slots: 1"),
        job("bulk", pool),
        job("reset", pool),
        job("third", &format!("{pool} {third}")),
    ]);
    harness.offer.commands = if is_pool { 100 } else { 1 };
    harness.fail_over();
    harness
}

#[test]
fn jobs_take_turns_whatever_their_backlog() {
    for is_pool in [true, false] {
        let mut harness = one_slot(is_pool, "");
        enqueue(&mut harness, "bulk", empty_tasks(900)).expect("room");
        let mut current = harness.after(0);
        enqueue(&mut harness, "reset", empty_tasks(2)).expect("room");
        enqueue(&mut harness, "third", empty_tasks(3)).expect("room");
        harness.after(1);

        for expected in
            ["reset", "third", "bulk", "reset", "third", "bulk", "third", "bulk", "bulk"]
        {
            current = harness.end(&current, Succeeded);
            assert_eq!(current, expected, "pool: {is_pool}");
        }
    }
}

#[test]
fn a_scheduled_run_takes_the_next_slot_beside_backlogs() {
    for is_pool in [true, false] {
        let mut harness = one_slot(is_pool, "schedule: '* * * * *'");
        enqueue(&mut harness, "bulk", empty_tasks(100)).expect("room");
        enqueue(&mut harness, "reset", empty_tasks(100)).expect("room");
        harness.after(0);
        harness.end("bulk", Succeeded);

        assert_eq!(harness.after(60), "reset");
        assert_eq!(harness.end("reset", Succeeded), "third");
        assert_eq!(harness.end("third", Succeeded), "bulk");
    }
}

#[test]
fn free_slots_are_shared_equally() {
    let mut harness = Harness::new(&[job("a", ""), job("b", "")]);
    enqueue(&mut harness, "a", empty_tasks(500)).expect("room");
    enqueue(&mut harness, "b", empty_tasks(500)).expect("room");

    // Each gets 50 of the 100 slots, and 6 of the 25 spare ones.
    assert_eq!(harness.after(0), ["a b"; 56].join(" "));
}

#[test]
fn a_due_task_of_a_higher_priority_goes_first() {
    for limit in ["maxActiveRuns: 1", "concurrencyPolicy: Forbid"] {
        let mut harness = Harness::new(&[job("a", limit)]);
        enqueue(&mut harness, "a", empty_tasks(3)).expect("room");
        harness.after(0);
        let urgent = json!([
            {"priority": 1, "body": "\u{2}"},
            {"priority": 300},
            {"priority": 1000, "delay": "1h"},
        ]);
        enqueue(&mut harness, "a", urgent).expect("room");
        harness.after(0);
        harness.fail_over();

        for run in [5, 4, 2, 3] {
            harness.end("a", Succeeded);
            assert_eq!(running(&harness), [run], "{limit}");
            let body = harness.running[0].task.as_ref().expect("a task").body.as_deref();
            assert_eq!(body, (run == 4).then_some("\u{2}"));
        }
        assert_eq!(enqueue(&mut harness, "a", json!([{"priority": 1001}])), Err(400));
    }
}

#[test]
fn a_rate_spaces_the_attempts_across_a_failover() {
    let mut harness = Harness::new(&[job("a", "queue: {rate: 6, period: 1m}")]);
    enqueue(&mut harness, "a", empty_tasks(50)).expect("room");

    for (seconds, started) in [(0, 1), (9, 1), (1, 2), (3_600, 3), (0, 3), (10, 4)] {
        harness.after(seconds);
        assert_eq!(harness.running.len(), started);
        harness.fail_over();
    }
}

#[test]
fn throttling_pauses_a_queue_with_a_rate_and_uses_no_retry() {
    let mut harness = Harness::new(&[http_job("a", "queue: {rate: 1}")]);
    enqueue(&mut harness, "a", empty_tasks(2)).expect("room");
    harness.after(0);

    for (status, retry_after) in [(429, Some(30)), (503, Some(5)), (429, None)] {
        respond(&mut harness, status, retry_after);
        assert_eq!(harness.after(retry_after.unwrap_or(1) as i64 - 1), "");
        assert_eq!(harness.after(1), "a");
        assert_eq!(counts(&harness), [1, 1, 0]);
    }

    respond(&mut harness, 503, None);
    assert_eq!(counts(&harness), [1, 0, 1]);
}

#[test]
fn throttling_repeats_nothing_without_a_rate_or_with_at_most_once() {
    for fields in ["", "queue: {rate: 1}, delivery: atMostOnce"] {
        let mut harness = Harness::new(&[http_job("a", fields)]);
        enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
        harness.after(0);

        respond(&mut harness, 429, Some(1));
        assert_eq!(counts(&harness), [0, 0, 1], "{fields}");
    }
}

#[test]
fn a_final_status_skips_the_retries() {
    let fields = "retries: {limit: 5}, queue: {finalStatuses: [422]}";
    let mut harness = Harness::new(&[http_job("a", fields)]);
    enqueue(&mut harness, "a", empty_tasks(2)).expect("room");
    harness.after(0);

    respond(&mut harness, 422, Some(1));
    respond(&mut harness, 500, None);
    assert_eq!(counts(&harness), [1, 0, 1]);
}

#[test]
fn a_task_fails_at_the_bound_of_lost_attempts() {
    let mut harness = Harness::new(&[job("a", "queue: {maxLostAttempts: 3}")]);
    enqueue(&mut harness, "a", empty_tasks(1)).expect("room");

    for _ in 0..2 {
        harness.after(0);
        for expected in [[0, 1, 0], [0, 1, 0], [0, 0, 1]] {
            lose_worker(&mut harness);
            harness.fail_over();
            assert_eq!(counts(&harness), expected);
        }
        harness.scheduler.retry_tasks("a", harness.now).expect("a job");
    }
}

#[test]
fn a_task_that_keeps_losing_its_worker_is_reported() {
    let mut harness = Harness::new(&[job("a", "")]);
    enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
    harness.after(0);

    for is_reported in [false, false, true] {
        lose_worker(&mut harness);
        assert_eq!(harness.scheduler.health().failing_tasks.contains_key("a"), is_reported);
    }
    assert_eq!(harness.scheduler.health().failing_tasks["a"], "run 1 has lost its worker 3 times");

    enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
    harness.end("a", Succeeded);
    assert!(harness.scheduler.health().failing_tasks.is_empty());
}

#[test]
fn an_outage_is_reported_and_a_retry_ends_the_backoff() {
    let mut harness = Harness::new(&[job("a", "retries: {limit: 5, backoff: 1m}")]);
    enqueue(&mut harness, "a", empty_tasks(10)).expect("room");
    enqueue(&mut harness, "a", json!([{"delay": "1h"}])).expect("room");
    harness.after(0);

    for _ in 0..10 {
        assert!(harness.scheduler.health().failing_tasks.is_empty());
        harness.end("a", Failed);
    }
    let problem = &harness.scheduler.health().failing_tasks["a"];
    assert_eq!(problem, "the last 10 attempts have failed: exit");

    harness.scheduler.run_again(RunId(3), harness.now).expect("a task in its backoff");
    assert_eq!(harness.after(0), "a");
    harness.scheduler.retry_tasks("a", harness.now).expect("a job");
    harness.after(0);
    assert_eq!(counts(&harness), [1, 10, 0], "the delayed task still waits");

    harness.end("a", Succeeded);
    assert!(harness.scheduler.health().failing_tasks.is_empty());
}

#[test]
fn a_pause_also_holds_the_task_that_waits_for_the_freed_slot() {
    let mut harness = Harness::new(&[http_job("a", "maxActiveRuns: 1, queue: {rate: 1}")]);
    enqueue(&mut harness, "a", empty_tasks(2)).expect("room");
    harness.after(0);
    harness.after(5);

    respond(&mut harness, 429, Some(60));
    assert_eq!(harness.after(59), "");
    assert_eq!(harness.after(1), "a");
}

#[test]
fn a_schedule_with_forbid_does_not_wait_for_the_backlog_of_its_own_job() {
    for missed in ["latest", "skip"] {
        let fields =
            format!("schedule: '* * * * *', concurrencyPolicy: Forbid, missedRuns: {missed}");
        let mut harness = Harness::new(&[job("a", &fields)]);
        enqueue(&mut harness, "a", empty_tasks(100)).expect("room");
        harness.after(0);
        let is_task_next = |harness: &mut Harness| {
            assert_eq!(harness.end("a", Succeeded), "a");
            harness.running[0].task.is_some()
        };

        assert_eq!(harness.after(60), "a");
        assert_eq!([(); 2].map(|()| is_task_next(&mut harness)), [false, true], "{missed}");

        assert_eq!(harness.run("a"), "a");
        assert_eq!([(); 2].map(|()| is_task_next(&mut harness)), [false, true], "{missed}");
    }
}

#[test]
fn up_to_sixteen_due_tasks_count_as_waiting_runs() {
    for (tasks, waiting) in [(5, 4), (100, 16)] {
        for is_pool in [true, false] {
            let mut harness = one_slot(is_pool, "");
            enqueue(&mut harness, "bulk", empty_tasks(tasks)).expect("room");
            enqueue(&mut harness, "bulk", json!([{"delay": "1h"}])).expect("room");
            harness.after(0);

            let scheduler = &harness.scheduler;
            assert_eq!(scheduler.job_list(None, 1, harness.now)[0].active, 1 + waiting);
            assert_eq!(scheduler.pool_list()[0].waiting, if is_pool { waiting } else { 0 });
            assert_eq!(scheduler.waiting_for_workers(), if is_pool { 0 } else { waiting });
        }
    }
}

#[test]
fn a_new_scheduler_continues_the_streak_of_failures() {
    let mut harness = Harness::new(&[job("a", "retries: {limit: 5, backoff: 1h, maxBackoff: 1h}")]);
    enqueue(&mut harness, "a", empty_tasks(11)).expect("room");
    harness.after(0);

    for _ in 0..10 {
        assert!(harness.scheduler.health().failing_tasks.is_empty());
        harness.end("a", Failed);
        harness.fail_over();
    }
    assert_eq!(
        harness.scheduler.health().failing_tasks["a"],
        "the last 10 attempts have failed: exit"
    );

    harness.after(1);
    harness.end("a", Succeeded);
    harness.fail_over();
    assert!(harness.scheduler.health().failing_tasks.is_empty());
}

#[test]
fn a_throttled_task_loses_its_priority_until_it_is_repeated() {
    let mut harness = Harness::new(&[http_job("a", "queue: {rate: 1}, maxActiveRuns: 1")]);
    enqueue(&mut harness, "a", json!([{"priority": 5}, {"priority": 5}])).expect("room");
    enqueue(&mut harness, "a", empty_tasks(3)).expect("room");

    for run in [1, 2] {
        harness.after(1);
        assert_eq!(running(&harness), [run]);
        respond(&mut harness, 429, None);
    }
    harness.fail_over();

    harness.after(1);
    assert_eq!(running(&harness), [3]);
    harness.end("a", Succeeded);

    harness.scheduler.run_again(RunId(2), harness.now).expect("a waiting task");
    harness.after(1);
    assert_eq!(running(&harness), [2]);
}

#[test]
#[ignore = "ci: slow"]
fn tasks_that_are_always_throttled_stop_delaying_the_others() {
    const THROTTLED: u64 = 50;

    let mut harness = Harness::new(&[http_job("a", "queue: {rate: 1}")]);
    enqueue(&mut harness, "a", empty_tasks(THROTTLED as usize)).expect("room");

    let mut late_attempts = 0;
    for second in 0..1_500 {
        if second % 5 == 0 {
            enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
        }
        harness.after(1);

        match running(&harness)[..] {
            [run] if run <= THROTTLED => {
                respond(&mut harness, 429, None);
                late_attempts += u64::from(second >= 1_300);
            }
            [_] => _ = harness.end("a", Succeeded),
            _ => {}
        }
    }

    assert!(late_attempts <= THROTTLED, "{late_attempts}");
    assert_eq!(counts(&harness), [THROTTLED as usize, 0, 0]);
    assert!(harness.scheduler.health().failing_tasks.contains_key("a"));
}

#[test]
fn a_handler_that_throttles_all_tasks_gets_them_after_each_pause() {
    let mut harness = Harness::new(&[http_job("a", "queue: {rate: 1}")]);
    enqueue(&mut harness, "a", empty_tasks(2)).expect("room");
    harness.after(0);
    harness.end("a", Succeeded);
    harness.after(1);

    for _ in 0..20 {
        respond(&mut harness, 429, Some(5));
        assert_eq!(harness.after(4), "");
        assert_eq!(harness.after(1), "a");
    }
}

#[test]
fn a_job_sets_the_limit_of_its_bodies() {
    let mut harness = Harness::new(&[job("a", "queue: {maxBodySize: 2mb}"), job("b", "")]);

    for (job, bytes, status) in
        [("a", 2 << 20, None), ("a", (2 << 20) + 1, Some(413)), ("b", 300_000, Some(413))]
    {
        let task = json!([{"body": "x".repeat(bytes)}]);
        assert_eq!(enqueue(&mut harness, job, task).err(), status, "{job} {bytes}");
    }
}

#[test]
fn each_queue_has_its_metrics_also_once_it_is_empty() {
    let mut harness = Harness::new(&[job("a", "maxActiveRuns: 1"), job("b", "")]);
    enqueue(&mut harness, "a", empty_tasks(4)).expect("room");
    enqueue(&mut harness, "b", empty_tasks(1)).expect("room");
    harness.after(0);
    harness.end("a", Failed);
    harness.end("b", Succeeded);
    harness.after(7);

    let [a, b] = &harness.scheduler.queue_metrics()[..] else { panic!("two queues") };
    assert_eq!([a.counts.waiting, a.counts.running, a.counts.failed], [2, 1, 1]);
    assert_eq!([a.oldest_age, b.oldest_age], [Duration::from_secs(7), Duration::ZERO]);
    assert_eq!([a.attempts.failed, b.attempts.succeeded], [1, 1]);
    assert_eq!(b.counts, Default::default());
}

#[test]
fn a_retry_ends_a_pause_that_the_tasks_name() {
    let mut harness = Harness::new(&[http_job("a", "queue: {rate: 1}")]);
    enqueue(&mut harness, "a", empty_tasks(2)).expect("room");
    harness.after(0);
    respond(&mut harness, 429, Some(3_600));

    assert_eq!(harness.after(60), "");
    let detail = harness.scheduler.run_list(Some("a")).remove(0).detail;
    assert!(detail.contains("throttled the queue until 2027-01-01T01:00:00Z"), "{detail}");

    harness.scheduler.retry_tasks("a", harness.now).expect("a job");
    assert_eq!(harness.after(0), "a");
}

#[test]
fn headers_are_stored_with_their_task_and_checked() {
    let mut harness = Harness::new(&[http_job("a", "")]);
    let task =
        json!({"headers": {"X-Event": "pusé", "X-Empty": ""}, "priority": 3, "body": "\u{3}"});
    enqueue(&mut harness, "a", json!([task])).expect("room");
    harness.fail_over();
    harness.after(0);

    let input = harness.running[0].task.as_ref().expect("a task");
    assert_eq!(json!(input.headers), task["headers"]);
    assert_eq!(input.body.as_deref(), Some("\u{3}"));

    let long = "x".repeat(8 << 10);
    for (name, value) in
        [("Host", "a"), ("cookie", "a"), ("a b", "c"), ("A", "b\r\nC: d"), ("A", &long)]
    {
        let task = json!([{"headers": {name: value}}]);
        assert_eq!(enqueue(&mut harness, "a", task), Err(400), "{name}");
    }
}

#[test]
fn a_lost_task_gives_the_turn_of_a_job_with_forbid_to_its_schedule() {
    let mut harness = Harness::new(&[job("a", "schedule: '@hourly', concurrencyPolicy: Forbid")]);
    enqueue(&mut harness, "a", empty_tasks(2)).expect("room");
    harness.after(0);
    harness.after(3_600);

    lose_worker(&mut harness);
    assert_eq!(running(&harness), [3]);
    harness.end("a", Succeeded);
    assert_eq!(running(&harness), [1]);
}

#[test]
fn a_queue_is_not_paused_while_its_other_tasks_succeed() {
    const THROTTLED: u64 = 5;

    let mut harness = Harness::new(&[http_job("a", "queue: {rate: 50}, maxActiveRuns: 1")]);
    enqueue(&mut harness, "a", empty_tasks(THROTTLED as usize)).expect("room");

    // Lets a second pass in which the handler throttles the tasks up to this number.
    let serve = |harness: &mut Harness, last_throttled: u64| {
        let mut attempts = 0;
        for _ in 0..20 {
            harness.now += jiff::SignedDuration::from_millis(50);
            harness.after(0);

            let Some(&run) = running(harness).first() else { continue };
            attempts += 1;
            if run <= last_throttled {
                respond(harness, 429, Some(1));
            } else {
                harness.end("a", Succeeded);
            }
        }
        attempts
    };

    for second in 0..20 {
        enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
        serve(&mut harness, THROTTLED);

        // Until the first success, the handler seems to throttle all tasks.
        if second > THROTTLED + 2 {
            assert_eq!(counts(&harness).iter().sum::<usize>(), THROTTLED as usize, "at {second} s");
        }
    }

    enqueue(&mut harness, "a", empty_tasks(50)).expect("room");
    serve(&mut harness, u64::MAX);
    let attempts: usize = (0..10).map(|_| serve(&mut harness, u64::MAX)).sum();
    assert!((5..=10).contains(&attempts), "{attempts}");
}

#[test]
fn a_hung_queue_that_holds_all_slots_is_reported() {
    let mut harness = Harness::new(&["crm", "erp"].map(|name| http_job(name, "")));
    harness.offer.requests = 8;
    harness.fail_over();
    let stuck = |harness: &Harness| Vec::from_iter(harness.scheduler.health().stuck.into_keys());

    for name in ["crm", "erp"] {
        harness.scheduler.enqueue_tasks(name, &vec![Default::default(); 8], harness.now).unwrap();
        harness.after(1);
    }
    assert!(stuck(&harness).is_empty());

    harness.after(10);
    assert_eq!(stuck(&harness), ["crm"]);

    (0..8).for_each(|_| _ = harness.end("crm", Succeeded));
    assert!(stuck(&harness).is_empty());
}

#[test]
#[ignore = "ci: slow"]
fn five_hung_queues_leave_slots_to_a_schedule() {
    let queues = [("a", 300), ("b", 60), ("c", 20), ("d", 10), ("e", 10)];
    let mut documents: Vec<_> = queues.iter().map(|(name, _)| http_job(name, "")).collect();
    documents.push(http_job("tick", "schedule: '* * * * *'"));

    let mut harness = Harness::new(&documents);
    harness.offer.requests = 256;
    harness.fail_over();
    for (name, tasks) in queues {
        enqueue(&mut harness, name, empty_tasks(tasks)).expect("room");
        harness.after(1);
    }
    assert_eq!(harness.running.len(), 256 + 64);

    assert!(harness.after(60).ends_with(" tick"));
    assert_eq!(harness.running.len(), 256 + 64 + 1);
}

#[test]
fn with_throttling_task_only_that_task_waits_twice_as_long_each_time() {
    for queue in ["queue: {throttling: Task}", "queue: {throttling: Task, rate: 50}"] {
        let mut harness = Harness::new(&[http_job("a", queue)]);
        enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
        harness.after(0);

        for wait in [5, 10, 20] {
            respond(&mut harness, 429, Some(5));
            enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
            assert_eq!(harness.after(1), "a", "{queue}");
            harness.end("a", Succeeded);

            assert_eq!(harness.after(wait - 2), "", "{queue}");
            harness.after(1);
            assert_eq!(running(&harness), [1], "{queue}");
        }
    }
}

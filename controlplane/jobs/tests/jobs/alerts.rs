//! Tests which notifications the scheduler creates.

use documents::schedule::WebhookUrl;
use jobs::Ending::{self, Failed, Succeeded};

use super::harness::{Harness, WORKER, document, job};

fn defaults() -> String {
    document("JobDefaults", "default", "notify: [{url: 'http://all/'}]")
}

/// Simulates a scheduler failover, then delivers and returns the pending notifications.
fn deliver(harness: &mut Harness) -> Vec<String> {
    harness.fail_over();
    let pending = harness.scheduler.state().notifications().pending().clone();
    pending.keys().for_each(|id| harness.scheduler.finish_notification(*id));
    let lines = pending.values().map(|it| {
        let WebhookUrl::Plain(url) = &it.url else { panic!("a plain URL") };
        let incident = &it.incident;
        format!(
            "{url} {:?} {}: {}|{}",
            incident.event, incident.job, incident.cause, incident.output
        )
    });
    lines.collect()
}

#[test]
fn failures_and_recoveries_go_to_the_nearest_webhooks() {
    let mut harness = Harness::new(&[
        defaults(),
        job("plain", "retries: {limit: 1, backoff: 0s}"),
        job("quiet", "notify: []"),
        job("first", "notify: [{events: [Failed], url: 'http://own/'}]"),
        job("step", "dependsOn: [first]"),
        job("items", "withItems: [x, y]"),
    ]);
    for job in ["plain", "quiet", "first", "items"] {
        harness.run(job);
    }
    for (job, ending) in [("plain", Failed), ("quiet", Failed), ("first", Succeeded)] {
        harness.end(job, ending);
    }
    assert!(deliver(&mut harness).is_empty(), "a retry is left");
    for (job, ending) in
        [("plain", Failed), ("step", Failed), ("items", Failed), ("items", Succeeded)]
    {
        harness.end(job, ending);
    }
    let expected = [
        "http://all/ Failed plain: exit|output of plain",
        "http://own/ Failed step: exit|output of step",
        "http://all/ Failed items: exit|output of items",
    ];
    assert_eq!(deliver(&mut harness), expected);
    for _ in 0..2 {
        harness.run("plain");
        harness.end("plain", Succeeded);
    }
    assert_eq!(deliver(&mut harness), ["http://all/ Recovered plain: exit|output of plain"]);
}

#[test]
fn a_slow_graph_is_overdue_once_and_recovers_with_its_last_step() {
    let mut harness = Harness::new(&[
        defaults(),
        job("first", "overdueAfter: 10m"),
        job("step", "dependsOn: [first]"),
    ]);
    harness.run("first");
    harness.after(599);
    assert!(deliver(&mut harness).is_empty());
    harness.after(1);
    let expected = "http://all/ Overdue first: the run has not ended in time (overdueAfter)|";
    assert_eq!(deliver(&mut harness), [expected]);
    harness.end("first", Succeeded);
    harness.after(600);
    assert!(deliver(&mut harness).is_empty());
    harness.end("step", Succeeded);
    assert_eq!(deliver(&mut harness), ["http://all/ Recovered first: all steps have ended|"]);
}

/// Runs the job `a` and its dependent steps for `seconds`, and returns the resulting notification
/// events. No scheduler failover is simulated.
fn events_of_run(harness: &mut Harness, seconds: i64, ending: Ending) -> String {
    harness.run("a");
    harness.after(seconds);
    let mut running = harness.end("a", ending);
    while !running.is_empty() {
        running = harness.end(&running, Succeeded);
    }
    let pending = harness.scheduler.state().notifications().pending().clone();
    pending.keys().for_each(|id| harness.scheduler.finish_notification(*id));
    pending.values().map(|it| format!("{:?}", it.incident.event)).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_job_that_is_always_slow_stays_overdue() {
    for steps in [String::new(), job("step", "dependsOn: [a]")] {
        let documents = [defaults(), job("a", "overdueAfter: 10m"), steps];
        let mut harness = Harness::new(&documents);
        let history = [
            (600, Succeeded, "Overdue Recovered"),
            (599, Succeeded, ""),
            (600, Succeeded, "Overdue Recovered"),
            (600, Succeeded, "Overdue"),
            (600, Succeeded, ""),
            (600, Failed, "Failed"),
            (600, Succeeded, "Recovered"),
            (600, Succeeded, ""),
            (599, Succeeded, "Recovered"),
            (600, Succeeded, "Overdue Recovered"),
        ];
        for (index, (seconds, ending, expected)) in history.into_iter().enumerate() {
            assert_eq!(events_of_run(&mut harness, seconds, ending), expected, "run {index}");
            // An unrelated change of the documents must not restart the alternation.
            let pool = document("JobPool", "db", &format!("slots: {}", index + 1));
            harness.apply(&[documents.concat(), pool]);
        }
    }
}

#[test]
fn a_job_that_always_starts_late_stays_overdue() {
    let mut harness = Harness::new(&[
        defaults(),
        document("JobPool", "db", "slots: 1"),
        job("a", "pool: db"),
        job("other", "pool: db"),
    ]);
    for (delay, total) in [(60, 2), (60, 3), (60, 3), (59, 4)] {
        harness.run("other");
        harness.run("a");
        harness.after(delay);
        harness.end("other", Succeeded);
        harness.after(600);
        harness.end("a", Succeeded);
        assert_eq!(harness.scheduler.state().notifications().pending().len(), total);
    }
}

#[test]
fn a_job_that_always_leaves_out_runs_stays_overdue() {
    let fields = "schedule: '* * * * *', concurrencyPolicy: Forbid, startingDeadlineSeconds: 10";
    let mut harness = Harness::new(&[defaults(), job("a", fields)]);
    assert_eq!(harness.after(60), "a");
    for seconds in [90, 90, 90, 90, 90, 30, 30] {
        harness.after(seconds);
        harness.end("a", Succeeded);
        assert_eq!(harness.after(30), "a");
    }
    let pending = harness.scheduler.state().notifications().pending().values();
    let events: Vec<_> = pending.map(|it| format!("{:?}", it.incident.event)).collect();
    assert_eq!(events, ["Overdue", "Recovered", "Overdue", "Recovered"]);
}

#[test]
fn a_run_that_cannot_start_is_overdue_after_a_minute() {
    for (fields, commands, cause) in [
        ("nodeSelector: {disk: none}", 1, "the run waits"),
        ("concurrencyPolicy: Forbid", 1, "run 1 is active"),
        ("priority: 0", 0, "no node runs commands"),
    ] {
        let mut harness =
            Harness::new(&[defaults(), job("a", &format!("schedule: '@hourly', {fields}"))]);
        harness.offer.commands = commands;
        harness.fail_over();
        if fields.contains("Forbid") {
            harness.run("a");
        }
        harness.after(3_600);
        harness.after(59);
        assert!(harness.scheduler.state().notifications().pending().is_empty(), "{fields}");
        harness.after(1);
        let sent = deliver(&mut harness);
        assert!(
            sent.len() == 1 && sent[0].contains("Overdue a") && sent[0].contains(cause),
            "{sent:?}"
        );
    }
}

/// Starts one run of each of the jobs, and lets them fail in that order.
fn fail_runs<'a>(harness: &mut Harness, jobs: impl Iterator<Item = &'a str>) {
    harness.offer.commands = 2_000;
    harness.fail_over();
    for job in jobs {
        harness.scheduler.run(job, harness.now).expect("a run");
    }
    harness.after(0);
    for launch in std::mem::take(&mut harness.running) {
        harness.scheduler.report(launch.token, Failed, String::new(), harness.now);
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_dead_webhook_leaves_room_for_others() {
    let noisy = job("noisy", "concurrencyPolicy: Allow, notify: [{url: 'http://dead/'}]");
    let mut harness = Harness::new(&[defaults(), noisy, job("other", "priority: 0")]);
    fail_runs(&mut harness, ["noisy"; 1_001].into_iter().chain(["other"]));
    let sent = deliver(&mut harness);
    assert_eq!((sent.len(), &*sent[1_000]), (1_001, "http://all/ Failed other: Failed|"));
}

#[test]
fn a_recovery_without_a_detail_has_a_cause() {
    let mut harness = Harness::new(&[defaults(), job("a", "priority: 0")]);
    for ending in [Failed, Succeeded] {
        harness.run("a");
        let token = harness.running.remove(0).token;
        harness.scheduler.report(token, ending, String::new(), harness.now);
    }
    assert_eq!(deliver(&mut harness)[1], "http://all/ Recovered a: Succeeded|");
}

#[test]
fn equal_secret_names_in_two_namespaces_have_separate_backlogs() {
    let notify =
        "concurrencyPolicy: Allow, notify: [{urlFrom: {secretKeyRef: {name: chat, key: url}}}]";
    let mut harness = Harness::new(&[job("noisy", notify), job("other, namespace: shop", notify)]);
    // The other job has more notifications than a full backlog reserves for it.
    fail_runs(&mut harness, ["noisy"; 1_001].into_iter().chain(["shop/other"; 10]));
    let pending = harness.scheduler.state().notifications().pending();
    let last = pending.values().next_back().expect("notifications");
    assert_eq!((pending.len(), &*last.incident.job), (1_010, "shop/other"));
}

#[test]
fn a_run_whose_worker_returns_is_reported_as_failed_once() {
    let solo = job("solo", "delivery: atMostOnce, concurrencyPolicy: Forbid");
    for (ending, events) in
        [(Ending::Unknown, &["Failed"][..]), (Succeeded, &["Failed", "Recovered"])]
    {
        let mut harness = Harness::new(&[defaults(), solo.clone()]);
        harness.run("solo");
        harness.scheduler.give_up(WORKER, harness.now);
        harness.fail_over(); // the worker returns with its attempt
        harness.end("solo", ending);
        let sent = deliver(&mut harness);
        assert_eq!(sent.iter().filter_map(|it| it.split(' ').nth(1)).collect::<Vec<_>>(), events);
    }
}

#[test]
fn successes_and_their_absence_go_only_where_they_are_listed() {
    let notify = "[{url: 'http://all/'}, {url: 'http://new/', events: [Succeeded, NoSuccess]}]";
    let first = job("a", &format!("noSuccessWithin: 2h, notify: {notify}"));
    let mut harness = Harness::new(&[first, job("step", "dependsOn: [a]")]);
    harness.after(3_600);
    harness.run("a");
    harness.end("a", Succeeded);
    assert!(deliver(&mut harness).is_empty(), "a step is left");
    harness.end("step", Succeeded);
    assert_eq!(deliver(&mut harness), ["http://new/ Succeeded a: all steps have ended|"]);
    harness.after(7_199);
    assert!(deliver(&mut harness).is_empty());
    harness.after(1);
    let expected = "http://new/ NoSuccess a: no run has succeeded since 2027-01-01T01:00:00Z (noSuccessWithin)|";
    assert_eq!(deliver(&mut harness), [expected]);
    harness.after(100_000);
    assert!(deliver(&mut harness).is_empty(), "it is reported once");
}

//! Tests the notifications about a queue as a whole.

use jobs::Ending::{Failed, Succeeded};

use super::harness::{Harness, job};
use super::tasks::{empty_tasks, enqueue};

fn queue(fields: &str) -> Harness {
    Harness::new(&[job("a", &format!("notify: [{{url: 'http://chat/'}}], {fields}"))])
}

/// Delivers and returns the pending notifications.
fn deliver(harness: &mut Harness) -> Vec<String> {
    let pending = harness.scheduler.state().notifications().pending().clone();
    pending.keys().for_each(|id| harness.scheduler.finish_notification(*id));

    pending.values().map(|it| format!("{:?}: {}", it.incident.event, it.incident.cause)).collect()
}

#[test]
fn notify_once_folds_a_burst_of_failures() {
    let mut harness = queue("notifyOnce: true, maxActiveRuns: 1, overdueAfter: 1h");
    enqueue(&mut harness, "a", empty_tasks(50)).expect("room");

    let mut posted = Vec::new();
    for second in 0..100 {
        harness.after(1);
        if second < 50 {
            harness.end("a", Failed);
        }
        posted.extend(deliver(&mut harness));
    }

    let folded = |count| format!("Failed: {count} tasks have failed; the latest: exit");
    assert_eq!(posted, ["Failed: exit".into(), folded(10), folded(30), folded(50)]);

    harness.after(3_600);
    enqueue(&mut harness, "a", empty_tasks(1)).expect("room");
    harness.after(0);
    harness.end("a", Failed);
    assert_eq!(deliver(&mut harness), ["Failed: exit"]);
}

#[test]
#[ignore = "ci: slow"]
fn a_backlog_recovers_only_once_it_has_caught_up() {
    for limit in ["maxActiveRuns: 1", "queue: {rate: 1}"] {
        let mut harness = queue(limit);
        let mut step = |tasks| {
            enqueue(&mut harness, "a", empty_tasks(tasks)).expect("room");
            if !harness.after(1).is_empty() {
                harness.end("a", Succeeded);
            }
            deliver(&mut harness)
        };

        let growing: Vec<String> = (0..100).flat_map(|_| step(3)).collect();
        assert!(matches!(&growing[..], [it] if it.starts_with("Overdue")), "{limit}: {growing:?}");

        let draining: Vec<String> = (0..199).flat_map(|_| step(0)).collect();
        assert!(draining.is_empty(), "{limit}: {draining:?}");

        let caught_up: Vec<String> = (0..5).flat_map(|_| step(0)).collect();
        assert_eq!(caught_up, ["Recovered: exit"], "{limit}");
    }
}

fn fail_tasks(harness: &mut Harness, count: usize) {
    enqueue(harness, "a", empty_tasks(count)).expect("room");
    harness.after(0);
    (0..count).for_each(|_| _ = harness.end("a", Failed));
}

#[test]
fn a_new_scheduler_reports_the_rest_of_a_burst_once() {
    let mut harness = queue("notifyOnce: true");
    fail_tasks(&mut harness, 30);
    assert_eq!(deliver(&mut harness), ["Failed: exit"]);

    for expected in [&["Failed: 30 tasks have failed; the latest: exit"][..], &[]] {
        harness.fail_over();
        harness.after(1);
        assert_eq!(deliver(&mut harness), expected);
    }
}

#[test]
fn a_slow_receiver_gets_the_true_count_last() {
    for is_restarted in [false, true] {
        let mut harness = queue("");
        fail_tasks(&mut harness, 30);
        if is_restarted {
            harness.fail_over();
        }

        harness.after(5);
        assert_eq!(deliver(&mut harness).len(), 10);
        harness.after(1);
        assert_eq!(deliver(&mut harness), ["Failed: 30 tasks have failed; the latest: exit"]);
        harness.after(3_600);
        assert!(deliver(&mut harness).is_empty());
    }
}

#[test]
fn a_dead_webhook_does_not_end_the_folding_for_another() {
    let webhooks = "notify: [{url: 'http://chat/'}, {url: 'http://dead/'}], notifyOnce: true";
    let mut harness = Harness::new(&[job("a", webhooks)]);
    let mut fail_after = |seconds| {
        harness.after(seconds);
        fail_tasks(&mut harness, 1);

        let mut pending = harness.scheduler.state().notifications().pending().clone();
        pending.retain(|_, it| serde_json::to_string(&it.url).expect("JSON").contains("chat"));
        pending.keys().for_each(|id| harness.scheduler.finish_notification(*id));
        pending.len()
    };

    // Fills the backlog of the dead one.
    assert!((0..12).map(|_| fail_after(3_700)).sum::<usize>() > 10);
    let posted: usize = (0..100).map(|_| fail_after(1)).sum();
    assert!(posted <= 4, "{posted}");
}

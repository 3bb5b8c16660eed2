//! Histories with known verdicts, so that the checker is tested without a build with faults.

use shards::time::Nanos;

use super::history::{History, Operation, Outcome, Verdict};
use super::model::{Command, Digest, Reply, State, Text};

fn state(values: &[&str]) -> State {
    let value = |text: &&str| (!text.is_empty()).then(|| Digest::of(text.as_bytes()));
    std::array::from_fn(|key| values.get(key).and_then(value))
}

/// An operation that runs from step `sent` to `replied`, and gets the reply that it has in `seen`.
fn operation(
    client: usize,
    command: Command,
    (sent, replied): (u64, u64),
    seen: &[&str],
) -> Operation {
    let reply: Reply = command.apply(&mut state(seen));
    let outcome = Some(Outcome { reply, step: replied, time: Nanos(replied) });
    Operation { client, command, sent, outcome }
}

fn set(key: usize, text: &str) -> Command {
    Command::Set(key, Text::new(text.as_bytes()))
}

fn mset(text: &str) -> Command {
    Command::Mset(vec![(0, Text::new(text.as_bytes())), (1, Text::new(text.as_bytes()))])
}

fn check(operations: &[Operation], durable_until: u64, recovered: &[&str]) -> Verdict {
    let (operations, durable_until) = (operations.to_vec(), Nanos(durable_until));
    History { operations, durable_until, ..History::default() }.check(&state(recovered))
}

#[test]
fn a_read_sees_a_write_whole_and_not_too_late() {
    for (steps, seen, expected) in [
        ((2, 3), ["", ""], Verdict::Valid),
        ((2, 3), ["a", "a"], Verdict::Valid),
        ((2, 3), ["a", ""], Verdict::NotSerializable),
        ((5, 6), ["", ""], Verdict::NotSerializable),
    ] {
        let read = operation(1, Command::Mget(vec![0, 1]), steps, &seen);
        let history = [operation(0, mset("a"), (1, 4), &[]), read];
        assert_eq!(check(&history, 9, &["a", "a"]), expected, "{steps:?} {seen:?}");
    }
}

#[test]
fn two_readers_agree_on_the_order_of_independent_writes() {
    let read = |client, seen| operation(client, Command::Mget(vec![0, 1]), (2, 3), seen);
    let writes = [operation(0, set(0, "a"), (1, 4), &[]), operation(1, set(1, "b"), (1, 4), &[])];
    let history = [&writes[..], &[read(2, &["a", ""]), read(3, &["", "b"])]].concat();
    assert_eq!(check(&history, 9, &["a", "b"]), Verdict::NotSerializable);
}

#[test]
fn a_crash_keeps_a_prefix_with_all_durable_writes() {
    let history = [operation(0, set(0, "a"), (1, 2), &[]), operation(1, set(1, "b"), (3, 4), &[])];
    for (durable_until, recovered, expected) in [
        (0, ["", ""], Verdict::Valid),
        (2, ["a", ""], Verdict::Valid),
        (2, ["", ""], Verdict::WrongRecovery),
        (4, ["a", ""], Verdict::WrongRecovery),
        (0, ["", "b"], Verdict::WrongRecovery),
    ] {
        assert_eq!(check(&history, durable_until, &recovered), expected, "{recovered:?}");
    }
}

#[test]
fn a_write_without_a_reply_survives_whole_or_not_at_all() {
    let write = Operation { outcome: None, ..operation(0, mset("a"), (1, 1), &[]) };
    let read = operation(1, Command::Get(0), (2, 3), &["a"]);
    let history = [write, read];
    assert_eq!(check(&history[..1], 9, &["", ""]), Verdict::Valid);
    assert_eq!(check(&history[..1], 9, &["a", "a"]), Verdict::Valid);
    assert_eq!(check(&history[..1], 9, &["", "a"]), Verdict::WrongRecovery);
    assert_eq!(check(&history, 9, &["", ""]), Verdict::WrongRecovery, "a client has seen it");
}

#[test]
fn only_a_durable_read_orders_concurrent_writes_for_a_crash() {
    let writes = [operation(0, set(0, "a"), (1, 4), &[]), operation(1, set(1, "b"), (1, 4), &[])];
    let history =
        [&writes[..], &[operation(2, Command::Mget(vec![0, 1]), (2, 3), &["a"])]].concat();
    assert_eq!(check(&history, 0, &["", "b"]), Verdict::Valid);
    assert_eq!(check(&history, 3, &["", "b"]), Verdict::WrongRecovery);
    let ordered = History { operations: history, orders_reads: true, ..History::default() };
    assert_eq!(ordered.check(&state(&["", "b"])), Verdict::WrongRecovery);
}

#[test]
fn a_write_does_not_survive_without_one_that_an_earlier_read_has_seen() {
    let history = [
        operation(0, set(0, "a"), (1, 9), &[]),
        operation(1, Command::Mget(vec![0, 1]), (2, 3), &["a"]),
        operation(2, set(1, "b"), (4, 5), &[]),
    ];
    assert_eq!(check(&history, 0, &["a", ""]), Verdict::Valid);
    assert_eq!(check(&history, 0, &["", "b"]), Verdict::WrongRecovery);
}

#[test]
fn a_pipeline_survives_with_a_gap_only_if_a_write_was_rejected() {
    let unanswered = |command| Operation { outcome: None, ..operation(0, command, (1, 1), &[]) };
    let operations = vec![unanswered(set(0, "a")), unanswered(set(1, "b"))];
    assert_eq!(check(&operations, 9, &["", "b"]), Verdict::WrongRecovery);
    let history = History { operations, has_unseen_rejections: true, ..History::default() };
    assert_eq!(history.check(&state(&["", "b"])), Verdict::Valid);
}

#[test]
fn a_record_that_is_replayed_twice_is_seen() {
    let history = [operation(0, Command::Append(0, Text::new(b"a;")), (1, 2), &[])];
    assert_eq!(check(&history, 9, &["a;"]), Verdict::Valid);
    assert_eq!(check(&history, 9, &["a;a;"]), Verdict::WrongRecovery);
}

#[test]
fn a_pipeline_keeps_its_order() {
    let writes = [operation(0, set(0, "a"), (1, 9), &[]), operation(0, set(1, "b"), (1, 9), &[])];
    assert_eq!(check(&writes, 0, &["", "b"]), Verdict::WrongRecovery);
    let get = |key, seen| operation(1, Command::Get(key), (2, 8), seen);
    let history = [&writes[..], &[get(1, &["a", "b"]), get(0, &[])]].concat();
    assert_eq!(check(&history, 9, &["a", "b"]), Verdict::NotSerializable);
    let history = [&writes[..], &[get(0, &[]), get(1, &["a", "b"])]].concat();
    assert_eq!(check(&history, 9, &["a", "b"]), Verdict::Valid);
}

#[test]
fn only_a_key_with_a_ttl_may_vanish_and_it_never_returns() {
    let get = |steps, seen| operation(1, Command::Get(0), steps, seen);
    let history = [operation(0, set(0, "~a"), (1, 2), &[]), get((3, 4), &[]), get((5, 6), &["~a"])];
    assert_eq!(check(&history[..2], 9, &[]), Verdict::Valid);
    assert_eq!(check(&history[..2], 9, &["~a"]), Verdict::WrongRecovery);
    assert_eq!(check(&history, 9, &[]), Verdict::NotSerializable);
    let replaced = [history[0].clone(), operation(0, mset("b"), (3, 4), &[])];
    assert_eq!(check(&replaced, 9, &["", "b"]), Verdict::WrongRecovery, "a late deletion");
}

//! Tests of order, retries and memory in a round.

use shards::ids::SlotId;

use super::*;

const MOVED: &[u8] = b"-MOVED 1 host:1\r\n";
const OK: &[u8] = b"+OK\r\n";

/// A round with one command per entry: its slot, and whether it is a read.
fn round_of(commands: &[(u16, bool)]) -> Round {
    let mut round = Round::default();
    for (slot, is_repeatable) in commands.iter().copied() {
        let dispatch = Dispatch::to(Target::Slot(SlotId::new(slot).unwrap()));
        round.add_request(Dispatch { is_repeatable, ..dispatch }, |out| out.ok());
        round.end_command(Merge::First);
    }
    round
}

/// Runs one wave. Returns the indexes of the sent requests, and the replies for the client.
fn wave<'a>(
    round: &mut Round,
    now: Nanos,
    outcome: impl Fn(usize) -> Result<&'a [u8], Failure>,
) -> (Vec<usize>, Vec<Vec<u8>>) {
    let (mut sent, mut finished) = (Vec::new(), Vec::new());
    round.send_wave(0, |index, _, _| {
        sent.push(index);
        true
    });
    sent.iter().for_each(|index| round.complete(*index, outcome(*index)));
    round.end_wave(true, now).unwrap();
    round.finish_commands(|_, replies| finished.extend(replies.map(Vec::from)));
    (sent, finished)
}

#[test]
fn redirected_requests_are_retried_in_order_and_hold_back_later_replies() {
    let mut round = round_of(&[(1, false), (2, false), (1, false)]);
    let (_, finished) = wave(&mut round, Nanos(0), |index| Ok([MOVED, b":2\r\n", MOVED][index]));
    assert!(finished.is_empty());
    let (sent, finished) = wave(&mut round, Nanos(1), |_| Ok(OK));
    assert_eq!((sent, finished.concat()), (vec![0, 2], b"+OK\r\n:2\r\n+OK\r\n".to_vec()));
    assert!(round.is_empty());
}

#[test]
fn a_write_is_neither_repeated_nor_reordered() {
    let mut round = round_of(&[(1, true), (1, false), (1, true), (2, false)]);
    let lost = |index| Err(if index < 3 { Failure::Lost } else { Failure::NotSent });
    assert_eq!(wave(&mut round, Nanos(0), lost).1, [OVERTAKEN, OUTCOME_UNKNOWN]);
    assert_eq!(wave(&mut round, Nanos(1), |_| Ok(OK)).0, [2, 3]);

    // A cancelled move lets the second write through.
    let mut round = round_of(&[(1, false), (1, false)]);
    assert_eq!(wave(&mut round, Nanos(0), |index| Ok([MOVED, OK][index])).1, [OVERTAKEN, OK]);

    // A script returns an error that looks like a redirect.
    let mut round = round_of(&[(1, false)]);
    round.requests[0].dispatch.is_script = true;
    assert_eq!(wave(&mut round, Nanos(0), |_| Ok(MOVED)).0, [0]);
    assert!(wave(&mut round, millis(3_000), |_| Ok(MOVED)).0.is_empty());
    assert_eq!(wave(&mut round, RETRY_TIMEOUT, |_| Ok(OK)).1, [MOVED]);
}

#[test]
fn retries_end_at_the_timeout() {
    let mut round = round_of(&[(1, false)]);
    for second in 0..5 {
        assert!(wave(&mut round, millis(second * 1_000), |_| Ok(MOVED)).1.is_empty());
    }
    assert_eq!(wave(&mut round, RETRY_TIMEOUT, |_| Ok(MOVED)).1, [NO_PRIMARY]);
}

#[test]
fn large_replies_are_fetched_a_few_at_a_time() {
    let (mut round, value) = (round_of(&[(1, true); 40]), vec![b'+'; 1 << 20]);
    let mut total = 0;
    while !round.is_empty() {
        let (sent, finished) = wave(&mut round, Nanos(0), |_| Ok(&value));
        assert!(finished.len() <= 5 && (total == 0 || sent.len() <= 2), "{sent:?}");
        total += finished.len();
    }
    assert_eq!(total, 40);
}

//! Tests of request ordering, retries and memory limits in a proxy client's batch of commands.

use shards::ids::SlotId;
use shards::room::{Room, with_source};

use super::*;

const MOVED: &[u8] = b"-MOVED 1 host:1\r\n";
const OK: &[u8] = b"+OK\r\n";

/// Builds a batch with one command per entry of `commands`, which gives its hash slot and whether
/// it is a read.
fn round_of(commands: &[(u16, bool)]) -> Round {
    let mut round = Round::default();
    for (slot, is_repeatable) in commands.iter().copied() {
        let dispatch = Dispatch::to(Target::Slot(SlotId::new(slot).unwrap()));
        round.add_request(Dispatch { is_repeatable, ..dispatch }, |out| out.ok());
        round.end_command(Merge::First);
    }
    round
}

/// Dispatches the next group of requests in `round`, and completes each with the result of
/// `outcome`. Returns the indexes of the sent requests, and the replies for the client.
fn wave<'a>(
    round: &mut Round,
    now: Nanos,
    outcome: impl Fn(usize) -> Result<&'a [u8], RequestFailure>,
) -> (Vec<usize>, Vec<Vec<u8>>) {
    let (mut sent, mut finished) = (Vec::new(), Vec::new());
    round.send_wave(|index, _, _| {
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
    let lost = |index| {
        Err(if index < 3 { RequestFailure::Lost(Node::Local) } else { RequestFailure::NotSent })
    };
    assert_eq!(wave(&mut round, Nanos(0), lost).1, [OVERTAKEN, OUTCOME_UNKNOWN]);
    assert_eq!(wave(&mut round, Nanos(1), |_| Ok(OK)).0, [2, 3]);

    // A cancelled move lets the second write through.
    let mut round = round_of(&[(1, false), (1, false)]);
    assert_eq!(wave(&mut round, Nanos(0), |index| Ok([MOVED, OK][index])).1, [OVERTAKEN, OK]);
}

#[test]
fn a_script_is_sent_again_only_after_a_redirect_that_it_cannot_forge() {
    for forged in [MOVED, NO_PRIMARY] {
        let mut round = round_of(&[(1, false)]);
        round.requests[0].dispatch.is_script = true;
        assert!(wave(&mut round, Nanos(0), |_| Ok(b"!14\r\nMOVED 1 host:1\r\n")).1.is_empty());
        assert_eq!(wave(&mut round, Nanos(1), |_| Ok(forged)), (vec![0], vec![forged.to_vec()]));
    }
}

#[test]
fn commands_behind_a_lost_write_wait_for_a_failover_and_fail_without_one() {
    for is_replaced in [true, false] {
        let mut round = round_of(&[(1, true), (2, false), (2, false)]);
        round.send_wave(|_, _, _| true);
        round.complete(0, Err(RequestFailure::Lost(Node::Remote(1))));
        round.complete(1, Err(RequestFailure::Lost(Node::Remote(2))));
        round.complete(2, Err(RequestFailure::NotSent));
        assert_eq!(round.check_lost_writes(|_| false, Nanos(0)), WriteFence::Closed);
        let fence =
            round.check_lost_writes(|node| is_replaced && node == Node::Remote(2), RETRY_TIMEOUT);
        round.end_wave(true, RETRY_TIMEOUT).unwrap();
        let (sent, replies) = wave(&mut round, RETRY_TIMEOUT, |_| Ok(OK));
        if is_replaced {
            assert_eq!((fence, sent), (WriteFence::Open, vec![0, 2]));
            assert_eq!(replies, [OK, OUTCOME_UNKNOWN, OK]);
        } else {
            assert_eq!((fence, sent), (WriteFence::TimedOut, vec![]));
            assert_eq!(replies, [NO_PRIMARY, OUTCOME_UNKNOWN, NO_PRIMARY]);
        }
    }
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

#[test]
fn a_blocking_command_follows_any_number_of_failovers() {
    let ends_within_100_retries = |interval: u64| {
        let mut round = round_of(&[(1, false)]);
        round.requests[0].dispatch.lane = LinkKind::Private;
        (0..100).any(|n| !wave(&mut round, millis(n * interval), |_| Ok(MOVED)).1.is_empty())
    };
    assert!(!ends_within_100_retries(1_000));
    assert!(ends_within_100_retries(100), "a slot without a primary");
}

/// A node with this number of half units free.
fn room_of<const HALF_UNITS: u64>() -> Option<Room> {
    Some(Room { free: HALF_UNITS << 20, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
}

fn round_of_pops(count: usize) -> Round {
    let mut round = round_of(&vec![(1, false); count]);
    round.requests.iter_mut().for_each(|request| request.dispatch.is_pop = true);
    round
}

#[test]
fn the_window_of_pops_grows_only_while_their_replies_are_short() {
    let waves = |reply_bytes: usize| {
        let mut round = round_of_pops(30);
        let reply = vec![b'+'; reply_bytes];

        [(); 3].map(|()| wave(&mut round, Nanos(0), |_| Ok(&reply)).0.len())
    };

    assert_eq!(waves(10), [1, 4, 16]);
    assert_eq!(waves(60_000), [1, 2, 2]);
    assert_eq!(waves(1 << 20), [1, 1, 1]);
}

#[test]
fn long_reads_do_not_shrink_the_window_of_pops() {
    let value = vec![b'+'; 200_000];
    let mut round = round_of(&[(1, false), (1, true)]);
    round.requests[0].dispatch.is_pop = true;

    wave(&mut round, Nanos(0), |index| Ok([OK, &value][index]));
    assert_eq!(round.pop_window, POP_WINDOW_GROWTH);
}

#[test]
fn a_pop_is_refused_only_without_the_reserve() {
    let mut round = round_of_pops(1);
    assert!(with_source(room_of::<3>, room::is_exhausted));
    assert_eq!(with_source(room_of::<3>, || wave(&mut round, Nanos(0), |_| Ok(OK))).1, [OK]);

    let mut round = round_of_pops(2);
    round.requests[1].dispatch.is_pop = false;

    let (sent, replies) = with_source(room_of::<2>, || wave(&mut round, Nanos(0), |_| Ok(OK)));
    assert_eq!(sent, [1]);
    assert_eq!(replies, [POP_REFUSED, OK]);
}

#[test]
fn a_write_whose_reply_has_no_room_is_not_reported_as_refused() {
    let replies = |source, reply: &[u8]| {
        let mut round = round_of(&[(1, true), (1, false)]);

        with_source(source, || wave(&mut round, Nanos(0), |_| Ok(reply)).1)
    };

    for len in [MIN_ASKING_BYTES, 500_000] {
        let reply = vec![b'+'; len];
        assert!(replies(room_of::<10>, &reply) == [&reply[..]; 2], "{len}");
        assert!(replies(room_of::<3>, &reply) == [NO_ROOM, &reply], "{len}");
        assert!(replies(room_of::<2>, &reply) == [NO_ROOM, REPLY_DROPPED], "{len}");
    }
    assert_eq!(replies(room_of::<0>, OK), [OK; 2]);
}

#[test]
fn without_room_later_reads_are_fetched_again() {
    let value = vec![b'+'; 100_000];
    let mut round = round_of(&[(1, true); 3]);

    for _ in 0..3 {
        let (_, replies) =
            with_source(room_of::<10>, || wave(&mut round, Nanos(0), |_| Ok(&value)));
        assert!(replies == [&value[..]]);
    }
}

//! Read-only commands that check cross-shard invariants.

use super::actors::{ACCOUNTS, KEYS, Names, TOTAL, Wrong, exec};
use super::tree::Tree;

/// Evaluates the replies of a consistency check. Returns conditions that must hold, each with the
/// violation to report if it does not.
pub(super) type Check = fn(&[Tree]) -> Vec<(bool, Wrong)>;

/// The commands of a read-only consistency check, and the function that checks their replies.
pub(super) type Look = (Vec<String>, Check);

fn last(received: &[Tree]) -> &Tree {
    received.last().expect("something was said")
}

fn are_equal(two: &Tree) -> bool {
    let numbers = two.numbers();
    numbers[0] == numbers[1]
}

fn sum_is_kept(accounts: &Tree) -> bool {
    let numbers = accounts.numbers();
    numbers.len() == ACCOUNTS && numbers.iter().sum::<i64>() == TOTAL
}

/// Builds a consistency check that reads several keys, or all keys, in one atomic operation.
pub(super) fn at_once(names: &Names, random: usize) -> Look {
    let ([a, b], [ball, net], [counter, copy]) = (&names.pair, &names.ball, &names.counter);
    let pair = if random.is_multiple_of(2) { format!("{a} {b}") } else { format!("{b} {a}") };
    let exists = format!("EXISTS {ball} {net}");
    let pair = format!("MGET {pair}");
    match random / 2 % 7 {
        0 => {
            let lines = vec![format!("MGET {}", names.accounts.join(" "))];
            (lines, |received| vec![(sum_is_kept(&received[0]), Wrong::Sum)])
        }
        1 => {
            let gets = names.accounts.iter().map(|name| format!("GET {name}"));
            let lines = exec(&gets.collect::<Vec<_>>());
            (lines, |received| vec![(sum_is_kept(last(received)), Wrong::Sum)])
        }
        2 => (vec![pair], |received| vec![(are_equal(&received[0]), Wrong::Pair)]),
        3 => (vec![exists, "DBSIZE".into()], |received| {
            let (names, keys) = (received[0].number(), received[1].number());
            vec![(names == 1, Wrong::Names), (keys == KEYS, Wrong::Count)]
        }),
        4 => {
            let lines = vec![format!("MGET {copy} {counter}")];
            (lines, |received| vec![(are_equal(&received[0]), Wrong::Update)])
        }
        5 => (exec(&["DBSIZE".into(), format!("GET {counter}")]), |received| {
            vec![(last(received).list()[0].number() == KEYS, Wrong::Count)]
        }),
        _ => (exec(&[exists, pair, "DBSIZE".into()]), |received| {
            let [names, pair, keys] = last(received).list() else { panic!("{received:?}") };
            vec![
                (are_equal(pair), Wrong::Pair),
                (names.number() == 1, Wrong::Names),
                (keys.number() == KEYS, Wrong::Count),
            ]
        }),
    }
}

/// Builds a consistency check for two keys that writers always set together to an increasing
/// number. It reads them with separate commands, and expects the second value to be at least the
/// first.
pub(super) fn one_by_one(names: &Names, random: usize) -> Look {
    let [a, b] = &names.pair;
    let swapped = random.is_multiple_of(2);
    let (first, second) = if swapped { (b, a) } else { (a, b) };
    let gets = [first, second].map(|name| format!("GET {name}"));
    match random / 2 % 3 {
        0 => (gets.to_vec(), |received| {
            vec![(received[0].number() <= received[1].number(), Wrong::Order)]
        }),
        1 => ([exec(&gets[..1]), exec(&gets[1..])].concat(), |received| {
            let (earlier, later) = (&received[2].list()[0], &last(received).list()[0]);
            vec![(earlier.number() <= later.number(), Wrong::Order)]
        }),
        _ => {
            let near = format!("GET {}", names.near[usize::from(swapped)]);
            let watch = [format!("WATCH {first}")];
            let lines = [&watch[..], &gets, &exec(&[near])].concat();
            (lines, |received| {
                // A client that sees the second key of a later pair must have lost its watch on the
                // first.
                let changed = received[1].number() < received[2].number();
                vec![(!changed || *last(received) == Tree::Null, Wrong::Watch)]
            })
        }
    }
}

/// Builds a consistency check that reads one of the two databases which another client keeps
/// swapping with SWAPDB.
pub(super) fn at_swapped(names: &Names, random: usize) -> Look {
    let [a, b] = &names.pair;
    let mut lines = vec![format!("SELECT {}", 1 + random % 2)];
    lines.extend(exec(&[format!("MGET {a} {b}"), "DBSIZE".into()]));
    (lines, |received| {
        let [pair, keys] = last(received).list() else { panic!("{received:?}") };
        vec![(are_equal(pair) && keys.number() == 2, Wrong::Swap)]
    })
}

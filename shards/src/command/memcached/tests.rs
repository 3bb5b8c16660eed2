//! Tests of the framing. The black-box tests compare the responses with those of memcached.

use base::room::{self, Room};

use super::{Frame, Framer};
use crate::command::Span;
use crate::ids::ClientId;
use crate::reply::Protocol;
use crate::session::Session;
use crate::settings::MemcachedSettings;
use crate::time::{Nanos, Now};

/// The commands that `input` is framed into, if it arrives in chunks of `piece` bytes.
fn calls(input: &[u8], piece: usize) -> Vec<String> {
    let settings = MemcachedSettings { max_item_bytes: 4, ..MemcachedSettings::default() };
    let mut session = Session::new(ClientId(1), true, Now { mono: Nanos(0), wall_us: 0 });
    session.protocol = Protocol::Memcached;
    let (mut framer, mut at, mut calls) = (Framer::default(), 0, Vec::new());
    let show = |name: &str, bytes: &[u8], spans: &[Span]| {
        let args = spans
            .iter()
            .map(|it| bytes[it.start as usize..][..it.len as usize].escape_ascii().to_string());
        format!("{} {}", name.trim_start_matches("memcached|"), args.collect::<Vec<_>>().join("|"))
    };
    for end in (piece..input.len()).step_by(piece).chain([input.len()]) {
        loop {
            calls.push(match framer.next(&input[..end], &mut at, &mut session, &settings) {
                Frame::Incomplete => break,
                Frame::Borrowed(spec, spans, len) => show(spec.name, input, &spans[..len]),
                Frame::Owned(spec, bytes, spans) => show(spec.name, &bytes, &spans),
            });
        }
    }
    calls
}

#[test]
fn requests_are_the_same_however_they_arrive() {
    let input = b"get a  b \r\nset k 0 0 2\r\nhi\r\nset k 0 0 5\r\nget x\r\nmg aGk= b\nstats\r\n";
    let expected = [
        "get |a",
        "get |b|",
        "store set k 0 0 2|k|hi",
        "store set k 0 0 5|k|",
        "meta-read mg aGk= b|hi|",
        "gauges stats|",
        "stats stats|",
    ];
    (1..=input.len()).for_each(|piece| assert_eq!(calls(input, piece), expected, "{piece}"));
}

#[test]
fn an_endless_line_closes_the_connection() {
    assert_eq!(calls(&[b'x'; 9_000], 9_000), [r"quit CLIENT_ERROR line too long\r\n"]);
}

fn without_room<T>(work: impl FnOnce() -> T) -> T {
    let full = || Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 });

    room::with_source(full, work)
}

#[test]
fn an_incomplete_value_without_room_is_skipped() {
    let input = b"set k 0 0 4\r\nlong\r\nget k\r\n";

    assert_eq!(without_room(|| calls(input, 14)), ["store set k 0 0 4|k|", "get |k|"]);
    assert_eq!(without_room(|| calls(input, 19)), ["store set k 0 0 4|k|long", "get |k|"]);
}

#[test]
fn an_incomplete_binary_value_without_room_is_skipped() {
    let header = [[0x80, 1, 0, 1], [8, 0, 0, 0], 13u32.to_be_bytes(), [0; 4], [0; 4], [0; 4]];
    let set = [header.as_flattened(), &[0; 8], b"klong"].concat();
    let input = set.repeat(2);

    let calls = without_room(|| calls(&input, set.len() + 34));
    assert!(calls[0].ends_with("|k|long") && calls[1].ends_with("|k|"), "{calls:?}");
    assert_eq!(calls.len(), 2);
}

#[test]
fn a_long_retrieval_without_room_closes_the_connection() {
    let input = [&b"get"[..], &b" key".repeat(5_000)].concat();

    assert_eq!(calls(&input, input.len()), [""; 0]);
    assert_eq!(
        without_room(|| calls(&input, input.len())),
        [r"quit SERVER_ERROR out of memory reading request\r\n"]
    );
}

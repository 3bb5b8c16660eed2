//! Tests of the order, the session state and the fallbacks of a client's split requests.

use super::*;

/// Each step is a sender (client, primary or replica) with its lines, and the lines that the
/// splitter then has for the client, the primary and the replica. Returns whether it has ended.
#[track_caller]
fn play(steps: &[(char, &str, [&str; 3])]) -> bool {
    let mut splitter = ReadSplitter::default();
    let encode = |lines: &str| lines.replace(';', "\r\n");
    for (sender, lines, expected) in steps {
        let (mut out, bytes) = (SplitOutput::default(), encode(lines).into_bytes());
        let mut has_replica = true;
        match sender {
            'c' => splitter.receive_requests(&bytes),
            'p' => splitter.observe_primary(&bytes),
            _ => has_replica = splitter.receive_from_replica(&bytes, &mut out).is_ok(),
        }
        if !has_replica {
            splitter.abandon_replica();
        }
        splitter.advance(has_replica, &mut out);
        if splitter.has_ended() {
            out.primary.extend_from_slice(splitter.finish());
        }
        let sent = [out.client, out.primary, out.replica].map(|it| String::from_utf8(it).unwrap());
        assert_eq!(sent, expected.map(encode), "after {lines}");
    }
    splitter.has_ended()
}

const READONLY: [(char, &str, [&str; 3]); 4] = [
    ('c', "READONLY;", ["", "READONLY;", ""]),
    ('p', "+OK;", ["", "", ""]),
    ('c', "GET a;", ["", "", "READONLY;GET a;"]),
    ('r', "++OK;:1;", [":1;", "", ""]),
];

#[test]
fn reads_go_to_the_replica_in_order_and_with_the_clients_session() {
    assert!(!play(&[
        ('c', "GET a;;AUTH x;SELECT 1;SEL", ["", "GET a;;AUTH x;SELECT 1;SEL", ""]),
        ('c', "ECT 1;READONLY;GET a;", ["", "ECT 1;READONLY;GET a;", ""]),
        ('p', ":1;+OK;+OK;+OK;+OK;$1;x", ["", "", ""]),
        ('p', ";", ["", "", ""]),
        ('c', "GET b;SET b 1;GET b;GE", ["", "", "AUTH x;SELECT 1;READONLY;GET b;"]),
        ('r', "++OK;+OK;+OK;:", ["", "", ""]),
        ('r', "2;", [":2;", "SET b 1;GET b;", ""]),
        ('p', "+OK;:1;", ["", "", ""]),
        ('c', "T c;", ["", "", "GET c;"]),
        ('r', "-WRONGTYPE;", ["-WRONGTYPE;", "", ""]),
        ('c', "READWRITE;", ["", "READWRITE;", ""]),
        ('p', "+OK;", ["", "", ""]),
        ('c', "GET d;", ["", "GET d;", ""]),
    ]));
}

#[test]
fn reads_of_a_transaction_go_to_the_primary() {
    for (begin, end) in [("WATCH a;", "UNWATCH;"), ("MULTI;", "EXEC;"), ("MULTI;", "DISCARD;")] {
        let setup = if end == "EXEC;" { "GET a;" } else { "READONLY;GET a;" };
        let steps = [
            ('c', begin, ["", begin, ""]),
            ('p', "+OK;", ["", "", ""]),
            ('c', "GET a;", ["", "GET a;", ""]),
            ('c', end, ["", end, ""]),
            ('p', ":1;+OK;", ["", "", ""]),
            ('c', "GET a;", ["", "", setup]),
        ];
        assert!(!play(&[&READONLY[..], &steps[..]].concat()));
    }
}

#[test]
fn the_primary_takes_over_the_reads_that_the_replica_rejects() {
    assert!(!play(&[
        ('c', "AUTH x;READONLY;", ["", "AUTH x;READONLY;", ""]),
        ('p', "+OK;+OK;", ["", "", ""]),
        ('c', "GET a;", ["", "", "AUTH x;READONLY;GET a;"]),
        ('r', "+-WRONGPASS;+OK;:0;", ["", "GET a;", ""]),
        ('p', ":1;", ["", "", ""]),
        ('c', "GET a;GET b;GET c;", ["", "", "AUTH x;READONLY;GET a;GET b;GET c;"]),
        ('r', "++OK;+OK;:1;-NOPERM;:3;", [":1;", "GET b;GET c;", ""]),
    ]));
}

#[test]
fn the_primary_gets_everything_once_its_replies_cannot_be_counted() {
    let ends = |steps: &[(char, &str, [&str; 3])]| play(&[&READONLY[..], steps].concat());
    assert!(ends(&[('c', "CLIENT REPLY OFF;GET a;GE", ["", "CLIENT REPLY OFF;GET a;GE", ""])]));
    assert!(ends(&[('c', "SELECT 99;", ["", "SELECT 99;", ""]), ('p', "-ERR;", ["", "", ""])]));
    assert!(ends(&[('c', "GET a;", ["", "", "GET a;"]), ('p', ">2;", ["", "GET a;", ""])]));
    let large = "*2;$3;GET;$99999;";
    assert!(ends(&[('c', large, ["", large, ""])]));
}

#[test]
fn the_reads_on_the_replica_are_limited() {
    let reads = |count| "GET a;".repeat(count);
    let (all, first) = (reads(MAX_REPLICA_READS + 5), reads(MAX_REPLICA_READS));
    let steps = [('c', &*all, ["", "", &*first]), ('r', ":1;", [":1;", "", "GET a;"])];
    assert!(!play(&[&READONLY[..], &steps[..]].concat()));
}

#[test]
fn a_long_incomplete_request_is_not_kept_without_room() {
    use shards::room::{Room, with_source};

    fn no_room() -> Option<Room> {
        Some(Room { free: 6 << 20, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
    }

    let is_kept = |len| {
        let mut splitter = ReadSplitter::default();
        splitter.receive_requests(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$60000\r\n");
        splitter.receive_requests(&vec![b'x'; len]);

        splitter.advance(true, &mut SplitOutput::default());
        !splitter.has_ended()
    };

    assert!(is_kept(50_000));
    assert!(!with_source(no_room, || is_kept(50_000)));
    assert!(with_source(no_room, || is_kept(1_000)));
}

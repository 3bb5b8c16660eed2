//! Commands on a key whose name has a megabyte, on a node that is short of room.

use base::room::{Room, with_source};
use store::journal::NAME_COPIES;

use super::*;

const UNIT: usize = 2 << 20;
const NAME_BYTES: usize = 1 << 20;

/// The room of a node on which work may take `copies` of the name.
fn room_for(copies: usize) -> Option<Room> {
    let free = (2 * UNIT + copies * NAME_BYTES) as u64;

    Some(Room { free, unit: UNIT as u64, has_mostly_keys: true, kept_for_copies: 0 })
}

/// Runs the commands of `lines`, and returns the last reply. `NAME` is a large argument, as from the parser.
fn run(client: &mut Client, lines: &str) -> String {
    let mut reply = Reply::default();

    for line in lines.split("; ") {
        let mut args = OwnedArgs::of(&[]);
        for word in line.split(' ') {
            if word == "NAME" {
                let mut name = client.shard.store.blobs().builder(NAME_BYTES).unwrap();
                name.extend(&vec![b'n'; NAME_BYTES]);
                args.push_blob(name.freeze());
            } else {
                args.push(word.as_bytes());
            }
        }

        let args = args.as_args();
        let Client { shard, session, now, .. } = client;
        reply = Reply::new(Protocol::Resp2);
        dispatch(
            shard,
            session,
            &mut Alone::default(),
            lookup(args.at(0)),
            &args,
            *now,
            &mut reply,
        );
    }

    String::from_utf8_lossy(&reply.bytes).replace("\r\n", " ").trim_end().to_owned()
}

fn client_with_long_name() -> Client {
    let mut client = Client::new(Settings::default());
    run(&mut client, "MSET NAME 1 short 2");

    client.shard.memory_ceiling = 100 << 20;
    client
}

#[test]
fn a_write_without_room_for_copies_of_its_name_changes_nothing() {
    let writes = [
        "SET NAME 3",
        "DEL NAME",
        "EXPIRE NAME 100",
        "RENAME short NAME",
        "MULTI; DEL short; DEL NAME; EXEC",
        "MULTI; EVAL return(redis.call('del',('n'):rep(2^20))) 0; EXEC",
    ];

    for lines in writes {
        let mut client = client_with_long_name();

        let reply = with_source(|| room_for(4), || run(&mut client, lines));
        assert!(reply.contains("OOM") || reply.contains("not enough memory"), "{lines}: {reply}");
        assert_eq!(run(&mut client, "MGET NAME short"), "*2 $1 1 $1 2", "{lines}");
        assert_eq!(run(&mut client, "TTL NAME"), ":-1");

        let reply = with_source(|| room_for(20), || run(&mut client, lines));
        assert!(!reply.contains('-'), "{lines}: {reply}");
    }
}

#[test]
fn a_move_asks_for_the_copies_of_its_names() {
    let mut client = client_with_long_name();
    run(&mut client, "DEL NAME; RPUSH NAME a");
    let mut rpoplpush = || run(&mut client, "RPOPLPUSH NAME other");

    assert!(with_source(|| room_for(4), &mut rpoplpush).starts_with("-OOM"));
    assert_eq!(with_source(|| room_for(20), &mut rpoplpush), "$1 a");
}

#[test]
fn the_copies_of_a_transaction_add_up() {
    let mut client = client_with_long_name();

    with_source(
        || room_for(12),
        || {
            let reply = run(&mut client, "MULTI; INCR NAME; INCR NAME; EXEC");
            assert!(reply.starts_with("-EXECABORT") && reply.contains("OOM"), "{reply}");
            assert_eq!(run(&mut client, "MULTI; INCR NAME; EXEC"), "*1 :2");
        },
    );
}

#[test]
fn a_write_that_journals_the_name_for_each_change_asks_for_all_copies() {
    let mut client = client_with_long_name();
    let bitfield = |changes| format!("BITFIELD NAME{}", " SET u8 0 1".repeat(changes));

    with_source(
        || room_for(30),
        || {
            assert!(run(&mut client, &bitfield(30)).starts_with("-OOM"));
            assert!(run(&mut client, &bitfield(1)).starts_with("*1"));
        },
    );
}

#[test]
fn a_deletion_needs_less_room_than_a_write_that_may_create_the_key() {
    for deletion in ["DEL NAME", "UNLINK NAME", "MULTI; DEL NAME; EXEC"] {
        let mut client = client_with_long_name();

        with_source(
            || room_for(NAME_COPIES),
            || {
                assert!(run(&mut client, "SET NAME 3").starts_with("-OOM"));
                assert!(run(&mut client, deletion).ends_with(":1"), "{deletion}");
            },
        );
    }
}

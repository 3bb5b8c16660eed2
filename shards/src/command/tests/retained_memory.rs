//! The state outside the keys on a node that is short of room.

use std::path::PathBuf;

use base::ids::{ShardId, SlotId};
use base::room::{Room, with_source};
use store::journal::Recorder;

use super::*;
use crate::settings::RedisServer;
use crate::test_allocator::peak_growth;

const UNIT: u64 = 2 << 20;

/// Too little for large state, but enough for work.
fn three_units() -> Option<Room> {
    Some(Room { free: 3 * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
}

/// Just enough that the node is not short of room.
fn spare_room() -> Option<Room> {
    three_units().map(|room| Room { free: 8 * UNIT, ..room })
}

fn no_room() -> Option<Room> {
    three_units().map(|room| Room { free: 0, ..room })
}

fn client_near_limit() -> Client {
    let mut client = Client::new(Settings::default());
    client.shard.memory_ceiling = 100 << 20;
    client
}

#[test]
fn only_a_client_with_little_state_may_add_more() {
    let name = "n".repeat(300);

    for command in ["WATCH", "SUBSCRIBE", "PSUBSCRIBE", "CLIENT TRACKING ON BCAST PREFIX"] {
        let mut client = client_near_limit();
        let mut add = |n| client.run_line(&format!("{command} {n:03}{name}"));

        let replies: Vec<_> = with_source(three_units, || (0..50).map(&mut add).collect());
        let accepted = replies.iter().take_while(|reply| !reply.starts_with('-')).count();
        assert!((2..20).contains(&accepted), "{command}: {accepted}");
        assert!(replies[accepted..].iter().all(|reply| reply.starts_with("-OOM")), "{command}");

        assert!(!add(50).starts_with('-'), "{command} works again with room");
    }
}

#[test]
fn a_handshake_needs_no_room_unless_its_names_are_long() {
    let mut client = client_near_limit();
    let long = "n".repeat(1_000);

    with_source(no_room, || {
        for command in ["CLIENT SETNAME", "CLIENT SETINFO LIB-NAME", "HELLO 2 SETNAME"] {
            assert!(!client.run_line(&format!("{command} short")).starts_with('-'), "{command}");
            assert!(client.run_line(&format!("{command} {long}")).starts_with("-OOM"), "{command}");
        }
        assert_eq!(client.run_line("CLIENT TRACKING OFF"), "+OK");
    });
}

#[test]
fn a_long_name_is_not_copied_without_room() {
    let mut client = client_near_limit();
    client.run_line(&format!("CLIENT SETNAME {}", "n".repeat(3 << 20)));

    for line in ["CLIENT GETNAME", "CLIENT INFO", "CLIENT LIST"] {
        assert!(with_source(three_units, || client.run_line(line)).starts_with("-OOM"), "{line}");
    }

    with_source(three_units, || client.run_line("AUTH nobody wrong"));
    assert!((1_024..4_096).contains(&client.run_line("ACL LOG").len()));
}

#[test]
fn logs_keep_a_long_name_with_room() {
    let mut client = client_near_limit();
    let name = "n".repeat(10_000);
    client.run_line("CONFIG SET slowlog-log-slower-than 0");
    client.run_line(&format!("CLIENT SETNAME {name}"));

    with_source(spare_room, || {
        client.run_line("AUTH nobody wrong");
        (0..300).for_each(|_| _ = client.run_line("LRANGE key 0 1"));
    });

    assert!(client.run_line("SLOWLOG GET 1").contains(&name));
    assert!(client.run_line("ACL LOG").contains(&name));
}

#[test]
fn a_refused_watch_aborts_only_the_next_transaction() {
    let mut client = client_near_limit();
    let refuse_watch = |client: &mut Client| {
        assert!(with_source(no_room, || client.run_line("WATCH k")).starts_with("-OOM"));
    };

    refuse_watch(&mut client);
    assert_eq!(client.run_line("WATCH other"), "+OK");
    assert!(client.run_atomically("INCR k").starts_with("-EXECABORT"));
    assert_eq!(client.run_atomically("INCR k"), "*1 :1");

    refuse_watch(&mut client);
    client.run_line("UNWATCH");
    assert_eq!(client.run_atomically("INCR k"), "*1 :2");
}

#[test]
fn users_can_only_lose_rights_without_room() {
    let mut client = client_near_limit();
    client.run_line("ACL SETUSER ann on >secret +@all ~a:*");

    with_source(three_units, || {
        assert!(client.run_line("ACL SETUSER bob off").starts_with("-OOM"));
        assert!(client.run_line("ACL SETUSER ann ~b:*").starts_with("-OOM"));
        assert!(client.run_atomically("ACL SETUSER bob").starts_with("-EXECABORT"));
    });
    with_source(no_room, || {
        assert_eq!(client.run_line("ACL SETUSER ann off <secret -get resetkeys"), "+OK");
        assert_eq!(client.run_line("ACL SETUSER ann clearselectors"), "+OK");
        assert_eq!(client.run_line("ACL DELUSER ann bob"), ":1");
    });
}

#[test]
fn enlarged_logs_keep_only_their_newest_entries() {
    let mut client = client_near_limit();
    client
        .run_line("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 9999 acllog-max-len 9999");
    let fill = |client: &mut Client| {
        (0..300).for_each(|n| _ = client.run_line(&format!("AUTH user{n} wrong")));
        (0..300).for_each(|n| _ = client.run_line(&format!("LRANGE key{n} 0 1")));
    };

    fill(&mut client);
    assert!(client.shard.slow_commands().count() >= 300);
    assert!(client.run_line("ACL LOG 9999").starts_with("*300 "));

    with_source(three_units, || fill(&mut client));
    assert_eq!(client.shard.slow_commands().count(), 128);
    assert!(client.run_line("SLOWLOG GET 1").contains("key299"));
    assert!(client.run_line("ACL LOG 9999").starts_with("*128 "));
}

#[test]
fn scripts_of_eval_give_way_but_loaded_ones_stay() {
    let mut client = client_near_limit();
    let script = |n| format!("return({n})--{}", "x".repeat(10_000));
    let loaded = client.run_line(&format!("SCRIPT LOAD {}", script(0)));

    with_source(three_units, || {
        for n in 1..300 {
            assert_eq!(client.run_line(&format!("EVAL {} 0", script(n))), format!(":{n}"));
        }
    });

    assert!(client.shard.scripts.text_bytes() < UNIT as usize * 6 / 10);
    assert_eq!(client.run_line(&format!("EVALSHA {} 0", &loaded["$40 ".len()..])), ":0");
}

#[test]
fn script_flush_frees_loaded_scripts_without_room() {
    let mut client = client_near_limit();
    for n in 0..100 {
        client.run_line(&format!("SCRIPT LOAD return({n})--{}", "x".repeat(10_000)));
    }
    assert!(client.shard.scripts.text_bytes() > 1_000_000);

    assert_eq!(with_source(no_room, || client.run_line("SCRIPT FLUSH")), "+OK");
    assert_eq!(client.shard.scripts.text_bytes(), 0);
}

#[test]
fn a_long_line_for_monitors_is_truncated_without_room() {
    let value = vec![b'x'; 1_000_000];
    let args = OwnedArgs::of(&[b"ECHO", &value]);
    let quote =
        |monitors| quote_command(lookup(b"echo").unwrap(), &args.as_args(), monitors).unwrap();

    assert!(with_source(spare_room, || quote(2)).len() > value.len());
    assert!(with_source(spare_room, || quote(100)).len() < 100_000);

    let line = with_source(three_units, || quote(1));
    assert!(line.len() < 5_000 && line.ends_with(b"\"(truncated)\""));
}

/// A client of a node whose ACL file has `count` users with these `rules`. The caller removes the file.
fn client_with_acl_file(test: &str, count: usize, rules: &str) -> (Client, PathBuf) {
    let path = std::env::temp_dir().join(format!("corelane-{test}-{}.acl", std::process::id()));
    let lines: Vec<_> = (0..count).map(|n| format!("user u{n} on {rules}\n")).collect();
    std::fs::write(&path, lines.concat()).unwrap();

    let server = RedisServer { acl_file: Some(path.clone()), ..RedisServer::default() };
    let mut client = client_near_limit();
    client.shard.settings.redis_server = Some(server);
    (client, path)
}

#[test]
fn only_a_small_acl_file_is_loaded_without_room() {
    let (mut client, path) = client_with_acl_file("refused", 5_000, ">secret ~cache:* +get");
    client.run_line("ACL SETUSER ann on");
    let users = client.run_line("ACL USERS");

    for source in [no_room, spare_room] {
        with_source(source, || {
            assert!(client.run_line("ACL LOAD").starts_with("-OOM"));
            assert!(client.run_atomically("ACL LOAD").starts_with("-EXECABORT"));
        });
        assert_eq!(client.run_line("ACL USERS"), users);
    }

    assert_eq!(client.run_line("ACL LOAD"), "+OK");
    assert!(client.run_line("ACL USERS").starts_with("*5001 "));

    std::fs::write(&path, "user ann on\n").unwrap();
    assert_eq!(with_source(no_room, || client.run_line("ACL LOAD")), "+OK");
    assert_eq!(client.run_line("ACL USERS"), users);
    std::fs::remove_file(path).unwrap();
}

#[test]
fn a_file_of_hundreds_of_users_revokes_rights_without_room() {
    let (mut client, path) = client_with_acl_file("modest", 250, ">secret ~cache:* +get");
    client.run_line("ACL SETUSER ann on");

    assert_eq!(with_source(no_room, || client.run_line("ACL LOAD")), "+OK");
    assert!(!client.run_line("ACL USERS").contains("ann"));
    std::fs::remove_file(path).unwrap();
}

#[test]
fn only_a_small_text_of_users_is_written_without_room() {
    for (count, is_refused) in [(250, false), (2_500, true)] {
        let (mut client, path) = client_with_acl_file("saved", count, ">secret ~cache:* +get");
        assert_eq!(client.run_line("ACL LOAD"), "+OK");
        std::fs::remove_file(path).unwrap();

        for command in ["ACL SAVE", "CONFIG REWRITE"] {
            let reply = with_source(no_room, || client.run_line(command));
            assert_eq!(reply.starts_with("-OOM"), is_refused, "{command}: {reply}");

            assert!(!client.run_line(command).starts_with("-OOM"), "{command} with room");
        }
    }
}

#[test]
fn acl_load_asks_for_its_memory_but_not_for_much_more() {
    let many = |rule: fn(usize) -> String| (0..50).map(rule).collect::<Vec<_>>().join(" ");
    let files = [
        "+get".to_owned(),
        format!("~{}", "k".repeat(5_000)),
        many(|n| format!("~{n}")),
        many(|n| format!(">{n}")),
        many(|n| format!("(~{n})")),
    ];

    let estimates = files.map(|rules| {
        let (mut client, path) = client_with_acl_file("estimate", 200, &rules);
        let recorder = Recorder::new(ShardId(0));
        client.shard.store.record_changes(recorder, SlotId::FIRST..=SlotId::LAST);

        let asked = server::acl_file::parsed_bytes(&std::fs::read(&path).unwrap());
        let peak = peak_growth(|| assert_eq!(client.run_line("ACL LOAD"), "+OK"));
        std::fs::remove_file(path).unwrap();

        asked as f64 / peak as f64
    });

    assert!(estimates.iter().all(|ratio| (1.0..3.0).contains(ratio)), "{estimates:?}");
}

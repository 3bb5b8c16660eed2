//! Tests of the definitions that the primaries of a sharded cache share.

use super::*;
use crate::acl::BACKUP_USER;

const LOAD: &str = "FUNCTION LOAD #!lua\\_name=lib\nredis.register_function('f',function()end)";

fn primary() -> Client {
    let mut client = client(Settings::default());
    client.other.user = Some(BACKUP_USER.into());
    client
}

/// Runs an encoded CL.DEFINE as a node.
fn define(client: &mut Client, request: Option<(Vec<u8>, DefinitionVersions)>) {
    let Some((request, _)) = request else { return };
    let lines: Vec<_> = request.splitn(7, |byte| *byte == b'\n').collect();
    let [mode, payload] = [lines[4].trim_ascii_end(), &lines[6][..lines[6].len() - 2]];
    assert_eq!(client.run(&[b"CL.DEFINE", mode, payload], true).bytes, b"+OK\r\n");
}

fn stamp(client: &mut Client, time: u64) {
    let request = SharedDefinitions::of(&client.shard).stamp_request(time);
    define(client, request);
}

fn send(from: &Client, to: &mut Client) {
    define(to, SharedDefinitions::of(&from.shard).merge_request(&DefinitionVersions::new()));
}

#[test]
fn the_latest_change_wins_whatever_the_clocks_say() {
    let [mut a, mut b] = [primary(), primary()];
    a.run_line("ACL SETUSER u on");
    stamp(&mut a, 1_000);
    send(&a, &mut b);
    assert_eq!(b.run_line("ACL DELUSER u"), ":1");
    send(&a, &mut b);
    stamp(&mut b, 5);
    send(&a, &mut b);
    send(&b, &mut a);
    assert_eq!([a.run_line("ACL GETUSER u"), b.run_line("ACL GETUSER u")], ["$-1"; 2]);

    // A change between the request for a stamp and its execution stays.
    a.run_line("ACL SETUSER u on");
    let outdated = SharedDefinitions::of(&a.shard).stamp_request(2_000);
    a.run_line("ACL DELUSER u");
    define(&mut a, outdated);
    assert_eq!(a.run_line("ACL GETUSER u"), "$-1");
    assert!(SharedDefinitions::of(&a.shard).stamp_request(3_000).is_none());
}

#[test]
fn a_client_may_repeat_a_shared_change_once() {
    let [mut a, mut b] = [primary(), primary()];
    for (time, (command, may_repeat)) in (1..).zip([
        (LOAD, false),
        ("FUNCTION DELETE lib", false),
        ("ACL SETUSER u >old >new", true),
        ("ACL SETUSER u <old", false),
        ("ACL DELUSER u", false),
    ]) {
        let reply = a.run_line(command);
        stamp(&mut a, time);
        send(&a, &mut b);
        assert_eq!(b.run_line(command), reply, "{command}");
        assert_eq!(b.run_line(command) == reply, may_repeat, "{command}");
    }
}

#[test]
fn scripts_are_shared_and_flushed() {
    let [mut a, mut b] = [primary(), primary()];
    let call = format!("EVALSHA {} 0", &a.run_line("SCRIPT LOAD return(1)")[4..]);
    stamp(&mut a, 1);
    send(&a, &mut b);
    assert_eq!(b.run_line(&call), ":1");
    b.run_line("SCRIPT FLUSH");
    stamp(&mut b, 2);
    send(&b, &mut a);
    assert!(a.run_line(&call).starts_with("-NOSCRIPT"));
}

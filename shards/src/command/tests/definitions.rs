//! Tests of sharing ACL users, function libraries and scripts between the primaries of a sharded
//! cache.

use super::*;
use crate::acl::BACKUP_USER;
use crate::command::server::definitions::MAX_REMOVED_SCRIPTS;
use crate::rng::Rng;

const LOAD: &str = "FUNCTION LOAD #!lua\\_name=lib\nredis.register_function('f',function()end)";

fn primary() -> Client {
    let mut client = client(Settings::default());
    client.other.user = Some(BACKUP_USER.into());
    client
}

/// Runs an encoded CL.DEFINE request with the privileges of a cluster node, since ordinary clients
/// may not send it.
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

#[test]
fn only_the_latest_removals_of_scripts_are_remembered() {
    let mut a = primary();
    a.run_line("ACL SETUSER u on");
    stamp(&mut a, 1);
    a.run_line("ACL DELUSER u");
    for time in 2..30 {
        a.run_line(&format!("SCRIPT LOAD return({time})"));
        stamp(&mut a, time);
        a.run_line("SCRIPT FLUSH");
        stamp(&mut a, time);
    }
    let request = SharedDefinitions::of(&a.shard).merge_request(&DefinitionVersions::new());
    assert_eq!(request.unwrap().1.len(), MAX_REMOVED_SCRIPTS + 1, "and the removal of the user");
}

/// Three primaries with wrong clocks change the same names, while their requests are delayed,
/// reordered, repeated and lost.
#[test]
#[ignore = "ci: slow"]
fn primaries_converge_and_a_final_removal_stays() {
    for seed in 0..30_u64 {
        let mut rng = Rng::new(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
        let (mut primaries, mut in_flight) = ([primary(), primary(), primary()], Vec::new());
        let skews = [0; 3].map(|_| rng.below(200) as u64);
        for time in 0..150 {
            let (from, name) = (rng.below(3), rng.below(2));
            let local = SharedDefinitions::of(&primaries[from].shard);
            let change = match rng.below(12) {
                0 => format!("ACL SETUSER u{name} reset on ~{time}"),
                1 => format!("ACL DELUSER u{name}"),
                2 => format!(
                    "FUNCTION LOAD REPLACE #!lua\\_name=l{name}\n\
                     redis.register_function('f{name}',function()return({time})end)"
                ),
                3 => format!("FUNCTION DELETE l{name}"),
                4 | 5 => {
                    in_flight.push((from, local.stamp_request(time + skews[from])));
                    continue;
                }
                6 | 7 => {
                    let request = local.merge_request(&DefinitionVersions::new());
                    in_flight.push(((from + 1 + name) % 3, request));
                    continue;
                }
                _ if in_flight.is_empty() => continue,
                _ => {
                    let (to, request) = in_flight[rng.below(in_flight.len())].clone();
                    define(&mut primaries[to], request);
                    continue;
                }
            };
            primaries[from].run_line(&change);
        }
        assert_convergence(&mut primaries, seed);

        primaries[0].run_line("ACL DELUSER u0 u1");
        assert_convergence(&mut primaries, seed);
        in_flight.into_iter().for_each(|(to, request)| define(&mut primaries[to], request));
        assert_convergence(&mut primaries, seed);
        assert_eq!(primaries[2].run_line("ACL USERS"), "*1 $7 default", "seed {seed}");
    }
}

/// Lets all primaries exchange their definitions, and checks that they then have the same.
fn assert_convergence(primaries: &mut [Client; 3], seed: u64) {
    primaries.iter_mut().for_each(|primary| stamp(primary, 0));
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let [from, to] = primaries.get_disjoint_mut([from, to]).unwrap();
        send(from, to);
    }
    let [a, b, c] = primaries.each_mut().map(|primary| {
        assert!(SharedDefinitions::of(&primary.shard).stamp_request(0).is_none(), "seed {seed}");
        ["ACL LIST", "FCALL f0 0", "FCALL f1 0"].map(|line| primary.run_line(line))
    });
    assert_eq!([&a, &a], [&b, &c], "seed {seed}");
}

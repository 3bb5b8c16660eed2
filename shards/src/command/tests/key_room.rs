//! Large writes on a node that keeps room for copies of a long element.

use base::room::{Room, with_source};

use super::*;

const MIB: u64 = 1 << 20;

/// The keys may grow by `left_mib`, and work by over 60 MiB more.
fn room(left_mib: i64) -> Option<Room> {
    let kept_for_copies = 60 * MIB;
    let free = (10 * MIB + kept_for_copies).checked_add_signed(left_mib * MIB as i64)?;

    Some(Room { free, unit: 2 * MIB, has_mostly_keys: true, kept_for_copies })
}

fn client() -> Client {
    let mut client = Client::new(Settings::default());
    client.run_line("SETRANGE source 4000000 x");
    client.run_line(&format!("RPUSH list{}", format!(" {}", "v".repeat(10_000)).repeat(400)));

    // The keys are just below their ceiling.
    client.shard.memory_ceiling = client.shard.memory_for_limit() + 900_000;
    client
}

#[test]
fn a_computed_value_must_fit_beside_the_room_for_copies() {
    let writes = [
        "SETRANGE new 4000000 x",
        "SETBIT new 32000000 1",
        "COPY list new",
        "BITOP NOT new source",
        "SORT list ALPHA STORE new",
        "CMS.INITBYDIM new 500000 2",
        "BF.RESERVE new 0.01 3000000",
        "BF.INSERT new CAPACITY 3000000 ITEMS a",
    ];

    for line in writes {
        let mut client = client();

        let reply = with_source(|| room(2), || client.run_line(line));
        assert!(reply.starts_with("-OOM"), "{line}: {reply}");
        assert_eq!(client.run_line("EXISTS new"), ":0", "{line}");

        let reply = with_source(|| room(20), || client.run_line(line));
        assert!(!reply.starts_with('-'), "{line}: {reply}");
    }
}

#[test]
fn large_requests_must_fit_beside_the_room_for_copies() {
    let value = "v".repeat(20_000);
    let pairs: Vec<_> = (0..100).map(|n| format!("new{n} {value}")).collect();

    let mset = vec![format!("MSET {}", pairs.join(" "))];
    let sets = pairs.iter().map(|pair| format!("SET {pair}"));
    let transaction = ["MULTI".to_owned()].into_iter().chain(sets).chain(["EXEC".to_owned()]);

    for lines in [mset, transaction.collect()] {
        let mut client = client();
        let mut run = || lines.iter().map(|line| client.run_line(line)).collect::<String>();

        // The reading includes the request.
        assert!(with_source(|| room(-1), &mut run).contains("OOM"));
        assert!(!with_source(|| room(1), &mut run).contains("OOM"));
    }
}

#[test]
fn small_writes_and_caches_that_evict_may_pass_the_mark() {
    let mut client = client();
    let run = |client: &mut Client, line| with_source(|| room(-1), || client.run_line(line));

    assert_eq!(run(&mut client, "SETRANGE small 500000 x"), ":500001");

    let maxmemory = 2 * client.shard.memory_ceiling;
    client.run_line(&format!("CONFIG SET maxmemory {maxmemory} maxmemory-policy allkeys-lru"));
    assert_eq!(run(&mut client, "SETRANGE large 4000000 x"), ":4000001");
}

#[test]
fn caches_give_way_to_a_write_below_the_ceiling() {
    let mut client = client();
    client.shard.memory_ceiling += 5 * MIB;

    assert_eq!(with_source(|| room(2), || client.run_line("SETRANGE new 4000000 x")), ":4000001");
}

#[test]
fn a_transaction_that_has_begun_may_use_half_of_the_room_for_copies() {
    for (offset, is_refused) in [(20_000_000, false), (50_000_000, true)] {
        let mut client = client();
        let line = format!("SETRANGE new {offset} x");

        let reply = with_source(|| room(1), || client.run_atomically(&line));
        assert_eq!(reply.contains("OOM"), is_refused, "{reply}");
    }
}

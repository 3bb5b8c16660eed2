//! Tests of SCAN, KEYS and RANDOMKEY.

use super::*;

#[test]
fn scanning() {
    check(
        "SCAN 0 => *2 $1 0 *0
         MSET a1 x a2 x b1 x => +OK
         SCAN 0 MATCH a1 COUNT 100 => *2 $1 0 *1 $2 a1
         SCAN 0 TYPE hash COUNT 100 => *2 $1 0 *0
         SCAN 0 COUNT 0 => -ERR syntax error
         SCAN 0 COUNT x => -ERR value is not an integer or out of range
         SCAN 0 MATCH => -ERR syntax error
         SCAN x => -ERR invalid cursor
         SCAN 18446744073709551615 => *2 $1 0 *0
         KEYS b* => *1 $2 b1
         KEYS z* => *0",
    );
    let mut client = Client::new(Settings::default());
    for n in 0..5_000 {
        client.run_line(&format!("SET key:{n} v"));
    }
    assert_eq!(client.run_line("KEYS *").matches("key:").count(), 5_000);
    assert_eq!(client.run_line("SCAN 0 COUNT 100000").matches("key:").count(), 5_000);
}

#[test]
fn long_keys_and_patterns_are_compared_in_steps() {
    let mut client = Client::new(Settings::default());
    let long = "a".repeat(200_000);
    for key in [&long, "short", &format!("{long}b"), &"a".repeat(3_000)] {
        client.run_line(&format!("SET {key} v"));
    }
    assert_eq!(client.run_line("KEYS *a*a*a*c"), "*0");
    assert!(client.steps > 400_000 / (9 * 256), "{} steps for what has to be read", client.steps);
    assert_eq!(client.run_line("KEYS *a*b"), format!("*1 $200001 {long}b"));
    let all = client.reply("SCAN 0 COUNT 100 MATCH [as]*");
    assert_eq!(all.blobs.len(), 4, "long keys are sent by reference");
    let all = String::from_utf8(whole(&all)).unwrap();
    assert!(all.starts_with("*2\r\n$1\r\n0\r\n*4\r\n$") && all.len() < 403_200, "{}", all.len());
    for key in [&long, "short", &format!("{long}b"), &"a".repeat(3_000)] {
        assert!(all.contains(&format!("\r\n${}\r\n{key}\r\n", key.len())));
    }
    let pattern = "[a]".repeat(50_000);
    let rejection = "-ERR the pattern is too long: at most 128 KiB";
    for command in ["KEYS", "SCAN 0 MATCH", "CONFIG GET", "COMMAND LIST FILTERBY PATTERN"] {
        assert_eq!(client.run_line(&format!("{command} {pattern}")), rejection);
    }
    assert_eq!(client.shard.stats.refused_pattern_size.get(), 4);
}

#[test]
#[ignore = "ci: slow"]
fn randomkey_does_bounded_work_among_expired_keys() {
    let mut client = Client::new(Settings::default());
    (0..20_000).for_each(|n| assert_eq!(client.run_line(&format!("SET k{n} v PX 5")), "+OK"));
    client.now.wall_us += 10_000;
    assert!(client.run_line("RANDOMKEY").contains(" k"));
    let removed = client.shard.stats.expired_keys.get();
    assert!((1..2_000).contains(&removed), "only visited keys are removed: {removed}");
    client.run_line("FLUSHALL");
    assert_eq!(client.run_line("RANDOMKEY"), "$-1");
    assert_eq!(client.run_line("SET k v PX 5"), "+OK");
    assert_eq!(client.run_line("SET l v"), "+OK");
    client.now.wall_us += 10_000;
    for _ in 0..10 {
        assert_eq!(client.run_line("RANDOMKEY"), "$1 l");
    }
}

/// With few keys, each is equally likely regardless of its hash.
#[test]
#[ignore = "ci: slow"]
fn randomkey_is_uniform_over_few_keys() {
    let mut client = Client::new(Settings::default());
    for n in 0..5 {
        client.run_line(&format!("SET key:{n} v"));
    }
    let mut times = std::collections::BTreeMap::new();
    for _ in 0..1_000 {
        *times.entry(client.run_line("RANDOMKEY")).or_insert(0) += 1;
    }
    assert!(times.len() == 5 && times.values().all(|n| (140..260).contains(n)), "{times:?}");
}

/// Runs one call of a scan, adds the names that begin with `{tag}`, and returns the next cursor.
fn scan_page(client: &mut Client, command: &str, cursor: &str, seen: &mut Vec<String>) -> String {
    let page = client.run_line(&format!("{command} {cursor} COUNT 100"));
    seen.extend(page.split(' ').filter(|word| word.starts_with("{tag}")).map(str::to_owned));
    page.split(' ').nth(2).unwrap().to_owned()
}

#[test]
#[ignore = "ci: slow"]
fn a_cursor_of_another_node_misses_nothing() {
    const COUNT: usize = 3_000;
    let node = |seed: u32, order: &[usize]| {
        let mut client = Client::new(Settings::default());
        let settings = Settings { process_nonce: seed, ..Settings::default() };
        client.shard = Shard::new(settings, seed.into(), client.shard.stats.clone());
        for n in order {
            for command in ["SET # 1", "SADD set #", "HSET hash # 1", "ZADD sorted 1 #"] {
                client.run_line(&command.replace('#', &format!("{{tag}}{n}")));
            }
        }
        client
    };
    let mut first = node(1, &Vec::from_iter(0..COUNT));
    let mut second = node(2, &Vec::from_iter((0..COUNT).rev()));
    for command in ["SCAN", "SSCAN set", "HSCAN hash", "ZSCAN sorted"] {
        for moves in [false, true] {
            let mut seen = Vec::new();
            let mut cursor = scan_page(&mut first, command, "0", &mut seen);
            while cursor != "0" {
                assert!(cursor.parse::<u64>().unwrap() < 1 << 53);
                let node = if moves && seen.len() > COUNT / 2 { &mut second } else { &mut first };
                cursor = scan_page(node, command, &cursor, &mut seen);
            }
            assert_eq!(seen.len() > COUNT, moves, "{command} repeats members only after a move");
            assert_eq!(std::collections::BTreeSet::from_iter(seen).len(), COUNT, "{command}");
        }
    }
}

//! Commands and scripts that remove elements from a full node. No element may be lost.

use std::cell::Cell;

use base::ids::{ShardId, SlotId};
use base::room::{Room, Source, with_source};
use store::journal::Recorder;

use super::*;
use crate::reply::Recipient;
use crate::script::ScriptRequest;
use crate::test_allocator::{growth, peak_growth};

const UNIT: usize = 2 << 20;
/// The free memory at which the keys stop growing.
const FULL_BYTES: usize = 5 * UNIT;

thread_local! {
    static FREE_AT_START: Cell<usize> = const { Cell::new(0) };
}

fn room_of(free: usize) -> Option<Room> {
    Some(Room { free: free as u64, unit: UNIT as u64, has_mostly_keys: true, kept_for_copies: 0 })
}

/// Runs a command on a node with `free` bytes, which follow the heap.
fn run_with_free(client: &mut Client, free: usize, line: &str) -> Vec<u8> {
    let source = || room_of(FREE_AT_START.get().saturating_add_signed(-growth()));
    FREE_AT_START.set(free);

    // A long script would yield outside a transaction.
    client.run_line("MULTI");
    client.run_line(line);

    let mut reply = Reply::default();
    peak_growth(|| reply = with_source(source, || client.reply("EXEC")));
    whole(&reply)
}

fn element(number: usize, len: usize) -> String {
    format!("{number:010}") + &"x".repeat(len - 10)
}

/// A client with the list `queue`, on a node whose keys must not grow.
fn full_queue(elements: usize, len: usize) -> Client {
    let mut client = Client::new(Settings::default());
    (0..elements).for_each(|n| _ = client.run_line(&format!("RPUSH queue {}", element(n, len))));

    client.shard.memory_ceiling = 1;
    client
}

fn eval(script: &str) -> String {
    format!("EVAL {} 1 queue", script.replace(' ', "\\_"))
}

/// Runs `script` with ample room until its first command, and then without room for work.
fn result_without_room(script: &str) -> String {
    let mut client = Client::new(Settings::default());
    let (script, _) = client.shard.scripts.learn(script.as_bytes(), false).unwrap();
    let args = OwnedArgs::of(&[b"eval", b"", b"0", &[b'x'; 10_000]]);
    let limits = crate::script::tests::LIMITS;
    let mut run = client.shard.scripts.begin(script, &args.as_args(), limits, Nanos(0)).unwrap();

    while !matches!(run.advance(), ScriptRequest::Command(_)) {}
    run.reply().integer(1);
    with_source(|| room_of(2 * UNIT), || while run.advance() != ScriptRequest::Done {});

    let mut reply = Reply::default();
    run.finish(&mut reply);
    String::from_utf8(reply.bytes).unwrap()
}

#[test]
fn the_result_of_a_script_that_has_written_needs_no_room() {
    let build =
        "local shared = {('s'):rep(99), 'short', {ok = 'fine'}, {map = {key = ('m'):rep(64)}}}
                 local t = {shared, 7, shared}
                 for i = 1, 500 do t[#t + 1] = i .. ('x'):rep(1e4) end
                 t[#t + 1] = {t[4], false}";

    let shared = format!(
        "*4\r\n$99\r\n{}\r\n$5\r\nshort\r\n+fine\r\n*2\r\n$3\r\nkey\r\n$64\r\n{}\r\n",
        "s".repeat(99),
        "m".repeat(64)
    );
    let string = |n: usize| {
        let text = format!("{n}{}", "x".repeat(10_000));
        format!("${}\r\n{text}\r\n", text.len())
    };
    let strings: String = (1..=500).map(string).collect();
    let expected = format!("*504\r\n{shared}:7\r\n{shared}{strings}*2\r\n{}$-1\r\n", string(1));

    let written = result_without_room(&format!("{build} redis.call('del', 'k') return t"));
    assert!(written == expected, "{written:.300}");

    let read = result_without_room(&format!("{build} redis.call('get', 'k') return t"));
    assert!(read.starts_with("-ERR not enough memory"), "{read:.300}");
}

#[test]
fn a_script_asks_again_for_memory_that_it_has_freed() {
    let fill = "t = {} for i = 1, 100 do t[i] = i .. ('x'):rep(5e4) end";
    let script =
        format!("local t {fill} t = nil collectgarbage() redis.call('get', 'k') {fill} return #t");

    let reply = result_without_room(&script);
    assert!(reply.starts_with("-ERR Error running script: not enough memory"), "{reply:.300}");
}

#[test]
fn garbage_does_not_count_as_the_growth_of_a_script() {
    let script = "redis.call('del', 'k')
                  for round = 1, 20 do
                      local t = {}
                      for i = 1, 20 do t[i] = i .. ('x'):rep(5e4) end
                      t = nil
                      collectgarbage()
                  end
                  return 1";

    assert_eq!(result_without_room(script), ":1\r\n");
}

#[test]
fn a_long_status_or_error_of_a_script_that_has_written_needs_no_room() {
    let script = r"local text = '\n' .. ('x'):rep(15e5) .. '\ry\n'
                   redis.call('del', 'k') return {{ok = text}, {err = text}}";
    let text = "x".repeat(1_500_000);

    let reply = result_without_room(script);
    assert!(reply == format!("*2\r\n+ {text} y \r\n-{text} y\r\n"), "{reply:.300}");
}

#[test]
fn the_pop_of_a_script_that_has_written_may_take_a_unit() {
    let pop = |recipient, len: usize| {
        let mut reply = Reply { recipient, ..Reply::default() };
        let element = vec![b'x'; len];

        with_source(|| room_of(2 * UNIT), || reply.guarded(|reply| reply.bulk(&element)).is_ok())
    };

    assert!(pop(Recipient::WritingScript, UNIT * 3 / 4));
    assert!(!pop(Recipient::WritingScript, UNIT));
    assert!(!pop(Recipient::Client, UNIT * 3 / 4));
}

#[test]
fn a_pop_is_a_call_whose_reply_may_be_the_only_copy_of_its_data() {
    let is_pop = |line: &str| {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();

        lookup(words[0]).unwrap().is_pop(&OwnedArgs::of(&words).as_args())
    };

    let pops = "LPOP, BLMPOP, SPOP, BZPOPMIN, JSON.ARRPOP, GETDEL, GETSET, HGETDEL, XREADGROUP, \
                EVAL, EVALSHA, FCALL, SET k v NX Get";
    for line in pops.split(", ") {
        assert!(is_pop(line), "{line}");
    }
    for line in "GET, DEL, INCR, RPOPLPUSH, RENAME, EVAL_RO, SET get get, SET k v NX".split(", ") {
        assert!(!is_pop(line), "{line}");
    }
}

#[test]
fn without_the_reserve_only_a_script_that_has_written_keeps_a_long_result() {
    let mut client = Client::new(Settings::default());
    let mut run = |command: &str, len: usize| {
        let script = eval(&format!("redis.call('{command}', KEYS[1]) return ('x'):rep({len})"));

        with_source(|| room_of(UNIT), || client.run_line(&script))
    };

    assert!(run("del", 10_000).starts_with("$10000"));
    assert!(run("get", 1_000).starts_with("$1000"));
    assert!(run("get", 10_000).starts_with("-ERR not enough memory"));
}

#[test]
fn a_result_that_repeats_one_string_does_not_fit() {
    let script = "local t = {('x'):rep(1e6)} for i = 2, 99 do t[i] = t[1] end
                  redis.call('del', 'k') return t";

    assert!(result_without_room(script).starts_with("-ERR not enough memory"));
}

#[test]
fn a_pop_is_refused_if_its_elements_do_not_fit_into_lua() {
    let pop = |count: usize| eval(&format!("return redis.call('lpop', KEYS[1], {count})"));
    let mut client = full_queue(150_000, 10);

    // The reply alone would fit.
    let refused = run_with_free(&mut client, FULL_BYTES, &pop(150_000));
    assert!(refused.starts_with(b"*1\r\n-OOM"), "{:.99}", String::from_utf8_lossy(&refused));
    assert_eq!(client.run_line("LLEN queue"), ":150000");

    assert!(run_with_free(&mut client, FULL_BYTES, &pop(20_000)).starts_with(b"*1\r\n*20000\r\n"));
}

#[test]
fn the_pops_of_a_transaction_stop_at_the_end_of_the_room() {
    let mut client = full_queue(200, 10_000);
    client.run_line("MULTI");
    (0..200).for_each(|_| _ = client.run_line("LPOP queue"));

    let replies = with_source(|| room_of(UNIT), || client.run_line("EXEC"));
    let popped = replies.matches("$10000").count();

    assert!((20..100).contains(&popped), "{popped}");
    assert_eq!(client.run_line("LLEN queue"), format!(":{}", 200 - popped));
}

#[test]
fn only_maxmemory_and_the_end_of_the_room_refuse_a_move() {
    let script = eval("return redis.call('rpoplpush', KEYS[1], 'work')");
    let lines = [
        "LMOVE queue work RIGHT LEFT",
        "RPOPLPUSH queue work",
        "BLMOVE queue work RIGHT LEFT 0",
        "BRPOPLPUSH queue work 0",
        &script,
    ];

    let is_success = |reply: String| !reply.contains('-');

    for len in [10, 100_000] {
        let mut client = full_queue(20, len);
        let mut run = |free: usize, maxmemory: u64, line: &str| {
            FREE_AT_START.set(free);
            client.shard.settings.maxmemory = maxmemory;
            let both = || [client.run_line(line), client.run_atomically(line)];

            with_source(|| room_of(FREE_AT_START.get()), both).map(is_success)
        };

        for line in lines {
            assert_eq!(run(FULL_BYTES, 0, line), [true; 2], "{line}");
            assert_eq!(run(FULL_BYTES, 1, line), [false; 2], "{line}");
            assert_eq!(run(UNIT, 0, line), [false; 2], "{line}");
        }
        assert_eq!(run(FULL_BYTES, 0, "RPUSH queue new"), [false; 2]);
        assert_eq!(client.run_line("LLEN work"), ":10");
    }
}

#[test]
fn a_script_that_has_written_may_add_a_unit() {
    let fill = |command: &str, strings: usize| {
        result_without_room(&format!(
            "redis.call('{command}', 'k')
             local t = {{}} for i = 1, {strings} do t[i] = i .. ARGV[1] end return #t"
        ))
    };

    assert_eq!(fill("del", 180), ":180\r\n");
    assert!(fill("del", 230).contains("not enough memory"));
    assert!(fill("get", 180).contains("not enough memory"));
}

#[test]
fn only_a_small_script_takes_the_last_unit() {
    let may_add = |bytes| Recipient::WritingScript.may_overdraw(bytes, bytes);

    assert_eq!(with_source(|| room_of(UNIT), || [UNIT / 4, UNIT / 2].map(may_add)), [true, false]);
}

#[test]
fn a_small_script_that_has_not_written_stops_at_the_end_of_the_reserve() {
    let scripts = ["return #('x'):rep(1e5)", "return #redis.call('lrange', KEYS[1], 0, -1)"];

    for script in scripts.map(eval) {
        let run = |source: Source| {
            let mut client = full_queue(14, 10_000);
            with_source(source, || client.run_atomically(&script))
        };

        let admitted = run(|| room_of(2 * UNIT));
        assert!(admitted.starts_with("*1 :"), "{admitted}");

        let refused = run(|| room_of(UNIT));
        assert!(refused.contains("memory"), "{refused}");
    }
}

#[test]
fn a_small_script_that_has_popped_may_read_many_fields() {
    thread_local! {
        static NEXT_FREE: Cell<usize> = const { Cell::new(4 * UNIT) };
    }

    let mut client = Client::new(Settings::default());
    client.run_line("RPUSH queue job");
    (0..1_000).for_each(|n| _ = client.run_line(&format!("HSET hash {n} value")));

    let script = eval(
        "local job = redis.call('lpop', KEYS[1]) \
         local fields = {} for i = 1, 1000 do fields[i] = i - 1 end \
         return job .. #redis.call('hmget', 'hash', unpack(fields))",
    );
    client.run_line("MULTI");
    client.run_line(&script);

    let only_at_first = || room_of(NEXT_FREE.replace(UNIT));
    assert_eq!(with_source(only_at_first, || client.run_line("EXEC")), "*1 $7 job1000");
}

#[test]
fn only_a_script_without_room_blocks_later_writes() {
    let run = |script: &str, source: base::room::Source| {
        let settings = Settings { script_memory_limit: 2 << 20, ..Settings::default() };
        let mut client = Client::new(settings);
        client.run_line("RPUSH queue job");

        client.run_line("MULTI");
        client.run_line(&eval(script));
        client.run_line("DEL queue");
        let replies = with_source(source, || client.run_line("EXEC"));
        assert!(replies.starts_with("*2 -"), "{replies}");

        client.run_line("LLEN queue")
    };
    let large = "return #string.rep('x', 2e7)";

    assert_eq!(run("return redis.error_reply('not enough memory on host')", || None), ":0");
    assert_eq!(run(large, || None), ":0");

    assert_eq!(run(large, || room_of(2 * UNIT)), ":1");
    assert_eq!(run("pcall(string.rep, 'x', 2e7) error('failed')", || room_of(2 * UNIT)), ":1");
}

#[test]
fn a_pop_from_a_sorted_set_asks_for_its_records_in_the_journal() {
    // The reply alone fits into the 6 MiB that work may take, but not a second copy.
    for line in ["ZPOPMIN set 9", "ZMPOP 1 set MAX COUNT 9", "BZPOPMIN set 0"] {
        let mut client = Client::new(Settings::default());
        client.run_line(&format!("ZADD set 1 {}", element(1, 4_000_000)));

        let recorder = Recorder::new(ShardId(0));
        client.shard.store.record_changes(recorder, SlotId::FIRST..=SlotId::LAST);
        client.shard.memory_ceiling = 1;

        let reply = run_with_free(&mut client, FULL_BYTES, line);
        assert!(reply.starts_with(b"*1\r\n-OOM"), "{line}");
        assert_eq!(client.run_line("ZCARD set"), ":1");

        assert!(run_with_free(&mut client, 3 * FULL_BYTES, line).len() > 4_000_000, "{line}");
        assert_eq!(client.run_line("ZCARD set"), ":0");
    }
}

#[test]
fn a_removal_asks_for_the_record_of_each_item() {
    // Each record repeats the key's name, so those of all items take about 10 MB.
    const ITEMS: usize = 1_200;
    let key = "k".repeat(8_000);
    let ids: String = (1..=ITEMS).map(|n| format!(" {n}-0")).collect();

    let lines = [
        "LREM KEY 0 x".to_owned(),
        "XTRIM KEY MAXLEN 0 DELREF".to_owned(),
        "XADD KEY DELREF MAXLEN 1 * f v".to_owned(),
        format!("XDELEX KEY DELREF IDS {ITEMS}{ids}"),
        format!("XACKDEL KEY g IDS {ITEMS}{ids}"),
        format!("XACK KEY g{ids}"),
    ];
    for line in lines {
        let mut client = Client::new(Settings::default());
        let mut run = |line: &str| client.run_line(&line.replace("KEY", &key));
        let is_list = line.starts_with('L');

        if is_list {
            run(&format!("RPUSH KEY{}", " x".repeat(ITEMS)));
        } else {
            (1..=ITEMS).for_each(|n| _ = run(&format!("XADD KEY {n}-0 f v")));
            run("XGROUP CREATE KEY g 0");
            run("XREADGROUP GROUP g consumer STREAMS KEY >");
        }

        let recorder = Recorder::new(ShardId(0));
        client.shard.store.record_changes(recorder, SlotId::FIRST..=SlotId::LAST);
        client.shard.memory_ceiling = u64::MAX / 2;

        let dump = |client: &mut Client| whole(&client.reply(&format!("DUMP {key}")));
        let before = dump(&mut client);
        let command = line.replace("KEY", &key);

        let reply = run_with_free(&mut client, FULL_BYTES, &command);
        assert!(reply.starts_with(b"*1\r\n-OOM"), "{line:.30}");
        assert!(dump(&mut client) == before, "{line:.30}");

        let reply = run_with_free(&mut client, 9 * FULL_BYTES, &command);
        assert!(!reply.starts_with(b"*1\r\n-"), "{line:.30}");
        assert!(dump(&mut client) != before, "{line:.30}");
    }
}

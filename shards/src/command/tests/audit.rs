//! Short commands on large keys, on a node that is nearly full. None may take memory without asking.
//!
//! A new command whose memory grows with a value needs a line here.

use base::ids::{ShardId, SlotId};
use base::room::{Room, with_source};
use store::journal::Recorder;

use super::*;
use crate::test_allocator::{growth, peak_growth};

const UNIT: usize = 2 << 20;
/// Just enough for writes to be admitted.
const FREE_BYTES: usize = 3 * UNIT + UNIT / 8;
/// With [`PADDING_BYTES`], each collection has about 12 MB.
const ELEMENTS: usize = 60_000;
const PADDING_BYTES: usize = 200;

/// The commands, by the key that they need. Each runs on a new copy `t` of that key.
const CASES: [(&str, &str); 10] = [
    (
        "string",
        "GET t; GETRANGE t 1 -2; APPEND t x; SETRANGE t 1 x; SETRANGE u 20000000 x; GETDEL t; \
         SETBIT t 0 1; SETBIT u 160000000 1; BITFIELD t INCRBY u8 0 1; BITOP NOT u t; \
         MGET t t; GETSET t 1; EVAL return(#redis.call('GET','t')) 0",
    ),
    (
        "list",
        "LRANGE t 0 -1; LPOP t 99999; RPOP t 99999; LMPOP 1 t LEFT COUNT 99999; RPUSH t x; \
         BLMPOP 0 1 t LEFT COUNT 99999; LINSERT t BEFORE x y; LREM t 0 x; LTRIM t 1 -2; \
         SORT t ALPHA; SORT t BY nosort STORE u; SORT t BY k* GET # GET #; \
         EVAL return(redis.call('LRANGE','t',0,-1)) 0",
    ),
    (
        "set",
        "SMEMBERS t; SSCAN t 0 COUNT 99999; SPOP t 99999; SPOP t 50000; SRANDMEMBER t -99999; \
         SRANDMEMBER t 50000; SUNION t set; SINTER t set; SDIFF t u; SINTERCARD 2 t set; \
         SUNIONSTORE u t set; SINTERSTORE u t set; SDIFFSTORE u t u",
    ),
    (
        "hash",
        "HGETALL t; HKEYS t; HVALS t; HSCAN t 0 COUNT 99999; HRANDFIELD t -99999 WITHVALUES; \
         HRANDFIELD t 50000 WITHVALUES; HSETEX t EX 999 FIELDS 1 a b",
    ),
    (
        "zset",
        "ZRANGE t 0 -1 WITHSCORES; ZREVRANGEBYSCORE t inf -inf; ZSCAN t 0 COUNT 99999; \
         ZRANDMEMBER t -99999; ZRANGESTORE u t 0 -1; ZPOPMIN t 99999; ZMPOP 1 t MAX COUNT 99999; \
         ZREMRANGEBYRANK t 1 -2; ZUNION 2 t set; ZINTER 2 t set; ZDIFF 2 t u; ZINTERCARD 2 t set; \
         ZUNIONSTORE u 2 t set; ZINTERSTORE u 2 t set; ZDIFFSTORE u 2 t u; \
         GEOSEARCH t FROMLONLAT 0 0 BYRADIUS 30000 km ASC; \
         GEOSEARCHSTORE u t FROMLONLAT 0 0 BYRADIUS 30000 km",
    ),
    (
        "stream",
        "XRANGE t - +; XREVRANGE t + -; XREAD STREAMS t 0; XINFO STREAM t FULL COUNT 0; \
         XPENDING t early - + 99999; XREADGROUP GROUP late a STREAMS t >; \
         XREADGROUP GROUP early a STREAMS t 0; XAUTOCLAIM t early b 0 0 COUNT 99999; \
         XGROUP DELCONSUMER t early a; XTRIM t MAXLEN 1",
    ),
    (
        "json",
        "JSON.GET t; JSON.GET t $..name; JSON.MGET t json $; JSON.RESP t; JSON.TYPE t $..*; \
         JSON.NUMINCRBY t $[*].id 1; JSON.STRAPPEND t $[*].name \"a\"; JSON.SET t $[*].id 0; \
         JSON.ARRPOP t $ 0; JSON.DEL t $[*]; JSON.MERGE t $[0] {}",
    ),
    ("text", "LCS t t; LCS t t IDX"),
    ("bloom", "BF.ADD t x; BF.SCANDUMP t 1; BF.RESERVE u 0.001 9000000; CMS.INITBYDIM u 900000 5"),
    (
        "missing",
        "KEYS *; SCAN 0 COUNT 99999; EVAL return(string.rep('x',2e7)) 0; \
         EVAL local\\_t={}for\\_i=1,9999\\_do\\_t[i]=t[1]or('x'):rep(9999)end\\_return\\_t 0",
    ),
];
/// These run on a key of each type.
const GENERIC_CASES: &str = "COPY t u; DUMP t; RENAME t u; MOVE t 1; DEL t";

fn nearly_full() -> Option<Room> {
    let free = FREE_BYTES.saturating_add_signed(-growth().max(0));

    Some(Room { free: free as u64, unit: UNIT as u64, has_mostly_keys: true, kept_for_copies: 0 })
}

fn client_with_large_keys() -> Client {
    let mut client = Client::new(Settings::default());
    let mut run = |line: String| assert!(!client.run_line(&line).starts_with('-'), "{line:.60}");
    let padding = "x".repeat(PADDING_BYTES);

    for n in 1..=ELEMENTS {
        run(format!("SET {n}{padding} 1"));
        run(format!("RPUSH list {n}{padding}"));
        run(format!("SADD set {n}{padding}"));
        run(format!("HSET hash {n}{padding} {padding}"));
        run(format!("ZADD zset {n} {n}{padding}"));
        run(format!("XADD stream {n}-0 field {padding}"));
    }
    run("XGROUP CREATE stream early 0".into());
    run("XGROUP CREATE stream late 0".into());
    run("XREADGROUP GROUP early a STREAMS stream >".into());

    let objects: Vec<_> =
        (0..ELEMENTS).map(|n| format!(r#"{{"id":{n},"name":"{padding}"}}"#)).collect();
    run(format!("JSON.SET json $ [{}]", objects.join(",")));
    run(format!("SET string {}", padding.repeat(ELEMENTS)));
    run(format!("SET text {}", padding.repeat(55)));
    run("BF.RESERVE bloom 0.001 7000000".into());
    client
}

fn run(client: &mut Client, line: &str) -> Reply {
    if !line.starts_with("EVAL") {
        return client.reply(line);
    }

    // A long script would yield otherwise.
    client.reply("MULTI");
    client.reply(line);
    client.reply("EXEC")
}

#[test]
#[ignore = "ci: slow"]
fn no_command_takes_the_last_unit() {
    let mut client = client_with_large_keys();
    let mut greedy = Vec::new();

    for (key, lines) in CASES {
        for line in lines.split("; ").chain(GENERIC_CASES.split("; ")) {
            client.run_line("DEL t u");
            client.run_line(&format!("COPY {key} t"));
            client
                .shard
                .store
                .record_changes(Recorder::new(ShardId(0)), SlotId::FIRST..=SlotId::LAST);
            client.shard.memory_ceiling = u64::MAX / 2;

            let mut reply = Reply::new(Protocol::Resp2);
            let peak = peak_growth(|| reply = with_source(nearly_full, || run(&mut client, line)));

            let text = String::from_utf8_lossy(&reply.bytes);
            if text.starts_with('-') && !text.contains("memory") && key != "missing" {
                greedy.push(format!("{line} fails on a {key}: {text}"));
            }
            if peak > FREE_BYTES - UNIT {
                greedy.push(format!("{line} takes {} KiB on a {key}", peak >> 10));
            }

            client.shard.store.recorder = None;
            client.shard.memory_ceiling = 0;
            ["SELECT 1", "FLUSHDB", "SELECT 0"].iter().for_each(|line| _ = client.run_line(line));
        }
    }

    assert!(greedy.is_empty(), "{greedy:#?}");
}

/// Runs `line` on a node that is nearly full. Returns its reply, and the most that it has allocated.
fn run_nearly_full(client: &mut Client, line: &str) -> (String, usize) {
    client.shard.memory_ceiling = u64::MAX / 2;

    let mut reply = Reply::default();
    let peak = peak_growth(|| reply = with_source(nearly_full, || run(client, line)));

    client.shard.memory_ceiling = 0;
    (String::from_utf8_lossy(&reply.bytes).into_owned(), peak)
}

/// A client with a pending entry of 100 KB in the stream `x`, and the document `j`.
fn client_with_long_elements() -> Client {
    let mut client = Client::new(Settings::default());
    let long = "v".repeat(100_000);
    let members: Vec<_> = (0..200).map(|n| format!(r#""{n}":0"#)).collect();

    client.run_line(&format!("XADD x 1-1 field {long}"));
    client.run_line("XGROUP CREATE x g 0");
    client.run_line("XREADGROUP GROUP g first STREAMS x >");
    client.run_line(&format!(r#"JSON.SET j $ [["{long}"],{{{}}}]"#, members.join(",")));
    client
}

#[test]
fn a_reply_that_repeats_its_input_is_refused_and_changes_nothing() {
    let mut client = client_with_long_elements();
    client.run_line(&format!(r#"JSON.SET escapes $ "{}""#, r"\u0001".repeat(1_000_000)));
    let state = |client: &mut Client| {
        ["XINFO GROUPS x", "XPENDING x g", "JSON.GET j"].map(|line| client.run_line(line))
    };

    let white_space = "w".repeat(30_000);
    let lines = [
        format!("JSON.GET j INDENT {white_space} $"),
        format!("JSON.GET j NEWLINE {white_space} $"),
        format!("JSON.GET j SPACE {white_space} $"),
        "JSON.GET escapes".into(),
        format!("XCLAIM x g second 0{} LASTID 9-9", " 1-1".repeat(100)),
        format!("JSON.ARRPOP j $[0{}]", ",0".repeat(100)),
    ];
    for line in lines {
        let before = state(&mut client);
        let (reply, peak) = run_nearly_full(&mut client, &line);

        assert!(reply.starts_with("-OOM"), "{line:.30}: {reply:.60}");
        assert!(peak <= FREE_BYTES - UNIT, "{line:.30} takes {peak} bytes");
        assert!(state(&mut client) == before, "{line:.30}");
        assert!(client.run_line(&line).len() > 6_000_000, "{line:.30} with ample room");
    }
}

#[test]
fn a_short_claim_runs_on_a_node_that_is_nearly_full() {
    let mut client = client_with_long_elements();
    let just_ids = format!("XCLAIM x g second 0{} JUSTID", " 1-1".repeat(100));

    assert!(run_nearly_full(&mut client, "XCLAIM x g second 0 1-1 7-7 1-1").0.starts_with("*2"));
    assert!(run_nearly_full(&mut client, &just_ids).0.starts_with("*100"));
}

#[test]
fn a_group_reads_only_the_streams_that_fit() {
    let mut client = client_with_long_elements();
    let line = format!("XREADGROUP GROUP g first STREAMS{}{}", " x".repeat(100), " 0".repeat(100));

    let (reply, peak) = run_nearly_full(&mut client, &line);
    let streams = reply.matches("field").count();

    assert!(streams > 1 && reply.starts_with(&format!("*{streams}\r")), "{reply:.60}");
    assert!(peak <= FREE_BYTES - UNIT, "{peak} bytes");
    assert_eq!(client.run_line(&line).matches("field").count(), 100);
}

#[test]
fn a_script_that_multiplies_a_string_asks_for_room() {
    let scripts = [
        "return redis.call('exists', unpack(copies(s)))",
        "return redis.call('exists', unpack(copies(s), 1, 15))",
        "return redis.call('rpush', 'list', unpack(copies(s)))",
        "return redis.acl_check_cmd('exists', unpack(copies(s)))",
        "return #cjson.encode(copies(s))",
        "return #cjson.encode(s:gsub('x', '\\1'):rep(8))",
        "return #cmsgpack.pack(unpack(copies(s)))",
        "return #struct.pack(('s'):rep(100), unpack(copies(s)))",
        "return #s:gsub('.+', ('%0'):rep(100))",
        "return copies({ok = s})",
        "return copies({err = s})",
        "return copies({big_number = s})",
        "return copies({verbatim_string = {format = 'txt', string = s}})",
    ];

    for script in scripts {
        let mut client = Client::new(Settings::default());
        client.run_line("HELLO 3");
        let text = format!(
            "local s = ('x'):rep(1e5)
             local function copies(value)
                 local t = {{}} for i = 1, 100 do t[i] = value end return t
             end
             {script}"
        );
        let line = format!("EVAL {} 0", text.replace(' ', "\\_"));

        let (reply, peak) = run_nearly_full(&mut client, &line);
        assert!(reply.contains("not enough memory"), "{script}: {reply:.200}");
        assert!(peak <= FREE_BYTES - UNIT, "{script} takes {peak} bytes");

        let reply = whole(&run(&mut client, &line));
        assert!(!reply.starts_with(b"*1\r\n-"), "{script} with ample room");
    }
}

#[test]
fn a_partial_write_asks_for_the_copy_of_a_string_that_a_reply_holds() {
    for line in ["APPEND s x", "SETRANGE s 1 x", "SETBIT s 1 1", "BITFIELD s SET u8 0 1"] {
        let mut client = Client::new(Settings::default());
        client.run_line("SETRANGE s 9000000 x");

        let unsent = client.reply("GET s");
        let (reply, peak) = run_nearly_full(&mut client, line);
        assert!(reply.starts_with("-OOM"), "{line}: {reply}");
        assert!(peak < UNIT, "{line} takes {peak} bytes");

        drop(unsent);
        assert!(!run_nearly_full(&mut client, line).0.starts_with('-'), "{line}");
    }
}

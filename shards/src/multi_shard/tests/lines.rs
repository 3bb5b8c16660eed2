//! Command templates, and random command sequences built from them.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::seat::{DATABASES, LONG_ARGUMENT};

/// Commands; `<k>` stands for a key, `<v>` for a value, `<i>` for an integer, `<d>` for a
/// database and `<p>` for a pattern.
pub(super) const LINES: &[&str] = &[
    // JSON documents
    "JSON.SET <k> $ {\"a\":[1],\"n\":2,\"s\":\"x\",\"b\":true}",
    "JSON.MSET <k> $ [1] <k> $ {}",
    "JSON.MERGE <k> $ {\"n\":3}",
    "JSON.GET <k>",
    "JSON.MGET <k> <k> $.n",
    "JSON.DEL <k> $.s",
    "JSON.FORGET <k>",
    "JSON.CLEAR <k> $.a",
    "JSON.TYPE <k>",
    "JSON.DEBUG MEMORY <k>",
    "JSON.RESP <k>",
    "JSON.TOGGLE <k> $.b",
    "JSON.NUMINCRBY <k> $.n 1",
    "JSON.NUMMULTBY <k> $.n 2",
    "JSON.NUMPOWBY <k> $.n 1",
    "JSON.STRLEN <k> $.s",
    "JSON.STRAPPEND <k> $.s \"y\"",
    "JSON.OBJLEN <k>",
    "JSON.OBJKEYS <k>",
    "JSON.ARRLEN <k> $.a",
    "JSON.ARRAPPEND <k> $.a 2",
    "JSON.ARRINSERT <k> $.a 0 3",
    "JSON.ARRINDEX <k> $.a 2",
    "JSON.ARRPOP <k> $.a",
    "JSON.ARRTRIM <k> $.a 0 1",
    // Bloom filters and Count-Min sketches
    "BF.RESERVE <k> 0.1 2",
    "BF.ADD <k> <v>",
    "BF.MADD <k> <v> <v>",
    "BF.INSERT <k> NOCREATE ITEMS <v>",
    "BF.EXISTS <k> <v>",
    "BF.MEXISTS <k> <v> <v>",
    "BF.CARD <k>",
    "BF.INFO <k>",
    "BF.SCANDUMP <k> 0",
    "BF.LOADCHUNK <k> 1 x",
    "CMS.INITBYDIM <k> 4 1",
    "CMS.INITBYPROB <k> 0.5 0.5",
    "CMS.INCRBY <k> <v> 2",
    "CMS.QUERY <k> <v>",
    "CMS.MERGE <k> 2 <k> <k>",
    "CMS.INFO <k>",
    // Streams, bitmaps, HyperLogLog, geo, SORT and DUMP
    "XADD <k> MAXLEN 3 1-* f <v>",
    "XLEN <k>",
    "XRANGE <k> - +",
    "XREVRANGE <k> + -",
    "XDEL <k> 1-1",
    "XDELEX <k> ACKED IDS 2 1-0 1-1",
    "XACKDEL <k> g DELREF IDS 1 1-0",
    "XCFGSET <k> IDMP-MAXSIZE 5",
    "XTRIM <k> MAXLEN 1",
    "XSETID <k> 1-9",
    "XGROUP CREATE <k> g 0 MKSTREAM",
    "XGROUP SETID <k> g 0",
    "XGROUP DESTROY <k> g",
    "XGROUP CREATECONSUMER <k> g c",
    "XGROUP DELCONSUMER <k> g c",
    "XACK <k> g 1-0",
    "XPENDING <k> g",
    "XCLAIM <k> g c 0 1-0 FORCE",
    "XAUTOCLAIM <k> g c 0 0",
    "XINFO STREAM <k>",
    "XINFO GROUPS <k>",
    "XINFO CONSUMERS <k> none",
    "SETBIT <k> 9 1",
    "GETBIT <k> 9",
    "BITCOUNT <k>",
    "BITPOS <k> 1",
    "BITOP XOR <k> <k> <k>",
    "BITFIELD <k> INCRBY u8 3 <i>",
    "BITFIELD_RO <k> GET i5 2",
    "PFADD <k> <v>",
    "PFCOUNT <k> <k>",
    "PFMERGE <k> <k>",
    "GEOADD <k> 13 38 m",
    "GEODIST <k> m m",
    "GEOHASH <k> m",
    "GEOPOS <k> m",
    "GEORADIUS <k> 13 38 1 km STORE <k>",
    "GEORADIUS_RO <k> 13 38 1 km",
    "GEORADIUSBYMEMBER <k> m 1 km STOREDIST <k>",
    "GEORADIUSBYMEMBER_RO <k> m 1 km",
    "GEOSEARCH <k> FROMMEMBER m BYRADIUS 1 km",
    "GEOSEARCHSTORE <k> <k> FROMMEMBER m BYBOX 1 1 km",
    "SORT <k> ALPHA STORE <k>",
    "SORT_RO <k> ALPHA",
    "SORT <k> BY * ALPHA GET # GET *->a GET *",
    "SORT <k> BY *->c DESC GET * STORE <k>",
    "SORT_RO <k> BY nosort GET * LIMIT <i> 3 DESC",
    "DUMP none",
    "RESTORE <k> 0 <v>",
    // Commands that are split, and those that create their keys
    "SET <k> <v>",
    "SET <k> <v> GET EX 1000",
    "MSET <k> <v> <k> <v> <k> <v>",
    "MSETNX <k> <v> <k> <v>",
    "RENAME <k> <k>",
    "RENAMENX <k> <k>",
    "COPY <k> <k>",
    "COPY <k> <k> REPLACE",
    "COPY <k> <k> DB <d> REPLACE",
    "MGET <k> <k> <k> <k>",
    "EXISTS <k> <k> <k> <k>",
    "DEL <k> <k>",
    "EXPIRE <k> 100000",
    "APPEND <k> <v>",
    // Transactions
    "MULTI",
    "MULTI",
    "EXEC",
    "EXEC",
    "WATCH <k> <k>",
    "WATCH <k>",
    "DISCARD",
    "UNWATCH",
    "SELECT <d>",
    // Strings
    "SET <k> <v> XX EX 1000",
    "SET <k> <v> NX",
    "SET <k> <v> IFEQ <v>",
    "SETNX <k> <v>",
    "SETEX <k> 5000 <v>",
    "PSETEX <k> 5000000 <v>",
    "GETSET <k> <v>",
    "GETDEL <k>",
    "DELIFEQ <k> <v>",
    "DELEX <k> IFNE <v>",
    "DIGEST <k>",
    "CL.GETMETA <k>",
    "CL.SETMETA <k> 5 0 0",
    "GETEX <k> EX 777",
    "GETRANGE <k> <i> <i>",
    "LCS <k> <k>",
    "LCS <k> <k> IDX",
    "MSETEX 2 <k> <v> <k> <v> NX EX 1000",
    "MSETEX 2 <k> <v> <k> <v>",
    "SUBSTR <k> <i> <i>",
    "GET <k>",
    "SETRANGE <k> <i> <v>",
    "OBJECT ENCODING <k>",
    "STRLEN <k>",
    "INCR <k>",
    "DECR <k>",
    "INCRBY <k> <i>",
    "DECRBY <k> <i>",
    "INCRBYFLOAT <k> <v>",
    // Rate limits
    "CL.THROTTLE <k> 2 1 60",
    "CL.THROTTLE <k> <i> 1 60 2",
    "MSETNX <k> <v> <k> <v> <k> <v>",
    // Any key
    "UNLINK <k> <k> <k>",
    "TOUCH <k> <k>",
    "TYPE <k>",
    "COPY <k> <k> DB <d>",
    "MOVE <k> <d>",
    "PERSIST <k>",
    "TTL <k>",
    "PTTL <k>",
    "EXPIRETIME <k>",
    "PEXPIRETIME <k>",
    "EXPIREAT <k> 1800000000 GT",
    "PEXPIRE <k> 99999999 NX",
    "PEXPIREAT <k> 1900000000000 LT",
    "EXPIRE <k> -1",
    "OBJECT REFCOUNT <k>",
    "OBJECT IDLETIME <k>",
    "OBJECT FREQ <k>",
    "MEMORY USAGE nokey",
    "KEYS <p>",
    "KEYS *",
    "SCAN 0",
    "SCAN 0 MATCH <p> COUNT 3",
    "SCAN 0 TYPE string COUNT 500",
    "SCAN 0 TYPE list",
    "RANDOMKEY",
    // Whole databases
    "DBSIZE",
    "FLUSHDB",
    "FLUSHALL ASYNC",
    "SWAPDB <d> <d>",
    // Hashes
    "HSET <k> a <v> b <v> c <i>",
    "HSET <k> <v> <v>",
    "HMSET <k> a <v>",
    "HSETNX <k> d <v>",
    "HGET <k> a",
    "HMGET <k> a b <v>",
    "HDEL <k> a <v>",
    "HLEN <k>",
    "HSTRLEN <k> a",
    "HEXISTS <k> b",
    "HGETALL <k>",
    "HKEYS <k>",
    "HVALS <k>",
    "HINCRBY <k> c <i>",
    "HINCRBYFLOAT <k> c <v>",
    "HSCAN <k> 0 COUNT 100",
    "HRANDFIELD <k> 100 WITHVALUES",
    "HEXPIRE <k> 1000 FIELDS 2 a b",
    "HPEXPIRE <k> 1000000 NX FIELDS 1 a",
    "HEXPIREAT <k> 1900000000 GT FIELDS 1 a",
    "HPEXPIREAT <k> 1 FIELDS 1 b",
    "HTTL <k> FIELDS 2 a b",
    "HPTTL <k> FIELDS 1 a",
    "HEXPIRETIME <k> FIELDS 1 a",
    "HPEXPIRETIME <k> FIELDS 3 a b c",
    "HPERSIST <k> FIELDS 1 a",
    "HSETEX <k> FXX EX 1000 FIELDS 1 a <v>",
    "HGETEX <k> PERSIST FIELDS 2 a b",
    "HGETDEL <k> FIELDS 2 a <v>",
    // Lists
    "RPUSH <k> <v> <v> b",
    "LPUSH <k> <v>",
    "LPUSHX <k> <v>",
    "RPUSHX <k> <v>",
    "LPOP <k>",
    "RPOP <k> 2",
    "LLEN <k>",
    "LINDEX <k> <i>",
    "LSET <k> <i> <v>",
    "LINSERT <k> BEFORE b <v>",
    "LRANGE <k> 0 -1",
    "LREM <k> 0 b",
    "LTRIM <k> 0 5",
    "LPOS <k> b COUNT 0",
    "LMOVE <k> <k> LEFT RIGHT",
    "RPOPLPUSH <k> <k>",
    "LMPOP 3 <k> <k> <k> RIGHT COUNT 2",
    "LMPOP 9 <k> LEFT",
    // Sets
    "SADD <k> a b <i> <v>",
    "SADD <k> 1 2 3",
    "SREM <k> a <i>",
    "SCARD <k>",
    "SISMEMBER <k> a",
    "SMISMEMBER <k> a b c",
    "SMEMBERS <k>",
    "SPOP <k> 100",
    "SRANDMEMBER <k> 100",
    "SSCAN <k> 0 COUNT 100",
    "SMOVE <k> <k> a",
    "SINTER <k> <k>",
    "SUNION <k> <k> <k>",
    "SDIFF <k> <k>",
    "SINTERSTORE <k> <k> <k>",
    "SUNIONSTORE <k> <k> <k>",
    "SDIFFSTORE <k> <k> <k>",
    "SINTERCARD 2 <k> <k> LIMIT 1",
    "SINTERCARD x <k>",
    // Sorted sets
    "ZADD <k> 1 a 2.5 b <i> <v>",
    "ZADD <k> XX CH INCR 1 a",
    "ZINCRBY <k> <v> a",
    "ZREM <k> a <v>",
    "ZCARD <k>",
    "ZSCORE <k> a",
    "ZMSCORE <k> a b",
    "ZRANK <k> a WITHSCORE",
    "ZREVRANK <k> b",
    "ZPOPMIN <k>",
    "ZPOPMAX <k> 2",
    "ZMPOP 2 <k> <k> MIN",
    "ZRANDMEMBER <k> 100 WITHSCORES",
    "ZSCAN <k> 0 COUNT 100",
    "ZRANGE <k> 0 -1 WITHSCORES",
    "ZREVRANGE <k> 0 1",
    "ZRANGEBYSCORE <k> -inf 2 LIMIT 0 2",
    "ZREVRANGEBYSCORE <k> +inf (1",
    "ZRANGEBYLEX <k> - [b",
    "ZREVRANGEBYLEX <k> + -",
    "ZCOUNT <k> 1 3",
    "ZLEXCOUNT <k> - +",
    "ZRANGESTORE <k> <k> 0 1 REV",
    "ZREMRANGEBYRANK <k> 0 0",
    "ZREMRANGEBYSCORE <k> 2 3",
    "ZREMRANGEBYLEX <k> [b +",
    "ZUNION 2 <k> <k> WITHSCORES",
    "ZINTER 2 <k> <k> AGGREGATE MAX WITHSCORES",
    "ZDIFF 2 <k> <k>",
    "ZINTERCARD 2 <k> <k>",
    "ZUNIONSTORE <k> 2 <k> <k> WEIGHTS 2 3",
    "ZINTERSTORE <k> 2 <k> <k>",
    "ZDIFFSTORE <k> 2 <k> <k>",
    // Scripts, with tabs for spaces: keys on one shard, on several, and undeclared keys
    "EVAL return\tredis.call('get',KEYS[1]) 1 <k>",
    "EVAL return\tredis.call('incr',KEYS[1])+#ARGV[1] 1 <k> <v>",
    "EVAL return\tredis.call('mget',KEYS[1],KEYS[2]) 2 <k> <k>",
    "EVAL redis.call('set',KEYS[1],ARGV[1])\treturn\tredis.pcall('rename',KEYS[1],KEYS[2]) 2 <k> <k> <v>",
    "EVAL return\t{redis.pcall('append',ARGV[1],ARGV[2]),redis.pcall('mget',ARGV[1],ARGV[3])} 0 <k> <v> <k>",
    "EVAL return\t{redis.pcall('copy',ARGV[1],ARGV[2]),redis.call('dbsize')} 0 <k> <k>",
    "EVAL return\t{redis.pcall('smove',ARGV[1],ARGV[2],'a'),redis.pcall('sunion',ARGV[1],ARGV[2])} 0 <k> <k>",
    "EVAL redis.pcall('select',ARGV[1])\treturn\t{redis.pcall('del',ARGV[2],ARGV[3]),redis.call('exists',ARGV[2])} 0 <d> <k> <k>",
    "EVAL redis.setresp(3)\treturn\tredis.pcall('hgetall',ARGV[1]) 0 <k>",
    "EVAL_RO return\tredis.call('set',ARGV[1],'x') 0 <k>",
    "EVAL return\tnope 1 <k>",
    "EVAL return\t1 <i> <k>",
    "EVALSHA 0123456789012345678901234567890123456789 1 <k>",
    // Invalid commands
    "GET <k> <k>",
    "MGET",
    "MSET <k> <v> <k>",
    "MSET <k>",
    "MSETNX <k> <v> <k>",
    "RENAME <k>",
    "COPY <k> <k> DB",
    "COPY <k> <k> DB 99",
    "COPY <k> <k> NOPE",
    "MOVE <k> x",
    "SELECT 99",
    "SWAPDB x <d>",
    "FLUSHDB NOPE",
    "SCAN x",
    "SCAN 0 COUNT 0",
    "SCAN 99999999999999999999",
    "SCAN 18446744073709551615",
    "DBSIZE x",
    "OBJECT NOPE <k>",
    "OBJECT ENCODING",
    "OBJECT HELP",
    "EXEC x",
    "NOPE <k>",
    "EXPIRE <k> 1 NX GT",
];

/// Number of leading entries of [`LINES`] that are picked more often.
const COMMON: usize = 14;
const TRANSACTION: std::ops::Range<usize> = COMMON..23;

/// One generated command: its client, its template, and the random choices for the template's
/// placeholders.
#[derive(Clone, Debug)]
pub(super) struct Say {
    pub(super) client: usize,
    line: usize,
    picks: [u16; 6],
}

fn command(client: usize, line: impl Strategy<Value = usize>) -> impl Strategy<Value = Say> {
    (line, any::<[u16; 6]>()).prop_map(move |(line, picks)| Say { client, line, picks })
}

fn any_line() -> impl Strategy<Value = usize> {
    prop_oneof![3 => 0..LINES.len(), 3 => 0..COMMON, 2 => TRANSACTION]
}

fn number_of(line: &str) -> usize {
    LINES.iter().position(|other| *other == line).expect("a line")
}

/// Generates a transaction: MULTI, a few random commands and EXEC.
fn transaction(client: usize) -> impl Strategy<Value = Vec<Say>> {
    let fixed = move |line| command(client, Just(number_of(line)));
    let body = prop::collection::vec(command(client, 0..LINES.len()), 0..6);
    (fixed("MULTI"), body, fixed("EXEC")).prop_map(|(first, mut body, last)| {
        body.insert(0, first);
        body.push(last);
        body
    })
}

/// Generates a transaction with WATCH, interleaved with commands of a second client.
fn watched() -> impl Strategy<Value = Vec<Say>> {
    let meanwhile =
        prop_oneof![command(1, any_line()).prop_map(|command| vec![command]), transaction(1)];
    (command(0, Just(number_of("WATCH <k> <k>"))), meanwhile, transaction(0)).prop_map(
        |(watch, meanwhile, own)| [watch].into_iter().chain(meanwhile).chain(own).collect(),
    )
}

pub(super) fn script() -> impl Strategy<Value = Vec<Say>> {
    let one = |client| command(client, any_line()).prop_map(|command| vec![command]);
    let phrase = prop_oneof![8 => one(0), 2 => one(1), 1 => transaction(0), 1 => watched()];
    prop::collection::vec(phrase, 1..40).prop_map(|phrases| phrases.concat())
}

pub(super) type Words = Vec<Vec<u8>>;

impl Say {
    pub(super) fn words(&self) -> Words {
        let mut picks = self.picks.iter().copied();
        let mut fill = |word: &str| {
            if !word.starts_with('<') {
                return word.into();
            }
            let pick = picks.next().expect("six are enough");
            match word {
                "<k>" => key(pick),
                "<v>" => value(pick),
                "<i>" => ["0", "1", "-1", "5", "-30000", "9223372036854775807", "x", "33000"]
                    [usize::from(pick % 8)]
                .into(),
                "<d>" => (pick % 5).to_string().into(), // 4 is one too many
                "<p>" => ["*", "k*", "?[13]", "{*}*"][usize::from(pick % 4)].into(),
                other => panic!("{other} in a line"),
            }
        };
        LINES[self.line].split(' ').map(&mut fill).collect()
    }
}

/// Picks one of a few test keys, so that commands often use the same key. The keys cover all shards
/// and all key size classes, and some share a hash slot.
fn key(pick: u16) -> Vec<u8> {
    match pick % 32 {
        0 => [b'L'; LONG_ARGUMENT + 1].to_vec(),
        1 | 2 => [b'l'; 5_000].to_vec(),
        n @ 3..8 => format!("{{k1}}{}", n % 2).into(),
        n => format!("k{}", n % 5).into(),
    }
}

/// Commands that read the final state of all keys that `script` names.
pub(super) fn inventory(script: &[(usize, Words)]) -> Vec<Words> {
    let is_named = |key: &Vec<u8>| script.iter().any(|(_, words)| words.contains(key));
    let keys: BTreeSet<Vec<u8>> = (0..32).map(key).filter(is_named).collect();
    let mut lines = vec![vec![b"DISCARD".to_vec()]];
    for db in 0..DATABASES {
        lines.push(vec![b"SELECT".to_vec(), db.to_string().into()]);
        lines.push([b"MGET".to_vec()].into_iter().chain(keys.iter().cloned()).collect());
        for key in &keys {
            lines.push(vec![b"HGETALL".to_vec(), key.clone()]);
            lines.push(vec![b"SMEMBERS".to_vec(), key.clone()]);
            for range in ["LRANGE", "ZRANGE"] {
                lines.push(vec![range.into(), key.clone(), b"0".to_vec(), b"-1".to_vec()]);
            }
            lines.push(vec![b"PEXPIRETIME".to_vec(), key.clone()]);
            lines.push(vec![b"OBJECT".to_vec(), b"ENCODING".to_vec(), key.clone()]);
        }
    }
    lines
}

/// Picks a test value: a number, a word, or a value of one of the storage size classes.
fn value(pick: u16) -> Vec<u8> {
    let byte = b'a' + (pick >> 8) as u8 % 26;
    match pick % 16 {
        0 => Vec::new(),
        1 => b"1.5".into(),
        2..6 => (i32::from(pick) - 30_000).to_string().into(),
        6 => vec![byte; 200],
        7 => vec![byte; 20_000],
        8..10 => vec![byte; LONG_ARGUMENT + usize::from(pick >> 8)],
        _ => format!("v{}", pick >> 8).into(),
    }
}

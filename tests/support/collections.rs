//! Templates of random commands on hashes, lists, sets and sorted sets, and normalization of their
//! replies.

use super::resp::{self, Value};

/// The hash fields, set members and list elements that random commands use. There are few, so that
/// commands often hit the same ones.
pub const MEMBERS: &[&str] = &["a", "b", "c", "d", "1", "2", "30", "", "a longer member"];

/// Sorted-set scores, including invalid ones.
pub const SCORES: &[&str] =
    &["0", "1", "1", "2", "2.5", "-3", "inf", "-inf", "1e20", "0.1", "1e-7", "nan", "x", "10"];

/// Templates of random commands, with the placeholders `m` for a member, `s` for a score, `c` for a
/// count, and `end` for an end of a list. ZRANGEBYLEX and related commands are omitted, since their
/// result is undefined when scores differ.
pub const SHAPES: &[&str] = &[
    "HSET k m v",
    "HSET k m v m v m v",
    "HMSET k m v m v",
    "HSETNX k m v",
    "HGET k m",
    "HMGET k m m m",
    "HDEL k m m",
    "HLEN k",
    "HSTRLEN k m",
    "HEXISTS k m",
    "HGETALL k",
    "HKEYS k",
    "HVALS k",
    "HINCRBY k m i",
    "HINCRBYFLOAT k m v",
    "HSCAN k 0",
    "HSCAN k 0 MATCH a* COUNT 100",
    "HRANDFIELD k c",
    "HRANDFIELD k c WITHVALUES",
    "HEXPIRE k far FIELDS 1 m",
    "HEXPIRE k far XX FIELDS 2 m m",
    "HPEXPIRE k far NX FIELDS c m m",
    "HEXPIREAT k at FIELDS 1 m",
    "HPEXPIREAT k at FIELDS 1 m",
    "HPERSIST k FIELDS 1 m",
    "HEXPIRETIME k FIELDS 1 m",
    "HSETEX k EX far FIELDS 1 m v",
    "HSETEX k FNX KEEPTTL FIELDS 2 m v m v",
    "HGETEX k PERSIST FIELDS 2 m m",
    "HGETEX k PXAT at FIELDS 1 m",
    "HGETDEL k FIELDS 2 m m",
    "RPUSH k m m m",
    "LPUSH k v m",
    "LPUSHX k m",
    "RPUSHX k m",
    "LPOP k",
    "RPOP k",
    "LPOP k c",
    "RPOP k c",
    "LLEN k",
    "LINDEX k i",
    "LSET k i m",
    "LINSERT k BEFORE m v",
    "LINSERT k AFTER m m",
    "LRANGE k i i",
    "LREM k c m",
    "LTRIM k i i",
    "LPOS k m RANK i",
    "LPOS k m COUNT c MAXLEN c",
    "LMOVE k k end end",
    "RPOPLPUSH k k",
    "LMPOP 2 k k end COUNT c",
    "LMPOP c k end",
    "SADD k m m m",
    "SADD k i i i",
    "SREM k m m",
    "SCARD k",
    "SISMEMBER k m",
    "SMISMEMBER k m m m",
    "SMEMBERS k",
    "SSCAN k 0",
    "SMOVE k k m",
    "SRANDMEMBER k c",
    "SINTER k k",
    "SUNION k k k",
    "SDIFF k k",
    "SINTERSTORE k k k",
    "SUNIONSTORE k k k",
    "SDIFFSTORE k k k",
    "SINTERCARD c k k",
    "SINTERCARD 2 k k LIMIT c",
    "ZADD k s m",
    "ZADD k s m s m s m",
    "ZADD k NX s m",
    "ZADD k XX CH s m s m",
    "ZADD k GT CH s m s m",
    "ZADD k LT INCR s m",
    "ZADD k NX XX s m",
    "ZINCRBY k s m",
    "ZREM k m m",
    "ZCARD k",
    "ZSCORE k m",
    "ZMSCORE k m m",
    "ZRANK k m",
    "ZRANK k m WITHSCORE",
    "ZREVRANK k m",
    "ZCOUNT k s s",
    "ZRANGE k i i",
    "ZRANGE k i i REV WITHSCORES",
    "ZRANGE k s s BYSCORE LIMIT c c",
    "ZRANGE k s s BYSCORE REV WITHSCORES",
    "ZREVRANGE k i i WITHSCORES",
    "ZRANGEBYSCORE k s s WITHSCORES LIMIT c c",
    "ZREVRANGEBYSCORE k s s",
    "ZREMRANGEBYRANK k i i",
    "ZREMRANGEBYSCORE k s s",
    "ZPOPMIN k",
    "ZPOPMAX k c",
    "ZMPOP 2 k k MIN COUNT c",
    "ZMPOP c k MAX",
    "ZRANDMEMBER k c",
    "ZSCAN k 0",
    "ZRANGESTORE k k i i",
    "ZRANGESTORE k k s s BYSCORE REV",
    "ZUNION 2 k k WITHSCORES",
    "ZUNION 2 k k WEIGHTS s s AGGREGATE MAX WITHSCORES",
    "ZINTER 2 k k WITHSCORES",
    "ZDIFF 2 k k WITHSCORES",
    "ZINTERCARD 2 k k LIMIT c",
    "ZUNIONSTORE k 2 k k AGGREGATE MIN",
    "ZINTERSTORE k 2 k k",
    "ZDIFFSTORE k c k k",
];

/// Commands whose replies come in any order.
const ANY_ORDER: [&str; 9] =
    ["hgetall", "hkeys", "hvals", "hscan", "smembers", "sscan", "sinter", "sunion", "sdiff"];

/// Commands with random results. Only the number of results is compared.
const RANDOM: [&str; 3] = ["hrandfield", "srandmember", "zrandmember"];

/// Returns whether a command can be compared with Redis 7.0, which has no hash field expiry and
/// prints scores with more digits.
pub fn redis_has(words: &[String]) -> bool {
    let name = words[0].to_lowercase();
    let fields_expire = name.starts_with('h')
        && (name.contains("ex") && name != "hexists" || name.ends_with("ttl"))
        || ["hpersist", "hgetdel"].contains(&&name[..]);
    !fields_expire && !name.starts_with('z')
}

/// Normalizes the reply to a collection command with unordered or random results. Returns `None`
/// for other replies.
pub fn comparable(name: &str, value: &Value) -> Option<String> {
    match value {
        Value::Error(_) => None,
        Value::Array(items) if RANDOM.contains(&name) => Some(format!("{} members", items.len())),
        Value::Bulk(_) if RANDOM.contains(&name) => Some("a member".into()),
        value if ANY_ORDER.contains(&name) => Some(resp::displayed(value.clone(), true)),
        _ => None,
    }
}

/// Returns the command that reads the whole value of a key of type `kind`.
pub fn shows(kind: &str) -> Option<&'static [&'static str]> {
    Some(match kind {
        "string" => &["GET"],
        "hash" => &["HGETALL"],
        "set" => &["SMEMBERS"],
        "list" => &["LRANGE", "0", "-1"],
        "zset" => &["ZRANGE", "0", "-1", "WITHSCORES"],
        _ => return None,
    })
}

//! Random commands on a few tiny keys with TTLs, and a form in which stores can be compared.
//!
//! Keys of one or two items become empty all the time, and a command's source is often its
//! destination. That is where a replay can differ from the original.

use std::collections::BTreeMap;

use base::ids::{DbId, ShardId};
use base::rng::Rng;
use store::journal::Records;
use store::{BlobExports, Store, StoredCollection, StoredEntry};

/// Commands by type, separated by `;`. The first one creates a key. `@k` is one of three keys, `@m`
/// one of two members, `@e` an end of a list, `@n` a small index, and `@t` a time in milliseconds.
const TYPES: [&str; 8] = [
    "SET @k 1;SET @k @m KEEPTTL;SET @k 2 PX @t;SET @k 3 GET PXAT 1;SETNX @k 1;MSET @k 1 @k 2;\
     MSETNX @k 1 @k 2;GETSET @k 1;GETDEL @k;GETEX @k PX @t;GETEX @k PERSIST;APPEND @k 1;INCR @k;\
     INCRBYFLOAT @k 0.5;SETRANGE @k 1 @m;SETBIT @k 9 1;BITFIELD @k INCRBY u4 8 1;\
     BITOP XOR @k @k @k;BITOP NOT @k @k",
    "RPUSH @k @m;LPUSHX @k @m;LPOP @k;RPOP @k 2;RPOPLPUSH @k @k;LMOVE @k @k @e @e;LSET @k @n @m;\
     LREM @k @n @m;LTRIM @k @n @n;LINSERT @k BEFORE @m @m;LMPOP 2 @k @k @e;\
     SORT @k ALPHA STORE @k;SORT @k BY nosort LIMIT 1 1 STORE @k;\
     RPUSH a a,BLMOVE a @k @e @e 0;RPUSH b a,BRPOPLPUSH b @k 0;\
     EVAL redis.call('lmove',KEYS[1],KEYS[2],'left','right') 2 @k @k;\
     EVAL redis.call('rpush',KEYS[2],redis.call('lpop',KEYS[1])) 2 @k @k",
    "SADD @k @m;SREM @k @m;SREM @k x y;SPOP @k;SPOP @k 2;SMOVE @k @k @m;SUNIONSTORE @k @k @k;\
     SINTERSTORE @k @k @k;SDIFFSTORE @k @k @k;SORT @k ALPHA STORE @k",
    "ZADD @k @n @m;ZADD @k XX GT @n @m;ZINCRBY @k 1 @m;ZREM @k @m;ZPOPMIN @k;ZMPOP 2 @k @k MAX;\
     ZREMRANGEBYRANK @k @n @n;ZREMRANGEBYSCORE @k 0 1;ZUNIONSTORE @k 2 @k @k;\
     ZINTERSTORE @k 2 @k @k;ZDIFFSTORE @k 2 @k @k;ZRANGESTORE @k @k @n @n;GEOADD @k 1 @n @m;\
     GEOSEARCHSTORE @k @k FROMLONLAT 1 0 BYRADIUS 50 km",
    "HSET @k @m 1;HSETNX @k @m 2;HDEL @k @m;HINCRBY @k @m 1;HINCRBYFLOAT @k @m 0.5;\
     HPEXPIRE @k @t FIELDS 1 @m;HPEXPIRE @k 0 FIELDS 2 @m @m;HPERSIST @k FIELDS 1 @m;\
     HSETEX @k PX @t FIELDS 1 @m 1;HSETEX @k KEEPTTL FIELDS 2 @m 1 @m 2;\
     HSETEX @k PXAT 1 FIELDS 2 @m 1 @m 2;HGETEX @k PX @t FIELDS 2 @m @m;\
     HGETEX @k PERSIST FIELDS 1 @m;HGETDEL @k FIELDS 1 @m",
    "XADD @k 1-* @m 1;XADD @k MAXLEN 0 1-* @m 1;XADD @k IDMP p @m * @m 1;XDEL @k 1-0 1-1;\
     XTRIM @k MAXLEN 0;XSETID @k 1-9;XGROUP CREATE @k g 0 MKSTREAM;XGROUP DESTROY @k g;\
     XGROUP SETID @k g 0;XGROUP DELCONSUMER @k g @m;XREADGROUP GROUP g @m STREAMS @k >;\
     XREADGROUP GROUP g @m STREAMS @k 0;XACK @k g 1-0;XCLAIM @k g @m 0 1-0 1-1;\
     XAUTOCLAIM @k g @m 0 0;XACKDEL @k g IDS 1 1-0;XDELEX @k DELREF IDS 1 1-1",
    "JSON.SET @k $ {\"x\":[1]};JSON.SET @k $ [];JSON.SET @k $.@m 1;JSON.DEL @k $;JSON.DEL @k $.*;\
     JSON.CLEAR @k $;JSON.MERGE @k $ null;JSON.MERGE @k $ {\"x\":null,\"y\":2};\
     JSON.MSET @k $ {} @k $ {\"y\":1};JSON.ARRPOP @k $.x;JSON.ARRAPPEND @k $..x 1;\
     JSON.NUMINCRBY @k $.y 1",
    "PFADD @k @m;PFCOUNT @k;PFMERGE @k @k @k;DEL a,BF.RESERVE a 0.1 1;BF.ADD a @m;\
     DEL b,CMS.INITBYDIM b 2 1;CMS.INCRBY b @m 1;CMS.MERGE b 2 b b",
];

const ANY_TYPE: &str = "PEXPIRE @k @t;PEXPIRE @k @t NX;PEXPIRE @k 9000000;PEXPIRE @k 9000000 NX;\
    PEXPIRE @k 0;PERSIST @k;DEL @k;RENAME @k @k;RENAMENX @k @k;COPY @k @k REPLACE;MOVE @k 1;\
    COPY @k @k DB 1 REPLACE;SWAPDB 0 1";

/// About `len` random commands. Most of them are for one type, so that few fail.
pub(crate) fn script(rng: &mut Rng, len: usize) -> Vec<String> {
    let (mut lines, mut commands) = (Vec::new(), "");
    for step in 0..len {
        if step % 50 == 0 {
            commands = *rng.pick(&TYPES);
            lines.push("DEL a b".into());
        }
        let choices: Vec<_> = match rng.below(10) {
            0 | 1 => commands.split(';').take(1).collect(),
            2..=4 => ANY_TYPE.split(';').collect(),
            _ => commands.split(';').collect(),
        };
        let template = *rng.pick(&choices);
        let filled = fill(template, rng);
        // A comma joins a blocking command to the one that makes it return.
        match filled.split_once(',').filter(|(_, next)| next.starts_with(['B', 'C'])) {
            Some((first, next)) => lines.extend([first.into(), next.into()]),
            None => lines.push(filled),
        }
    }
    lines
}

fn fill(template: &str, rng: &mut Rng) -> String {
    let mut parts = template.split('@');
    let mut line = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (kind, rest) = part.split_at(1);
        let choices: &[&str] = match kind {
            "k" => &["a", "a", "b", "c"],
            "m" => &["x", "y"],
            "e" => &["LEFT", "RIGHT"],
            "n" => &["0", "1", "-1"],
            _ => &["5", "30", "9000000"],
        };
        line += *rng.pick(choices);
        line += rest;
    }
    line
}

/// The value, TTLs and flags of the keys of [`script`] in `stores`, by database and name.
pub(crate) fn state<'a>(
    stores: impl IntoIterator<Item = &'a Store>,
) -> BTreeMap<(u8, &'static str), String> {
    let mut state = BTreeMap::new();
    for store in stores {
        for (db, name) in [0, 1].into_iter().flat_map(|db| ["a", "b", "c"].map(|it| (db, it))) {
            let key = store.hasher().key(name.as_bytes());
            let Some(entry) = store.stored_entry(DbId(db), key) else { continue };
            let text = format!("{:?} {:?} {}", entry.expires, entry.meta, value(&entry));
            assert!(state.insert((db, name), text).is_none(), "each key once");
        }
    }
    state
}

fn value(entry: &StoredEntry<'_>) -> String {
    let mut items = Vec::new();
    match entry.collection {
        // The order of their items depends on their history.
        Some(StoredCollection::Hash(hash)) => hash.walk(|field, value| {
            items.push(format!("{field:?}={value:?} {:?}", hash.expiry(field)));
        }),
        Some(StoredCollection::Set(set)) => set.walk(|member| {
            items.push(format!("{member:?}"));
            true
        }),
        _ => {
            let mut records = Records::default();
            records.push_entry(entry, &mut BlobExports::new(ShardId(0)));
            items.push(records.bytes().escape_ascii().to_string());
        }
    }
    items.sort();
    items.join(" ")
}

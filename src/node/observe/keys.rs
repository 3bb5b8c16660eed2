//! Lists the node's keys and reads their values for the console, in short steps on the shards.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use controlplane::stats::{KeyEntry, KeyPage, KeySearch, KeyValue, ShardStalled};
use dataplane::shard::ShardHandle;
use driver::Waker;
use shards::command::{KeyInfo, KeyQuery};
use shards::ids::DbId;
use store::tap::printable;

/// Time after which a scan returns the keys that it has found.
const SCAN_TIME: Duration = Duration::from_millis(300);

type ShardHandles = [(Arc<ShardHandle>, Waker)];

pub(super) fn page(shards: &ShardHandles, search: &KeySearch) -> Result<KeyPage, ShardStalled> {
    let (deadline, mut found) = (Instant::now() + SCAN_TIME, Vec::<KeyInfo>::new());
    let mut page = KeyPage { cursor: search.cursor, ..KeyPage::default() };
    let (mut owner, mut min_bytes) = (0, 0);
    while Instant::now() < deadline {
        let (shard, waker) = &shards[owner % shards.len()];
        let pattern = search.pattern.clone().into_bytes();
        let query = KeyQuery::Scan { cursor: page.cursor, pattern, min_bytes };
        let report = shard.browse_keys(DbId(search.db), query, waker).ok_or(ShardStalled)?;
        let Some(cursor) = report.cursor else {
            owner += 1;
            continue;
        };
        (page.cursor, page.scanned) = (cursor, page.scanned + report.scanned);
        found.extend(report.keys);
        if search.is_by_size {
            found.sort_by_key(|key| Reverse(key.entry.bytes));
            found.truncate(search.limit);
            min_bytes = found.get(search.limit - 1).map_or(0, |smallest| smallest.entry.bytes + 1);
        }
        if cursor == 0 || !search.is_by_size && found.len() >= search.limit {
            return Ok(KeyPage { keys: found.iter().map(entry).collect(), ..page });
        }
    }
    // The cursor 0 would end a scan that has not begun.
    let keys = found.iter().map(entry).collect();
    Some(KeyPage { keys, ..page }).filter(|page| page.cursor != 0).ok_or(ShardStalled)
}

pub(super) fn value(
    shards: &ShardHandles,
    db: u8,
    key: &[u8],
) -> Result<Option<KeyValue>, ShardStalled> {
    for (shard, waker) in shards {
        let report =
            shard.browse_keys(DbId(db), KeyQuery::Value(key.into()), waker).ok_or(ShardStalled)?;
        if let Some(info) = report.keys.first() {
            let text = |(name, value): &(Vec<u8>, Vec<u8>)| {
                [name, value].map(|bytes| escape_invalid(bytes))
            };
            let elements = report.value.elements.iter().map(text).collect();
            return Ok(Some(KeyValue {
                entry: entry(info),
                elements,
                truncated: report.value.is_truncated,
            }));
        }
    }
    Ok(None)
}

fn entry(KeyInfo { key, entry }: &KeyInfo) -> KeyEntry {
    KeyEntry {
        key: printable(key),
        hex: hex::encode(key),
        kind: entry.kind.name(),
        bytes: entry.bytes,
        expires_at_ms: entry.expiry.map(|at| at.0),
    }
}

/// Converts bytes to text, with invalid UTF-8 as `\xNN`.
fn escape_invalid(bytes: &[u8]) -> String {
    bytes
        .utf8_chunks()
        .map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii()))
        .collect()
}

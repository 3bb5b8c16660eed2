//! Lets a primary reply to reads of unchanged keys before its replicas have confirmed other writes.
//!
//! The replication thread records the last change of each key, by hash. Recording costs it much of
//! its time, so it is done only while a replica is far away.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use store::journal::{BatchHead, Position, Record};

use crate::command::{Args, CommandSpec, Flags, Group, RequestPolicy};

const BUCKETS: usize = 1 << 14;
/// Maximum number of keys of the reads whose replies are sent together.
const MAX_KEYS: usize = 15;

fn bucket_of(key: &[u8]) -> u16 {
    (rapidhash::v3::rapidhash_v3(key) as usize % BUCKETS) as u16
}

/// The keys that a connection's unsent replies depend on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadSet {
    /// No request has been recorded, so the replies may depend on any key.
    #[default]
    Unknown,
    /// All requests are reads of the first of these buckets.
    Keys(u8, [u16; MAX_KEYS]),
    /// A request writes, or reads keys that are not listed.
    Any,
}

impl ReadSet {
    /// Adds a request. `is_first` says that the connection has no other reply to send or to wait for.
    pub fn add(&mut self, spec: Option<&CommandSpec>, args: &Args<'_>, is_first: bool) {
        if *self == Self::Unknown && is_first {
            *self = Self::Keys(0, [0; MAX_KEYS]);
        }
        let spec = spec.filter(|spec| spec.takes(args.len()) && reads_only_its_keys(spec));
        let (Self::Keys(count, buckets), Some(spec)) = (&mut *self, spec) else {
            return *self = Self::Any;
        };
        for index in spec.keys.of(args) {
            let Some(bucket) = buckets.get_mut(usize::from(*count)) else {
                return *self = Self::Any;
            };
            (*bucket, *count) = (bucket_of(args.at(index)), *count + 1);
        }
    }
}

fn reads_only_its_keys(spec: &CommandSpec) -> bool {
    use RequestPolicy::{Gather, Home, Sum, Values};
    let is_read = matches!(spec.request_policy, Home | Sum | Values | Gather)
        && spec.flags.has(Flags::READONLY)
        && !spec.flags.has(Flags::BLOCKING)
        && !spec.flags.has(Flags::DANGEROUS) // SORT_RO may read more keys than it declares
        && !spec.keys.is_none()
        && !matches!(spec.group, Group::Limits | Group::Memcached);
    is_read || matches!(spec.name, "ping" | "echo")
}

/// The journal position of the last change of each key. Only the replication thread writes it.
#[derive(Debug)]
pub struct ChangeTable {
    keys: Box<[AtomicU64]>,
    /// The last batch that counts for all keys, because it is not recorded or names none.
    all_keys: AtomicU64,
    /// The last batch that the table covers.
    recorded: AtomicU64,
    is_recording: AtomicBool,
    has_recorded: AtomicBool,
}

impl Default for ChangeTable {
    fn default() -> Self {
        Self {
            keys: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect(),
            all_keys: AtomicU64::new(0),
            recorded: AtomicU64::new(0),
            is_recording: AtomicBool::new(false),
            has_recorded: AtomicBool::new(false),
        }
    }
}

impl ChangeTable {
    /// Starts or stops recording.
    pub fn set_recording(&self, is_on: bool) {
        if self.is_recording() != is_on {
            self.is_recording.store(is_on, Ordering::Relaxed);
            self.has_recorded.store(true, Ordering::Relaxed);
        }
    }

    /// Whether new batches will be recorded.
    #[inline]
    pub fn is_recording(&self) -> bool {
        self.is_recording.load(Ordering::Relaxed)
    }

    /// Whether connections must keep their [`ReadSet`]. It never ends, so that no set misses a request.
    #[inline]
    pub fn needs_read_sets(&self) -> bool {
        self.has_recorded.load(Ordering::Relaxed)
    }

    /// Records `batches`, each encoded as its length and its records, from the position `first` on.
    pub fn record(&self, first: Position, mut batches: &[u8]) {
        let mut position = first.0;
        if self.recorded.load(Ordering::Relaxed) + 1 != position {
            self.all_keys.store(position - 1, Ordering::Relaxed);
        }
        while let Some((head, body)) = batches.split_first_chunk()
            && let Some(BatchHead(len)) = BatchHead::decode(*head)
            && let Some((mut records, rest)) = body.split_at_checked(len as usize)
        {
            while let Some(record) = Record::next(&mut records).transpose() {
                let change = match record.as_ref().map(|record| (record, record.key())) {
                    Ok((Record::Renamed { .. } | Record::Transferred { .. }, _) | (_, None))
                    | Err(_) => &self.all_keys,
                    Ok((_, Some((_, _, key)))) => &self.keys[usize::from(bucket_of(key))],
                };
                change.store(position, Ordering::Relaxed);
            }
            (batches, position) = (rest, position + 1);
        }
        self.recorded.store(position - 1, Ordering::Release);
    }

    /// The last change that replies to `reads` depend on, if they were built when the journal ended at
    /// `end`. `None` until the table covers that position.
    pub fn last_change(&self, reads: &ReadSet, end: Position) -> Option<Position> {
        let ReadSet::Keys(count, buckets) = reads else { return Some(end) };
        (self.recorded.load(Ordering::Acquire) >= end.0).then(|| {
            let keys = buckets[..usize::from(*count)].iter().map(|it| &self.keys[usize::from(*it)]);
            let changes = keys.chain([&self.all_keys]).map(|it| it.load(Ordering::Relaxed));
            Position(changes.max().unwrap_or(end.0).min(end.0))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{OwnedArgs, lookup};
    use crate::ids::DbId;
    use crate::slot::slot_of;

    fn reads(requests: &[&str], is_first: bool) -> ReadSet {
        let mut set = ReadSet::default();
        for request in requests {
            let words: Vec<_> = request.split(' ').map(str::as_bytes).collect();
            set.add(lookup(words[0]), &OwnedArgs::of(&words).as_args(), is_first);
        }
        set
    }

    fn batch(record: &Record<'_>) -> Vec<u8> {
        let mut records = Vec::new();
        record.encode(&mut records);
        [&BatchHead(records.len() as u64).encode()[..], &records].concat()
    }

    #[test]
    fn a_read_depends_only_on_the_changes_of_its_keys() {
        let removed = |key| batch(&Record::Removed { db: DbId(0), slot: slot_of(key), key });
        let table = ChangeTable::default();
        table
            .record(Position(11), &[removed(b"{t}a"), removed(b"{t}b"), removed(b"{t}c")].concat());
        let last =
            |requests: &[&str], end| table.last_change(&reads(requests, true), Position(end));
        assert_eq!(
            last(&["GET {t}quiet", "PING"], 13),
            Some(Position(10)),
            "earlier batches are unknown"
        );
        assert_eq!(last(&["GET {t}a"], 13), Some(Position(11)));
        assert_eq!(last(&["GET {t}a", "MGET x {t}b"], 13), Some(Position(12)));
        assert_eq!(last(&["GET {t}a"], 14), None);
        for request in
            ["INCR x", "DBSIZE", "KEYS *", "SORT_RO x", "EVAL_RO s 1 x", "EXEC", "NONE", "GET"]
        {
            assert_eq!(last(&["GET x", request, "GET y"], 13), Some(Position(13)), "{request}");
        }
        assert_eq!(reads(&["GET x"], false), ReadSet::Any);
        assert_eq!(reads(&["GET x"; MAX_KEYS + 1], true), ReadSet::Any);
        table.record(Position(14), &batch(&Record::CatalogCleared));
        assert_eq!(last(&["GET {t}a"], 14), Some(Position(14)));
    }
}

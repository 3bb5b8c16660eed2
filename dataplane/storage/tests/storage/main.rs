//! Storage tests: power cuts, full and failing disks, and damaged files.

mod directory;
mod fixtures;
mod power_cuts;
mod threads;

use std::collections::BTreeMap;
use std::path::PathBuf;

use base::ids::{DbId, ShardId};
use base::partition::Partition;
use base::time::{Nanos, Now};
use storage::rebuild::StoreSetup;
use store::journal::{Record, Records};
use store::{BlobExports, ScanCursor, Store};

/// The fixed current time of all tests.
const NOW: Now = Now { mono: Nanos(1_000_000_000), wall_us: 1_700_000_000_000_000 };
const DB: DbId = DbId(0);

fn setup(shards: u16) -> StoreSetup {
    StoreSetup { partition: Partition::new(shards).expect("shards"), databases: 16, now: NOW }
}

/// Returns an unused temporary path for a test's directory.
fn dir(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("corelane-{}-{name}", std::process::id()));
    // Remove leftovers of an earlier run with the same process ID.
    let _ = std::fs::remove_dir_all(&path);
    path
}

/// Value and expiry by database and key. Collections appear as the encoded items of their records.
type Content = BTreeMap<(u8, Vec<u8>), (Vec<u8>, Option<u64>)>;

fn content(store: &Store) -> Content {
    let mut content = Content::new();
    let mut lender = BlobExports::new(ShardId(0));
    store.export(ScanCursor(0), ScanCursor::END, &mut |entry| {
        let value = match entry.value.bytes() {
            long if long.len() > 100_000 => long.to_vec(),
            _ => {
                let mut records = Records::default();
                records.push_entry(&entry, &mut lender);
                values(records.bytes())
            }
        };
        let value = (value, entry.expires.map(|at| at.0));
        content.insert((entry.db.0, entry.key.bytes().to_vec()), value);
    });
    content
}

/// Concatenates the values or items in the records of one key.
fn values(mut records: &[u8]) -> Vec<u8> {
    let mut all = Vec::new();
    while let Some(record) = Record::next(&mut records).expect("our own record") {
        match record {
            Record::Set { value, .. } => all.extend_from_slice(value),
            Record::Collection { items, .. } | Record::Part { items, .. } => {
                all.extend_from_slice(items);
            }
            other => panic!("{other:?} is no value"),
        }
    }
    all
}

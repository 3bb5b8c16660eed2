//! Tests of the Raft log on disk, including openraft's storage test suite.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

mod faults;
mod groups;

use super::log_file::{self, Kind, Record};
use super::log_store::LogStore;
use super::machine::{Machine, SnapshotWriter, StateMachine};
use super::types::TypeConfig;

/// A temporary directory that is removed on drop.
struct Folder(PathBuf);

impl Folder {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("corelane-raft-{}-{n}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A state machine that concatenates all commands.
#[derive(Default)]
struct Memory(Vec<u8>);

impl StateMachine for Memory {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        self.0.extend_from_slice(command);
        command.to_vec()
    }

    fn snapshot(&self) -> SnapshotWriter {
        let all = self.0.clone();
        Box::new(move |to| to.write_all(&all))
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        self.0 = snapshot.to_vec();
        Ok(())
    }
}

struct Stores;

impl StoreBuilder<TypeConfig, LogStore, Machine, Folder> for Stores {
    async fn build(&self) -> Result<(Folder, LogStore, Machine), StorageError<TypeConfig>> {
        let dir = Folder::new();
        let (journal, records, _) = log_file::open(place(&dir.0)).unwrap();
        let store = LogStore::new(Arc::new(journal), records).unwrap();
        let machine = Machine::open(&dir.0, Box::new(Memory::default())).unwrap();
        Ok((dir, store, machine))
    }
}

#[test]
#[ignore = "ci: slow"]
fn the_store_passes_the_openraft_suite() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(Suite::test_store(&Stores)).unwrap();
}

fn place(dir: &Path) -> log_file::Place {
    log_file::Place { dir: dir.into(), directory: 5, salt: 7 }
}

fn entry(index: u64) -> Record {
    Record { kind: Kind::Entry, index, body: vec![index as u8; 5_000] }
}

/// Appends records, waiting for each to be synced, and closes the log.
fn append(dir: &Path, records: Vec<Record>) {
    let (journal, _, thread) = log_file::open(place(dir)).unwrap();
    for record in records {
        let (notify, flushed) = std::sync::mpsc::channel();
        let done = Box::new(move |written| notify.send(written).unwrap());
        log_file::Journal::append(&journal, vec![record], Some(done));
        flushed.recv().unwrap().unwrap();
    }
    drop(journal);
    thread.join().unwrap();
}

fn read(dir: &Path) -> std::io::Result<Vec<Record>> {
    log_file::open(place(dir)).map(|(journal, records, thread)| {
        drop(journal);
        thread.join().unwrap();
        records
    })
}

/// Writes three log entries, damages the segment file with `harm`, and returns how many entries
/// survive. The entries' frames start at offsets 4096, 12288 and 20480, and take 8 KiB each.
fn after(harm: impl Fn(&File)) -> std::io::Result<usize> {
    let dir = Folder::new();
    append(&dir.0, (1..=3).map(entry).collect());
    harm(&OpenOptions::new().write(true).open(dir.0.join("0000000001")).unwrap());
    let left = read(&dir.0)?.len();
    // A later write is readable, and the torn entry does not reappear.
    append(&dir.0, vec![entry(9)]);
    let found = read(&dir.0)?;
    assert_eq!((found.len(), found.last()), (left + 1, Some(&entry(9))));
    Ok(left)
}

#[test]
fn a_torn_tail_is_dropped_and_earlier_corruption_is_rejected() {
    assert_eq!(after(|_| ()).unwrap(), 3);
    assert_eq!(after(|file| file.write_all_at(&[9; 100], 20_480 + 4_200).unwrap()).unwrap(), 2);
    assert_eq!(after(|file| file.write_all_at(&[0; 100], 20_480).unwrap()).unwrap(), 2);
    for at in [12_288, 12_288 + 100, 4_096] {
        let refused = after(|file| file.write_all_at(&[99], at).unwrap()).unwrap_err();
        assert!(refused.to_string().contains("may have forgotten"), "{refused}");
    }
    assert!(after(|file| file.write_all_at(&[9], 30).unwrap()).is_err());
}

/// Tests Raft log entries that are longer than one on-disk frame, and longer than a whole segment
/// file.
#[test]
fn long_entries() {
    let dir = Folder::new();
    let long = |index, bytes: usize| Record { body: vec![index as u8; bytes], ..entry(index) };
    let records = vec![long(1, 3 << 20), long(2, 9 << 20), long(3, 5), long(4, 1 << 20)];
    append(&dir.0, records.clone());
    assert_eq!(read(&dir.0).unwrap(), records);
}

#[test]
#[ignore = "ci: slow"]
fn purging_segments_keeps_the_latest_vote() {
    let dir = Folder::new();
    let vote = Record { kind: Kind::Vote, index: 0, body: vec![1, 2, 3] };
    let large = |index| Record { body: vec![1; 3 << 20], ..entry(index) };
    append(&dir.0, [vec![vote.clone()], (1..=6).map(large).collect()].concat());
    let segments = || std::fs::read_dir(&dir.0).unwrap().count();
    assert!(segments() >= 3);
    append(&dir.0, vec![Record { kind: Kind::Purge, index: 6, body: Vec::new() }]);
    assert_eq!(segments(), 1);
    assert!(read(&dir.0).unwrap().contains(&vote));
}

#[test]
fn the_first_entry_survives_restarts() {
    let dir = Folder::new();
    append(&dir.0, vec![entry(0)]);
    append(&dir.0, vec![entry(1)]);
    assert_eq!(read(&dir.0).unwrap(), [entry(0), entry(1)]);
}

#[test]
fn restarts_do_not_accumulate_unused_space() {
    let dir = Folder::new();
    (1..=5).for_each(|index| append(&dir.0, vec![entry(index)]));
    let files = std::fs::read_dir(&dir.0).unwrap();
    let bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
    assert!(bytes < 9 << 20, "{bytes} bytes are more than one whole segment");
    assert_eq!(read(&dir.0).unwrap(), (1..=5).map(entry).collect::<Vec<_>>());
}

#[test]
fn a_failed_write_is_reported_and_retried() {
    let dir = Folder::new();
    let (journal, _, thread) = log_file::open(place(&dir.0)).unwrap();
    // The entry needs a new segment, which cannot be created while a directory has its name.
    let obstacle = dir.0.join("0000000001.new");
    std::fs::create_dir(&obstacle).unwrap();
    let large = Record { body: vec![1; 9 << 20], ..entry(1) };
    let (notify, flushed) = std::sync::mpsc::channel();
    let done = Box::new(move |written| notify.send(written).unwrap());
    log_file::Journal::append(&journal, vec![large.clone()], Some(done));
    while journal.health.error().is_none() {
        assert!(flushed.try_recv().is_err(), "the entry is not acknowledged");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    std::fs::remove_dir(obstacle).unwrap();
    flushed.recv().unwrap().unwrap();
    assert_eq!(journal.health.error(), None);
    drop(journal);
    thread.join().unwrap();
    assert_eq!(read(&dir.0).unwrap(), [large]);
}

#[test]
fn an_older_snapshot_never_replaces_a_newer_one() {
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::snapshot::{Content, FILE, Snapshot, read};
    use super::types::{LogId, SnapshotMeta};
    let dir = Folder::new();
    let machine = Machine::open(&dir.0, Box::new(Memory::default())).unwrap();
    let snapshot = |index: u64| {
        let last_log_id = Some(LogId { leader_id: CommittedLeaderId { term: 1 }, index });
        Snapshot {
            meta: SnapshotMeta { last_log_id, ..SnapshotMeta::default() },
            snapshot: Content::Memory(vec![index as u8; 1 << 20]),
        }
    };
    std::thread::scope(|scope| {
        for index in [9, 3, 7, 1] {
            let (machine, snapshot) = (&machine, snapshot(index));
            scope.spawn(move || machine.save(&snapshot));
        }
    });
    machine.save(&snapshot(5));

    let mut stored = Vec::new();
    read(&dir.0.join(FILE)).unwrap().unwrap().snapshot.write_to(&mut stored).unwrap();
    assert!(stored == vec![9; 1 << 20]);
}

#[test]
fn a_large_state_is_snapshotted_only_on_request() {
    use futures_util::FutureExt;
    use openraft::storage::RaftStateMachine;

    let dir = Folder::new();
    let machine = Machine::open(&dir.0, Box::new(Memory::default())).unwrap();
    let builds = |force| {
        machine.clone().try_create_snapshot_builder(force).now_or_never().unwrap().is_some()
    };
    assert!(builds(false));
    let file = File::create(dir.0.join(super::snapshot::FILE)).unwrap();
    file.set_len(super::compaction::MAX_BYTES as u64 + 1).unwrap();
    assert_eq!([builds(false), builds(true)], [false, true]);
    machine.allow_snapshot();
    assert_eq!([builds(false), builds(false)], [true, false]);
}

//! Saves the keys that a node brings along as an RDB file, before a full resync replaces them.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use shards::journal::{Part, Record, RecordError, take_string};
use shards::replication::ResyncChunk;
use shards::store::{Kind, ScanCursor};
use shards::time::UnixMs;

use crate::rdb::{Entry, Value, Writer};

#[derive(Debug, thiserror::Error)]
pub(super) enum BackupError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("a key has a type that cannot be written")]
    UnsupportedType,
    #[error("the walk through the keys was interrupted")]
    Interrupted,
}

/// A backup that a helper thread is writing.
pub(super) struct Backup {
    path: PathBuf,
    chunks: flume::Sender<ResyncChunk>,
    thread: JoinHandle<Result<(), BackupError>>,
}

impl Backup {
    pub(super) fn start(path: PathBuf) -> io::Result<Self> {
        let (chunks, queue) = flume::unbounded();
        let target = path.clone();
        let work = move || {
            let partial = target.with_extension("part");
            let written = write(&partial, &queue).and_then(|()| {
                std::fs::rename(&partial, &target)?;
                Ok(File::open(target.parent().unwrap_or(&target))?.sync_all()?)
            });
            written.inspect_err(|_| drop(std::fs::remove_file(&partial)))
        };
        let thread = std::thread::Builder::new().name("replica-backup".into()).spawn(work)?;
        Ok(Self { path, chunks, thread })
    }

    pub(super) fn wants_chunks(&self) -> bool {
        self.chunks.is_empty()
    }

    pub(super) fn add(&self, chunk: ResyncChunk) {
        let _ = self.chunks.send(chunk); // `finish` reports a thread that has failed
    }

    pub(super) fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    pub(super) fn finish(self) -> Result<PathBuf, BackupError> {
        drop(self.chunks);
        self.thread.join().unwrap_or(Err(BackupError::Interrupted)).map(|()| self.path)
    }
}

/// The keys of one chunk, by database and name.
type Entries = BTreeMap<(u8, Vec<u8>), Entry>;

fn write(path: &Path, chunks: &flume::Receiver<ResyncChunk>) -> Result<(), BackupError> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    let mut writer = Writer::new(file)?;
    let (mut unfinished, mut covered) = (BTreeMap::<u16, Entries>::new(), 0);
    while covered < ScanCursor::END.0 {
        let chunk = chunks.recv().map_err(|_| BackupError::Interrupted)?;
        let (entries, mut records) =
            (unfinished.entry(chunk.shard).or_default(), &chunk.records[..]);
        while let Some(record) = Record::next(&mut records)? {
            add_record(entries, &record).ok_or(BackupError::UnsupportedType)?;
        }
        if let Some((from, to)) = chunk.range {
            std::mem::take(entries).values().try_for_each(|entry| writer.add(entry))?;
            covered += to.0 - from.0;
        }
    }
    Ok(writer.finish()?.sync_all()?)
}

/// Handles the records that a walk makes of a store which does not change.
fn add_record(entries: &mut Entries, record: &Record<'_>) -> Option<()> {
    let (db, key, expires, value) = match *record {
        Record::Set { db, key, value, expires, .. } => {
            (db, key, expires, Value::String(value.into()))
        }
        Record::Collection { db, key, kind, items, expires, .. } => {
            let mut value = match kind {
                Kind::Hash => Value::Hash(Vec::new()),
                Kind::List => Value::List(Vec::new()),
                Kind::Set => Value::Set(Vec::new()),
                Kind::SortedSet => Value::SortedSet(Vec::new()),
                _ => return None,
            };
            add_items(&mut value, items)?;
            (db, key, expires, value)
        }
        Record::Part { db, key, part, items, .. } => {
            let value = &mut entries.get_mut(&(db.0, key.to_vec()))?.value;
            let is_expiry = part == Part::FieldsExpire;
            return if is_expiry { expire_fields(value, items) } else { add_items(value, items) };
        }
        Record::Expiry { db, key, expires, .. } => {
            entries.get_mut(&(db.0, key.to_vec()))?.expires = expires;
            return Some(());
        }
        _ => return None,
    };
    entries
        .insert((db.0, key.to_vec()), Entry { db: db.0.into(), key: key.to_vec(), expires, value });
    Some(())
}

fn add_items(value: &mut Value, items: &[u8]) -> Option<()> {
    let items = &mut shards::journal::Bytes(items);
    while !items.0.is_empty() {
        match value {
            Value::List(all) | Value::Set(all) => all.push(take_string(items)?.into()),
            Value::SortedSet(all) => {
                all.push((f64::from_bits(items.u64()?), take_string(items)?.into()))
            }
            Value::Hash(all) => {
                all.push((take_string(items)?.into(), take_string(items)?.into(), None))
            }
            _ => return None,
        }
    }
    Some(())
}

fn expire_fields(value: &mut Value, items: &[u8]) -> Option<()> {
    let (Value::Hash(fields), items) = (value, &mut shards::journal::Bytes(items)) else {
        return None;
    };
    while !items.0.is_empty() {
        let (at, name) = (items.u64()?, take_string(items)?);
        fields.iter_mut().rfind(|(field, ..)| field == name)?.2 = Some(UnixMs(at));
    }
    Some(())
}

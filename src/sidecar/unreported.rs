//! The quota usage that a sidecar has granted by itself, and has yet to report to a node.
//!
//! The usage outlasts the process. The serving process saves it in the data directory. The old process
//! of an upgrade appends it to a memory file, from which the new one takes it over. Both files hold
//! records of a u32 length, the bucket's name and u32 tokens.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use atomic_file::stored_file;
use rustix::process::{Pid, getppid};

/// Maximum number of buckets whose usage waits for a node to return.
const MAX_BUCKETS: usize = 65_536;
/// The name and the kind of the file in the data directory.
const FILE: &str = "unreported";
/// A crash loses the usage of this time, or repeats its reports.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The unreported tokens of each bucket. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Unreported(Arc<Mutex<Buckets>>);

#[derive(Default)]
struct Buckets {
    tokens: BTreeMap<Box<[u8]>, u32>,
    is_unsaved: bool,
}

pub(super) fn limit_of(bucket: &[u8]) -> Option<&[u8]> {
    bucket.split(|byte| *byte == b':').next()
}

impl Unreported {
    pub(super) fn add(&self, bucket: &[u8], tokens: u32) {
        let mut buckets = self.lock();

        if buckets.tokens.len() < MAX_BUCKETS || buckets.tokens.contains_key(bucket) {
            let sum = buckets.tokens.entry(bucket.into()).or_default();
            *sum = sum.saturating_add(tokens);
            buckets.is_unsaved = true;
        }
    }

    /// The first bucket whose name comes after `bucket`.
    pub(super) fn next_after(&self, bucket: &[u8]) -> Option<Box<[u8]>> {
        let buckets = self.lock();
        let mut later =
            buckets.tokens.range::<[u8], _>((Bound::Excluded(bucket), Bound::Unbounded));

        later.next().map(|(name, _)| name.clone())
    }

    /// Removes and returns up to `max` successive buckets of one limit, starting at `first`.
    pub(super) fn take_from(&self, first: &[u8], max: usize) -> Vec<(Box<[u8]>, u32)> {
        let mut buckets = self.lock();
        buckets.is_unsaved = true;

        let later = buckets.tokens.range::<[u8], _>((Bound::Included(first), Bound::Unbounded));
        let of_limit = later.map(|(name, _)| name).take_while(|it| limit_of(it) == limit_of(first));
        let names: Vec<_> = of_limit.take(max).cloned().collect();

        names.iter().filter_map(|name| buckets.tokens.remove_entry(name)).collect()
    }

    /// Adds the complete records of `bytes`, and returns their length.
    fn add_records(&self, bytes: &[u8]) -> usize {
        let mut rest = bytes;

        while let Some((len, after)) = rest.split_first_chunk()
            && let Some((bucket, after)) = after.split_at_checked(u32::from_le_bytes(*len) as usize)
            && let Some((tokens, after)) = after.split_first_chunk()
        {
            self.add(bucket, u32::from_le_bytes(*tokens));
            rest = after;
        }
        bytes.len() - rest.len()
    }

    fn lock(&self) -> MutexGuard<'_, Buckets> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Buckets {
    fn encode(&self) -> Vec<u8> {
        let mut records = Vec::new();

        for (bucket, tokens) in &self.tokens {
            records.extend_from_slice(&(bucket.len() as u32).to_le_bytes());
            records.extend_from_slice(bucket);
            records.extend_from_slice(&tokens.to_le_bytes());
        }
        records
    }
}

/// The reading end of the memory file of an upgrade.
struct Predecessor {
    file: File,
    offset: u64,
    pid: Option<Pid>,
}

impl Predecessor {
    /// Adds the new records to `usage`. Returns whether more can follow.
    fn poll(&mut self, usage: &Unreported) -> io::Result<bool> {
        // First, so that the last records of a process that has ended are still read.
        let is_running = getppid() == self.pid;

        let mut bytes = vec![0; self.file.metadata()?.len().saturating_sub(self.offset) as usize];
        self.file.read_exact_at(&mut bytes, self.offset)?;
        self.offset += usage.add_records(&bytes) as u64;
        Ok(is_running)
    }
}

/// Keeps [`Unreported`] usage for the process that replaces this one.
pub(super) struct UsageKeeper {
    pub(super) usage: Unreported,
    path: Option<PathBuf>,
    next_save: Instant,
    has_save_failed: bool,
    predecessor: Option<Predecessor>,
    successor: Option<Arc<File>>,
}

impl UsageKeeper {
    /// Takes the usage from the memory file of an upgrade, or else from the data directory.
    pub(super) fn open(data_dir: Option<&Path>, inherited: Option<File>) -> Self {
        let usage = Unreported::default();
        let path = data_dir.map(|directory| directory.join(FILE));

        usage.lock().is_unsaved = true;

        if let Some(path) = path.as_deref().filter(|_| inherited.is_none()) {
            match stored_file::read_bytes(path, FILE) {
                Ok(records) => _ = usage.add_records(&records.unwrap_or_default()),
                Err(error) => warn_of_loss(&error),
            }
        }

        Self {
            usage,
            path,
            next_save: Instant::now() + SAVE_INTERVAL,
            has_save_failed: false,
            predecessor: inherited.map(|file| Predecessor { file, offset: 0, pid: getppid() }),
            successor: None,
        }
    }

    /// Passes all usage from now on to the new process of an upgrade, which reads `file`.
    pub(super) fn hand_over(&mut self, file: Arc<File>) {
        self.path = None;
        self.successor = Some(file);
        self.tick();
    }

    /// Exchanges usage with the other processes of an upgrade, and saves it if that is due.
    pub(super) fn tick(&mut self) {
        self.predecessor.take_if(|predecessor| {
            !predecessor.poll(&self.usage).inspect_err(|error| warn_of_loss(error)).unwrap_or(false)
        });

        if let Some(file) = &mut self.successor {
            let records = std::mem::take(&mut *self.usage.lock()).encode();
            if let Err(error) = file.write_all(&records) {
                warn_of_loss(&error);
                self.successor = None;
            }
        }

        if Instant::now() >= self.next_save {
            self.next_save = Instant::now() + SAVE_INTERVAL;
            self.save();
        }
    }

    /// Passes on or saves all usage at once, before the process ends.
    pub(super) fn flush(&mut self) {
        self.tick();
        self.usage.lock().is_unsaved = true;
        self.save();
    }

    fn save(&mut self) {
        let Some(path) = &self.path else { return };
        let mut buckets = self.usage.lock();
        if !std::mem::take(&mut buckets.is_unsaved) && !self.has_save_failed {
            return;
        }
        let records = buckets.encode();
        drop(buckets);

        let saved = replace_file(path, &records);
        if let Err(error) = &saved
            && !self.has_save_failed
        {
            tracing::warn!(%error, "cannot save {}", path.display());
        }
        self.has_save_failed = saved.is_err();
    }
}

fn replace_file(path: &Path, records: &[u8]) -> io::Result<()> {
    if !records.is_empty() {
        return stored_file::prepare_with(path, FILE, |body| body.write_all(records))?.commit();
    }

    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn warn_of_loss(error: &dyn std::error::Error) {
    tracing::warn!(%error, "some usage of quotas is not reported to the cluster");
}

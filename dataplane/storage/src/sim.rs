//! A simulated disk with seeded fault injection, for tests.
//!
//! Files live in memory. At a power cut, each unsynced block is kept or lost independently,
//! regardless of write order. A created or renamed file is certain to keep its name only after a
//! directory sync.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use store::journal::BLOCK_BYTES;

use super::disk::{Aligned, Disk, DiskFile};

/// Faults to inject.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Number of file syncs that succeed before one fails and loses its data.
    pub failing_sync: Option<u32>,
    /// Number of writes that succeed before one fails.
    pub failing_write: Option<u32>,
    /// Maximum total size of all files.
    pub capacity: Option<u64>,
    /// Whether writes may be cut short.
    pub short_writes: bool,
    /// Whether every other read of a file is cut short, possibly to no bytes at all.
    pub short_reads: bool,
    /// Number of file syncs that succeed before one reports success but loses its data.
    pub lying_sync: Option<u32>,
    /// The error number with which creating a file fails.
    pub failing_create: Option<i32>,
    /// Creating a file blocks while this is set.
    pub stalled: bool,
    /// Syncing a file blocks while this is set.
    pub stalled_syncs: bool,
}

/// A file's durable blocks and unsynced writes, by block number.
#[derive(Clone, Default)]
struct Content {
    len: u64,
    was_read_short: bool,
    durable: HashMap<u64, Vec<u8>>,
    /// Each write of a block since the last sync, in order.
    pending: HashMap<u64, Vec<Vec<u8>>>,
}

impl Content {
    fn block(&self, number: u64) -> Option<&Vec<u8>> {
        self.pending.get(&number).and_then(|versions| versions.last()).or(self.durable.get(&number))
    }
}

/// A directory change that becomes durable at the next directory sync.
#[derive(Clone)]
enum NameChange {
    Put(PathBuf, usize),
    Remove(PathBuf),
}

#[derive(Default)]
struct State {
    files: Vec<Content>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    changes: Vec<NameChange>,
    faults: Faults,
    random: u64,
    /// Number of power cuts. A power cut invalidates all open files.
    life: u32,
}

impl State {
    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.random;
        z = (z ^ z >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ z >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ z >> 31) % below
    }

    fn change(&mut self, change: NameChange) {
        apply(&mut self.names, &change);
        self.changes.push(change);
    }

    fn bytes(&self) -> u64 {
        self.names.values().map(|file| self.files[*file].len).sum()
    }
}

fn apply(names: &mut BTreeMap<PathBuf, usize>, change: &NameChange) {
    match change {
        NameChange::Put(path, file) => drop(names.insert(path.clone(), *file)),
        NameChange::Remove(path) => drop(names.remove(path)),
    }
}

/// Decrements a fault countdown, and returns whether the fault occurs now.
fn strikes(countdown: &mut Option<u32>) -> bool {
    let Some(left) = countdown else { return false };
    if *left > 0 {
        *left -= 1;
        return false;
    }
    *countdown = None;
    true
}

/// An in-memory [`Disk`] that simulates faults and power cuts. Clones share their state.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<State>>);

/// An open file of a [`SimDisk`].
pub struct SimFile {
    disk: SimDisk,
    file: usize,
    life: u32,
}

impl SimDisk {
    /// Creates an empty disk whose random choices derive from `seed`.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State { random: seed, ..State::default() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Replaces the faults to inject.
    pub fn set_faults(&self, faults: Faults) {
        self.state().faults = faults;
    }

    /// The faults that are still pending.
    pub fn faults(&self) -> Faults {
        self.state().faults
    }

    /// Whether every file is non-empty and fully synced.
    pub fn is_synced(&self) -> bool {
        self.state().files.iter().all(|file| file.len > 0 && file.pending.is_empty())
    }

    /// Simulates a power cut: synced data survives, and a random part of the rest.
    pub fn power_cut(&self) {
        let mut state = self.state();
        state.life += 1;
        let kept = state.changes.len() as u64;
        let kept = state.draw(kept + 1) as usize;
        let changes = std::mem::take(&mut state.changes);
        let mut names = std::mem::take(&mut state.durable_names);
        changes.iter().take(kept).for_each(|change| apply(&mut names, change));
        for file in 0..state.files.len() {
            let mut pending: Vec<_> = state.files[file].pending.drain().collect();
            pending.sort_unstable_by_key(|(number, _)| *number);
            for (number, mut versions) in pending {
                let version = state.draw(versions.len() as u64 + 1) as usize;
                if let Some(version) = version.checked_sub(1) {
                    state.files[file].durable.insert(number, versions.swap_remove(version));
                }
            }
        }
        state.names.clone_from(&names);
        state.durable_names = names;
    }

    /// Corrupts one durable byte of a file.
    pub fn damage(&self, path: &Path, at: u64) {
        let mut state = self.state();
        let file = state.names[path];
        let block = state.files[file].durable.get_mut(&(at / BLOCK_BYTES as u64));
        block.expect("something was stored there")[at as usize % BLOCK_BYTES] ^= 0x55;
    }
}

impl Disk for SimDisk {
    type File = SimFile;

    fn create(&self, path: &Path) -> io::Result<SimFile> {
        while self.faults().stalled {
            std::thread::sleep(Duration::from_millis(1));
        }
        if let Some(number) = self.faults().failing_create {
            return Err(io::Error::from_raw_os_error(number));
        }

        let mut state = self.state();
        state.files.push(Content::default());
        let file = state.files.len() - 1;
        state.change(NameChange::Put(path.to_owned(), file));
        Ok(SimFile { disk: self.clone(), file, life: state.life })
    }

    fn open(&self, path: &Path) -> io::Result<SimFile> {
        let state = self.state();
        let file = *state.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(SimFile { disk: self.clone(), file, life: state.life })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state();
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        let names = inside.filter_map(|path| path.file_name());
        Ok(names.map(|name| name.to_string_lossy().into_owned()).collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        let file = *state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        state.change(NameChange::Put(to.to_owned(), file));
        state.change(NameChange::Remove(from.to_owned()));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change(NameChange::Remove(path.to_owned()));
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        // As on a journaling file system, all earlier directory changes become durable.
        let mut state = self.state();
        state.changes.clear();
        let names = state.names.clone();
        state.durable_names = names;
        Ok(())
    }
}

impl SimFile {
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        if state.life == self.life { Ok(state) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }
}

impl DiskFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.state()?.files[self.file].len)
    }

    fn read_at(&self, buffer: &mut Aligned, from: usize, at: u64) -> io::Result<usize> {
        assert!(at.is_multiple_of(BLOCK_BYTES as u64) && from.is_multiple_of(BLOCK_BYTES));
        let (mut state, buffer) = (self.state()?, &mut buffer[from..]);
        let mut len = buffer.len().min(state.files[self.file].len.saturating_sub(at) as usize);
        let is_short = state.faults.short_reads && !state.files[self.file].was_read_short;
        if is_short && len > 0 {
            len = if state.draw(3) == 0 { 0 } else { state.draw(len as u64) as usize };
        }
        let content = &mut state.files[self.file];
        content.was_read_short = is_short;
        for (block, number) in buffer[..len].chunks_mut(BLOCK_BYTES).zip(at / BLOCK_BYTES as u64..)
        {
            match content.block(number) {
                Some(bytes) => block.copy_from_slice(&bytes[..block.len()]),
                None => block.fill(0),
            }
        }
        Ok(len)
    }

    fn write_at(&self, buffer: &Aligned, from: usize, len: usize, at: u64) -> io::Result<usize> {
        assert!(at.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES));
        let mut state = self.state()?;
        if strikes(&mut state.faults.failing_write) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        let grown = (at + len as u64).saturating_sub(state.files[self.file].len);
        if grown > 0 && state.faults.capacity.is_some_and(|max| state.bytes() + grown > max) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let short = state.faults.short_writes && len > BLOCK_BYTES && state.draw(3) == 0;
        let blocks = (len / BLOCK_BYTES) as u64;
        let len = if short { (1 + state.draw(blocks) as usize) * BLOCK_BYTES } else { len };
        let len = len.min(blocks as usize * BLOCK_BYTES);
        let content = &mut state.files[self.file];
        let written = buffer[from..from + len].chunks(BLOCK_BYTES);
        for (block, number) in written.zip(at / BLOCK_BYTES as u64..) {
            content.pending.entry(number).or_default().push(block.to_vec());
        }
        content.len = content.len.max(at + len as u64);
        Ok(len)
    }

    fn sync(&self) -> io::Result<()> {
        while self.disk.faults().stalled_syncs {
            std::thread::sleep(Duration::from_millis(1));
        }
        let mut state = self.state()?;
        if strikes(&mut state.faults.failing_sync) {
            // Like Linux, mark the pages clean although they were not written.
            state.files[self.file].pending.clear();
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        if strikes(&mut state.faults.lying_sync) {
            state.files[self.file].pending.clear();
            return Ok(());
        }
        let content = &mut state.files[self.file];
        for (number, mut versions) in content.pending.drain() {
            content.durable.extend(versions.pop().map(|last| (number, last)));
        }
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let mut state = self.state()?;
        let grown = len.saturating_sub(state.files[self.file].len);
        if state.faults.capacity.is_some_and(|max| state.bytes() + grown > max) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        state.files[self.file].len += grown;
        Ok(())
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        let mut state = self.state()?;
        let content = &mut state.files[self.file];
        let blocks = len.div_ceil(BLOCK_BYTES as u64);
        content.durable.retain(|number, _| *number < blocks);
        content.pending.retain(|number, _| *number < blocks);
        content.len = len;
        Ok(())
    }
}

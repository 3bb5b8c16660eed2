//! Lends large values to other threads without copying them.
//!
//! The owner's [`BlobExports`] keeps an exported value alive until the importer has dropped its
//! last clone and returned the ID. The value is therefore freed by its owner, and never while it is
//! read. It cannot change either, because in-place writes need the only reference. The number of
//! exports is bounded by the credits of the messages that carry them. If either shard stops first,
//! the value is leaked instead of freed.
//!
//! ```text
//! owner:     BlobExports::export                             BlobExports::release
//!                 | ExportedBlob                                 ^ ExportId
//! ----------------|----------------------------------------------|---------- messages
//!                 v                                              |
//! borrower:  Blob::imported, cloned, sent .. last clone drops -> ReleaseQueue
//! ```
//!
//! Unsafe because the importer reads through a raw pointer into the exporter's memory.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::fmt;
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::ids::ShardId;

use super::blob::Blob;

/// Source of a process-wide unique ID for each shard that lends large values to other shards. Shard
/// IDs do not suffice, since two nodes may run in one process.
static EXPORTERS: AtomicU64 = AtomicU64::new(0);

/// Keeps alive the large values that a shard has lent to other shards, which read them in place.
/// Not `Send`, because the values are not.
pub struct BlobExports {
    home: ShardId,
    serial: u64,
    exported: Vec<Option<Blob>>,
    free: Vec<u32>,
}

/// The token of a loan of a large value to another shard, which the borrower returns when it has
/// finished reading. There is exactly one per loan and it cannot be cloned, so the owner can safely
/// free the value on receiving it.
#[derive(Debug)]
#[must_use = "the value is kept until its exporter gets this back"]
pub struct ExportId {
    exporter: u64,
    number: u32,
    home: ShardId,
}

impl ExportId {
    /// The shard that owns the lent value.
    pub fn home(&self) -> ShardId {
        self.home
    }
}

/// A large value that its shard has lent, on its way to the borrowing shard.
#[must_use = "the value is kept until its exporter gets its id back"]
pub struct ExportedBlob {
    start: NonNull<u8>,
    len: usize,
    id: ExportId,
}

// SAFETY: the bytes are only read, and are neither written nor freed until the `ExportId` is
// released.
unsafe impl Send for ExportedBlob {}

impl ExportedBlob {
    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the value is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The value's bytes, for reading without wrapping it in a `Blob`.
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the exporter keeps the blob alive, unchanged and in place until it gets the
        // `ExportId` back, which consumes this `ExportedBlob`.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }

    /// Drops the borrowed value unused, and returns the ID that the owning shard needs to release
    /// it.
    pub fn discard(self) -> ExportId {
        self.id
    }
}

impl fmt::Debug for ExportedBlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lent({} bytes of shard {})", self.len, self.id.home.0)
    }
}

impl BlobExports {
    /// Creates an empty table of the values that the shard `home` lends to other shards.
    pub fn new(home: ShardId) -> Self {
        let generation = EXPORTERS.fetch_add(1, Ordering::Relaxed);
        Self { home, serial: generation, exported: Vec::new(), free: Vec::new() }
    }

    /// Lends a large value to another shard without copying it. It stays charged to its store.
    pub fn export(&mut self, blob: Blob) -> ExportedBlob {
        let (start, len) = (NonNull::from(blob.bytes()).cast(), blob.len());
        let number = self.free.pop().unwrap_or_else(|| {
            self.exported.push(None);
            u32::try_from(self.exported.len() - 1).expect("fewer than 2^32 values are out")
        });
        self.exported[number as usize] = Some(blob);
        ExportedBlob { start, len, id: ExportId { exporter: self.serial, number, home: self.home } }
    }

    /// Releases a lent value that is no longer read. Panics if another shard has lent it.
    pub fn release(&mut self, id: ExportId) {
        assert_eq!(id.exporter, self.serial, "a value goes back to its exporter");
        let blob = self.exported[id.number as usize].take();
        debug_assert!(blob.is_some(), "there is one id of each value");
        self.free.push(id.number);
    }

    /// Number of values that other threads may still read.
    #[inline]
    pub fn outstanding(&self) -> usize {
        self.exported.len() - self.free.len()
    }
}

impl Drop for BlobExports {
    fn drop(&mut self) {
        // Leak the values, because importers may still be reading them.
        self.exported.drain(..).flatten().for_each(std::mem::forget);
    }
}

impl fmt::Debug for BlobExports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lender(shard {}, {} out)", self.home.0, self.outstanding())
    }
}

/// Collects the IDs of borrowed values that a shard no longer reads, to send them to the owning
/// shards with its next messages.
#[derive(Debug, Default)]
pub struct ReleaseQueue(RefCell<Vec<ExportId>>);

impl ReleaseQueue {
    /// Whether no ID is waiting to be returned.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Queues a borrowed value's ID for return to the shard that owns the value.
    pub fn put(&self, id: ExportId) {
        self.0.borrow_mut().push(id);
    }

    /// Moves all queued IDs to the end of `ids`.
    pub fn take(&self, ids: &mut Vec<ExportId>) {
        ids.append(&mut self.0.borrow_mut());
    }
}

/// A value borrowed from another shard. Dropping it queues its ID for return.
pub(in crate::store) struct ImportedBlob {
    start: NonNull<u8>,
    len: usize,
    /// The ID to send back to the shard that owns the value, so that it can release it. `None` only
    /// during drop.
    id: Option<ExportId>,
    releases: Rc<ReleaseQueue>,
}

impl ImportedBlob {
    pub(in crate::store) fn new(exported: ExportedBlob, releases: Rc<ReleaseQueue>) -> Self {
        Self { start: exported.start, len: exported.len, id: Some(exported.id), releases }
    }

    pub(in crate::store) fn bytes(&self) -> &[u8] {
        // SAFETY: the exporter holds a blob with these bytes until it gets back the `ExportId`,
        // which we own until drop. That extra reference prevents writes, so the bytes neither
        // change nor move.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

impl Drop for ImportedBlob {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            self.releases.put(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::BlobSource;
    use proptest::prelude::*;
    use std::sync::mpsc;
    use std::thread;

    /// Two test value lengths: one that is allocated on the heap, and one that gets its own memory
    /// mapping.
    const LENGTHS: [usize; 2] = [20_000, (3 << 20) + 17];

    fn source() -> BlobSource {
        BlobSource(Rc::default())
    }

    fn value(len: usize, salt: u8) -> Vec<u8> {
        (0..len).map(|i| (i as u8).wrapping_mul(31) ^ (i >> 8) as u8 ^ salt).collect()
    }

    fn blob(source: &BlobSource, bytes: &[u8]) -> Blob {
        let mut builder = source.builder(bytes.len()).unwrap();
        builder.extend(bytes);
        builder.freeze()
    }

    /// Bytes charged to a store after all pending memory has been released.
    fn memory(source: &BlobSource) -> usize {
        while source.0.release_step() > 0 {}
        source.0.living() + source.0.waiting()
    }

    fn exports() -> BlobExports {
        BlobExports::new(ShardId(3))
    }

    fn taken(releases: &ReleaseQueue) -> Vec<ExportId> {
        let mut ids = Vec::new();
        releases.take(&mut ids);
        ids
    }

    #[test]
    fn a_value_is_read_on_another_thread_and_freed_by_its_owner() {
        for len in LENGTHS {
            let (source, mut exports) = (source(), exports());
            let exported = exports.export(blob(&source, &value(len, 0)));
            let (to_other, from_home) = mpsc::channel::<ExportedBlob>();
            let (to_home, from_other) = mpsc::channel();
            let other = thread::spawn(move || {
                let releases = Rc::new(ReleaseQueue::default());
                let first = Blob::imported(from_home.recv().unwrap(), &releases);
                let second = first.clone();
                drop(first);
                assert!(releases.is_empty(), "a clone reads it still");
                assert_eq!(second.bytes(), value(len, 0));
                drop(second);
                taken(&releases).into_iter().for_each(|id| to_home.send(id).unwrap());
            });
            to_other.send(exported).unwrap();
            let id = from_other.recv().unwrap();
            other.join().unwrap();
            assert_eq!((id.home(), exports.outstanding()), (ShardId(3), 1));
            assert!(memory(&source) >= len, "charged to its owner while it is out");
            exports.release(id);
            assert_eq!((exports.outstanding(), memory(&source)), (0, 0));
            assert!(from_other.recv().is_err(), "it came home once");
        }
    }

    #[test]
    fn exported_value_is_not_written_in_place() {
        for len in LENGTHS {
            let (source, mut exports, releases) =
                (source(), exports(), Rc::new(ReleaseQueue::default()));
            let mut stored = blob(&source, &value(len, 0));
            let reader = Blob::imported(exports.export(stored.clone()), &releases);
            assert_eq!(stored.write_in_place(0, b"changed", &source.0), Ok(None));
            assert_eq!(reader.bytes(), value(len, 0));
            drop(reader);
            assert_eq!(
                stored.write_in_place(0, b"changed", &source.0),
                Ok(None),
                "it is not home yet"
            );
            taken(&releases).into_iter().for_each(|id| exports.release(id));
            assert_eq!(stored.write_in_place(0, b"changed", &source.0), Ok(Some(len)));
        }
    }

    #[test]
    fn imported_value_is_neither_written_nor_detached() {
        let (source, mut exports, releases) =
            (source(), exports(), Rc::new(ReleaseQueue::default()));
        let mut reader = Blob::imported(exports.export(blob(&source, b"abc")), &releases);
        assert_eq!(reader.write_in_place(0, b"x", &source.0), Ok(None));
        let reader = reader.detach().unwrap_err();
        assert_eq!(reader.bytes(), b"abc");
        assert!(releases.is_empty());
        drop(reader);
        taken(&releases).into_iter().for_each(|id| exports.release(id));
        assert_eq!(memory(&source), 0);
    }

    #[test]
    fn value_outlives_either_side_stopping_first() {
        for len in LENGTHS {
            let (source, mut first, releases) =
                (source(), exports(), Rc::new(ReleaseQueue::default()));
            let reader = Blob::imported(first.export(blob(&source, &value(len, 0))), &releases);
            drop(first);
            assert!(memory(&source) >= len, "leaked, not freed");
            assert_eq!(reader.bytes(), value(len, 0));

            let mut second = exports();
            let exported = second.export(blob(&source, &value(len, 1)));
            let before = memory(&source);
            thread::spawn(move || drop(Blob::imported(exported, &Rc::default()))).join().unwrap();
            assert_eq!((second.outstanding(), memory(&source)), (1, before));
        }
    }

    #[test]
    fn discarded_export_is_released() {
        let (source, mut exports, releases) = (source(), exports(), ReleaseQueue::default());
        let exported = exports.export(blob(&source, b"abc"));
        assert_eq!((exported.len(), exported.is_empty()), (3, false));
        releases.put(exported.discard());
        taken(&releases).into_iter().for_each(|id| exports.release(id));
        assert_eq!((exports.outstanding(), memory(&source)), (0, 0));
    }

    #[test]
    #[should_panic(expected = "a value goes back to its exporter")]
    fn another_shards_lender_takes_nothing_back() {
        let (source, mut one, mut other) = (source(), exports(), exports());
        let (exported, _other) =
            (one.export(blob(&source, b"abc")), other.export(blob(&source, b"abc")));
        other.release(exported.discard());
    }

    #[test]
    fn detached_value_moves_between_stores_without_a_copy() {
        for len in LENGTHS {
            let (from, to) = (source(), source());
            let blob = blob(&from, &value(len, 0));
            let (place, charged) = (blob.bytes().as_ptr().addr(), memory(&from));
            let detached = blob.detach().unwrap();
            assert_eq!(memory(&from), 0);
            let detached = thread::spawn(move || {
                assert_eq!(detached.bytes(), value(len, 0));
                detached
            });
            let mut blob = to.adopt(detached.join().unwrap());
            assert_eq!((blob.bytes().as_ptr().addr(), memory(&to)), (place, charged));
            assert_eq!(blob.bytes(), value(len, 0));
            assert_eq!(blob.write_in_place(0, b"changed", &to.0), Ok(Some(len)));
            drop(blob);
            assert_eq!((memory(&from), memory(&to)), (0, 0));
        }
    }

    #[test]
    fn shared_value_is_not_detached() {
        let (source, mut exports) = (source(), exports());
        let kept = blob(&source, b"abc");
        let same = kept.clone().detach().unwrap_err();
        drop(kept);
        let exported = exports.export(same.clone());
        let same = same.detach().unwrap_err();
        exports.release(exported.discard());
        assert_eq!(same.detach().unwrap().bytes(), b"abc");
        assert_eq!(memory(&source), 0);
    }

    #[test]
    fn a_detached_value_that_is_dropped_is_charged_to_nobody() {
        for len in LENGTHS {
            let source = source();
            let detached = blob(&source, &value(len, 0)).detach().unwrap();
            thread::spawn(move || drop(detached)).join().unwrap();
            assert_eq!(source.0.release_step(), 0, "it waits nowhere");
            assert_eq!(memory(&source), 0);
        }
    }

    #[derive(Clone, Copy, Debug)]
    enum Op {
        /// Creates a new value, which the store holds.
        Store,
        Lend(prop::sample::Index),
        Unstore(prop::sample::Index),
        Clone(prop::sample::Index),
        DropReader(prop::sample::Index),
        /// Returns the queued IDs of borrowed values to the owning shard.
        Return,
    }

    fn ops() -> impl Strategy<Value = Op> {
        let index = any::<prop::sample::Index>;
        prop_oneof![
            2 => Just(Op::Store),
            4 => index().prop_map(Op::Lend),
            2 => index().prop_map(Op::Unstore),
            2 => index().prop_map(Op::Clone),
            5 => index().prop_map(Op::DropReader),
            1 => Just(Op::Return),
        ]
    }

    /// A test model of lending: a value must live exactly as long as the store holds it, a borrower
    /// reads it, or its ID has not been returned.
    struct World {
        source: BlobSource,
        exports: BlobExports,
        releases: Rc<ReleaseQueue>,
        /// The values that the store holds, each with the byte that its content is derived from.
        stored: Vec<(u8, Blob)>,
        /// The borrowed values being read: the number of the loan, the byte that the content is
        /// derived from, and the blob.
        readers: Vec<(usize, u8, Blob)>,
        loans: usize,
        /// For each borrowed value whose ID is queued for return, the byte that its content is
        /// derived from.
        returning: Vec<u8>,
    }

    const LEN: usize = 50;

    impl World {
        fn apply(&mut self, op: Op, salt: u8) {
            match op {
                Op::Store => self.stored.push((salt, blob(&self.source, &value(LEN, salt)))),
                Op::Lend(i) if !self.stored.is_empty() => {
                    let (salt, blob) = i.get(&self.stored);
                    let exported = self.exports.export(blob.clone());
                    let reader = Blob::imported(exported, &self.releases);
                    self.readers.push((self.loans, *salt, reader));
                    self.loans += 1;
                }
                Op::Unstore(i) if !self.stored.is_empty() => {
                    self.stored.swap_remove(i.index(self.stored.len()));
                }
                Op::Clone(i) if !self.readers.is_empty() => {
                    self.readers.push(i.get(&self.readers).clone());
                }
                Op::DropReader(i) if !self.readers.is_empty() => {
                    let (imported, salt, _) = self.readers.swap_remove(i.index(self.readers.len()));
                    if !self.readers.iter().any(|(other, ..)| *other == imported) {
                        self.returning.push(salt);
                    }
                }
                Op::Return => {
                    taken(&self.releases).into_iter().for_each(|id| self.exports.release(id));
                    self.returning.clear();
                }
                _ => {}
            }
        }

        fn check(&self) -> Result<(), TestCaseError> {
            for (_, salt, reader) in &self.readers {
                prop_assert_eq!(reader.bytes(), value(LEN, *salt));
            }
            let mut loans: Vec<_> = self.readers.iter().map(|(imported, ..)| *imported).collect();
            loans.sort_unstable();
            loans.dedup();
            prop_assert_eq!(self.exports.outstanding(), loans.len() + self.returning.len());
            let stored = self.stored.iter().map(|(salt, _)| *salt);
            let read = self.readers.iter().map(|(_, salt, _)| *salt);
            let mut alive: Vec<_> =
                stored.chain(read).chain(self.returning.iter().copied()).collect();
            alive.sort_unstable();
            alive.dedup();
            prop_assert_eq!(self.source.0.living(), alive.len() * LEN);
            Ok(())
        }
    }

    proptest! {
        #[test]
        #[ignore = "ci: slow"]
        fn value_lives_exactly_as_long_as_it_is_referenced(
            ops in prop::collection::vec(ops(), 0..200),
        ) {
            let mut world = World {
                source: source(),
                exports: exports(),
                releases: Rc::default(),
                stored: Vec::new(),
                readers: Vec::new(),
                loans: 0,
                returning: Vec::new(),
            };
            for (salt, op) in ops.into_iter().enumerate() {
                world.apply(op, salt as u8);
                world.check()?;
            }
            world.stored.clear();
            world.readers.clear();
            world.apply(Op::Return, 0);
            world.check()?;
            prop_assert_eq!(world.exports.outstanding(), 0);
        }
    }
}

//! Blobs: large contiguous values, shared by the store and the replies that carry them.
//!
//! A blob is reference-counted. Its [footprint](Blob::footprint) is charged to the database of each
//! key that holds it. Without a key, its written bytes are charged to a [`BlobAccount`].
//!
//! The last reference may be dropped during a request, so the blob's memory
//! mapping is then passed to the store, which unmaps it in small steps. Another shard either takes
//! over a value ([`Blob::detach`]) or borrows it in place ([`crate::store::BlobExports`]).
//!
//! Unsafe because large blobs are raw mappings that are read as slices and move between threads.
#![allow(unsafe_code)]

use std::fmt;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use base::room;

use super::Memory;
use super::blob_account::{BlobAccount, DeadMapping};
use super::mmap::Mapping;
use super::remote_blob::{ExportedBlob, ImportedBlob, ReleaseQueue};
use super::spare_mappings::Loan;
use crate::journal::TrackedName;
use crate::pace;
use crate::store::{BlobSource, MAX_VALUE_BYTES, OutOfMemory};

/// Large values longer than this many bytes get their own memory mapping instead of a heap
/// allocation.
pub(super) const MAPPED_FROM: usize = 1 << 20;

/// Length above which a growing value moves to its own mapping. The one-time copy takes about 100
/// us.
const GROWS_TO: usize = 128 << 10;
/// A growing value on the heap gets its length divided by this as spare capacity.
const HEAP_HEADROOM_DIVISOR: usize = 4;
/// Length from which a growing value reserves address space for the maximum value size. Growing a
/// mapping takes 3 us per MiB, so a large one should be remapped only once.
const MIN_OVERALLOCATED_BYTES: usize = 16 << 20;

const _: () = assert!(MAX_VALUE_BYTES <= u32::MAX as usize, "a length fits a view");

/// An anonymous memory mapping whose first `len` bytes are in use.
#[derive(Debug)]
struct Region {
    memory: Mapping,
    len: usize,
}

impl Region {
    fn bytes(&self) -> &[u8] {
        // SAFETY: the first `len` bytes are written or zero-initialized, writers need `&mut self`,
        // and the region owns the mapping.
        unsafe { std::slice::from_raw_parts(self.memory.start().as_ptr(), self.len) }
    }

    /// Sets the length. New bytes are zero, except in a [`BlobBuilder`] with a reused mapping.
    fn resize(&mut self, len: usize) -> &mut [u8] {
        assert!(len <= self.memory.bytes(), "past the capacity");
        self.len = len;
        // SAFETY: within the mapping by the assertion, and `&mut self` gives exclusive access.
        unsafe { std::slice::from_raw_parts_mut(self.memory.start().as_ptr(), len) }
    }
}

enum Storage {
    Heap(Vec<u8>),
    Mapped(Region),
}

impl Storage {
    /// Reserves address space for `capacity` bytes. Memory is committed when it is written.
    fn new(capacity: usize) -> Result<Self, OutOfMemory> {
        if capacity > MAPPED_FROM {
            base::audit::allocated(capacity);
            return Self::mapped(capacity);
        }
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(capacity).map_err(|_| OutOfMemory)?;
        Ok(Self::Heap(bytes))
    }

    fn mapped(capacity: usize) -> Result<Self, OutOfMemory> {
        Ok(Self::Mapped(Region { memory: Mapping::new(capacity)?, len: 0 }))
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::Heap(bytes) => bytes,
            Self::Mapped(region) => region.bytes(),
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Heap(bytes) => bytes.len(),
            Self::Mapped(region) => region.len,
        }
    }

    /// Capacity in bytes.
    fn room(&self) -> usize {
        match self {
            Self::Heap(bytes) => bytes.capacity(),
            Self::Mapped(region) => region.memory.bytes(),
        }
    }

    /// The memory in use. The spare capacity of a mapping is only address space, while that on the
    /// heap lies in pages that earlier values have made resident.
    fn footprint(&self) -> usize {
        match self {
            Self::Heap(bytes) => bytes.capacity(),
            Self::Mapped(region) => region.len,
        }
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Self::Heap(bytes) => bytes.capacity(),
            Self::Mapped(_) => 0,
        }
    }

    /// Grows the capacity to at least `len`, with headroom to amortize further growth. A mapping
    /// grows without a copy.
    fn make_room(&mut self, len: usize) -> Result<(), OutOfMemory> {
        if len <= self.room() {
            return Ok(());
        }
        let room = if len < MIN_OVERALLOCATED_BYTES { len * 2 } else { MAX_VALUE_BYTES.max(len) };
        match self {
            Self::Mapped(region) => {
                region.memory.grow(room).or_else(|_| region.memory.grow(len))?;
            }
            Self::Heap(bytes) if len <= GROWS_TO => {
                let room = len + len / HEAP_HEADROOM_DIVISOR;
                bytes.try_reserve_exact(room - bytes.len()).map_err(|_| OutOfMemory)?;
            }
            Self::Heap(bytes) => {
                let mut moved = Self::mapped(room)?;
                moved.resize(bytes.len()).copy_from_slice(bytes);
                *self = moved;
            }
        }
        Ok(())
    }

    /// Sets the length, which must be within the capacity. New bytes are zero.
    fn resize(&mut self, len: usize) -> &mut [u8] {
        match self {
            Self::Heap(bytes) => {
                assert!(len <= bytes.capacity(), "past the capacity");
                bytes.resize(len, 0);
                bytes
            }
            Self::Mapped(region) => {
                let old_len = region.len.min(len);
                let bytes = region.resize(len);
                make_resident(&mut bytes[old_len..]);
                bytes
            }
        }
    }
}

/// Writes to the pages of new zeros, unless memory is ample. The kernel's figure would otherwise show
/// room that a later write or a restart takes without asking.
///
/// It stops where the node would refuse a write. A replica has not asked, and its backlog and queues
/// give way only while the bytes of a long string arrive.
fn make_resident(zeros: &mut [u8]) {
    const MIN_BYTES: usize = 8 << 10;

    if zeros.len() >= MIN_BYTES && room::current().is_some_and(|it| it.free < room::AMPLE_BYTES) {
        for piece in zeros.chunks_mut(pace::PIECE_BYTES) {
            if room::current().is_some_and(|room| room.above(room::Need::Write) < 0) {
                break;
            }

            pace::bytes(piece.len());
            piece.fill(0);
        }
    }
}

/// The allocation that all clones of a large value (blob) share.
#[derive(Clone)]
enum Body {
    Own(Arc<Own>),
    Imported(Rc<ImportedBlob>),
}

impl Body {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Own(own) => own.storage.bytes(),
            Self::Imported(imported) => imported.bytes(),
        }
    }

    /// Mutable access to the value, unless it is shared or borrowed from another shard.
    fn exclusive(&mut self) -> Option<&mut Own> {
        match self {
            Self::Own(own) => Arc::get_mut(own),
            Self::Imported(_) => None,
        }
    }

    /// The value's storage. Panics if the value is borrowed from another shard; such values are
    /// never stored under a key.
    fn own(&self) -> &Own {
        match self {
            Self::Own(own) => own,
            Self::Imported(_) => unreachable!("an imported value is for replies"),
        }
    }
}

/// The bytes and memory accounting of a large value that this shard owns, rather than borrows from
/// another shard. It moves to another thread with its key.
struct Own {
    storage: Storage,
    /// Number of database entries that hold the value. Each is charged its full size.
    entry_refs: AtomicU32,
    creator: Arc<BlobAccount>,
    /// The memory account to charge, instead of `creator`'s, once the value has moved to another
    /// shard and no key there refers to it any more.
    last_store: OnceLock<Arc<BlobAccount>>,
    /// Set if the blob is the long name of a key.
    name: Option<TrackedName>,
}

const _: () = {
    const fn travels<T: Send>() {}
    travels::<Arc<Own>>();
};

impl Own {
    fn new(storage: Storage, memory: &Memory) -> Self {
        let creator = memory.loose_blobs.account.clone();
        creator.reuse(storage.heap_bytes());
        Self {
            storage,
            entry_refs: AtomicU32::new(0),
            creator,
            last_store: OnceLock::new(),
            name: None,
        }
    }

    /// The memory account that is charged for the value while no key holds it.
    fn account(&self) -> &Arc<BlobAccount> {
        self.last_store.get().unwrap_or(&self.creator)
    }
}

impl Drop for Own {
    fn drop(&mut self) {
        if *self.entry_refs.get_mut() == 0 {
            self.account().shrink(self.storage.len());
        }

        match std::mem::replace(&mut self.storage, Storage::Heap(Vec::new())) {
            Storage::Heap(buffer) => self.account().free(buffer),
            Storage::Mapped(Region { mut memory, len }) => {
                let capacity = memory.bytes();
                memory.trim(len);

                let is_reusable = memory.bytes() == capacity;
                self.account().unmap_later(DeadMapping { mapping: memory, is_reusable });
            }
        }
    }
}

/// A reference-counted large value, or a slice of one.
#[derive(Clone)]
pub struct Blob {
    body: Body,
    start: u32,
    len: u32,
}

impl Blob {
    /// Wraps a value borrowed from another shard, for use in replies only. The owning shard is
    /// charged for it, and keeps it alive until the last clone here is dropped.
    pub fn imported(exported: ExportedBlob, returns: &Rc<ReleaseQueue>) -> Self {
        let len = exported.len() as u32;
        let imported = Rc::new(ImportedBlob::new(exported, returns.clone()));
        Self { body: Body::Imported(imported), start: 0, len }
    }

    /// The value's bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.body.bytes()[self.start as usize..][..self.len as usize]
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.len as usize
    }

    /// Whether the value is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns a slice that shares the allocation.
    pub fn slice(&self, range: Range<usize>) -> Self {
        assert!(range.start <= range.end && range.end <= self.len(), "a part of the value");
        let (start, len) = (self.start + range.start as u32, range.len() as u32);
        Self { body: self.body.clone(), start, len }
    }

    /// An empty blob, which uses no store memory.
    pub(in crate::store) fn nothing(memory: Rc<Memory>) -> Self {
        BlobBuilder::on(Storage::Heap(Vec::new()), memory).freeze()
    }

    /// The blob's reference count. A shared blob cannot be moved to another shard without a copy.
    pub(in crate::store) fn holders(&self) -> usize {
        match &self.body {
            Body::Own(own) => Arc::strong_count(own),
            Body::Imported(imported) => Rc::strong_count(imported),
        }
    }

    /// The number of keys that hold this value.
    pub(super) fn key_count(&self) -> usize {
        self.body.own().entry_refs.load(Ordering::Acquire) as usize
    }

    /// The memory that a key with this value is charged, including spare capacity on the heap.
    pub(in crate::store) fn footprint(&self) -> usize {
        self.body.own().storage.footprint()
    }

    /// Records that one more key holds this large value, and charges its footprint to `memory`.
    pub(in crate::store) fn keep(&self, memory: &Memory) {
        let own = self.body.own();
        debug_assert_eq!(self.len(), own.storage.len(), "a slice cannot be stored");
        if own.entry_refs.fetch_add(1, Ordering::AcqRel) == 0 {
            own.account().shrink(self.len());
        }
        memory.grow(self.footprint());
    }

    /// Undoes [`Blob::keep`] when a key stops holding the blob. Once no key holds it, its memory is
    /// charged to the store's account for blobs without a key.
    pub(in crate::store) fn release(&self, memory: &Memory) {
        let (own, account) = (self.body.own(), &memory.loose_blobs.account);
        memory.shrink(self.footprint());
        if own.entry_refs.fetch_sub(1, Ordering::AcqRel) == 1 {
            if !Arc::ptr_eq(own.account(), account) {
                own.last_store.get_or_init(|| account.clone());
            }
            own.account().grow(self.len());
        }
    }

    /// Writes at `offset` of a stored blob, zero-filling any gap. Returns the new length, or `None` if
    /// the blob is shared.
    ///
    /// # Errors
    /// Fails without a change if memory is exhausted.
    pub(in crate::store) fn write_in_place(
        &mut self,
        offset: usize,
        bytes: &[u8],
        memory: &Memory,
    ) -> Result<Option<usize>, OutOfMemory> {
        let Some(body) = self.body.exclusive() else { return Ok(None) };
        let old_footprint = body.storage.footprint();
        let old_len = body.storage.len();
        let len = old_len.max(offset + bytes.len());
        if len > body.storage.room() {
            memory.ask()?;
            let old_heap_bytes = body.storage.heap_bytes();
            body.storage.make_room(len)?;
            body.account().reuse(body.storage.heap_bytes().saturating_sub(old_heap_bytes));
        }
        pace::copy(&mut body.storage.resize(len)[offset..offset + bytes.len()], bytes);
        memory.grow(body.storage.footprint());
        memory.shrink(old_footprint);
        memory.take(bytes.len().max(len - old_len));
        self.len = len as u32;
        Ok(Some(len))
    }

    /// Removes the value from this store's memory accounting, to send it to another shard.
    ///
    /// # Errors
    /// Returns the blob if it is shared, a slice, or imported.
    pub fn detach(mut self) -> Result<SendBlob, Self> {
        let (whole, len) = (self.start == 0, self.len());
        let own = match self.body.exclusive() {
            Some(own) if whole && own.storage.len() == len => own,
            _ => return Err(self),
        };
        own.account().shrink(len);
        Ok(SendBlob(std::mem::replace(&mut own.storage, Storage::Heap(Vec::new()))))
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Blob({} bytes)", self.len())
    }
}

/// A large value in transit between shards, owned by no store.
///
/// Dropping it frees its memory at once, which can take milliseconds. That is acceptable when a
/// connection closes or the node stops, but not on the request path.
#[must_use = "dropping a long value stalls its thread"]
pub struct SendBlob(Storage);

impl SendBlob {
    /// The value's bytes.
    pub fn bytes(&self) -> &[u8] {
        self.0.bytes()
    }
}

impl fmt::Debug for SendBlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Detached({} bytes)", self.bytes().len())
    }
}

impl BlobSource {
    /// Detaches a large value from this store for another shard, or copies it if it is shared. That
    /// copy cannot report an allocation failure, so callers copy stored values beforehand
    /// ([`BlobSource::copy`]). Command arguments are never shared.
    pub fn detach(&self, blob: Blob) -> SendBlob {
        blob.detach().unwrap_or_else(|blob| SendBlob(Storage::Heap(pace::to_vec(blob.bytes()))))
    }

    /// Like [`BlobSource::builder`], for a value of `len` bytes that a client is about to send. It may
    /// get the pages of a value that has just been replaced.
    ///
    /// # Errors
    /// Fails if the capacity cannot be reserved.
    pub fn receiver(&self, len: usize) -> Result<BlobBuilder, OutOfMemory> {
        self.0.ask()?;

        let Some((memory, loan)) = self.0.take_spare(len) else {
            return Ok(BlobBuilder::on(Storage::new(len)?, self.0.clone()));
        };

        let own = Own::new(Storage::Mapped(Region { memory, len: 0 }), &self.0);
        Ok(BlobBuilder { own, loan: Some(loan) })
    }

    /// Copies a blob into a new allocation. 512 MiB take about 100 ms.
    ///
    /// # Errors
    /// Fails if memory is exhausted.
    pub fn copy(&self, blob: &Blob) -> Result<Blob, OutOfMemory> {
        let mut copy = self.builder(blob.len())?;
        copy.extend(blob.bytes());
        Ok(copy.freeze())
    }

    /// Takes ownership of a value from another shard without copying, and charges it to this store.
    pub fn adopt(&self, detached: SendBlob) -> Blob {
        let own = Own::new(detached.0, &self.0);
        own.account().fill(own.storage.len());
        BlobBuilder { own, loan: None }.freeze()
    }
}

/// A large value that is still being written; `freeze` turns it into a shareable `Blob`.
pub struct BlobBuilder {
    own: Own,
    /// Set if the storage is a reused mapping, whose unwritten bytes are not zero.
    loan: Option<Loan>,
}

impl fmt::Debug for BlobBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlobBuilder({} bytes)", self.own.storage.len())
    }
}

impl BlobBuilder {
    /// Reserves address space for `capacity` bytes. Memory is committed when it is written.
    pub(in crate::store) fn new(capacity: usize, memory: Rc<Memory>) -> Result<Self, OutOfMemory> {
        memory.ask()?;
        Ok(Self::on(Storage::new(capacity)?, memory))
    }

    /// Reserves `capacity` bytes in a dedicated mapping, however small the value is.
    pub(in crate::store) fn mapped(
        capacity: usize,
        memory: Rc<Memory>,
    ) -> Result<Self, OutOfMemory> {
        memory.ask()?;
        Ok(Self::on(Storage::mapped(capacity)?, memory))
    }

    /// Reserves `len` bytes plus headroom, for a value that is expected to grow.
    pub(in crate::store) fn growing(len: usize, memory: Rc<Memory>) -> Result<Self, OutOfMemory> {
        memory.ask()?;
        let mut storage = Storage::Heap(Vec::new());
        storage.make_room(len)?;
        Ok(Self::on(storage, memory))
    }

    fn on(storage: Storage, memory: Rc<Memory>) -> Self {
        Self { own: Own::new(storage, &memory), loan: None }
    }

    /// Remaining capacity in bytes.
    pub fn room(&self) -> usize {
        self.own.storage.room() - self.own.storage.len()
    }

    /// Appends bytes to the blob. Panics if they exceed its capacity.
    pub fn extend(&mut self, bytes: &[u8]) {
        // A receive buffer is shorter than a piece, so its copy has no yield point.
        if bytes.len() <= pace::PIECE_BYTES {
            self.extend_at_once(bytes);
        } else {
            pace::pieces(bytes).for_each(|piece| self.extend_at_once(piece));
        }
    }

    fn extend_at_once(&mut self, bytes: &[u8]) {
        match &mut self.own.storage {
            Storage::Heap(vec) => {
                assert!(vec.len() + bytes.len() <= vec.capacity(), "past the capacity");
                vec.extend_from_slice(bytes);
            }
            Storage::Mapped(region) => {
                let old = region.len;
                region.resize(old + bytes.len())[old..].copy_from_slice(bytes);
            }
        }
        self.own.account().fill(bytes.len());
    }

    /// Lets `fill` write up to `max` bytes into the spare capacity. `fill` returns the prefix that
    /// it has initialized, which is appended. Returns the length of that prefix.
    pub fn extend_with(
        &mut self,
        max: usize,
        fill: impl FnOnce(&mut [MaybeUninit<u8>]) -> &[u8],
    ) -> usize {
        assert!(max <= self.room(), "past the capacity");
        let old = self.own.storage.len();
        let start = match &mut self.own.storage {
            Storage::Heap(vec) => vec.as_mut_ptr(),
            Storage::Mapped(region) => region.memory.start().as_ptr(),
        };
        // SAFETY: the memory is within the capacity by the assertion, and only the builder has it.
        let spare = unsafe { std::slice::from_raw_parts_mut(start.add(old).cast(), max) };
        let filled = fill(spare);
        let len = filled.len();
        assert!(
            len == 0 || filled.as_ptr() == start.wrapping_add(old) && len <= max,
            "not a prefix"
        );
        match &mut self.own.storage {
            // SAFETY: `filled` has shown that these bytes are initialized.
            Storage::Heap(vec) => unsafe { vec.set_len(old + len) },
            Storage::Mapped(region) => region.len = old + len,
        }
        self.own.account().fill(len);
        len
    }

    /// Appends `n` zero bytes. With ample memory, the pages of a mapped blob are not touched.
    pub(in crate::store) fn extend_zero(&mut self, n: usize) {
        assert!(self.loan.is_none(), "a reused mapping is not zero");

        let len = self.own.storage.len() + n;
        self.own.storage.resize(len);
        self.own.account().fill(n);
    }

    /// Like [`Self::freeze`], for the name of a key. The node keeps room for its copies while it exists.
    pub(in crate::store) fn freeze_name(mut self) -> Blob {
        self.own.name = TrackedName::new(self.own.storage.len());
        self.freeze()
    }

    /// Finishes writing and returns the blob.
    pub fn freeze(mut self) -> Blob {
        // A write beyond the end of a blob expects zeros in between.
        if self.loan.is_some() {
            let storage = &mut self.own.storage;
            let written = storage.len();
            let capacity = storage.room();

            storage.resize(capacity)[written..].fill(0);
            storage.resize(written);
        }

        let len = self.own.storage.len() as u32;
        Blob { body: Body::Own(Arc::new(self.own)), start: 0, len }
    }
}

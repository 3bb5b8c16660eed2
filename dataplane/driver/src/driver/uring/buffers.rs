//! Memory from which the kernel picks receive buffers (a provided-buffer ring).
//!
//! One ring serves all connections of a shard, so that an idle one holds no buffer.
//! Unsafe because the kernel writes into this memory and reads its descriptors: a buffer
//! belongs to the kernel from [`BufferRing::give`] until a completion names it.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::io;
use std::mem::ManuallyDrop;
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::atomic::{AtomicU16, Ordering};

use base::room::{self, Need};
use io_uring::Submitter;
use io_uring::types::BufRingEntry;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};
use rustix::param::page_size;

/// A ring that must ask for room begins with its buffers divided by this, and grows by as many.
const GROWTH_STEPS: u16 = 8;
/// The size to which a ring shrinks if a poll receives more while room is short.
pub(super) const SHORTAGE_BYTES: usize = 1 << 20;

/// When the receive buffers of a driver get their memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BufferPages {
    /// At the start, so that no request waits for a page fault.
    Prefaulted,
    /// When they are first used, so that an idle shard has none. The kernel fills a buffer without
    /// asking for room, so unless that is ample, it gets only a few until they run out.
    OnDemand,
}

/// An anonymous mapping, unmapped on drop.
struct Mapping {
    start: NonNull<u8>,
    len: usize,
}

impl Mapping {
    fn new(len: usize, pages: BufferPages) -> io::Result<Self> {
        let mut flags = MapFlags::PRIVATE;
        flags.set(MapFlags::POPULATE, pages == BufferPages::Prefaulted);
        // SAFETY: a fresh mapping at an address of the kernel's choice touches no existing memory.
        let start = unsafe {
            mmap_anonymous(std::ptr::null_mut(), len, ProtFlags::READ | ProtFlags::WRITE, flags)?
        };
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { start, len })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        if self.len == 0 {
            return; // leaked on purpose
        }
        // SAFETY: the mapping was made by `new` with this length, and its owner makes sure
        // that neither the kernel nor a slice uses it any more. Failure leaves it mapped.
        let _ = unsafe { munmap(self.start.as_ptr().cast(), self.len) };
    }
}

/// The memory of all buffers, and their reference counts.
struct Storage {
    mapping: ManuallyDrop<Mapping>,
    first: u16,
    count: u16,
    size: usize,
    /// Whether the mapping is leaked instead of unmapped.
    leaked: Cell<bool>,
    /// For each buffer, the number of [`RingShare`] references to it.
    shares: Box<[Cell<u32>]>,
    /// Number of retained buffers.
    retained: Cell<usize>,
    /// Retained buffers whose last reference has been dropped, and that can go back to the kernel.
    free: RefCell<Vec<u16>>,
    /// Number of [`RingLease`]s.
    leases: Cell<u32>,
}

impl Storage {
    fn place(&self, id: u16) -> usize {
        let place = id.wrapping_sub(self.first);
        assert!(place < self.count, "no such buffer");
        place.into()
    }

    fn address(&self, id: u16) -> *mut u8 {
        let place = self.place(id);
        // SAFETY: place < count keeps the offset inside the storage.
        unsafe { self.mapping.start.as_ptr().add(place * self.size) }
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        if !self.leaked.get() {
            // SAFETY: dropped once, here, and not used after.
            unsafe { ManuallyDrop::drop(&mut self.mapping) };
        }
    }
}

/// A reference to one buffer, which keeps it from being returned to the kernel.
pub(in crate::driver) struct RingShare {
    storage: Rc<Storage>,
    id: u16,
}

impl RingShare {
    /// The whole buffer.
    #[inline]
    pub(in crate::driver) fn bytes(&self) -> &[u8] {
        // SAFETY: in bounds, initialised (mapped zeroed), alive with `storage`, and not written
        // by the kernel: `BufferRing` gives it a buffer only when it has no shares.
        unsafe { std::slice::from_raw_parts(self.storage.address(self.id), self.storage.size) }
    }
}

impl std::fmt::Debug for RingShare {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RingShare({})", self.id)
    }
}

impl Clone for RingShare {
    fn clone(&self) -> Self {
        let shares = &self.storage.shares[self.storage.place(self.id)];
        shares.set(shares.get() + 1);
        Self { storage: self.storage.clone(), id: self.id }
    }
}

impl Drop for RingShare {
    fn drop(&mut self) {
        let shares = &self.storage.shares[self.storage.place(self.id)];
        shares.set(shares.get() - 1);
        if shares.get() == 0 {
            self.storage.free.borrow_mut().push(self.id);
        }
    }
}

/// Keeps the buffers that were in use at its creation from being returned to the kernel.
pub(in crate::driver) struct RingLease(Rc<Storage>);

impl RingLease {
    /// The first `len` bytes of a leased buffer.
    #[inline]
    pub(in crate::driver) fn bytes(&self, id: u16, len: usize) -> &[u8] {
        assert!(len <= self.0.size, "a buffer is not that long");
        // SAFETY: in bounds, initialised (mapped zeroed), alive with the storage, and not written by
        // the kernel: `BufferRing::follow_leases` holds a share of it until all leases have ended.
        unsafe { std::slice::from_raw_parts(self.0.address(id), len) }
    }
}

impl std::fmt::Debug for RingLease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RingLease")
    }
}

impl Drop for RingLease {
    #[inline]
    fn drop(&mut self) {
        self.0.leases.set(self.0.leases.get() - 1);
    }
}

/// An io_uring provided-buffer ring and the memory of its buffers.
pub(super) struct BufferRing {
    descriptors: Mapping,
    storage: Rc<Storage>,
    count: u16,
    /// The buffers that are out of circulation, and have no pages.
    withheld: Vec<u16>,
    /// Number of buffers that are to be withheld when they return.
    excess: usize,
    size: usize,
    tail: u16,
    /// For each buffer, whether we hold it instead of the kernel.
    in_use: Box<[bool]>,
    /// Whether a lease has begun since the last [`Self::follow_leases`].
    has_new_lease: bool,
    /// The buffers of the leases that have outlasted their polls.
    leased: Vec<RingShare>,
}

impl BufferRing {
    /// Registers `count` (a power of two) buffers of `size` bytes as `group`, numbered from
    /// `first` on.
    pub(super) fn new(
        submitter: &Submitter<'_>,
        group: u16,
        first: u16,
        count: u16,
        size: usize,
        pages: BufferPages,
    ) -> io::Result<Self> {
        assert!(count.is_power_of_two(), "the kernel masks ring positions");
        let descriptors =
            Mapping::new(usize::from(count) * size_of::<BufRingEntry>(), BufferPages::Prefaulted)?;
        let storage = Rc::new(Storage {
            mapping: ManuallyDrop::new(Mapping::new(usize::from(count) * size, pages)?),
            first,
            count,
            size,
            leaked: Cell::new(false),
            shares: (0..count).map(|_| Cell::new(0)).collect(),
            retained: Cell::new(0),
            free: RefCell::new(Vec::with_capacity(count.into())),
            leases: Cell::new(0),
        });
        // SAFETY: page-aligned, long enough for `count` descriptors, and alive as long as
        // the ring: the owner drops the ring first.
        unsafe {
            submitter.register_buf_ring_with_flags(
                descriptors.start.as_ptr() as u64,
                count,
                group,
                0,
            )?;
        }
        let in_use = (0..count).map(|_| false).collect();
        let is_ample = room::current().is_none_or(|room| room.free > room::AMPLE_BYTES);
        let provided =
            if is_ample || pages == BufferPages::Prefaulted { count } else { count / GROWTH_STEPS };

        let mut ring = Self {
            descriptors,
            storage,
            count,
            withheld: (first + provided..first + count).collect(),
            excess: 0,
            size,
            tail: 0,
            in_use,
            has_new_lease: false,
            leased: Vec::with_capacity(count.into()),
        };
        for id in first..first + provided {
            ring.give(id);
        }
        ring.publish();
        Ok(ring)
    }

    /// Number of buffers in circulation.
    fn provided(&self) -> usize {
        usize::from(self.count) - self.withheld.len()
    }

    /// Puts more buffers into circulation, if there are any and the node can spare their memory.
    #[cold]
    pub(super) fn grow(&mut self) {
        let added = self.withheld.len().min((self.count / GROWTH_STEPS).into());
        if added == 0 || !room::has(Need::Spare, added * self.size) {
            return;
        }

        self.excess = 0;
        for id in self.withheld.split_off(self.withheld.len() - added) {
            // The pages must count as used from now on, although a short message touches only one.
            self.advise(id, Advice::LinuxPopulateWrite);
            self.give(id);
        }
    }

    /// If room is short, takes buffers out of circulation as they return. The input of a poll is
    /// copied before its clients can be slowed down, so only the ring's size bounds those copies.
    #[cold]
    pub(super) fn shrink_if_short(&mut self) {
        if room::is_short() {
            self.excess = self.provided().saturating_sub(SHORTAGE_BYTES / self.size);
        }
    }

    /// Returns `false` if retained buffers would leave too few for the kernel.
    #[cold]
    fn try_withhold(&mut self, id: u16) -> bool {
        if self.provided() <= 2 * self.storage.retained.get() + 1 {
            return false;
        }

        self.advise(id, Advice::LinuxDontNeed);
        self.withheld.push(id);
        self.excess -= 1;
        true
    }

    /// Populates or discards the pages that lie wholly within a buffer which nobody uses.
    fn advise(&mut self, id: u16, advice: Advice) {
        let start = self.storage.address(id);
        let skipped = start.addr().next_multiple_of(page_size()) - start.addr();
        let len = self.size.saturating_sub(skipped) / page_size() * page_size();

        if len > 0 {
            // SAFETY: the pages lie within the buffer, which neither the kernel nor a slice uses, and
            // stay mapped. A failure only changes when they are resident.
            let _ = unsafe { madvise(start.add(skipped).cast(), len, advice) };
        }
    }

    /// Marks a buffer as in use, after a completion has handed it to us.
    pub(super) fn take(&mut self, id: u16) {
        self.in_use[self.storage.place(id)] = true;
    }

    /// Returns a shared reference to a buffer that is in use, or `None` if too many are retained.
    pub(super) fn retain(&mut self, id: u16) -> Option<RingShare> {
        let storage = &self.storage;
        let shares = &storage.shares[storage.place(id)];
        assert!(self.in_use[storage.place(id)] && shares.get() == 0, "a buffer is retained once");
        if storage.retained.get() >= self.provided() / 2 {
            return None;
        }
        storage.retained.set(storage.retained.get() + 1);
        shares.set(1);
        Some(RingShare { storage: storage.clone(), id })
    }

    /// Leases all buffers that are in use.
    #[inline]
    pub(super) fn lease(&mut self) -> RingLease {
        self.has_new_lease = true;
        self.storage.leases.set(self.storage.leases.get() + 1);
        RingLease(self.storage.clone())
    }

    /// Retains the buffers of a new lease that has not ended, and releases those of ended leases.
    /// Must precede the return of any buffer to the kernel.
    #[inline]
    pub(super) fn follow_leases(&mut self) {
        let has_new_lease = std::mem::take(&mut self.has_new_lease);
        if self.storage.leases.get() == 0 {
            self.leased.clear();
        } else if has_new_lease {
            self.retain_all();
        }
    }

    #[cold]
    fn retain_all(&mut self) {
        let storage = &self.storage;
        let mut free = storage.free.borrow_mut();

        for id in (storage.first..).zip(&self.in_use).filter_map(|(id, it)| it.then_some(id)) {
            let shares = &storage.shares[storage.place(id)];
            match free.iter().position(|released| *released == id) {
                Some(at) => _ = free.swap_remove(at),
                None if shares.get() == 0 => storage.retained.set(storage.retained.get() + 1),
                None => {}
            }
            shares.set(shares.get() + 1);
            self.leased.push(RingShare { storage: storage.clone(), id });
        }
    }

    /// Returns a buffer to the kernel, unless it is retained.
    pub(super) fn give_unless_retained(&mut self, id: u16) {
        self.in_use[self.storage.place(id)] = false;
        let kept = self.storage.shares[self.storage.place(id)].get() > 0
            || self.storage.free.borrow().contains(&id);
        if !kept {
            self.give(id);
        }
    }

    /// Gives retained buffers back to the kernel once their last reference has been dropped.
    pub(super) fn take_back(&mut self) {
        let storage = self.storage.clone();
        for id in storage.free.borrow_mut().drain(..) {
            storage.retained.set(storage.retained.get() - 1);
            self.give(id);
        }
    }

    /// The first `len` bytes of a buffer that a completion has handed to us.
    pub(super) fn bytes(&self, id: u16, len: usize) -> &[u8] {
        assert!(len <= self.size, "a buffer is not that long");
        // SAFETY: in bounds, initialised (mapped zeroed), and not written by the kernel
        // until `give`, which takes `&mut self` and so ends this borrow.
        unsafe { std::slice::from_raw_parts(self.storage.address(id), len) }
    }

    /// Leaks the buffers' memory, because the kernel may still write to it if the io_uring is torn
    /// down with receives in flight.
    pub(super) fn leak(&mut self) {
        self.descriptors.len = 0;
        self.storage.leaked.set(true);
    }

    /// Gives a buffer to the kernel; visible to it after [`Self::publish`].
    pub(super) fn give(&mut self, id: u16) {
        if self.excess > 0 && self.try_withhold(id) {
            return;
        }

        let slot = usize::from(self.tail & (self.count - 1));
        let address = self.storage.address(id) as u64;
        // SAFETY: slot < count; the kernel reads no descriptor at or beyond the tail.
        let entry =
            unsafe { &mut *self.descriptors.start.as_ptr().cast::<BufRingEntry>().add(slot) };
        entry.set_addr(address);
        entry.set_len(self.size as u32);
        entry.set_bid(id);
        self.tail = self.tail.wrapping_add(1);
    }

    /// Publishes the ring's tail, which makes the given buffers visible to the kernel.
    pub(super) fn publish(&mut self) {
        // SAFETY: the tail is an aligned u16 in the first descriptor, which only we write.
        let tail = unsafe {
            let tail = BufRingEntry::tail(self.descriptors.start.as_ptr().cast());
            &*tail.cast::<AtomicU16>()
        };
        tail.store(self.tail, Ordering::Release);
    }
}

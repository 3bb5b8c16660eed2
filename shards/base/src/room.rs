//! Whether the node has room for more memory.
//!
//! Whatever grows asks here first, at least every [`STEP_BYTES`]. The answer comes from a [`Source`],
//! which in a node is a fresh reading of the kernel's figure. Without a source, the room has no end.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

use crate::{audit, unused_claims};

/// Growth after which a consumer asks again. Less than this needs no question.
pub const STEP_BYTES: usize = 64 << 10;
/// Free memory that a node cannot use up between two samples of its memory thread.
pub const AMPLE_BYTES: u64 = 4 << 30;

const MIN_UNIT_BYTES: u64 = 2 << 20;
const MAX_UNIT_BYTES: u64 = 800 << 20;
/// More than any node has, and so little that the sum of all claims cannot overflow.
const MAX_CLAIM_BYTES: usize = 1 << 48;
/// Size from which a grant or a claim can endanger the last unit.
const LARGE_BYTES: usize = MIN_UNIT_BYTES as usize / 4;

/// Measures the node's memory. `None` if nothing limits it.
pub type Source = fn() -> Option<Room>;
/// Renews the reading of a [`Source`] if the node could have grown by this many bytes since the last one.
pub type Refresh = fn(usize);
/// Returns the free memory of the heap to the system.
pub type Trim = fn();

static SOURCE: OnceLock<Source> = OnceLock::new();
static REFRESH: OnceLock<Refresh> = OnceLock::new();
static TRIM: OnceLock<Trim> = OnceLock::new();
/// The sum of the [`claim`]s of all threads, of all [`Reservation`]s and of all [`PendingBytes`].
static CLAIMED: AtomicUsize = AtomicUsize::new(0);
/// The sum of all [`PendingBytes`].
static PENDING: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static OWN_SOURCE: Cell<Option<Source>> = const { Cell::new(None) };
    static OWN_CLAIM: Cell<usize> = const { Cell::new(0) };
    /// The [`PendingBytes`] that this thread has added, less those that it has dropped.
    static OWN_PENDING: Cell<isize> = const { Cell::new(0) };
    static MAY_USE_RESERVE: Cell<bool> = const { Cell::new(false) };
    /// The bytes that [`take`] may still grant without a question.
    static CREDIT: Cell<usize> = const { Cell::new(0) };
}

/// What memory is wanted for. Each need leaves some [units](Room::unit) free for the more urgent ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Memory that only saves time. Without room for it, caches shrink and compaction starts early.
    Spare,
    /// Growth of the keys as a whole.
    Keys,
    /// A new connection of the proxies.
    Connection,
    /// Memory that its holder can do without, such as a new cache entry or unread messages.
    Buffer,
    /// Data that stays, such as one write, a task or a script.
    Write,
    /// A request, reply or script that is in progress.
    Work,
    /// The buffers of proxied connections that are open.
    Relay,
    /// The rest of a script that has written, whose failure would lose data.
    Completion,
}

/// A reading of the node's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The bytes that are left until the limit.
    pub free: u64,
    /// The distance between two marks: a hundredth of the limit, from 2 to 800 MiB.
    pub unit: u64,
    /// Whether keys and tasks hold most of the used memory. The keys then stop before the proxies do.
    pub has_mostly_keys: bool,
    /// The part of `free` that keys and caches leave for the copies that a snapshot or a resync makes.
    pub kept_for_copies: u64,
}

impl Room {
    /// The [unit](Self::unit) of a node with this limit.
    pub fn unit_of(limit: u64) -> u64 {
        (limit / 100).clamp(MIN_UNIT_BYTES, MAX_UNIT_BYTES)
    }

    /// The bytes that are left for `need`. Negative once its mark has been passed.
    pub fn above(self, need: Need) -> i64 {
        let units = match need {
            Need::Spare => 7,
            Need::Keys if self.has_mostly_keys => 5,
            Need::Connection if !self.has_mostly_keys => 5,
            Need::Buffer => 4,
            Need::Keys | Need::Connection | Need::Write => 3,
            Need::Work | Need::Relay => 2,
            Need::Completion => 1,
        };

        let kept = if matches!(need, Need::Spare | Need::Keys) { self.kept_for_copies } else { 0 };

        self.free.min(i64::MAX as u64) as i64 - units * self.unit as i64 - kept as i64
    }

    /// The size to which a cache of `held` bytes may grow, or must shrink. It is at least a unit.
    pub fn cache_limit(self, held: u64) -> u64 {
        held.saturating_add_signed(self.above(Need::Spare)).max(self.unit)
    }
}

/// Installs the source of the whole process. Later calls have no effect.
pub fn set_source(source: Source, refresh: Refresh, trim: Trim) {
    let _ = SOURCE.set(source);
    let _ = REFRESH.set(refresh);
    let _ = TRIM.set(trim);
}

/// Turns memory that has just been freed into room. It stalls the thread for milliseconds, so it is
/// only for work that would otherwise lose data or connections.
pub fn reclaim() {
    if let Some(trim) = TRIM.get()
        && let Some(refresh) = REFRESH.get()
    {
        trim();
        refresh(0);
    }
}

/// Runs `work` with a source for this thread alone, so that a test can cause a shortage.
pub fn with_source<T>(source: Source, work: impl FnOnce() -> T) -> T {
    let outer = OWN_SOURCE.replace(Some(source));
    let has_outer_claim = OWN_CLAIM.get() > 0;
    CREDIT.set(0);

    let result = audit::exempt(work);

    OWN_SOURCE.set(outer);
    if !has_outer_claim {
        release();
    }
    result
}

/// Runs `work` that must not fail, such as the replay of a write. It always has room.
pub fn unlimited<T>(work: impl FnOnce() -> T) -> T {
    with_source(|| None, work)
}

/// Runs `work` with half a unit more room, so that a small script or transaction can end.
pub fn with_reserve<T>(work: impl FnOnce() -> T) -> T {
    let outer = MAY_USE_RESERVE.replace(true);
    let result = work();

    MAY_USE_RESERVE.set(outer);
    result
}

/// The node's memory now. `None` if nothing limits it.
pub fn current() -> Option<Room> {
    let source = OWN_SOURCE.get().or_else(|| SOURCE.get().copied())?;
    source()
}

/// The node's [unit](Room::unit), or the largest one if nothing limits its memory.
pub fn unit() -> usize {
    current().map_or(MAX_UNIT_BYTES, |room| room.unit) as usize
}

/// The bytes that are left for `need`.
pub fn left(need: Need) -> usize {
    // A claim ends once its memory is allocated, so a later reading has one of the two.
    let claimed = claimed_elsewhere();
    let is_connection = matches!(need, Need::Connection | Need::Relay);
    let room = if is_connection { current_less_unused_claims() } else { current() };
    let Some(room) = room else { return usize::MAX };

    let reserve = if need == Need::Completion { 0 } else { usable_reserve(room) };
    let left = usize::try_from(room.above(need).saturating_add_unsigned(reserve)).unwrap_or(0);

    // A claim counts twice once its memory is allocated, which is no reason to lose a connection.
    if is_connection {
        return left;
    }

    // Nor can a claim take the reserve, on which a script that has written relies. Pending bytes can.
    let reserve_left = left.saturating_sub(pending()).min(reserve as usize);

    left.saturating_sub(claimed).max(reserve_left)
}

/// The tests of other crates run side by side, each with a memory of its own.
fn is_isolated() -> bool {
    OWN_SOURCE.get().is_some() && !cfg!(test)
}

fn pending() -> usize {
    if is_isolated() { OWN_PENDING.get().max(0).unsigned_abs() } else { PENDING.load(SeqCst) }
}

fn usable_reserve(room: Room) -> u64 {
    if MAY_USE_RESERVE.get() { room.unit / 2 } else { 0 }
}

/// The claims of other threads, all reservations, and all pending bytes.
pub(crate) fn claimed_elsewhere() -> usize {
    if is_isolated() {
        return pending();
    }

    CLAIMED.load(SeqCst).saturating_sub(OWN_CLAIM.get())
}

/// The node's memory once the long commands elsewhere have allocated what they have claimed.
fn current_less_unused_claims() -> Option<Room> {
    let unused = unused_claims::elsewhere() as u64;
    if unused == 0 || is_isolated() {
        return current();
    }

    let read = || current().map(|room| Room { free: room.free.saturating_sub(unused), ..room });
    if let Some(refresh) = REFRESH.get() {
        refresh(read()?.free as usize);
    }
    read()
}

/// Whether there is room for `bytes` more.
pub fn has(need: Need, bytes: usize) -> bool {
    let mut left_bytes = left(need);
    if bytes >= LARGE_BYTES
        && let Some(margin) = left_bytes.checked_sub(bytes)
        && let Some(refresh) = REFRESH.get()
    {
        refresh(margin);
        left_bytes = left(need);
    }

    if left_bytes > bytes {
        audit::granted(bytes);
    }
    left_bytes > bytes
}

/// Whether `bytes` more leave the last unit free. Claims do not count, since they count twice once they
/// are allocated.
pub fn leaves_last_unit(bytes: usize) -> bool {
    current().is_none_or(|room| bytes.saturating_add(pending()) as u64 + room.unit <= room.free)
}

/// Whether small writes, which never claim, would take room that has been granted elsewhere.
#[inline]
pub fn is_all_claimed() -> bool {
    CLAIMED.load(SeqCst) >= LARGE_BYTES
        && claimed_elsewhere() >= LARGE_BYTES
        && left(Need::Work) == 0
}

/// Whether work in progress has no room left. Of the claims, only what long commands have yet to allocate
/// counts, since the others end soon.
pub fn is_exhausted() -> bool {
    current_less_unused_claims()
        .is_some_and(|room| room.above(Need::Work) < -(usable_reserve(room) as i64))
}

/// Whether memory that only saves time should be given up.
pub fn is_short() -> bool {
    current().is_some_and(|room| room.above(Need::Spare) < 0)
}

/// Whether the producers of a queue of `bytes` must wait, because the node is short of room.
#[inline]
pub fn is_long_queue(bytes: u64) -> bool {
    bytes > MIN_UNIT_BYTES / 2
        && current().is_some_and(|room| room.above(Need::Spare) < 0 && bytes > room.unit / 2)
}

/// Whether work in progress may grow by `bytes`. It asks once for each [`STEP_BYTES`], so a loop can
/// call it for each element. More than a step is [claimed](raise_claim).
#[inline]
pub fn take(bytes: usize) -> bool {
    #[cold]
    fn renew_credit(bytes: usize) -> bool {
        let ask = if bytes > STEP_BYTES { raise_claim } else { has };
        let has_room = ask(Need::Work, bytes.saturating_add(STEP_BYTES));

        CREDIT.set(if has_room { STEP_BYTES } else { 0 });
        has_room
    }

    match CREDIT.get().checked_sub(bytes) {
        Some(credit) => {
            CREDIT.set(credit);
            true
        }
        None => renew_credit(bytes),
    }
}

/// Like [`take`], for small growth that is refused only when the room [is exhausted](is_exhausted).
#[inline]
pub fn take_unless_exhausted(bytes: usize) -> bool {
    take(bytes) || !is_exhausted()
}

/// Like [`has`], for work that cannot stop halfway. For other threads the bytes count as used, until
/// this thread claims again or calls [`release`].
pub fn claim(need: Need, bytes: usize) -> bool {
    release();
    raise_claim(need, bytes)
}

/// Like [`claim`], for a step of some work. A larger claim of this thread stays.
pub fn raise_claim(need: Need, bytes: usize) -> bool {
    if current().is_none() {
        return true;
    }

    // A claim that cannot fit must not take the room of other threads, even for a moment.
    if !has(need, bytes) {
        return false;
    }

    let added = bytes.min(MAX_CLAIM_BYTES).saturating_sub(OWN_CLAIM.get());
    if added == 0 {
        return true;
    }

    // It is checked again once it is published, so that of two at once at least one sees the other.
    OWN_CLAIM.set(OWN_CLAIM.get() + added);
    CLAIMED.fetch_add(added, SeqCst);

    let has_room = has(need, bytes);
    if !has_room {
        OWN_CLAIM.set(OWN_CLAIM.get() - added);
        CLAIMED.fetch_sub(added, SeqCst);
    }
    has_room
}

/// Ends this thread's [`claim`], if it has one.
#[inline]
pub fn release() {
    if OWN_CLAIM.get() > 0 {
        CLAIMED.fetch_sub(take_own_claim(), SeqCst);
    }
}

fn take_own_claim() -> usize {
    unused_claims::end();
    OWN_CLAIM.take()
}

/// Runs `work` that interrupts this thread's work. For `work`, the thread's [`claim`] counts as that of
/// another thread. `touched` returns the size of all pages that this thread has touched for the first time.
pub fn beside_claim<T>(touched: impl Fn() -> usize, work: impl FnOnce() -> T) -> T {
    let interrupted = OWN_CLAIM.take();
    let work = || {
        let result = work();
        release();
        result
    };

    let result = if interrupted >= LARGE_BYTES {
        unused_claims::pause(interrupted, touched, work)
    } else {
        unused_claims::end();
        work()
    };

    OWN_CLAIM.set(interrupted);
    result
}

/// A [`claim`] for work that outlasts a command or runs on other threads. Its bytes count as used for
/// all threads, until they are [claimed](Self::claim_part) or the last clone is dropped.
#[derive(Clone, Debug, Default)]
pub struct Reservation(Option<Arc<ReservedBytes>>);

#[derive(Debug)]
struct ReservedBytes(AtomicUsize);

impl Reservation {
    /// Reserves `bytes` in place of this thread's claim. `None` if there is no room.
    pub fn new(need: Need, bytes: usize) -> Option<Self> {
        claim(need, bytes).then(Self::from_claim)
    }

    /// Takes over this thread's claim.
    pub fn from_claim() -> Self {
        let bytes = take_own_claim();

        Self((bytes > 0).then(|| Arc::new(ReservedBytes(bytes.into()))))
    }

    /// Whether nothing has been reserved.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Takes over the bytes of `other`.
    #[inline]
    pub fn merge(&mut self, other: Self) {
        let Some(other) = other.0 else { return };

        match &self.0 {
            Some(own) => _ = own.0.fetch_add(other.0.swap(0, SeqCst), SeqCst),
            None => self.0 = Some(other),
        }
    }

    /// Makes up to `bytes` this thread's claim, for the step that is about to allocate them.
    pub fn claim_part(&self, bytes: usize) {
        let Some(reserved) = &self.0 else { return };

        let before = reserved.0.update(SeqCst, SeqCst, |reserved| reserved.saturating_sub(bytes));
        let bytes = bytes.min(before);

        release();
        OWN_CLAIM.set(bytes);
        audit::granted(bytes);
    }
}

impl Drop for ReservedBytes {
    fn drop(&mut self) {
        CLAIMED.fetch_sub(*self.0.get_mut(), SeqCst);
    }
}

/// Memory that will be allocated later and cannot be refused, such as the replicas' copy of a write. It
/// counts as used for all threads until it is dropped.
#[derive(Debug, Default)]
pub struct PendingBytes(usize);

impl PendingBytes {
    /// The bytes that count as used.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.0
    }

    /// Grows to at least `bytes`. They come out of this thread's [`claim`] first, so that a write which has
    /// claimed its copies does not count twice.
    #[cold]
    pub fn grow_to(&mut self, bytes: usize) {
        let added = bytes.saturating_sub(self.0);
        let claimed = added.min(OWN_CLAIM.get());

        OWN_CLAIM.set(OWN_CLAIM.get() - claimed);
        if OWN_CLAIM.get() == 0 {
            unused_claims::end();
        }
        CLAIMED.fetch_add(added - claimed, SeqCst);
        PENDING.fetch_add(added, SeqCst);
        OWN_PENDING.set(OWN_PENDING.get().wrapping_add_unsigned(added));
        self.0 += added;
    }

    /// Takes over the bytes of `other`.
    #[inline]
    pub fn append(&mut self, other: &mut Self) {
        self.0 += std::mem::take(&mut other.0);
    }

    /// Removes and returns up to `bytes`.
    #[inline]
    pub fn split_off(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.0);

        self.0 -= bytes;
        Self(bytes)
    }
}

impl Drop for PendingBytes {
    #[inline]
    fn drop(&mut self) {
        if self.0 > 0 {
            CLAIMED.fetch_sub(self.0, SeqCst);
            PENDING.fetch_sub(self.0, SeqCst);
            OWN_PENDING.set(OWN_PENDING.get().wrapping_sub_unsigned(self.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: u64 = 2 << 20;

    fn six_units() -> Option<Room> {
        Some(Room { free: 6 * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
    }

    #[test]
    fn the_largest_of_keys_and_connections_stops_first() {
        let units = |has_mostly_keys| {
            let room = Room { free: 5 * UNIT, unit: UNIT, has_mostly_keys, kept_for_copies: 0 };
            [Need::Keys, Need::Connection].map(|need| room.above(need) / UNIT as i64)
        };

        assert_eq!(units(true), [0, 2]);
        assert_eq!(units(false), [2, 0]);
    }

    #[test]
    fn a_cache_shrinks_by_the_shortage_down_to_a_unit() {
        let room = six_units().unwrap();

        assert_eq!([10, 1].map(|units| room.cache_limit(units * UNIT) / UNIT), [9, 1]);
    }

    #[test]
    fn only_keys_and_caches_leave_room_for_copies() {
        let room = Room { kept_for_copies: 2 * UNIT, ..six_units().unwrap() };
        let needs = [Need::Spare, Need::Keys, Need::Connection, Need::Work];

        assert_eq!(needs.map(|need| room.above(need) / UNIT as i64), [-3, -1, 3, 4]);
    }

    #[test]
    fn a_claim_counts_for_other_threads_until_it_is_released() {
        let bytes = 3 * UNIT as usize;
        let elsewhere = |need| {
            let thread = std::thread::spawn(move || with_source(six_units, || has(need, bytes)));
            thread.join().unwrap()
        };

        with_source(six_units, || {
            assert!(!claim(Need::Work, 2 * bytes));
            assert!(claim(Need::Work, bytes) && take(bytes));
            assert!(!elsewhere(Need::Work) && elsewhere(Need::Relay));

            release();
            assert!(elsewhere(Need::Work));

            assert!(take(bytes) && !elsewhere(Need::Work), "a large step is a claim, too");

            let reserved = Reservation::new(Need::Work, bytes).unwrap();
            release();
            assert!(!has(Need::Work, bytes) && !is_all_claimed());

            // A clone on another thread allocates one half, which then no longer counts.
            let shared = reserved.clone();
            let step = move || with_source(six_units, || shared.claim_part(bytes / 2));
            std::thread::spawn(step).join().unwrap();
            assert_eq!(claimed_elsewhere(), bytes / 2);

            reserved.claim_part(bytes);
            assert!(has(Need::Work, bytes) && !elsewhere(Need::Work));

            drop(Reservation::from_claim());
            assert!(elsewhere(Need::Work));

            // Work that interrupts this thread can neither use its claim nor end it.
            assert!(claim(Need::Work, bytes));
            assert!(!beside_claim(|| 0, || claim(Need::Work, bytes)));
            assert!(has(Need::Work, bytes) && !elsewhere(Need::Work));

            // Connections leave to such a command what it has not touched. Their own pages do not count.
            assert!(has(Need::Relay, bytes) && !elsewhere(Need::Relay));

            let touched = Cell::new(UNIT as usize);
            let relay = || {
                touched.set(touched.get() + bytes);
                left(Need::Relay) / UNIT as usize
            };
            assert_eq!([(); 2].map(|()| beside_claim(|| touched.get(), relay)), [2, 2]);

            assert!(claim(Need::Work, bytes) && elsewhere(Need::Relay));

            // Pending bytes take the place of the claim, and outlast it.
            let mut pending = PendingBytes::default();
            pending.grow_to(bytes);
            assert_eq!(CLAIMED.load(SeqCst), bytes);

            release();
            assert!(!has(Need::Work, bytes) && !elsewhere(Need::Work));

            pending.grow_to(2 * bytes);
            assert_eq!(with_reserve(|| left(Need::Work)), 0);

            drop(pending);
            assert!(elsewhere(Need::Work));

            // The claim of another thread, which has also allocated its memory.
            CLAIMED.fetch_add(2 * bytes, SeqCst);
            assert!(left(Need::Work) == 0 && is_all_claimed());
            assert_eq!(with_reserve(|| left(Need::Work)), UNIT as usize / 2);
            CLAIMED.fetch_sub(2 * bytes, SeqCst);
        });
        assert!(take(usize::MAX / 2), "without a source, the room has no end");
    }
}

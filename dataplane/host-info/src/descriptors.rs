//! The shares of the limit of open files, and the descriptors that clients leave to the node.
//!
//! The kernel hands out the lowest free number, so a new descriptor's number shows how many are in
//! use. That needs no counter. The highest numbers are divided like this:
//!
//! ```text
//! 0 ........ Ample ........ | Scarce | Last | Reserved | limit
//!                           |  a sixteenth  |    32    |
//! ```

#![forbid(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use rustix::io::Errno;

use crate::{Resource, rlimit};

/// Descriptors for the journal, Raft, the links between nodes and the admin port.
const RESERVED: u64 = 32;
/// A limit up to this one has no room for a reserve. Above it, a quarter of the excess is reserved.
const MIN_LIMIT: u64 = 128;
/// For how long a scarce number makes [`is_scarce`] look at the next one.
const WATCH_SECONDS: u64 = 60;

/// The lowest number that is not [`Supply::Ample`]. Until [`keep_reserve`], all are.
static FIRST_SCARCE: AtomicU64 = AtomicU64::new(u64::MAX);
/// The value of [`seconds`] until which [`is_scarce`] asks the kernel; 0 if it does not.
static WATCHED_UNTIL: AtomicU64 = AtomicU64::new(0);
/// The highest number that [`supply`] has seen.
static PEAK: AtomicU64 = AtomicU64::new(0);

/// The most descriptors that have been open at once.
pub fn peak() -> u64 {
    PEAK.load(Relaxed)
}

/// The limit of open files of this process.
pub fn limit() -> u64 {
    rlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The most splice pipes of one shard.
pub fn max_pipes() -> u64 {
    limit() / 512
}

/// The most memory files of the response cache.
pub fn max_cache_files() -> u64 {
    limit() / 64
}

/// The most connections of workers and sidecars.
pub fn max_light_members() -> u64 {
    limit() / 2
}

/// The most descriptors of the attempts of jobs, under a `limit` of open files.
pub fn max_for_attempts(limit: u64) -> u64 {
    limit / 4 * 3
}

/// How many descriptors were free when one was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Supply {
    /// No consumer is refused.
    Ample,
    /// The largest holder is refused.
    Scarce,
    /// The largest holder is refused as a whole, even if only one of its Services is to blame.
    Last,
    /// Only the node itself may keep the descriptor.
    Reserved,
}

/// The first number of each range, for one limit.
#[derive(Clone, Copy, Debug)]
struct Ranges {
    scarce: u64,
    last: u64,
    reserved: u64,
}

impl Ranges {
    fn below(limit: u64) -> Self {
        let reserve = RESERVED.min(limit.saturating_sub(MIN_LIMIT) / 4);
        if reserve == 0 {
            return Self { scarce: u64::MAX, last: u64::MAX, reserved: u64::MAX };
        }

        let reserved = limit - reserve;
        Self { scarce: reserved - limit / 16, last: reserved - limit / 32, reserved }
    }

    fn supply(self, number: u64) -> Supply {
        match number {
            _ if number >= self.reserved => Supply::Reserved,
            _ if number >= self.last => Supply::Last,
            _ if number >= self.scarce => Supply::Scarce,
            _ => Supply::Ample,
        }
    }
}

/// Keeps a reserve below the current limit from now on. Call it again to follow a changed limit.
pub fn keep_reserve() {
    let first = Ranges::below(limit()).scarce;

    // All shards read this value, so it is written only when it changes.
    if FIRST_SCARCE.load(Relaxed) != first {
        FIRST_SCARCE.store(first, Relaxed);
    }
}

/// The supply at the time when `fd` was opened.
#[inline]
pub fn supply(fd: impl AsFd) -> Supply {
    let number = fd.as_fd().as_raw_fd() as u64;
    if number > peak() {
        PEAK.fetch_max(number, Relaxed);
    }

    if number < FIRST_SCARCE.load(Relaxed) { Supply::Ample } else { low_supply(number) }
}

#[cold]
fn low_supply(number: u64) -> Supply {
    WATCHED_UNTIL.store(seconds() + WATCH_SECONDS, Relaxed);

    // The limit may just have been raised.
    Ranges::below(limit()).supply(number)
}

fn seconds() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_secs()
}

/// Returns a new descriptor, or closes it if it belongs to the reserve.
///
/// # Errors
/// `EMFILE`, as if the reserve did not exist.
#[inline]
pub fn outside_reserve<T: AsFd>(fd: T) -> Result<T, Errno> {
    if supply(&fd) == Supply::Reserved { Err(Errno::MFILE) } else { Ok(fd) }
}

/// Whether the next descriptor would be beyond [`Supply::Ample`]. It makes system calls only after
/// [`supply`] has recently seen such a number.
#[inline]
pub fn is_scarce() -> bool {
    let until = WATCHED_UNTIL.load(Relaxed);
    until != 0 && is_next_scarce(until)
}

#[cold]
fn is_next_scarce(watched_until: u64) -> bool {
    if seconds() >= watched_until {
        WATCHED_UNTIL.store(0, Relaxed);
    }

    match rustix::io::fcntl_dupfd_cloexec(io::stderr(), 0) {
        Ok(fd) => supply(fd) != Supply::Ample,
        Err(errno) => errno == Errno::MFILE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_numbers_are_reserved_unless_the_limit_is_tiny() {
        use Supply::{Ample, Last, Reserved, Scarce};
        let supply = |limit, number| Ranges::below(limit).supply(number);

        let found = [927, 928, 959, 960, 991, 992].map(|number| supply(1_024, number));
        assert_eq!(found, [Ample, Scarce, Scarce, Last, Last, Reserved]);
        assert_eq!([supply(200, 181), supply(200, 182)], [Last, Reserved]);
        assert_eq!([supply(128, 127), supply(3, 2), supply(u64::MAX, 1 << 31)], [Ample; 3]);
    }
}

//! Makes writers wait for the disk before unwritten pages fill the container's memory.
//!
//! cgroup v2 does that itself. Version 1 lets such pages take all free memory, and kills the process if
//! the file system then needs a page of its own.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::OnceLock;

use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat};

/// The least bytes that a thread writes between two readings.
pub const MIN_CHECKED_BYTES: usize = 256 << 10;
/// With more room, a thread writes the capacity divided by this between two readings.
const CHECKS_PER_CAPACITY: u64 = 64;

/// Measures the container's page cache. `None` if writers need not wait.
pub type Gauge = fn() -> Option<PageCache>;

static GAUGE: OnceLock<Gauge> = OnceLock::new();

thread_local! {
    /// The bytes that this thread may write until its next reading.
    static CREDIT: Cell<usize> = const { Cell::new(MIN_CHECKED_BYTES) };
}

/// The page cache of a container, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct PageCache {
    /// The memory that the container's processes leave for it.
    pub capacity: u64,
    /// The pages that the kernel cannot drop until the disk has written them.
    pub unwritten: u64,
}

/// Installs the gauge of the whole process. Later calls have no effect.
pub fn set_gauge(gauge: Gauge) {
    let _ = GAUGE.set(gauge);
}

/// Reports a write of `bytes` to `file`. Waits until the disk has that file, if half of the page cache
/// is unwritten.
pub fn throttle(file: impl AsFd, bytes: usize) {
    if GAUGE.get().is_some_and(|gauge| must_wait(bytes, gauge)) {
        // The writer's own sync reports any error.
        let _ = write_back(file.as_fd());
    }
}

fn must_wait(bytes: usize, gauge: impl FnOnce() -> Option<PageCache>) -> bool {
    CREDIT.update(|credit| credit.saturating_sub(bytes));
    if CREDIT.get() > 0 {
        return false;
    }

    let cache = gauge();
    let share = cache.map_or(0, |cache| cache.capacity / CHECKS_PER_CAPACITY);
    CREDIT.set(MIN_CHECKED_BYTES.max(share as usize));

    cache.is_some_and(|cache| cache.unwritten > cache.capacity / 2)
}

/// Syncs `file` if its writes pass through the page cache, and returns whether they do.
fn write_back(file: BorrowedFd<'_>) -> io::Result<bool> {
    let is_regular = FileType::from_raw_mode(fstat(file)?.st_mode).is_file();
    if !is_regular || fcntl_getfl(file)?.contains(OFlags::DIRECT) {
        return Ok(false);
    }

    // The kernel reports a failed write once to each open file, and the writer must still get it.
    File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?.sync_data()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_writer_waits_once_half_of_the_page_cache_is_unwritten() {
        let waits = |bytes: u64, unwritten| {
            must_wait(bytes as usize, || Some(PageCache { capacity: 64 * MIB, unwritten }))
        };

        assert!(!waits(MIB, 32 * MIB));
        assert!(!waits(MIB / 2, 33 * MIB), "the reading is still valid");
        assert!(waits(MIB / 2, 33 * MIB));
    }

    #[test]
    fn a_nameless_file_is_written_back_and_a_pipe_is_not() {
        let path = std::env::temp_dir().join(format!("corelane-writeback-{}", std::process::id()));
        let file = File::create(&path).unwrap();
        std::fs::remove_file(path).unwrap();
        let (_reader, pipe) = io::pipe().unwrap();

        assert!(write_back(file.as_fd()).unwrap());
        assert!(!write_back(pipe.as_fd()).unwrap());
    }
}

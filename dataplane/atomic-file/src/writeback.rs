//! Makes writers wait for the disk before unwritten pages fill the container's memory.
//!
//! cgroup v2 does that itself. Version 1 lets such pages take all free memory, and kills the process if
//! the file system then needs a page of its own.

use std::cell::Cell;
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rustix::fs::{Advice, OFlags, fadvise, fcntl_getfl};

/// The bytes that a thread writes between two checks.
pub const CHECKED_BYTES: usize = 256 << 10;
/// The longest wait after one write. The pages may belong to a stalled disk that this writer does not use.
const MAX_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Measures the container's page cache. `None` if writers need not wait.
pub type Gauge = fn() -> Option<PageCache>;

static GAUGE: OnceLock<Gauge> = OnceLock::new();

thread_local! {
    static UNCHECKED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The pages of a container's files that the kernel cannot drop yet, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct PageCache {
    /// The memory that the container's processes leave for the page cache.
    pub capacity: u64,
    /// The pages that are waiting to be written.
    pub dirty: u64,
    /// The pages that the disk is writing.
    pub writeback: u64,
}

/// Installs the gauge of the whole process. Later calls have no effect.
pub fn set_gauge(gauge: Gauge) {
    let _ = GAUGE.set(gauge);
}

/// Reports a write of `bytes` to `file`, and waits for the disk if too many pages are unwritten.
pub fn throttle(file: impl AsFd, bytes: usize) {
    let Some(gauge) = GAUGE.get() else { return };

    UNCHECKED_BYTES.update(|unchecked| unchecked + bytes);
    if UNCHECKED_BYTES.get() >= CHECKED_BYTES {
        UNCHECKED_BYTES.set(0);
        wait_for_disk(file, gauge);
    }
}

fn wait_for_disk(file: impl AsFd, mut gauge: impl FnMut() -> Option<PageCache>) {
    if gauge().is_none_or(|cache| cache.dirty + cache.writeback <= cache.capacity / 2) {
        return;
    }

    if fcntl_getfl(&file).is_ok_and(|flags| flags.contains(OFlags::DIRECT)) {
        return;
    }

    // This starts the file's writeback. A sync would also consume the error that a later one must report.
    if fadvise(file, 0, None, Advice::DontNeed).is_err() {
        return;
    }

    // Dirty pages of other files can stay for half a minute, so they are no reason to wait.
    let deadline = Instant::now() + MAX_WAIT;
    while gauge().is_some_and(|cache| cache.writeback > cache.capacity / 4)
        && Instant::now() < deadline
    {
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    /// The number of readings that a writer takes, if they show these dirty pages and writeback.
    fn readings(file: impl AsFd, states: &[[u64; 2]]) -> usize {
        let mut taken = 0;

        wait_for_disk(file, || {
            let [dirty, writeback] = states[taken];
            taken += 1;
            Some(PageCache { capacity: 100, dirty, writeback })
        });
        taken
    }

    #[test]
    fn a_writer_waits_for_the_disk_once_half_of_the_page_cache_is_unwritten() {
        let file = File::open(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml")).unwrap();

        assert_eq!(readings(&file, &[[10, 40]]), 1);
        assert_eq!(readings(&file, &[[20, 40], [0, 60], [0, 25]]), 3);
        assert_eq!(readings(&file, &[[90, 0], [90, 0]]), 2, "the pages of other files");
    }

    #[test]
    fn the_writer_of_a_pipe_never_waits() {
        let (_reader, writer) = std::io::pipe().unwrap();

        assert_eq!(readings(&writer, &[[0, 90]]), 1);
    }
}

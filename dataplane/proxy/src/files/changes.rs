//! Uses inotify to distinguish a `touch` of a file from a write to it, which `stat` cannot do if
//! only the timestamps have changed.
//!
//! One inotify instance serves the process. Only file threads use it; a shard merely drops a
//! [`Watch`].

use std::collections::HashMap;
use std::fs::File;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, LazyLock, Mutex};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

/// Minimum number of inotify watches at which those of closed files are removed.
const MIN_SWEEP_LEN: usize = 64;

static WATCHER: LazyLock<Option<Mutex<Watcher>>> = LazyLock::new(|| {
    let fd = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?;
    Some(Mutex::new(Watcher { fd, files: HashMap::new(), sweep_len: MIN_SWEEP_LEN }))
});

/// Observes the changes of one open file.
#[derive(Debug)]
pub(super) struct Watch {
    /// The watch descriptor, which all watches of one inode share.
    id: Arc<i32>,
    at_start: EventCounts,
}

#[derive(Clone, Copy, Debug, Default)]
struct EventCounts {
    writes: u64,
    attribute_changes: u64,
}

struct Watcher {
    fd: OwnedFd,
    files: HashMap<i32, (Arc<i32>, EventCounts)>,
    sweep_len: usize,
}

impl Watch {
    /// Starts to observe a file. `None` if the system has no inotify watch to spare.
    pub(super) fn new(file: &File) -> Option<Self> {
        let mut watcher = WATCHER.as_ref()?.lock().ok()?;
        watcher.read_events();
        watcher.sweep();
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let id =
            inotify::add_watch(&watcher.fd, path, WatchFlags::MODIFY | WatchFlags::ATTRIB).ok()?;
        let (id, counts) = watcher.files.entry(id).or_insert((id.into(), EventCounts::default()));
        Some(Self { id: id.clone(), at_start: *counts })
    }

    /// Whether inotify has reported an attribute change of the file (as by `touch`), but no write.
    /// Writes through `mmap` or from another machine cause neither event.
    pub(super) fn is_only_touched(&self) -> bool {
        let Some(Ok(mut watcher)) = WATCHER.as_ref().map(Mutex::lock) else { return false };
        watcher.read_events();
        watcher.files.get(&self.id).is_some_and(|(_, now)| {
            now.writes == self.at_start.writes
                && now.attribute_changes > self.at_start.attribute_changes
        })
    }
}

impl Watcher {
    fn read_events(&mut self) {
        let mut buffer = [MaybeUninit::uninit(); 4 << 10];
        let mut reader = inotify::Reader::new(&self.fd, &mut buffer);
        while let Ok(event) = reader.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                self.files.values_mut().for_each(|(_, counts)| counts.writes += 1);
            } else if let Some((_, counts)) = self.files.get_mut(&event.wd()) {
                match event.events() {
                    ReadFlags::ATTRIB => counts.attribute_changes += 1,
                    _ => counts.writes += 1,
                }
            }
        }
    }

    /// Removes the inotify watches of closed files, if the number of watches has doubled since the
    /// last sweep.
    fn sweep(&mut self) {
        if self.files.len() >= self.sweep_len {
            for (id, _) in self.files.extract_if(|_, (id, _)| Arc::strong_count(id) == 1) {
                // The kernel has already removed the watch of a deleted file.
                let _ = inotify::remove_watch(&self.fd, id);
            }
            self.sweep_len = MIN_SWEEP_LEN.max(2 * self.files.len());
        }
    }
}

//! Keeps the logs of a node within the budget of its disk.
//!
//! A thread measures the volume. It limits the tasks before they endanger the reserve, compacts logs
//! early, and holds a little space back, so that deleting tasks works on a full volume.

mod limits;
mod policy;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use documents::schedule::JobName;
use host_info::disk_reserve::{DiskReserve, HEADROOM_BYTES, Volume};
use net::peer_services::JOB_CALLS;
use raft::peer::Peer;
use rustix::fs::{FallocateFlags, fallocate};

use self::limits::CANNOT_WRITE;
pub(crate) use self::limits::{DiskLimits, DiskRoom};
use self::policy::{Garbage, LogSize, min_share, task_limit};
use crate::job_state::{JobState, lock};
use crate::replication::log_file::LogFile;
use crate::state::WorkerId;
use crate::usage::{DiskUsage, JobRefusals};

/// The code of the peer call that makes a full node give up its spare space. Earlier releases reject it.
pub(crate) const MAKE_ROOM: u8 = 22;

const INTERVAL: Duration = Duration::from_secs(1);
/// The size of tasks from which the node holds spare space for their deletion.
const MIN_BYTES_FOR_SPARE: u64 = 1 << 20;
const SPARE_FILE: &str = "spare";

/// The state of a node's disk, as far as it concerns tasks.
#[derive(Debug, Default)]
pub(crate) struct DiskBudget {
    /// The size up to which this node's disk lets tasks grow, if that is known.
    limit: Mutex<Option<u64>>,
    usage: Mutex<DiskUsage>,
    /// An open file without a name, whose space returns when it is closed.
    spare: Mutex<Option<File>>,
    /// Whether the log of a standalone node is to be compacted.
    wants_compaction: AtomicBool,
}

impl DiskBudget {
    pub(crate) fn limit(&self) -> Option<u64> {
        *lock(&self.limit)
    }

    pub(crate) fn usage(&self) -> DiskUsage {
        lock(&self.usage).clone()
    }

    /// Notes that new tasks were refused for the disk of `node`, of which `job` holds the most.
    pub(crate) fn count_refusals(&self, count: u64, job: Option<JobName>, node: Option<WorkerId>) {
        let mut usage = lock(&self.usage);
        usage.refused_tasks = JobRefusals { count: usage.refused_tasks.count + count, job };
        usage.lacking_node = node.map(|node| node.0);
    }

    /// Whether the log of a standalone node is to be compacted. True once for each request.
    pub(crate) fn take_compaction(&self) -> bool {
        self.wants_compaction.swap(false, Ordering::Relaxed)
    }

    /// Frees the spare space, and returns whether there was any. The watcher takes it again once the
    /// volume has room.
    pub(crate) fn release_spare(&self) -> bool {
        lock(&self.spare).take().is_some()
    }
}

impl JobState {
    /// Makes all members free their spare space, for a request that deletes tasks. Returns whether this
    /// node had any.
    pub(crate) fn make_room(&self) -> bool {
        if let Some(member) = self.member.get() {
            let others = member.group.status().members.into_iter();
            for (node, address) in others.filter(|(node, _)| *node != member.node) {
                let mut peer = Peer::new(member.endpoint.clone(), node, &address);
                // The request itself fails if too few voters can store it.
                member.runtime.spawn(async move {
                    _ = peer.call(JOB_CALLS, MAKE_ROOM, b"null", INTERVAL).await;
                });
            }
        }
        self.disk.release_spare()
    }
}

/// Measures the disk once, and then on a thread of its own until the node ends.
///
/// # Errors
/// If the thread cannot start.
pub(crate) fn watch(shared: &Arc<JobState>, directory: &Path) -> io::Result<()> {
    let protected = shared.options.protected_paths.clone();
    let mut watcher = Watcher {
        directory: directory.to_owned(),
        reserve: DiskReserve::new(directory.to_owned(), protected, HEADROOM_BYTES),
        job_garbage: Garbage::default(),
        config_garbage: Garbage::default(),
    };
    watcher.check(shared);

    let shared = Arc::downgrade(shared);
    let run = move || {
        loop {
            std::thread::sleep(INTERVAL);
            let Some(shared) = shared.upgrade().filter(|it| !it.is_ending()) else { return };
            watcher.check(&shared);
        }
    };
    std::thread::Builder::new().name("jobs-budget".into()).spawn(run).map(drop)
}

struct Watcher {
    directory: PathBuf,
    reserve: DiskReserve,
    job_garbage: Garbage,
    config_garbage: Garbage,
}

impl Watcher {
    fn check(&mut self, shared: &JobState) {
        let member = shared.member.get();
        let task_bytes = shared.task_usage().disk_bytes();
        let job_log_bytes =
            member.map_or_else(|| LogFile::disk_bytes(&self.directory), |it| it.group.disk_bytes());
        let config_log_bytes = member.map_or(0, |it| it.config.disk_bytes());

        let mut usage = lock(&shared.disk.usage);
        usage.job_log_bytes = job_log_bytes;
        usage.config_log_bytes = config_log_bytes;
        drop(usage);

        let is_writing = member.is_none_or(|it| {
            it.group.status().failed.is_none() && it.group.write_error().is_none()
        });
        let volume = self.reserve.volume().ok().flatten();
        let limit = |volume| if is_writing { task_limit(volume, task_bytes) } else { CANNOT_WRITE };
        *lock(&shared.disk.limit) = volume.as_ref().map(limit);
        let Some(volume) = volume else { return };

        // Garbage would go unnoticed while it fills a preallocated segment.
        let unwritten = member.map_or(0, |it| it.group.preallocated_bytes());
        let bytes = job_log_bytes.saturating_sub(unwritten);
        let exceeds_member =
            member.is_some_and(|it| !it.machine.lock_state().disk_limits().have_room_for(bytes));
        let jobs = LogSize { bytes, task_bytes, exceeds_member };
        let config = LogSize { bytes: config_log_bytes, task_bytes: 0, exceeds_member: false };

        // A snapshot that does not fit would take the last byte.
        if self.job_garbage.needs_compaction(jobs, &volume) && volume.available > task_bytes {
            self.job_garbage.reset(jobs);
            match member {
                Some(member) => member.group.compact(),
                None => shared.disk.wants_compaction.store(true, Ordering::Relaxed),
            }
        }
        if let Some(member) = member
            && self.config_garbage.needs_compaction(config, &volume)
            && volume.available > min_share(&volume)
        {
            self.config_garbage.reset(config);
            member.config.compact();
        }

        self.keep_spare(&shared.disk, &volume, task_bytes);
    }

    /// Holds spare space while there are tasks worth deleting.
    fn keep_spare(&self, disk: &DiskBudget, volume: &Volume, task_bytes: u64) {
        let bytes = min_share(volume);
        let has_spare = lock(&disk.spare).is_some();

        if task_bytes < MIN_BYTES_FOR_SPARE {
            disk.release_spare();
        } else if !has_spare && volume.available > task_bytes + 4 * bytes {
            // Without it, a deletion still has the space that the journal leaves free.
            let spare = allocate(&self.directory.join(SPARE_FILE), bytes).ok();
            *lock(&disk.spare) = spare;
        }
    }
}

fn allocate(path: &Path, bytes: u64) -> io::Result<File> {
    let file = File::create(path)?;
    fs::remove_file(path)?;

    fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    Ok(file)
}

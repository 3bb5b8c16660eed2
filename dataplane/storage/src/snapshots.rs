//! Takes snapshots of a running node.
//!
//! A dedicated thread writes the chunks that the shards send over rings. A shard produces one chunk
//! per turn while its ring has room, so the disk sets the pace and clients never wait for it. Once
//! the snapshot is published, obsolete journal segments are removed.
//!
//! ```text
//! shard 0 -- SnapshotPort --ring--> thread -> file -> journal sync -> publish -> trim journal
//!                         <--ring-- empty buffers
//! ```

#![forbid(unsafe_code)]

mod taker;
mod trigger;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::ids::SlotId;
use base::time::UnixMs;
use driver::thread_scheduling::{self, TimeSlice};
use store::journal::{LONGEST_ELEMENT, NodeId, Position};
use store::persistence::Persistence;
use store::snapshot::{Chunk, Walk};
use store::{ExportId, Store};

use super::bulk::Bulk;
use super::disk::Disk;
use super::log_thread::JournalHandle;
use super::port::Wake;
use lock_free::channel::ring::{Receiver, Sender, ring};

pub use taker::{Awaited, SnapshotTaker};

/// Maximum number of snapshot chunks that one shard may queue for writing: about half a megabyte.
const CHUNKS: usize = 8;
/// Interval at which the snapshot thread polls the shards for chunks during a snapshot.
const POLL: Duration = Duration::from_micros(500);
/// Interval at which the thread checks whether a snapshot is due.
const LOOK: Duration = Duration::from_millis(500);
/// The same on a disk that writes could fill within that time.
const TIGHT_LOOK: Duration = Duration::from_millis(20);

/// How long a shard waits for the room to copy a long element, before the snapshot fails.
const ROOM_TIMEOUT: Duration = Duration::from_secs(10);

/// A chunk buffer, which circulates between a shard and the snapshot thread.
#[derive(Default)]
struct Part {
    chunk: Chunk,
    /// Large values that the snapshot thread has finished reading, and that their shard may now
    /// release.
    returned: Vec<ExportId>,
    /// Whether this is the shard's last chunk of the current snapshot.
    last: bool,
    /// Whether the shard owns no slots, so that there is no chunk to write.
    is_blank: bool,
    /// Whether the shard has given up for lack of memory.
    lacks_room: bool,
}

/// Produces one shard's snapshot chunks. Owned by the shard's thread.
pub struct SnapshotPort {
    /// Number of snapshots started on the node.
    started: Arc<AtomicU64>,
    /// Sequence number of the last snapshot for which this shard has started producing chunks.
    seen: u64,
    persistence: Arc<Persistence>,
    walk: Option<Walk>,
    /// Since when the walk has lacked room.
    short_since: Option<Instant>,
    /// A buffer for the next chunk.
    spare: Option<Box<Part>>,
    to: Sender<Part>,
    back: Receiver<Part>,
}

/// When a shard must next call `step` to continue its part of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStep {
    /// The shard has no snapshot work left.
    Idle,
    /// The snapshot needs another step in the next event loop iteration.
    More,
    /// The snapshot needs another step once the queued chunks have been written.
    Waiting,
    /// An operation has locked this hash slot. The snapshot needs another step after the lock is
    /// released.
    Held(SlotId),
}

impl SnapshotPort {
    /// Returns the node-wide state of snapshot requests and their results.
    pub fn persistence(&self) -> Arc<Persistence> {
        self.persistence.clone()
    }

    /// Whether this shard has snapshot work to do.
    #[inline]
    pub fn is_busy(&self) -> bool {
        self.walk.is_some() || self.is_new()
    }

    /// Whether a snapshot has begun for which this shard has not yet produced a chunk.
    #[inline]
    pub fn is_new(&self) -> bool {
        self.started.load(Ordering::Acquire) != self.seen
    }

    /// Produces the next chunk, if a snapshot is running. `end` is the journal's end position,
    /// which must cover all changes of this shard.
    #[inline]
    pub fn step(&mut self, store: &mut Store, end: Position) -> SnapshotStep {
        if self.walk.is_none() {
            let started = self.started.load(Ordering::Acquire);
            if started == self.seen {
                return SnapshotStep::Idle;
            }
            self.seen = started;
            if let Some(recorder) = &mut store.recorder {
                recorder.snapshot_begins(started, &self.persistence);
            }
            self.walk = Some(Walk::new(store.own_slots()).with_catalog().asking_for_room());
            // Lets the shard preempt storage threads on its core during the snapshot.
            thread_scheduling::set(TimeSlice::Short);
        }
        self.take_chunk(store, end)
    }

    /// The buffer for the next chunk. While room is short, the other idle ones are freed: buffers take
    /// turns, so each would grow to the length of the longest element.
    fn next_part(&mut self) -> Box<Part> {
        let mut part = self.spare.take().or_else(|| self.back.pop()).unwrap_or_default();

        if base::room::is_short() {
            while let Some(mut idle) = self.back.pop() {
                part.returned.append(&mut idle.returned);
            }
        }
        part
    }

    fn take_chunk(&mut self, store: &mut Store, end: Position) -> SnapshotStep {
        if self.walk.is_none() {
            return SnapshotStep::Idle;
        }

        let max_queued = LONGEST_ELEMENT.affordable(CHUNKS);
        if !self.to.has_room_beside(CHUNKS - max_queued) {
            return SnapshotStep::Waiting;
        }
        let mut part = self.next_part();
        let Some(walk) = &mut self.walk else { return SnapshotStep::Idle };
        part.is_blank = walk.is_done();
        let mut recorder = store.recorder.take();
        let mut taken = Ok(());
        if let Some(recorder) = &mut recorder {
            part.returned.drain(..).for_each(|id| recorder.take_back(id));
            if !part.is_blank {
                taken = walk.step(store, recorder, end, &mut part.chunk);
            }
        }
        store.recorder = recorder;
        if let Err(slot) = taken {
            self.spare = Some(part);
            return SnapshotStep::Held(slot);
        }

        self.short_since = walk.lacks_room().then(|| self.short_since.unwrap_or_else(Instant::now));
        if self.short_since.is_some_and(|since| since.elapsed() >= Walk::RESERVE_DELAY) {
            walk.use_reserve();
        }
        if self.short_since.is_some_and(|since| since.elapsed() < ROOM_TIMEOUT) {
            self.spare = Some(part);
            return SnapshotStep::Waiting;
        }
        part.lacks_room = self.short_since.take().is_some();
        if part.lacks_room {
            part.chunk.continues = false;
            store.recorder.iter_mut().for_each(|recorder| recorder.unfollow());
        }

        part.last = walk.is_done() || part.lacks_room;
        if part.last {
            self.walk = None;
            thread_scheduling::set(TimeSlice::Default);
        }
        let (last, pushed) = (part.last, self.to.push(part));
        debug_assert!(pushed.is_ok(), "only this end fills the ring");
        if last { SnapshotStep::Idle } else { SnapshotStep::More }
    }
}

/// The snapshot thread's end of the message rings to and from one shard.
struct Lane {
    from: Receiver<Part>,
    back: Sender<Part>,
    done: bool,
}

/// The snapshot thread's connections to all shards.
pub struct Snapshots {
    lanes: Vec<Lane>,
    started: Arc<AtomicU64>,
    persistence: Arc<Persistence>,
}

impl Snapshots {
    /// Creates the channels between the snapshot thread and `shards` shards. Also returns each
    /// shard's end.
    pub fn new(shards: u16) -> (Self, Vec<SnapshotPort>) {
        let (started, persistence) = (Arc::<AtomicU64>::default(), Arc::<Persistence>::default());
        let (lanes, ports) = (0..shards)
            .map(|_| {
                let (to, from) = ring(CHUNKS);
                // Room for every buffer: the queued ones, and one at each end.
                let (give, back) = ring(CHUNKS + 2);
                let port = SnapshotPort {
                    started: started.clone(),
                    seen: 0,
                    persistence: persistence.clone(),
                    walk: None,
                    short_since: None,
                    spare: None,
                    to,
                    back,
                };
                (Lane { from, back: give, done: true }, port)
            })
            .unzip();
        (Self { lanes, started, persistence }, ports)
    }

    /// Returns the node-wide state of snapshot requests and their results.
    pub fn persistence(&self) -> Arc<Persistence> {
        self.persistence.clone()
    }
}

/// Location and numbering of a node's snapshots.
#[derive(Clone, Debug)]
pub struct SnapshotLocation {
    /// The data directory.
    pub root: PathBuf,
    /// The ID of the data directory.
    pub node: NodeId,
    /// The number of the next snapshot.
    pub next: u64,
    /// Random seed from which the checksum salts of snapshot files are generated.
    pub random: u64,
}

/// Handle for stopping the snapshot thread.
#[derive(Clone)]
pub struct SnapshotHandle(flume::Sender<Ask>);

enum Ask {
    /// Makes the snapshot thread check whether a snapshot has been requested.
    Look,
    End,
}

impl SnapshotHandle {
    /// Stops the thread, abandoning any snapshot in progress.
    pub fn close(&self) {
        // The thread may have exited already.
        let _ = self.0.send(Ask::End);
    }
}

/// Starts the thread that takes snapshots on request and when the journal has grown.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub fn start<D: Disk + Sync>(
    snapshots: Snapshots,
    bulk: Bulk<D>,
    place: SnapshotLocation,
    journal: JournalHandle<D>,
    wakes: Vec<Wake>,
    now: fn() -> UnixMs,
) -> io::Result<(SnapshotHandle, JoinHandle<()>)> {
    let (ask, requests) = flume::unbounded();
    let look = ask.clone();
    // Only an operator's command sends on this channel, so it is off the data path.
    let wake = move || drop(look.send(Ask::Look));
    snapshots.persistence.wake_by(Box::new(wake));
    let taker = SnapshotTaker::new(snapshots, bulk, place, journal, wakes);
    let thread = std::thread::Builder::new().name("storage-snap".into());
    Ok((SnapshotHandle(ask), thread.spawn(move || run(taker, &requests, now))?))
}

fn run<D: Disk>(mut taker: SnapshotTaker<D>, requests: &flume::Receiver<Ask>, now: fn() -> UnixMs) {
    taker.remove_unfinished();

    let mut awaited = Awaited::Request;
    loop {
        taker.remove_outdated();
        let interval = || if taker.disk_use().is_tight() { TIGHT_LOOK } else { LOOK };
        match awaited {
            Awaited::Nothing => {}
            Awaited::Request => match requests.recv_timeout(interval()) {
                Ok(Ask::Look) | Err(flume::RecvTimeoutError::Timeout) => {}
                Ok(Ask::End) | Err(flume::RecvTimeoutError::Disconnected) => return,
            },
            Awaited::Chunks => {
                if let Ok(Ask::End) = requests.try_recv() {
                    return taker.abandon(now());
                }
                std::thread::sleep(POLL);
            }
            Awaited::Journal => taker.wait_for_journal(),
        }
        awaited = taker.step(&now);
    }
}

#[cfg(test)]
mod tests {
    use base::room::{Room, with_source};

    use super::*;

    #[test]
    fn a_shard_that_is_short_of_room_keeps_no_idle_buffer() {
        let full =
            || Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 });
        let (mut snapshots, mut ports) = Snapshots::new(1);
        let port = &mut ports[0];
        for _ in 0..CHUNKS {
            assert!(snapshots.lanes[0].back.push(Box::default()).is_ok());
        }

        port.next_part();
        assert!(port.back.pop().is_some());

        with_source(full, || port.next_part());
        assert!(port.back.pop().is_none());
    }
}

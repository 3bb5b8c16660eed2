//! Syncs of a segmented log that can run on another thread, while frames are still written.
//!
//! A segment may begin only after the previous one is durable, but writes must not wait for a sync.
//! A full segment therefore grows until a sync has covered it. During that sync each frame also goes
//! to the next segment, which recovery ignores until it has its final name.
//!
//! ```text
//! 0000000007      | ... | 41 | 42 | 43 |        the sync covers frame 41
//! 0000000008.new        | header | 42 | 43 |    renamed when the sync has completed
//! ```

#![forbid(unsafe_code)]

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use base::time::UnixMs;
use store::journal::Position;

use super::{Current, LogError, Segments};
use crate::delay::JournalTimers;
use crate::disk::{Disk, DiskFile, OpenDirectory};

/// The next segment, which gets a copy of each frame until it replaces the current one.
pub(super) struct Successor<F> {
    pub(super) segment: Current<F>,
    path: PathBuf,
    first: Position,
    /// The length of the current segment without the frames that the successor has.
    predecessor_len: u64,
}

/// A file, and the length of its content.
pub(super) struct Extent<F>(Arc<F>, u64);

/// One sync of a log. Its result must be passed to the journal before the next sync begins.
#[must_use = "the frames are durable only after the sync has run"]
pub struct SyncJob<D: Disk> {
    files: [Option<Extent<D::File>>; 2],
    /// A segment that was replaced since the last sync, and the directory with the new name.
    replaced: Option<(Extent<D::File>, OpenDirectory<D>)>,
    is_cached: bool,
    last_frame: u64,
    timers: Arc<JournalTimers>,
}

/// Proof of a completed sync.
#[derive(Debug)]
pub struct Synced {
    last_frame: u64,
}

impl<D: Disk> SyncJob<D> {
    /// Blocks until the frames that were written before the job's creation are durable.
    ///
    /// # Errors
    /// Fails if the sync fails. Never retry: a second sync may succeed although the data of the
    /// first is lost.
    pub fn run(self) -> io::Result<Synced> {
        self.timers.sync.time(|| {
            if let Some((Extent(file, len), directory)) = &self.replaced {
                directory.sync()?;
                // Recovery ignores the copies at the end, so an error only wastes space.
                let _ = file.truncate(*len);
                file.release_cache(*len);
            }
            for Extent(file, len) in self.files.iter().flatten() {
                file.sync()?;
                if self.is_cached {
                    file.release_cache(*len);
                }
            }
            Ok(Synced { last_frame: self.last_frame })
        })
    }
}

impl<D: Disk> Segments<D> {
    /// Whether frames are written through the page cache. Segments then change only with a sync.
    pub fn is_cached(&self) -> bool {
        self.is_cached
    }

    /// Chooses between the page cache and direct I/O. No sync may be running. Has no effect during
    /// a change of segments.
    pub fn set_cached(&mut self, is_cached: bool) {
        if self.is_cached != is_cached && self.successor.is_none() {
            self.is_cached = is_cached;
            self.current.iter().for_each(|current| current.file.set_cached(is_cached));
        }
    }

    /// Whether the next sync would replace the current segment, because that is full.
    pub fn can_roll_over(&self) -> bool {
        self.is_cached
            && self.spare.is_some()
            && self.successor.is_none()
            && self.current.as_ref().is_some_and(|current| current.is_full)
    }

    /// Whether a sync has work to do.
    pub fn needs_sync(&self) -> bool {
        self.synced + 1 < self.next.frame
            || self.replaced.is_some()
            || self.successor.is_some()
            || self.can_roll_over()
    }

    /// Begins to write to the spare segment as well. `first` is the first batch that will start in
    /// it. A sync must follow.
    pub(crate) fn begin_successor(&mut self, first: Position, now: UnixMs) -> Result<(), LogError> {
        let predecessor_len = self.current.as_ref().map_or(0, |current| current.at);
        let (segment, path) = self.open_spare(first, now)?;
        self.successor = Some(Successor { segment, path, first, predecessor_len });
        self.advance_segment();
        Ok(())
    }

    /// Prepares a sync of all frames written so far.
    pub(crate) fn begin_sync(&mut self) -> SyncJob<D> {
        let extent = |segment: &Current<D::File>| Extent(segment.file.clone(), segment.at);
        let successor = self.successor.as_ref().map(|successor| &successor.segment);
        SyncJob {
            files: [self.current.as_ref().map(extent), successor.map(extent)],
            replaced: self.replaced.take().map(|it| (it, self.directory.clone())),
            is_cached: self.is_cached,
            last_frame: self.next.frame - 1,
            timers: self.timers.clone(),
        }
    }

    /// Records a completed sync, and switches to the successor if there is one.
    pub(crate) fn end_sync(&mut self, synced: &Synced) -> Result<(), LogError> {
        self.synced = synced.last_frame;
        let Some(Successor { segment, path, .. }) = &self.successor else { return Ok(()) };
        let name = self.place.segment(segment.number);
        self.timers.write.time(|| self.disk.rename(path, &name)).map_err(LogError::of_write)?;
        if let Some(Successor { segment, first, predecessor_len, .. }) = self.successor.take() {
            self.replaced = self.switch_to(segment, first).map(|old| Extent(old, predecessor_len));
        }
        Ok(())
    }

    /// Makes all written frames durable, on this thread.
    ///
    /// # Errors
    /// As for [`SyncJob::run`].
    pub fn sync(&mut self) -> Result<(), LogError> {
        if self.synced + 1 < self.next.frame || self.replaced.is_some() || self.successor.is_some()
        {
            let synced = self.begin_sync().run().map_err(LogError::Failed)?;
            self.end_sync(&synced)?;
        }
        Ok(())
    }
}

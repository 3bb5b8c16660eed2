//! The storage threads and recovery on the real disk, behind non-generic functions.
//!
//! Generic code is compiled in the crate that instantiates it. Through these functions that is the
//! data plane, which `--release` optimises fully, and not the program.

use std::io;
use std::thread::JoinHandle;

use base::time::UnixMs;
use store::journal::Position;

use super::bulk::Bulk;
use super::disk::RealDisk;
use super::journal::Journal;
use super::loading::LoadRouter;
use super::log_thread::{self, JournalHandle};
use super::port::{JournalPort, Wake};
use super::recover::{JournalFollower, RecoverError, Recovered, Recovery};
use super::snapshots::{self, SnapshotHandle, SnapshotLocation, Snapshots};

/// Calls [`log_thread::start`].
pub fn start_journal(
    journal: Journal<RealDisk>,
    wakes: Vec<Wake>,
) -> io::Result<(Vec<JournalPort>, JournalHandle<RealDisk>, JoinHandle<()>)> {
    log_thread::start(RealDisk, journal, wakes)
}

/// Calls [`snapshots::start`].
pub fn start_snapshots(
    snapshots: Snapshots,
    bulk: Bulk<RealDisk>,
    location: SnapshotLocation,
    journal: JournalHandle<RealDisk>,
    wakes: Vec<Wake>,
    now: fn() -> UnixMs,
) -> io::Result<(SnapshotHandle, JoinHandle<()>)> {
    snapshots::start(snapshots, bulk, location, journal, wakes, now)
}

/// Calls [`Recovery::run`].
pub fn recover(
    recovery: Recovery<'_, RealDisk>,
    router: &mut LoadRouter,
) -> Result<Recovered, RecoverError> {
    recovery.run(router)
}

/// Calls [`Recovery::follow`].
pub fn follow(
    recovery: Recovery<'_, RealDisk>,
    router: &mut LoadRouter,
) -> Result<JournalFollower<RealDisk>, RecoverError> {
    recovery.follow(router)
}

/// Calls [`JournalFollower::step`].
pub fn step_follower(
    follower: &mut JournalFollower<RealDisk>,
    router: &mut LoadRouter,
) -> Result<bool, RecoverError> {
    follower.step(router)
}

/// Calls [`JournalFollower::finish`].
pub fn finish_follower(
    follower: JournalFollower<RealDisk>,
    end: Position,
    router: &mut LoadRouter,
) -> Result<Recovered, RecoverError> {
    follower.finish(end, router)
}

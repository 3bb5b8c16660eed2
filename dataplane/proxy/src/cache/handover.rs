//! Carries invalidations across an upgrade.
//!
//! The old process finishes its unsafe requests while the new one already caches. Before it responds
//! to one, it increments a counter for the URL's host and path in shared memory. A response is only
//! served while that counter has the value that it had when the response was requested.

use std::fs::File;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};

use routing::balance;

use super::ResponseCache;
use crate::shared_counters::SharedCounters;

/// The invalidation counters of all processes that upgrades have made of one node.
#[derive(Debug, Default)]
pub(super) struct Handover {
    counters: OnceLock<SharedCounters>,
    has_successor: AtomicBool,
}

/// The counter of a URL's invalidations by earlier processes, and its value when a request began.
/// Empty if no upgrade has happened.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OutsideStamp(Option<(&'static AtomicU32, u32)>);

impl OutsideStamp {
    #[inline]
    pub(super) fn is_current(self) -> bool {
        self.0.is_none_or(|(counter, count)| counter.load(SeqCst) == count)
    }

    pub(super) fn count(self) -> u32 {
        self.0.map_or(0, |(_, count)| count)
    }
}

impl Handover {
    /// The counter of a URL in the form of cache keys. The query is left out, since the processes
    /// may ignore different parts of it.
    fn counter(&self, url: &[u8]) -> Option<&'static AtomicU32> {
        let counters = self.counters.get()?;
        Some(counters.counter(balance::hash(url.split(|byte| *byte == b'?').next()?)))
    }

    pub(super) fn watch(&self, url: &[u8]) -> OutsideStamp {
        OutsideStamp(self.counter(url).map(|counter| (counter, counter.load(SeqCst))))
    }

    /// Invalidates a URL in the processes that replace this one, if any.
    pub(super) fn invalidate(&self, url: &[u8]) {
        if self.has_successor.load(SeqCst)
            && let Some(counter) = self.counter(url)
        {
            counter.fetch_add(1, SeqCst);
        }
    }
}

impl ResponseCache {
    /// Reports invalidations to later processes from now on. Returns the file for their
    /// [`Self::inherit_invalidations`].
    ///
    /// # Errors
    /// If the file cannot be created.
    pub fn export_invalidations(&self) -> io::Result<File> {
        let Handover { counters, has_successor } = &self.handover;
        let counters = match counters.get() {
            Some(inherited) => inherited,
            None => {
                let new = SharedCounters::create("invalidations")?;
                counters.get_or_init(|| new)
            }
        };
        let file = counters.file().try_clone()?;
        has_successor.store(true, SeqCst);
        Ok(file)
    }

    /// Follows the invalidations of the processes that this one replaces. Call it before the first
    /// request.
    ///
    /// # Errors
    /// If the file is not from [`Self::export_invalidations`], or cannot be mapped.
    pub fn inherit_invalidations(&self, file: &File) -> io::Result<()> {
        let inherited = SharedCounters::map(file.try_clone()?)?;
        self.handover.counters.get_or_init(|| inherited);
        Ok(())
    }
}

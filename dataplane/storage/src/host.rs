//! The clocks and helper threads of the journal writer: the real ones, or those of a simulation.

#![forbid(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base::time::{Now, UnixMs};
use driver::thread_scheduling::{self, TimeSlice};

/// What the journal writer needs from the operating system, apart from its disk.
pub trait Host {
    /// The monotonic clock.
    fn now(&self) -> Instant;

    /// The wall clock, for the headers of journal segments.
    fn wall_clock(&self) -> UnixMs;

    /// Runs slow work in the background.
    ///
    /// # Errors
    /// Fails if no thread can be started.
    fn spawn(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()>;

    /// Runs a sync of the journal in the background.
    fn run_sync(&self, sync: impl FnOnce() + Send + 'static);
}

/// The real clocks and threads.
pub(super) struct RealHost {
    syncs: flume::Sender<Box<dyn FnOnce() + Send>>,
}

impl RealHost {
    /// Starts the thread for syncs, which ends with this value.
    pub(super) fn start() -> io::Result<Self> {
        let (syncs, queue) = flume::unbounded::<Box<dyn FnOnce() + Send>>();
        let run = move || queue.into_iter().for_each(|sync| sync());
        std::thread::Builder::new().name("storage-sync".into()).spawn(run)?;
        Ok(Self { syncs })
    }
}

impl Host for RealHost {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn wall_clock(&self) -> UnixMs {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        UnixMs(since.as_millis() as u64)
    }

    fn spawn(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let work = || {
            // Background work needs no low latency.
            thread_scheduling::set(TimeSlice::Default);
            work();
        };
        std::thread::Builder::new().name(name.into()).spawn(work).map(drop)
    }

    fn run_sync(&self, sync: impl FnOnce() + Send + 'static) {
        // Cannot fail: the thread runs until this value is dropped.
        let _ = self.syncs.send(Box::new(sync));
    }
}

type Work = Box<dyn FnOnce()>;

/// Clocks that a simulation sets, and background work that it runs. Clones share their state.
#[derive(Clone)]
pub struct SimHost {
    /// An arbitrary origin: only differences between instants matter.
    origin: Instant,
    now: Rc<Cell<Now>>,
    background: Rc<RefCell<Vec<Work>>>,
}

impl SimHost {
    /// Creates a host whose clocks show `now`.
    pub fn new(now: Now) -> Self {
        Self { origin: Instant::now(), now: Rc::new(Cell::new(now)), background: Rc::default() }
    }

    /// Sets the clocks.
    pub fn set_time(&self, now: Now) {
        self.now.set(now);
    }

    /// Whether background work waits for [`Self::run_background_work`].
    pub fn has_background_work(&self) -> bool {
        !self.background.borrow().is_empty()
    }

    /// Runs the work that helper threads would do.
    pub fn run_background_work(&self) {
        self.background.take().into_iter().for_each(|work| work());
    }
}

impl Host for SimHost {
    fn now(&self) -> Instant {
        self.origin + Duration::from_nanos(self.now.get().mono.0)
    }

    fn wall_clock(&self) -> UnixMs {
        self.now.get().unix_ms()
    }

    fn spawn(&self, _: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.background.borrow_mut().push(Box::new(work));
        Ok(())
    }

    fn run_sync(&self, sync: impl FnOnce() + Send + 'static) {
        self.background.borrow_mut().push(Box::new(sync));
    }
}

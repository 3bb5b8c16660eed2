//! Handles Ctrl-C and SIGTERM. The first signal ends the run early with a report, and a second one
//! exits at once.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGINT, SIGPIPE, SIGTERM};
use signal_hook::flag;
use signal_hook::iterator::Signals;

/// Signals within this time of the first count as one, because `timeout` sends two.
const SIGNAL_DEBOUNCE: Duration = Duration::from_secs(1);

/// Restores the default action of SIGPIPE, so that `| head` ends the process instead of causing a
/// panic.
///
/// # Errors
/// Fails if the signal handler cannot be installed.
pub(crate) fn end_with_reader() -> io::Result<()> {
    flag::register_conditional_default(SIGPIPE, Arc::new(AtomicBool::new(true)))?;
    Ok(())
}

/// A flag that is set when the user interrupts the run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Installs the handlers of SIGINT and SIGTERM.
    ///
    /// # Errors
    /// Fails if the handlers or their thread cannot be created.
    pub(crate) fn catch() -> io::Result<Self> {
        let interrupt = Self::default();
        let (mut signals, wanted) = (Signals::new([SIGINT, SIGTERM])?, interrupt.0.clone());
        std::thread::Builder::new().name("signals".into()).spawn(move || {
            let mut first = None;
            for signal in signals.forever() {
                if first.get_or_insert_with(Instant::now).elapsed() > SIGNAL_DEBOUNCE {
                    std::process::exit(128 + signal);
                }
                wanted.store(true, Ordering::Relaxed);
            }
        })?;
        Ok(interrupt)
    }

    /// Ends the run early, as a signal does.
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

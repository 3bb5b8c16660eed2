//! Handles Ctrl-C and SIGTERM. The first signal ends the run early with a report, and a second one
//! exits at once, as does SIGHUP.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGPIPE, SIGTERM};
use signal_hook::flag;
use signal_hook::iterator::Signals;

use crate::compare::kill_descendants;

/// Signals within this time of the first count as one, because `timeout` sends two.
const SIGNAL_DEBOUNCE: Duration = Duration::from_secs(1);
const STUCK_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Number of checks after a signal for which a guarded phase may go on, before the process exits.
const MAX_STUCK_CHECKS: u32 = 15;

static SIGNALLED: LazyLock<Interrupt> = LazyLock::new(Interrupt::default);
static GUARDS: AtomicUsize = AtomicUsize::new(0);

/// Restores the default action of SIGPIPE, so that `| head` ends the process instead of causing a
/// panic.
///
/// # Errors
/// Fails if the signal handler cannot be installed.
pub(crate) fn end_with_reader() -> io::Result<()> {
    flag::register_conditional_default(SIGPIPE, Arc::new(AtomicBool::new(true)))?;
    Ok(())
}

/// Makes SIGINT and SIGTERM end this process and its children, for commands without partial results.
///
/// # Errors
/// Fails if the handlers or their thread cannot be created.
pub(crate) fn exit_on_signal() -> io::Result<()> {
    let mut signals = ending_signals()?;
    let wait = move || {
        if let Some(signal) = signals.forever().next() {
            exit(signal);
        }
    };
    std::thread::Builder::new().name("signals".into()).spawn(wait).map(drop)
}

/// Catches the signals that end the program. SIGHUP's default action would leave its servers running.
fn ending_signals() -> io::Result<Signals> {
    let signals = Signals::new([SIGINT, SIGTERM])?;

    // A handler would undo `nohup`.
    if is_ignored(SIGHUP) == Some(false) {
        signals.add_signal(SIGHUP)?;
    }

    Ok(signals)
}

fn is_ignored(signal: i32) -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let field = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    let mask = u64::from_str_radix(field.trim(), 16).ok()?;

    Some(mask & (1 << (signal - 1)) != 0)
}

fn exit(signal: i32) -> ! {
    kill_descendants();
    std::process::exit(128 + signal)
}

/// Marks a phase that cannot be interrupted, such as the user's Lua script. If that phase goes on
/// after a signal, the process exits.
pub(crate) struct StuckGuard(());

impl StuckGuard {
    pub(crate) fn new() -> Self {
        GUARDS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for StuckGuard {
    fn drop(&mut self) {
        GUARDS.fetch_sub(1, Ordering::Relaxed);
    }
}

fn exit_if_stuck(signal: i32) -> ! {
    let mut checks = 0;
    while checks < MAX_STUCK_CHECKS {
        std::thread::sleep(STUCK_CHECK_INTERVAL);
        checks += u32::from(GUARDS.load(Ordering::Relaxed) > 0);
    }
    errln!("corelane-bench: interrupted while waiting for the script or an output file");
    exit(signal)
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
        let mut signals = ending_signals()?;
        std::thread::Builder::new().name("signals".into()).spawn(move || {
            let mut first = None;
            for signal in signals.forever() {
                SIGNALLED.set();
                if signal == SIGHUP {
                    exit(signal);
                }

                match first {
                    None => {
                        first = Some(Instant::now());
                        std::thread::spawn(move || exit_if_stuck(signal));
                    }
                    Some(first) if first.elapsed() > SIGNAL_DEBOUNCE => exit(signal),
                    Some(_) => {}
                }
            }
        })?;
        Ok(Self::of_signals())
    }

    /// The flag that the handlers of [`Self::catch`] set.
    pub(crate) fn of_signals() -> Self {
        SIGNALLED.clone()
    }

    /// Ends the run early, as a signal does.
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

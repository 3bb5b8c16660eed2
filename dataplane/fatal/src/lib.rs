//! Ends the process when one of its threads or tasks cannot go on.
//!
//! A process that outlived a thread would leave clients waiting while its probes report health.
//! Once it has ended, a supervisor restarts it or a replica takes over. There is no orderly
//! shutdown, since that waits for the failed thread: the next start recovers as after `kill -9`.

#![forbid(unsafe_code)]

use std::fmt::Display;
use std::sync::OnceLock;
use std::time::Duration;
use std::{panic, process, thread};

/// Time that reporting a failure may take. The reader of standard error may have stalled.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

type Reporter = Box<dyn Fn(&str) + Send + Sync>;

static REPORTER: OnceLock<Reporter> = OnceLock::new();

/// Makes [`exit`] pass its message to `report`, and makes each panic abort the process after the
/// current panic hook has run. Builds that unwind then behave like those with `panic = "abort"`,
/// also for panics that an async runtime would catch. Only the first call has an effect.
pub fn install(report: impl Fn(&str) + Send + Sync + 'static) {
    if REPORTER.set(Box::new(report)).is_err() {
        return;
    }
    let report_panic = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        start_watchdog();
        report_panic(panic);
        process::abort();
    }));
}

/// Reports `reason` with the name of the calling thread, and ends the process with status 1.
///
/// # Panics
/// Without [`install`], as in tests and simulations, it panics with that message instead.
pub fn exit(reason: impl Display) -> ! {
    let message = format!("{reason} (thread {})", thread::current().name().unwrap_or("unnamed"));
    let Some(report) = REPORTER.get() else { panic!("{message}") };
    start_watchdog();
    report(&message);
    process::exit(1)
}

fn start_watchdog() {
    // If no thread can be started, the report goes ahead without a timeout.
    let _ = thread::Builder::new().name("watchdog".into()).spawn(|| {
        thread::sleep(REPORT_TIMEOUT);
        process::exit(1)
    });
}

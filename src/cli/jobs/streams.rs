//! Writes the output of runs to standard output, and messages to standard error.
//!
//! If both streams go to the same file or terminal, a message starts on a new line.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::fstat;

/// Whether the last output ended in the middle of a line.
static IS_MID_LINE: AtomicBool = AtomicBool::new(false);

/// Writes a run's output to standard output unchanged.
///
/// # Errors
/// If the reader has closed the pipe.
pub(super) fn write(text: &str) -> io::Result<()> {
    if let Some(last) = text.bytes().last() {
        IS_MID_LINE.store(last != b'\n', Ordering::Relaxed);
    }
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Prints a message to standard error. Unlike `eprintln!`, does not panic if that is closed.
pub(super) fn report(text: &str) {
    end_line();
    let _ = writeln!(io::stderr(), "corelane: {text}");
}

/// Terminates an unfinished output line, so that the next message starts on a new line.
fn end_line() {
    if IS_MID_LINE.swap(false, Ordering::Relaxed) && is_one_place() {
        let _ = writeln!(io::stderr());
    }
}

fn is_one_place() -> bool {
    let place = |stream: &dyn AsFd| fstat(stream.as_fd()).map(|it| (it.st_dev, it.st_ino));
    let (out, errors) = (place(&io::stdout()), place(&io::stderr()));
    out.is_ok() && out == errors
}

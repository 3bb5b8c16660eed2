//! What runs write, on standard output, and what there is to say of them, on standard error.
//!
//! Owns that a message begins on a line of its own where both streams end at the same place.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::fstat;

/// Whether the last output ended amid a line. The streams are the process's, and so is this.
static IS_MID_LINE: AtomicBool = AtomicBool::new(false);

/// Writes output as it is.
///
/// # Errors
/// When its reader has gone.
pub(super) fn write(text: &str) -> io::Result<()> {
    if let Some(last) = text.bytes().last() {
        IS_MID_LINE.store(last != b'\n', Ordering::Relaxed);
    }
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Says something, whether or not anybody reads it: `eprintln!` would end the program.
pub(super) fn tell(text: &str) {
    end_line();
    let _ = writeln!(io::stderr(), "corelane: {text}");
}

/// Ends a line of output before a message, on a terminal for example.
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

//! Lets tests leave out their io_uring part where the host forbids it. The product does not use this.

#![forbid(unsafe_code)]

use std::io::Write;
use std::sync::LazyLock;

use super::{DriverKind, select};

/// Whether the current test can use io_uring. If not, this says so on standard error.
///
/// # Panics
/// If io_uring is unavailable although `CORELANE_REQUIRE_URING` is set, as `./test` does.
pub fn has_uring() -> bool {
    static REASON: LazyLock<Option<String>> = LazyLock::new(|| select::uring().err());
    let Some(reason) = &*REASON else { return true };
    assert!(std::env::var_os("CORELANE_REQUIRE_URING").is_none(), "{reason}");
    let thread = std::thread::current();
    let line = format!("left out io_uring in {}: {reason}\n", thread.name().unwrap_or("a test"));
    // The test harness hides `eprintln!` of a test that passes.
    let _ = std::io::stderr().write_all(line.as_bytes());
    false
}

/// The drivers with real sockets that the current test can use. See [`has_uring`].
pub fn kernel_drivers() -> Vec<DriverKind> {
    has_uring().then_some(DriverKind::Uring).into_iter().chain([DriverKind::Epoll]).collect()
}

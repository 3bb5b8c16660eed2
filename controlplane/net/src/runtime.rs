//! Runtime threads and random numbers for the background tasks of the control plane.

use std::io;

use tokio::runtime::Handle;

/// Starts a single-threaded tokio runtime on a new thread with this name.
pub fn start_runtime(name: &str) -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name(name.into()).spawn(run)?;
    Ok(handle)
}

/// A random number for checksums and change IDs. Not suitable for secrets.
pub fn random() -> u64 {
    use std::hash::{BuildHasher, Hasher, RandomState};
    RandomState::new().build_hasher().finish()
}

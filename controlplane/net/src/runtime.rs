//! Runtime threads and random numbers for the background tasks of the control plane.

use std::io;
use std::time::Duration;

use tokio::runtime::{Handle, Runtime};

/// Time after which an idle thread of the blocking pool ends.
const KEEP_ALIVE: Duration = Duration::from_secs(300);
/// Interval of the empty tasks that keep a thread in the blocking pool.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Builds a single-threaded tokio runtime whose blocking pool always has a thread.
///
/// At the host's limit of threads, tokio queues a blocking task or a name lookup only if the pool
/// has a thread. Otherwise it panics, which ends the process.
pub fn build_runtime() -> io::Result<Runtime> {
    let runtime = with_pool_thread(KEEP_ALIVE)?;
    runtime.spawn(async {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            let _ = tokio::task::spawn_blocking(|| ()).await;
        }
    });
    Ok(runtime)
}

/// Like [`build_runtime`], for a runtime that only runs now and then. No task could refresh the
/// threads of its blocking pool, so they never end.
pub fn build_intermittent_runtime() -> io::Result<Runtime> {
    with_pool_thread(Duration::from_secs(u32::MAX.into()))
}

fn with_pool_thread(keep_alive: Duration) -> io::Result<Runtime> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().thread_keep_alive(keep_alive).build()?;
    // If the limit is already reached, this gives an error instead of the panic.
    let _ = std::thread::Builder::new().spawn(|| ())?.join();
    runtime.spawn_blocking(|| ());
    Ok(runtime)
}

/// Starts a single-threaded tokio runtime on a new thread with this name.
pub fn start_runtime(name: &str) -> io::Result<Handle> {
    let runtime = build_runtime()?;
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

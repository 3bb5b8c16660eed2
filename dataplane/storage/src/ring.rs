//! The glommio executor for reading and writing large files.
//!
//! It runs on its own thread, and completes independent requests in any order. It makes one attempt
//! at each: after an error or a short transfer, the caller does the I/O itself. So it does after a
//! timeout, and then the executor is not used again.
//!
//! It is started only if io_uring is available, because glommio aborts the process otherwise. It
//! has a single task queue, because with several, glommio 0.9 may sleep while one has work.

#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use super::disk::Aligned;

mod executor;

/// Timeout of a read or write on the I/O executor. A merely slow disk can trigger it too. The
/// caller then repeats the I/O itself, and must settle a write before it changes the same bytes.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Result of a request.
pub(super) enum Outcome {
    /// The bytes read, which may be fewer than the file has.
    Read(Aligned),
    /// The number of bytes written.
    Written(usize),
    /// The executor could not do the I/O.
    Failed,
    /// The request has not completed in time, and may still be executed.
    TimedOut,
}

/// Channel on which the executor reports whether it has started.
type Started = flume::Sender<Result<(), String>>;

/// Receiver of a pending request's result.
pub(super) struct Completion(flume::Receiver<Outcome>);

impl Completion {
    /// Whether the request has ended, so that waiting for it would not block.
    pub(super) fn is_ready(&self) -> bool {
        !self.0.is_empty() || self.0.is_disconnected()
    }

    /// Waits once more for a request that has timed out. Returns `false` if the executor may still
    /// execute it afterwards.
    pub(super) fn settle(self) -> bool {
        !matches!(self.0.recv_timeout(TIMEOUT), Err(flume::RecvTimeoutError::Timeout))
    }
}

enum Work {
    Read { at: u64, len: usize },
    Write { piece: Arc<Aligned>, len: usize, at: u64 },
}

enum Request {
    Open { number: u64, path: PathBuf },
    Work { number: u64, work: Work, response: flume::Sender<Outcome> },
    Close { number: u64 },
}

/// A file opened on the executor.
pub(super) struct RingFile {
    ring: Arc<Ring>,
    number: u64,
}

impl RingFile {
    /// Whether no request to the executor has timed out yet.
    pub(super) fn responds(&self) -> bool {
        !self.ring.silent.load(Ordering::Relaxed)
    }

    pub(super) fn read(&self, at: u64, len: usize) -> Completion {
        self.ask(Work::Read { at, len })
    }

    pub(super) fn write(&self, piece: Arc<Aligned>, len: usize, at: u64) -> Completion {
        self.ask(Work::Write { piece, len, at })
    }

    fn ask(&self, work: Work) -> Completion {
        let (response, coming) = flume::bounded(1);
        // If the executor has exited, the result sender is dropped with the request.
        let _ = self.ring.requests.send(Request::Work { number: self.number, work, response });
        Completion(coming)
    }

    /// Waits for a request's result.
    pub(super) fn wait(&self, response: &Completion) -> Outcome {
        let timeout = if self.responds() { TIMEOUT } else { Duration::ZERO };
        response.0.recv_timeout(timeout).unwrap_or_else(|error| {
            if error == flume::RecvTimeoutError::Disconnected {
                return Outcome::Failed;
            }
            if !self.ring.silent.swap(true, Ordering::Relaxed) {
                tracing::warn!("bulk I/O executor timed out: falling back to blocking I/O");
            }
            Outcome::TimedOut
        })
    }
}

impl Drop for RingFile {
    fn drop(&mut self) {
        let _ = self.ring.requests.send(Request::Close { number: self.number });
    }
}

/// Handle to the glommio executor thread.
pub struct Ring {
    requests: flume::Sender<Request>,
    silent: AtomicBool,
    /// Number of files opened so far.
    files: AtomicU64,
}

impl Ring {
    /// Starts the executor. It ends when the last reference to it drops.
    ///
    /// # Errors
    /// Returns the reason why no executor can run. Callers then use blocking I/O.
    pub fn start() -> Result<(Arc<Self>, JoinHandle<()>), String> {
        probe_io_uring().map_err(|error| format!("no io_uring: {error}"))?;
        // glommio panics if it cannot start its own thread. The others are a margin.
        if host_info::spare_threads(4) < 4 {
            return Err("the host's limit of threads is nearly reached".into());
        }
        let (requests, work) = flume::unbounded();
        let (started, outcome) = flume::bounded(1);
        let run = move || executor::run(&work, &started);
        let thread = std::thread::Builder::new().name("storage-bulk".into()).spawn(run);
        let thread = thread.map_err(|error| format!("no thread: {error}"))?;
        outcome.recv().map_err(|_| "glommio exited during startup".to_owned())??;
        Ok((
            Arc::new(Self { requests, silent: AtomicBool::new(false), files: AtomicU64::new(0) }),
            thread,
        ))
    }

    /// Creates a handle whose executor responds to each request with `respond`, or leaves it pending
    /// on `None`. `respond` gets the length of a request, and whether it is a write.
    #[cfg(test)]
    pub(super) fn fake(respond: fn(usize, bool) -> Option<Outcome>) -> Arc<Self> {
        let (requests, inbox) = flume::unbounded();
        std::thread::spawn(move || {
            let mut pending = Vec::new();
            for request in inbox {
                let Request::Work { work, response, .. } = request else { continue };
                let outcome = match work {
                    Work::Read { len, .. } => respond(len, false),
                    Work::Write { len, .. } => respond(len, true),
                };
                match outcome {
                    Some(outcome) => drop(response.send(outcome)),
                    None => pending.push(response),
                }
            }
        });
        Arc::new(Self { requests, silent: AtomicBool::new(false), files: AtomicU64::new(0) })
    }

    /// Makes all pending requests time out at once.
    #[cfg(test)]
    pub(super) fn time_out(&self) {
        self.silent.store(true, Ordering::Relaxed);
    }

    /// Opens an existing file.
    pub(super) fn open(self: &Arc<Self>, path: &Path) -> RingFile {
        let number = self.files.fetch_add(1, Ordering::Relaxed);
        let _ = self.requests.send(Request::Open { number, path: path.to_owned() });
        RingFile { ring: self.clone(), number }
    }
}

/// Checks that glommio can run. It panics or exits on kernels before 5.8, and where a sandbox
/// forbids one of the three system calls of io_uring.
fn probe_io_uring() -> std::io::Result<()> {
    let (ring, mut probe) = (io_uring::IoUring::new(8)?, io_uring::Probe::new());
    ring.submitter().register_probe(&mut probe)?;
    ring.submit()?;
    // Opcodes are numbered by age, and Linux 5.8 has added this one.
    let is_recent = (0..=io_uring::opcode::Tee::CODE).all(|code| probe.is_supported(code));
    if is_recent { Ok(()) } else { Err(std::io::ErrorKind::Unsupported.into()) }
}

//! Carries access log batches from the shards to the writer thread.
//!
//! One ring per shard carries full batches, and another returns them for reuse. A shard never
//! blocks: if its ring is full, the batch's lines are dropped and counted.
//!
//! ```text
//! shard 0 --ring--> writer's thread --> file
//!         <--ring-- \--doorbell, only while the writer sleeps
//! ```

#![forbid(unsafe_code)]

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use driver::EventFd;
use lock_free::channel::doorbell::{Notifier, Parker, doorbell};
use lock_free::channel::ring::{Receiver, Sender, ring};

const LOG_TARGET: &str = "dataplane::proxy::access_writer";

/// Maximum number of log batches that one shard may queue for the writer thread, about 2 MB.
const MAX_QUEUED_BATCHES: usize = 16;

/// A batch of complete log lines.
#[derive(Debug, Default)]
pub struct LineBatch {
    pub(crate) bytes: Vec<u8>,
    /// Number of log lines in the batch.
    pub(crate) count: u64,
}

/// A shard's end of the channel to the log writer.
pub struct LogSender {
    to: Sender<LineBatch>,
    back: Receiver<LineBatch>,
    notifier: Notifier,
    shared: Arc<Shared>,
    failed: Arc<AtomicU64>,
}

struct Shared {
    eventfd: EventFd,
    closed: AtomicBool,
    reopen: AtomicBool,
}

impl LogSender {
    /// Number of log lines that the writer failed to write.
    pub(crate) fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// An empty batch, recycled if possible.
    pub(crate) fn empty_batch(&mut self) -> Box<LineBatch> {
        self.back.pop().unwrap_or_default()
    }

    /// Blocks until the queue has room or the timeout expires. Only for a shard that is stopping.
    pub(crate) fn await_room(&mut self, timeout: Duration) {
        let end = Instant::now() + timeout;
        while self.to.is_full() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Queues a batch for the writer.
    ///
    /// # Errors
    /// Returns the batch if the queue is full.
    pub(crate) fn send(&mut self, lines: Box<LineBatch>) -> Result<(), Box<LineBatch>> {
        self.to.push(lines)?;
        if self.notifier.needs_wakeup() {
            self.shared.eventfd.ring();
        }
        Ok(())
    }
}

impl std::fmt::Debug for LogSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LogSender")
    }
}

/// Controls the log writer thread.
#[derive(Clone)]
pub struct LogHandle(Arc<Shared>);

impl LogHandle {
    /// Makes the writer flush all queued batches and exit. Call it after the shards have stopped.
    pub fn close(&self) {
        self.0.closed.store(true, Ordering::Release);
        self.0.eventfd.ring();
    }

    /// Makes the writer reopen its file before the next batch, for log rotation.
    pub fn reopen(&self) {
        self.0.reopen.store(true, Ordering::Release);
        self.0.eventfd.ring();
    }
}

/// A destination for log lines.
pub trait LogSink: io::Write {
    /// The size up to which waiting batches are joined into one write. Only a sink whose writes are
    /// slow gains more than the copy costs.
    const MAX_JOINED_BYTES: usize = 0;

    /// Removes the last `bytes` bytes written.
    ///
    /// # Errors
    /// If the sink cannot be truncated, such as a pipe.
    fn truncate_last(&mut self, bytes: u64) -> io::Result<()>;

    /// Whether `other` refers to the same file.
    fn is_same_file(&self, other: &Self) -> bool;

    /// Waits for the disk after a write of `bytes`, if the sink is a file that needs that.
    fn throttle(&self, _bytes: usize) {}
}

impl LogSink for File {
    fn truncate_last(&mut self, bytes: u64) -> io::Result<()> {
        let len = self.metadata()?;
        if !len.is_file() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.set_len(len.len().saturating_sub(bytes))
    }

    fn is_same_file(&self, other: &Self) -> bool {
        let identity = |file: &Self| file.metadata().map(|about| (about.dev(), about.ino()));
        matches!((identity(self), identity(other)), (Ok(one), Ok(two)) if one == two)
    }

    fn throttle(&self, bytes: usize) {
        atomic_file::writeback::throttle(self, bytes);
    }
}

/// The log writer's end of the channel from one shard.
struct ShardLink {
    from: Receiver<LineBatch>,
    back: Sender<LineBatch>,
    failed: Arc<AtomicU64>,
}

/// A batch that the writer has taken from a shard.
struct Waiting {
    shard: usize,
    lines: Box<LineBatch>,
}

/// Writes the log batches of all shards. Runs on its own thread.
pub struct Writer {
    shards: Vec<ShardLink>,
    parker: Parker,
    shared: Arc<Shared>,
    /// Whether the file ends in an incomplete line.
    partial_line: bool,
    /// The name of the output in error messages.
    name: &'static str,
}

/// Creates one sender per shard, the writer and its handle.
///
/// # Errors
/// If an eventfd cannot be created.
pub fn access_log(shards: usize) -> io::Result<(Vec<LogSender>, Writer, LogHandle)> {
    let (parker, notifier) = doorbell();
    let shared = Arc::new(Shared {
        eventfd: EventFd::new()?,
        closed: AtomicBool::new(false),
        reopen: AtomicBool::new(false),
    });
    let (senders, ends) = (0..shards)
        .map(|_| {
            let (to, from) = ring(MAX_QUEUED_BATCHES);
            // Room for every batch: a full queue, another held by the writer, and the shard's own.
            let (give, back) = ring(2 * MAX_QUEUED_BATCHES + 1);
            let failed: Arc<AtomicU64> = Arc::default();
            let (notifier, shared) = (notifier.clone(), shared.clone());
            let end = ShardLink { from, back: give, failed: failed.clone() };
            (LogSender { to, back, notifier, shared, failed }, end)
        })
        .unzip();
    Ok((
        senders,
        Writer {
            shards: ends,
            parker,
            shared: shared.clone(),
            partial_line: false,
            name: "the access log",
        },
        LogHandle(shared),
    ))
}

impl Writer {
    /// Sets the name of the output in error messages.
    #[must_use]
    pub fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    /// Writes batches until closed. `open` is called at the start and for each reopen. Lines that
    /// cannot be written are dropped and counted.
    pub fn run<W: LogSink>(mut self, mut open: impl FnMut() -> io::Result<W>) {
        let mut file = None;
        loop {
            // Load the flag first: batches sent before the close are then visible in the rings.
            let closed = self.shared.closed.load(Ordering::Acquire);
            if file.is_none() || self.shared.reopen.swap(false, Ordering::AcqRel) {
                match open() {
                    Ok(new) => {
                        // A partial line matters only if the same file was reopened.
                        self.partial_line &= file.as_ref().is_some_and(|old| new.is_same_file(old));
                        file = Some(new);
                    }
                    // Keep writing to the old file, if there is one.
                    Err(error) => {
                        tracing::error!(target: LOG_TARGET, %error, "{} cannot be opened", self.name)
                    }
                }
            }
            self.write_all(&mut file);
            if closed {
                return;
            }
            self.parker.prepare_to_park();
            let quiet = self.shards.iter().all(|end| end.from.is_empty());
            let is_signalled = self.shared.closed.load(Ordering::Acquire)
                || self.shared.reopen.load(Ordering::Acquire);
            if quiet && !is_signalled {
                self.shared.eventfd.wait();
            }
            self.parker.unpark();
            self.shared.eventfd.clear();
        }
    }

    /// Writes the waiting batches of all shards.
    fn write_all<W: LogSink>(&mut self, file: &mut Option<W>) {
        let mut group: Vec<Waiting> = Vec::new();
        let mut group_bytes = 0;

        for shard in 0..self.shards.len() {
            // A busy shard must not keep the writer from the others.
            for _ in 0..MAX_QUEUED_BATCHES {
                let Some(lines) = self.shards[shard].from.pop() else { break };
                if group_bytes + lines.bytes.len() > W::MAX_JOINED_BYTES {
                    self.write_group(file, &mut group);
                    group_bytes = 0;
                }
                group_bytes += lines.bytes.len();
                group.push(Waiting { shard, lines });
            }
        }

        self.write_group(file, &mut group);
    }

    /// Writes batches with one call, counts their lost lines, and returns them to their shards.
    fn write_group<W: LogSink>(&mut self, file: &mut Option<W>, group: &mut Vec<Waiting>) {
        let bytes: Cow<'_, [u8]> = match &group[..] {
            [] => return,
            [only] => Cow::Borrowed(&only.lines.bytes),
            all => all.iter().map(|it| &it.lines.bytes[..]).collect::<Vec<_>>().concat().into(),
        };
        let mut written = match file {
            Some(file) => write(file, &bytes, &mut self.partial_line),
            None => Err((0, io::ErrorKind::NotFound.into())),
        };

        for Waiting { shard, mut lines } in group.drain(..) {
            let ShardLink { back, failed, .. } = &mut self.shards[shard];
            if let Err((whole, error)) = &mut written {
                let lost = lines.count.saturating_sub(*whole);
                *whole = whole.saturating_sub(lines.count);
                if lost > 0 && failed.fetch_add(lost, Ordering::Relaxed) == 0 {
                    tracing::error!(target: LOG_TARGET, %error, "{} cannot be written; lines are lost", self.name);
                }
            }

            lines.bytes.clear();
            lines.count = 0;
            // If the ring is full, the shard allocates a new batch.
            let _ = back.push(lines);
        }
    }
}

/// Writes lines. On failure, returns the number of complete lines written, and truncates a partial
/// line or else sets `partial_line`.
fn write<W: LogSink>(
    file: &mut W,
    bytes: &[u8],
    partial_line: &mut bool,
) -> Result<(), (u64, io::Error)> {
    if *partial_line {
        file.write_all(b"\n").map_err(|error| (0, error))?;
        *partial_line = false;
    }
    let mut written = 0;
    while written < bytes.len() {
        let error = match file.write(&bytes[written..]) {
            Ok(0) => io::ErrorKind::WriteZero.into(),
            Ok(n) => {
                written += n;
                continue;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => error,
        };
        let ends = bytes[..written].iter().rposition(|byte| *byte == b'\n');
        let whole = ends.map_or(0, |at| at + 1);
        *partial_line = whole < written && file.truncate_last((written - whole) as u64).is_err();
        let lines = bytes[..whole].iter().filter(|byte| **byte == b'\n').count();
        return Err((lines as u64, error));
    }

    file.throttle(written);
    Ok(())
}

#[cfg(test)]
mod tests;

//! Opens the access log, without ever blocking, and starts its writer thread. `dataplane` formats
//! and orders the lines.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use proxy::{LogHandle, LogSender, LogSink, Writer, access_log};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;

use crate::stdout::Stdout;

/// A thread that writes the shards' access log lines or spans. Flushes on drop.
pub(crate) struct LogThread {
    handle: LogHandle,
    /// A channel that disconnects when the log thread exits.
    ended: Receiver<()>,
}

/// The file name that selects standard output.
const STDOUT: &str = "-";

/// Timeout of the final flush. A pipe without a reader could block forever.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the access log thread if `path` is given, and returns it with a sender for each shard.
///
/// # Errors
/// Returns a one-line error message for the operator.
pub(crate) fn start(
    path: Option<&Path>,
    shards: usize,
) -> Result<(Option<LogThread>, Vec<LogSender>), String> {
    let Some(path) = path else { return Ok((None, Vec::new())) };
    let failed = |error: io::Error| format!("--access-log {}: {error}", path.display());
    let (senders, writer, handle) = access_log(shards).map_err(failed)?;
    if is_stdout(Some(path)) {
        let thread = LogThread::start("access-log", writer, handle, Stdout::open);
        return Ok((Some(thread.map_err(failed)?), senders));
    }
    // Open now, so that a bad path fails the start and a pipe's reader sees no early EOF.
    let mut first = Some(open(path).map_err(failed)?);
    let path: PathBuf = path.to_owned();
    let displayed = path.display().to_string();
    let again = move || match first.take() {
        Some(file) => Ok(file),
        None => {
            open(&path).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
        }
    };
    let thread = LogThread::start("access-log", writer, handle, again);
    Ok((Some(thread.map_err(|error| format!("--access-log {displayed}: {error}"))?), senders))
}

impl LogThread {
    /// Starts a thread that writes to the sink that `open` returns.
    pub(crate) fn start<W: LogSink>(
        name: &str,
        writer: Writer,
        handle: LogHandle,
        open: impl FnMut() -> io::Result<W> + Send + 'static,
    ) -> io::Result<Self> {
        let (ends, ended) = mpsc::channel();
        std::thread::Builder::new().name(name.into()).spawn(move || {
            writer.run(open);
            drop(ends);
        })?;
        Ok(Self { handle, ended })
    }

    /// A handle that reopens the file after log rotation.
    pub(crate) fn handle(&self) -> LogHandle {
        self.handle.clone()
    }
}

impl Drop for LogThread {
    fn drop(&mut self) {
        self.handle.close();
        // Returns when the thread exits or the timeout expires.
        let _ = self.ended.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Whether the access log is written to standard output, which then carries nothing else.
pub(crate) fn is_stdout(path: Option<&Path>) -> bool {
    path == Some(Path::new(STDOUT))
}

/// Why the access log cannot be reopened, if it cannot. The log thread reports that only in the
/// node's log.
pub(crate) fn reopen_error(path: Option<&Path>) -> Option<String> {
    let path = path.filter(|_| !is_stdout(path))?;
    let error = open(path).err()?;

    Some(format!("--access-log {}: {error}; the old file stays open", path.display()))
}

impl LogSink for Stdout {
    fn truncate_last(&mut self, _: u64) -> io::Result<()> {
        // A file opened by a shell's `>` keeps its offset after truncation.
        Err(io::ErrorKind::Unsupported.into())
    }

    fn is_same_file(&self, _: &Self) -> bool {
        true
    }
}

/// Opens `path` for appending. Fails for a named pipe without a reader, instead of blocking.
fn open(path: &Path) -> io::Result<File> {
    let without_waiting = OFlags::NONBLOCK.bits() as i32; // all flags are low bits
    let file = OpenOptions::new()
        .create(true)
        .append(true)
        .custom_flags(without_waiting)
        .open(path)
        .map_err(|error| explain(path, error))?;
    // Writes may block, since they run on the log thread.
    fcntl_setfl(&file, fcntl_getfl(&file)? - OFlags::NONBLOCK)?;
    Ok(file)
}

fn explain(path: &Path, error: io::Error) -> io::Error {
    let is_pipe = |about: Metadata| about.file_type().is_fifo();
    match Errno::from_io_error(&error) {
        Some(Errno::NXIO) if std::fs::metadata(path).is_ok_and(is_pipe) => {
            io::Error::other("this pipe has no reader; start the program that reads it first")
        }
        Some(Errno::NXIO) => io::Error::other("no file; name a file or a pipe (`mkfifo`)"),
        _ => error,
    }
}

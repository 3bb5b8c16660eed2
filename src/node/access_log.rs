//! The access log's file, and the life of the thread that writes it.
//!
//! Owns how the file is opened, which never waits. Lines and their order are `dataplane`'s.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use dataplane::proxy::{LogHandle, LogSender, LogSink, Writer, access_log};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;

use crate::stdout::Stdout;

/// A thread that writes lines of the shards; writes what is left when it is dropped.
pub(crate) struct LogThread {
    handle: LogHandle,
    /// Hears when its thread has ended.
    ended: Receiver<()>,
}

/// Standard output, instead of a file's name.
const STDOUT: &str = "-";

/// How long the last lines may take: a pipe that nobody reads may take none for ever.
const LAST_LINES: Duration = Duration::from_secs(1);

/// Starts the access log if the user wants it; with the shards' ends.
///
/// # Errors
/// One line for the operator.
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
    // A wrong name is known at once, and a pipe's reader sees no end before the first line.
    let mut first = Some(open(path).map_err(failed)?);
    let path: PathBuf = path.to_owned();
    let shown = path.display().to_string();
    let again = move || match first.take() {
        Some(file) => Ok(file),
        None => {
            open(&path).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
        }
    };
    let thread = LogThread::start("access-log", writer, handle, again);
    Ok((Some(thread.map_err(|error| format!("--access-log {shown}: {error}"))?), senders))
}

impl LogThread {
    /// Starts one that writes to what `open` opens.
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

    /// What opens the file anew after it has been moved away.
    pub(crate) fn handle(&self) -> LogHandle {
        self.handle.clone()
    }
}

impl Drop for LogThread {
    fn drop(&mut self) {
        self.handle.close();
        // Disconnected, which is its end, or too late.
        let _ = self.ended.recv_timeout(LAST_LINES);
    }
}

/// Whether the access log has standard output to itself.
pub(crate) fn is_stdout(path: Option<&Path>) -> bool {
    path == Some(Path::new(STDOUT))
}

impl LogSink for Stdout {
    fn truncate_last(&mut self, _: u64) -> io::Result<()> {
        // A shell's `>` opens a file whose next byte would still go to its old place.
        Err(io::ErrorKind::Unsupported.into())
    }

    fn is_same_file(&self, _: &Self) -> bool {
        true
    }
}

/// Opens it to add to its end. A named pipe must have a reader: without one, opening would wait
/// until it comes.
fn open(path: &Path) -> io::Result<File> {
    let without_waiting = OFlags::NONBLOCK.bits() as i32; // all flags are low bits
    let file = OpenOptions::new()
        .create(true)
        .append(true)
        .custom_flags(without_waiting)
        .open(path)
        .map_err(|error| explain(path, error))?;
    // Writes may wait: the thread is there for that.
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

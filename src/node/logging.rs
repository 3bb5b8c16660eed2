//! One thread writes all log lines, so that no other waits for the reader of standard error.
//!
//! Owns the bounded channel to that thread. A line is dropped when the channel is full, and the
//! next line says how many were. Shards send theirs by `dataplane::offload`, since a channel locks.

use std::cell::RefCell;
use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use dataplane::offload::{CloseHandle, OffloadSender, channels};
use flume::{Receiver, Sender};
use tracing::Level;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::cli::log_options::{LogFormat, LogOptions};

/// Lines that may wait.
const MAX_QUEUED: usize = 1024;
/// How long anybody waits until they are written: the reader of standard error may have stopped.
const FLUSH_TIME: Duration = Duration::from_secs(1);

/// Something for the thread that writes.
pub(crate) enum Message {
    Line(Vec<u8>),
    /// So many lines of shards were dropped.
    Dropped(u64),
    /// Everything before it is out.
    Flush(Sender<()>),
}

thread_local! {
    /// On a shard's thread, where its lines go.
    static SENDER: RefCell<Option<OffloadSender<Message>>> = const { RefCell::new(None) };
}

/// The lines of this thread, a shard's, leave by that sender from now on.
pub(crate) fn send_by(sender: OffloadSender<Message>) {
    SENDER.set(Some(sender));
}

/// What tracing writes to.
#[derive(Clone)]
struct Queue {
    lines: Sender<Message>,
    dropped: Arc<AtomicU64>,
}

/// One line being written; leaves when it is dropped.
struct Line {
    text: Vec<u8>,
    queue: Queue,
}

impl Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.text.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        let mut line = Some(Message::Line(std::mem::take(&mut self.text)));
        // A thread that ends may have dropped its sender.
        let _ = SENDER.try_with(|sender| {
            if let Some(sender) = sender.borrow_mut().as_mut() {
                line.take().into_iter().for_each(|line| sender.send(line));
            }
        });
        let Some(line) = line else { return };
        if self.queue.lines.try_send(line).is_err() {
            self.queue.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl MakeWriter<'_> for Queue {
    type Writer = Line;

    fn make_writer(&self) -> Line {
        Line { text: Vec::new(), queue: self.clone() }
    }
}

/// The log; lets the last lines out when it is dropped.
pub(crate) struct Log(Sender<Message>);

/// Forwards the lines of shards; the last ones when it is dropped.
pub(crate) struct ShardLogs {
    close: CloseHandle,
    thread: Option<JoinHandle<()>>,
}

impl Log {
    /// Channels for the lines of so many shards, and the thread that forwards them.
    ///
    /// # Errors
    /// In words, when the system has no thread or descriptor for it.
    pub(crate) fn shard_channels(
        &self,
        shards: usize,
    ) -> Result<(Vec<OffloadSender<Message>>, ShardLogs), String> {
        let failed = |error: io::Error| format!("no log for the shards: {error}");
        let (senders, bridge, close) = channels(shards).map_err(failed)?;
        let lines = self.0.clone();
        let thread = std::thread::Builder::new()
            .name("bridge".into())
            .spawn(move || bridge.run(&lines, Message::Dropped))
            .map_err(failed)?;
        Ok((senders, ShardLogs { close, thread: Some(thread) }))
    }
}

impl Drop for ShardLogs {
    fn drop(&mut self) {
        self.close.close();
        // It never waits for anybody, so it ends.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Log {
    /// Waits until all lines so far are written.
    pub(crate) fn flush(&self) {
        let (done, wait) = flume::bounded(1);
        if self.0.try_send(Message::Flush(done)).is_ok() {
            let _ = wait.recv_timeout(FLUSH_TIME);
        }
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Starts logging to standard error.
pub(crate) fn start(options: &LogOptions) -> Log {
    let (lines, queued) = flume::bounded(MAX_QUEUED);
    let dropped = Arc::new(AtomicU64::new(0));
    let count = dropped.clone();
    let writer = std::thread::Builder::new().name("log".into());
    let format = options.format;
    format.report_panics();
    if let Err(error) = writer.spawn(move || write_out(&queued, &count, format)) {
        eprintln!("corelane: no log: cannot start a thread: {error}");
    }
    let queue = Queue { lines: lines.clone(), dropped };
    let lines_of = tracing_subscriber::fmt::layer().with_writer(queue);
    let log = tracing_subscriber::registry().with(options.levels.clone());
    match format {
        LogFormat::Text => {
            let colours = io::stderr().is_terminal();
            log.with(lines_of.with_ansi(colours).with_target(false)).init();
        }
        // Without spans: nobody opens one.
        LogFormat::Json => {
            let objects = lines_of.json().flatten_event(true);
            log.with(objects.with_current_span(false).with_span_list(false)).init();
        }
    }
    Log(lines)
}

fn write_out(queued: &Receiver<Message>, dropped: &AtomicU64, format: LogFormat) {
    while let Ok(message) = queued.recv() {
        let mut out = io::stderr();
        let of_shards = if let Message::Dropped(lines) = message { lines } else { 0 };
        let missing = dropped.swap(0, Ordering::Relaxed) + of_shards;
        // There is nowhere to report that the log itself cannot be written.
        if missing > 0 {
            let text = format!(
                "{missing} log lines were dropped because the log is read too \
                slowly"
            );
            let _ = out.write_all(format.line(Level::WARN, &text).as_bytes());
        }
        match message {
            Message::Line(text) => drop(out.write_all(&text)),
            Message::Dropped(_) => {}
            Message::Flush(done) => drop(done.send(())),
        }
    }
}

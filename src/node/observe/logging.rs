//! Writes the node's log on a dedicated thread. The channel to that thread is bounded. Lines are
//! dropped when it is full, and their count is logged later. Shards use `driver::offload`
//! instead, because the channel takes a lock.

use std::cell::RefCell;
use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use driver::offload::{CloseHandle, OffloadSender, channels};
use flume::{Receiver, Sender};
use tracing::Level;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::node::observe::log_options::{LogFormat, LogOptions};
use crate::node::observe::log_targets::{self, JsonLine};

/// Capacity of the log queue, in lines.
const MAX_QUEUED: usize = 1024;
/// Timeout of a flush. The reader of standard error may have stalled.
const FLUSH_TIME: Duration = Duration::from_secs(1);

/// A message for the log thread.
pub(crate) enum Message {
    Line(Vec<u8>),
    /// Reports the number of log lines that shards have dropped.
    Dropped(u64),
    /// A flush request, acknowledged once all earlier lines are written.
    Flush(Sender<()>),
}

thread_local! {
    /// The lock-free log sender of a shard thread.
    static SENDER: RefCell<Option<OffloadSender<Message>>> = const { RefCell::new(None) };
}

/// Routes the calling shard thread's log lines through `sender`.
pub(crate) fn send_by(sender: OffloadSender<Message>) {
    SENDER.set(Some(sender));
}

/// The `MakeWriter` for `tracing`, which queues lines for the log thread.
#[derive(Clone)]
struct Queue {
    lines: Sender<Message>,
    dropped: Arc<AtomicU64>,
}

/// One log line, which is queued on drop.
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

/// Handle of the log thread. Flushes on drop.
pub(crate) struct Log(Sender<Message>);

/// The thread that forwards the shards' log lines. Forwards the remaining ones on drop.
pub(crate) struct ShardLogs {
    close: CloseHandle,
    thread: Option<JoinHandle<()>>,
}

impl Log {
    /// Creates a log channel per shard and starts the thread that forwards their lines.
    ///
    /// # Errors
    /// If the thread or its file descriptor cannot be created.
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
        // The thread never blocks on a send, so the join returns.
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

/// Starts logging to standard error. From here on, a panic or a failed thread ends the process.
pub(crate) fn start(options: &LogOptions) -> Log {
    let (lines, queued) = flume::bounded(MAX_QUEUED);
    let dropped = Arc::new(AtomicU64::new(0));
    let count = dropped.clone();
    let writer = std::thread::Builder::new().name("log".into());
    let format = options.format;
    format.report_panics();
    report_fatal_errors(Log(lines.clone()), format);
    if let Err(error) = writer.spawn(move || write_out(&queued, &count, format)) {
        eprintln!("corelane: no log: cannot start a thread: {error}");
    }
    let queue = Queue { lines: lines.clone(), dropped };
    let lines_of = tracing_subscriber::fmt::layer().with_writer(queue);
    let log = tracing_subscriber::registry().with(log_targets::filter(options.levels.clone()));
    match format {
        LogFormat::Text => {
            let colours = io::stderr().is_terminal();
            log.with(lines_of.with_ansi(colours).with_target(false)).init();
        }
        LogFormat::Json => log.with(lines_of.json().event_format(JsonLine)).init(),
    }
    Log(lines)
}

/// Writes the cause of a failed thread after the queued lines. It bypasses the queue and the level
/// filter, which could drop it.
fn report_fatal_errors(log: Log, format: LogFormat) {
    fatal::install(move |message| {
        log.flush();
        let line = match format {
            LogFormat::Text => format!("corelane: {message}\n"),
            LogFormat::Json => format.line(Level::ERROR, message),
        };
        // There is nowhere else to report it.
        let _ = io::stderr().write_all(line.as_bytes());
    });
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

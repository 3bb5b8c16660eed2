//! Starts the thread that passes the shards' spans to the OTLP exporter.
//!
//! No shard waits for the collector. Spans that the collector does not accept are dropped and
//! counted.

use std::io::{self, Write};
use std::path::PathBuf;

use net::otlp::{Collector, Exporter};
use proxy::{LogSender, LogSink, access_log};

use crate::node::config::upstream_tls;
use crate::node::observe::access_log::LogThread;

/// A log sink that turns each write of the log thread into one OTLP export.
struct SpanSink(Exporter);

impl Write for SpanSink {
    fn write(&mut self, spans: &[u8]) -> io::Result<usize> {
        match self.0.export(spans) {
            Ok(()) => Ok(spans.len()),
            Err(error) => Err(io::Error::other(format!("{}: {error}", self.0.collector()))),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogSink for SpanSink {
    /// Each export takes a round trip. The size stays below the 1 MiB that proxies in front of a
    /// collector often allow.
    const MAX_JOINED_BYTES: usize = 960 << 10;

    fn truncate_last(&mut self, _: u64) -> io::Result<()> {
        Ok(()) // an export is never partial
    }

    fn is_same_file(&self, _: &Self) -> bool {
        true
    }
}

/// Starts the span export thread if there is a collector, and returns it with a sender for each shard.
/// `service` is the `service.name`, and `authorities` a file of extra CAs for the collector.
pub(crate) fn start_for(
    collector: Option<Collector>,
    service: String,
    authorities: Option<PathBuf>,
    shards: usize,
) -> Result<(Option<LogThread>, Vec<LogSender>), String> {
    let Some(collector) = collector else { return Ok((None, Vec::new())) };
    let failed = {
        let collector = collector.clone();
        move |error: io::Error| format!("--otlp {collector}: {error}")
    };
    let trusted = upstream_tls::trusted(authorities);
    let open = move || {
        let exporter = Exporter::new(collector.clone(), &service, trusted.clone());
        exporter.map(SpanSink).map_err(io::Error::other)
    };
    // A malformed environment variable stops the start, not only the thread.
    let mut first = Some(open().map_err(&failed)?);
    let open = move || first.take().map_or_else(&open, Ok);
    let (senders, writer, handle) = access_log(shards).map_err(&failed)?;
    let thread = LogThread::start("traces", writer.named("spans of traces"), handle, open);
    Ok((Some(thread.map_err(failed)?), senders))
}

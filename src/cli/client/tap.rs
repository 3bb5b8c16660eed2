//! `corelane tap`: prints the requests and commands that match a filter as they finish.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base::tap::{
    DEFAULT_RATE, LEASE, MAX_RATE, PHASES, StatusFilter, TapEvent, TapFilter, TapPoll, TapProtocol,
};
use clap::{ArgGroup, Args, ValueEnum};
use controlplane::admin::inspect::{TAP, TapReport};
use controlplane::api::CallError;
use signal_hook::consts::{SIGINT, SIGTERM};

use super::{Server, error_message, token_file};
use crate::cli::namespace::{Namespace, OtherNamespace};
use crate::durations;

/// Time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Flags of `corelane tap`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("document").args(["route", "service"]).multiple(true)))]
#[command(mut_arg("namespace", |flag| flag.requires("document").help("Namespace of --route and --service")))]
pub(crate) struct TapOptions {
    /// Only HTTP requests.
    #[arg(long, conflicts_with_all = ["redis", "command", "key"])]
    http: bool,
    /// Only Redis commands.
    #[arg(long, conflicts_with_all = ["route", "service", "path"])]
    redis: bool,
    /// Only requests of this route, as NAME or NAMESPACE/NAME.
    #[arg(long, value_name = "NAME")]
    route: Option<String>,
    /// Only requests to this Service, as NAME or NAMESPACE/NAME.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    #[command(flatten)]
    namespace: Namespace,
    /// Only requests whose path begins with this text.
    #[arg(long, value_name = "PREFIX")]
    path: Option<String>,
    /// Only this Redis command, such as GET.
    #[arg(long, value_name = "NAME")]
    command: Option<String>,
    /// Only commands whose first key matches this glob pattern.
    #[arg(long, value_name = "PATTERN")]
    key: Option<String>,
    /// Only this status, such as 503 or 5xx. `error` selects 5xx, aborted requests, failed gRPC calls and error replies.
    #[arg(long, value_name = "STATUS")]
    status: Option<StatusFilter>,
    /// Only requests and commands that take at least this long, such as 250ms.
    #[arg(long, value_name = "DURATION", value_parser = durations::parse)]
    slower_than: Option<Duration>,
    /// Maximum number of lines per second. Further matches are only counted.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_RATE, value_parser = clap::value_parser!(u32).range(1..=MAX_RATE as i64))]
    rate: u32,
    /// Exit after this many lines.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Exit after this time, such as 30s.
    #[arg(long, value_name = "DURATION", value_parser = durations::parse)]
    duration: Option<Duration>,
    /// Output format.
    #[arg(short = 'o', long = "output", value_name = "FORMAT", value_enum, default_value_t = Format::Text)]
    output: Format,
    #[command(flatten)]
    server: Server,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    /// One line of text for each event.
    Text,
    /// One JSON object on each line.
    Json,
}

impl TapOptions {
    fn filter(&self) -> Result<TapFilter, OtherNamespace> {
        Ok(TapFilter {
            protocol: self
                .http
                .then_some(TapProtocol::Http)
                .or(self.redis.then_some(TapProtocol::Redis)),
            route: self.namespace.qualify_some(self.route.as_deref())?,
            service: self.namespace.qualify_some(self.service.as_deref())?,
            path: self.path.clone(),
            command: self.command.clone(),
            key: self.key.clone(),
            status: self.status,
            slower_than_us: self.slower_than.unwrap_or_default().as_micros() as u64,
        })
    }
}

/// Runs `corelane tap` until a signal, `--count` or `--duration` ends it.
pub(crate) fn tap(options: &TapOptions) -> Result<(), String> {
    let client = options.server.client()?;
    let token_file = token_file(&client)?;
    let is_interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // A second signal does not wait for the node.
        signal_hook::flag::register_conditional_default(signal, is_interrupted.clone())
            .and_then(|_| signal_hook::flag::register(signal, is_interrupted.clone()))
            .map_err(|error| format!("cannot catch signals: {error}"))?;
    }
    let (id, rate) = (fastrand::u64(..), Some(options.rate));
    let mut poll = TapPoll { id, filter: options.filter()?, rate, last: false };
    let (mut printer, mut began_at) = (Printer::new(options), None);
    loop {
        let report: TapReport =
            client.post_with(token_file.clone(), TAP, &poll).map_err(|error| match error {
                CallError::NoRoute(_) => "the node's release has no tap; upgrade it".into(),
                error => error_message(error),
            })?;
        if report.started && began_at.is_some() {
            printer.gaps.note_interruption();
        }
        let began_at = *began_at.get_or_insert_with(|| {
            eprintln!("corelane: tapping; Ctrl-C ends it");
            Instant::now()
        });
        printer.print(report)?;
        if poll.last {
            return printer.finish();
        }
        if printer.left > 0 {
            std::thread::sleep(POLL_INTERVAL);
        }
        poll.last = printer.left == 0
            || is_interrupted.load(Ordering::Relaxed)
            || options.duration.is_some_and(|limit| began_at.elapsed() >= limit);
    }
}

/// Prints events to standard output, and notes about missing ones to standard error.
struct Printer {
    format: Format,
    /// The number of lines that may still be printed.
    left: u64,
    /// The matches that were left out since the last note, and the time of that note.
    dropped: (u64, Instant),
    gaps: CoverageGaps,
}

impl Printer {
    fn new(options: &TapOptions) -> Self {
        let left = options.count.unwrap_or(u64::MAX);
        Self {
            format: options.output,
            left,
            dropped: (0, Instant::now()),
            gaps: CoverageGaps::default(),
        }
    }

    fn print(&mut self, report: TapReport) -> Result<(), String> {
        let TapReport { events, dropped, missing, stalled, started: _ } = report;
        self.gaps.update(missing, stalled, Instant::now());
        for event in events.iter().take(usize::try_from(self.left).unwrap_or(usize::MAX)) {
            let line = match self.format {
                Format::Text => text(event),
                Format::Json => json(event).map_err(|error| error.to_string())?,
            };
            match writeln!(std::io::stdout(), "{line}") {
                Ok(()) => self.left -= 1,
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {
                    self.left = 0;
                    break;
                }
                Err(error) => return Err(format!("standard output: {error}")),
            }
        }
        self.dropped.0 += dropped;
        if self.dropped.1.elapsed() >= Duration::from_secs(1) {
            self.note_dropped();
        }
        Ok(())
    }

    fn note_dropped(&mut self) {
        if let (count @ 1.., _) = std::mem::replace(&mut self.dropped, (0, Instant::now())) {
            eprintln!(
                "corelane: {count} more matches were dropped; narrow the filter, or raise --rate"
            );
        }
    }

    fn finish(mut self) -> Result<(), String> {
        self.note_dropped();
        if self.gaps.was_interrupted {
            return Err("events are missing, because the tap was interrupted".into());
        }
        // After `--count` lines, the events that a stalled shard still holds are not needed.
        match self.gaps.into_missing(self.left > 0).join(", ") {
            nodes if nodes.is_empty() => Ok(()),
            nodes => Err(format!("events of {nodes} may be missing")),
        }
    }
}

/// The nodes and shards whose events a tap has not received.
#[derive(Default)]
struct CoverageGaps {
    /// The sources that have lost events.
    missing: BTreeSet<String>,
    /// The shards that are stalled now, each with the time of the first poll that it has missed.
    stalled: BTreeMap<String, Instant>,
    /// Whether the tap has expired between two polls.
    was_interrupted: bool,
}

impl CoverageGaps {
    /// Records the gaps of one poll, and warns about new ones.
    fn update(&mut self, missing: Vec<String>, stalled: Vec<String>, now: Instant) {
        for node in missing {
            if self.missing.insert(node.clone()) {
                eprintln!(
                    "warning: {node} is not tapped: it does not respond, runs an older release, or has too many taps"
                );
            }
        }
        // A stall began up to a second before the poll that has reported it.
        let has_expired = |since: &Instant| now - *since + Duration::from_secs(1) >= LEASE;
        let expired = self.stalled.iter().filter(|(_, since)| has_expired(since));
        self.missing.extend(expired.map(|(shard, _)| shard.clone()));
        self.stalled.retain(|shard, _| stalled.contains(shard));
        for shard in stalled {
            self.stalled.entry(shard).or_insert_with_key(|shard| {
                eprintln!("warning: {shard} is stalled; its events are delayed");
                now
            });
        }
    }

    /// Records that the tap has expired and started again, and warns about it.
    fn note_interruption(&mut self) {
        eprintln!(
            "warning: the tap was interrupted, because this process was stopped or the node has restarted"
        );
        self.was_interrupted = true;
    }

    /// The sources that have lost events by the end of the tap.
    fn into_missing(mut self, includes_stalled: bool) -> Vec<String> {
        self.missing.extend(self.stalled.into_keys().filter(|_| includes_stalled));
        Vec::from_iter(self.missing)
    }
}

/// Formats an event as JSON, and also escapes the control characters that JSON allows in strings.
fn json(event: &TapEvent) -> serde_json::Result<String> {
    let mut line = String::new();
    for letter in serde_json::to_string(event)?.chars() {
        match letter.is_control() {
            true => line += &format!("\\u{:04x}", u32::from(letter)),
            false => line.push(letter),
        }
    }
    Ok(line)
}

fn text(event: &TapEvent) -> String {
    let time = jiff::Timestamp::from_microsecond(event.time_us as i64).unwrap_or_default();
    let millis = |us: u64| format!("{:.3}ms", us as f64 / 1e3);
    let result = match (event.status, &event.error) {
        (Some(status), Some(error)) => format!("{status} {error}"),
        (Some(status), None) => status.to_string(),
        (None, error) => error.clone().unwrap_or_else(|| "OK".into()),
    };
    let phases = PHASES
        .iter()
        .filter_map(|name| Some(format!("{name}={}", millis(*event.phases_us.get(*name)?))));
    let details = [
        ("route", &event.route),
        ("service", &event.service),
        ("endpoint", &event.endpoint),
        ("client", &event.client),
        ("id", &event.request_id),
    ];
    let details =
        details.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?)));
    let start = [
        time.strftime("%H:%M:%S%.3f").to_string(),
        format!("[{}]", event.source),
        event.operation.clone(),
        event.target.clone(),
        result,
        millis(event.duration_us),
    ];
    let words = start.into_iter().filter(|word| !word.is_empty()).chain(phases).chain(details);
    // A sidecar is less trusted than a node, and could send terminal escapes.
    words.collect::<Vec<_>>().join(" ").replace(char::is_control, "?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_missing_after_a_long_stall_or_at_the_end() {
        let (mut gaps, start) = (CoverageGaps::default(), Instant::now());
        for (second, stalled) in [(0, "short long"), (1, "long"), (6, "last")] {
            let stalled = stalled.split(' ').map(String::from).collect();
            gaps.update(Vec::new(), stalled, start + Duration::from_secs(second));
        }
        assert_eq!(gaps.into_missing(true), ["last", "long"]);
    }

    #[test]
    fn json_lines_have_no_control_characters() {
        let event = TapEvent { target: "\u{9b}2J".into(), ..TapEvent::default() };
        let line = json(&event).unwrap();
        assert!(line.is_ascii(), "{line}");
        assert_eq!(serde_json::from_str::<TapEvent>(&line).unwrap(), event);
    }
}

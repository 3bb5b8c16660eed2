//! Records the results of a run: latency histograms over time, and counters.
//!
//! A request's latency is attributed to the time it was due. Recording does not allocate.

use std::collections::BTreeMap;
use std::fmt;

use hdrhistogram::Histogram;
use shards::time::Nanos;

use crate::clients::Verdict;

/// Highest latency that the histograms track: one hour.
const MAX_LATENCY_NS: u64 = 3_600_000_000_000;
/// Maximum number of time slices in a run.
const MAX_SLICES: u64 = 200;
/// Candidate slice lengths, in milliseconds.
const SLICES_MS: [u64; 13] = [
    100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 60_000, 120_000, 300_000, 600_000, 900_000,
];
/// Delay after the end of the measurement beyond which a reply shows that the server could not
/// sustain the rate.
const BEHIND: Nanos = Nanos(1_000_000_000);
/// Maximum number of distinct error kinds. Error replies may contain arbitrary text.
const MAX_KINDS: usize = 30;

/// Timing of one request, kept when the measurement windows are only known after the run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// Due time, relative to the start of the run.
    pub(crate) due: Nanos,
    /// Time from `due` until the reply arrived.
    pub(crate) latency: Nanos,
}

/// A half-open time range, relative to the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    pub(crate) from: Nanos,
    pub(crate) to: Nanos,
}

impl Window {
    pub(crate) fn holds(self, at: Nanos) -> bool {
        self.from <= at && at < self.to
    }
}

/// Request counters. They cover the whole run unless noted otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Requests handed to the kernel.
    pub(crate) sent: u64,
    /// Replies received within the measurement window.
    pub(crate) answered: u64,
    /// Replies received more than [`BEHIND`] after the end of the window.
    pub(crate) behind: u64,
    /// Bytes received within the window.
    pub(crate) received: u64,
    /// Requests that had to wait for a free connection.
    pub(crate) queued: u64,
    /// Replies within the window that reported a missing key.
    pub(crate) missing: u64,
    /// Wrong replies within the window, by kind.
    pub(crate) wrong: BTreeMap<String, u64>,
    /// Wrong replies after the window.
    pub(crate) wrong_later: u64,
    /// Requests that never got a reply.
    pub(crate) unanswered: u64,
    /// Scheduled requests that no connection could send.
    pub(crate) unsent: u64,
    /// Lost connections that were reopened.
    pub(crate) reopened: u64,
    /// Correct replies that came after the timeout, on a connection that was kept open.
    pub(crate) overdue: u64,
    /// MOVED and ASK replies that were followed.
    pub(crate) redirected: u64,
    /// Time spent in the script's `request` and `response`.
    pub(crate) script_ns: u64,
    pub(crate) sockets: SocketErrors,
}

/// Socket errors, in wrk's categories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SocketErrors {
    pub(crate) connect: u64,
    pub(crate) read: u64,
    pub(crate) write: u64,
    pub(crate) timeout: u64,
}

impl fmt::Display for SocketErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { connect, read, write, timeout } = self;
        write!(f, "connect {connect}, read {read}, write {write}, timeout {timeout}")
    }
}

impl Counts {
    /// Counts a wrong reply.
    pub(crate) fn note_wrong(&mut self, kind: String) {
        let full = self.wrong.len() >= MAX_KINDS && !self.wrong.contains_key(&kind);
        *self.wrong.entry(if full { "others".into() } else { kind }).or_default() += 1;
    }

    /// Returns the number of wrong replies of all kinds.
    pub(crate) fn all_wrong(&self) -> u64 {
        self.wrong.values().sum()
    }

    /// Returns the number of HTTP responses with an unexpected status.
    pub(crate) fn wrong_statuses(&self) -> u64 {
        self.wrong.iter().filter(|(kind, _)| kind.starts_with("status ")).map(|(_, n)| n).sum()
    }

    /// The fraction of the requests that got a wrong reply, an overdue one, or none.
    pub(crate) fn error_rate(&self) -> f64 {
        let not_in_time = self.wrong_later + self.unanswered + self.unsent;
        let failed = self.all_wrong() + self.overdue + not_in_time;
        failed as f64 / (self.answered + not_in_time).max(failed).max(1) as f64
    }

    fn add(&mut self, other: Self) {
        self.sent += other.sent;
        self.answered += other.answered;
        self.behind += other.behind;
        self.received += other.received;
        self.queued += other.queued;
        self.missing += other.missing;
        self.wrong_later += other.wrong_later;
        self.unanswered += other.unanswered;
        self.unsent += other.unsent;
        self.reopened += other.reopened;
        self.overdue += other.overdue;
        self.redirected += other.redirected;
        self.script_ns += other.script_ns;
        self.sockets.connect += other.sockets.connect;
        self.sockets.read += other.sockets.read;
        self.sockets.write += other.sockets.write;
        self.sockets.timeout += other.sockets.timeout;
        for (kind, count) in other.wrong {
            *self.wrong.entry(kind).or_default() += count;
        }
    }
}

/// The results of one load thread, or of several merged.
#[derive(Debug)]
pub(crate) struct Record {
    /// The measurement window.
    pub(crate) measured: Window,
    /// Length of a time slice.
    pub(crate) slice: Nanos,
    /// Latencies in nanoseconds, one histogram for each slice of the measured time.
    pub(crate) slices: Vec<Histogram<u64>>,
    /// Delay from due time to send, for requests that found a free connection.
    pub(crate) lateness: Histogram<u64>,
    /// Latencies from the actual send time, as a closed-loop tool would report them.
    pub(crate) uncorrected: Histogram<u64>,
    /// For each thread, the number of replies that arrived in each slice.
    replies: Vec<Vec<u64>>,
    /// The time at which the script stopped the thread. For several threads, the latest one, if all
    /// were stopped.
    pub(crate) stopped_at: Option<Nanos>,
    /// Per-request samples, if requested.
    pub(crate) samples: Option<Vec<Sample>>,
    pub(crate) counts: Counts,
}

/// Creates a histogram for nanosecond values with three significant digits.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3).expect("the bounds are in order")
}

impl Record {
    /// Creates an empty record. If `keep` is set, it keeps a [`Sample`] for every request.
    pub(crate) fn new(measured: Window, keep: bool) -> Self {
        let span = measured.to.since(measured.from);
        let fits = |ms: &&u64| span.0.div_ceil(**ms * Nanos::MILLISECOND.0) <= MAX_SLICES;
        let ms = SLICES_MS.iter().find(fits).unwrap_or(&SLICES_MS[SLICES_MS.len() - 1]);
        let slice = Nanos(ms * Nanos::MILLISECOND.0);
        Self {
            measured,
            slice,
            slices: (0..span.0.div_ceil(slice.0)).map(|_| histogram()).collect(),
            lateness: histogram(),
            uncorrected: histogram(),
            replies: vec![vec![0; span.0.div_ceil(slice.0) as usize]],
            stopped_at: None,
            samples: keep.then(Vec::new),
            counts: Counts::default(),
        }
    }

    /// Counts a reply that arrived at time `at`.
    pub(crate) fn note_reply(&mut self, at: Nanos, verdict: Verdict) {
        self.counts.behind += u64::from(at > self.measured.to.after(BEHIND));
        let is_measured = self.measured.holds(at);
        if is_measured {
            self.counts.answered += 1;
            self.replies[0][(at.since(self.measured.from).0 / self.slice.0) as usize] += 1;
        }
        match verdict {
            Verdict::Missing if is_measured => self.counts.missing += 1,
            Verdict::Wrong(kind) if is_measured => self.counts.note_wrong(kind),
            Verdict::Wrong(_) if at >= self.measured.to => self.counts.wrong_later += 1,
            Verdict::Right | Verdict::Missing | Verdict::Wrong(_) => {}
        }
    }

    /// Records the latency of a request that was due at `due`. For a request without a reply,
    /// `latency` is a lower bound.
    pub(crate) fn note_latency(&mut self, due: Nanos, latency: Nanos) {
        if self.measured.holds(due) {
            let slice = (due.since(self.measured.from).0 / self.slice.0) as usize;
            self.slices[slice].saturating_record(latency.0.max(1));
        }
        if let Some(samples) = &mut self.samples {
            samples.push(Sample { due, latency });
        }
    }

    /// Records the send delay of a request that was due at `due`.
    pub(crate) fn note_lateness(&mut self, due: Nanos, lateness: Nanos) {
        if self.measured.holds(due) {
            self.lateness.saturating_record(lateness.0.max(1));
        }
    }

    /// Records the latency from the actual send time of a request that was due at `due`.
    pub(crate) fn note_uncorrected(&mut self, due: Nanos, latency: Nanos) {
        if self.measured.holds(due) {
            self.uncorrected.saturating_record(latency.0.max(1));
        }
    }

    /// Returns a histogram of per-thread replies per second, sampled in each slice of the first
    /// `span` of the measurement. A partial slice counts only if it is the only one.
    pub(crate) fn thread_rates(&self, span: Nanos) -> Histogram<u64> {
        let (whole_slices, length) = (span.0 / self.slice.0, span.min(self.slice).0.max(1));
        let mut rates = histogram();
        for thread in &self.replies {
            for replies in thread.iter().take(whole_slices.max(1) as usize) {
                rates.saturating_record(replies.saturating_mul(Nanos::SECOND.0) / length);
            }
        }
        rates
    }

    /// Returns the latencies of the whole measurement window.
    pub(crate) fn latency(&self) -> Histogram<u64> {
        let mut all = histogram();
        self.slices.iter().for_each(|slice| add(&mut all, slice));
        all
    }

    /// Returns the latencies of the requests due within any of `windows`. Empty unless samples were
    /// kept.
    pub(crate) fn within(&self, windows: &[Window]) -> Histogram<u64> {
        let mut found = histogram();
        for sample in self.samples.iter().flatten() {
            if windows.iter().any(|window| window.holds(sample.due)) {
                found.saturating_record(sample.latency.0.max(1));
            }
        }
        found
    }

    /// Merges the record of another thread of the same run.
    pub(crate) fn absorb(&mut self, other: Self) {
        assert_eq!(self.measured, other.measured, "threads of one run");
        self.slices.iter_mut().zip(&other.slices).for_each(|(ours, theirs)| add(ours, theirs));
        add(&mut self.lateness, &other.lateness);
        add(&mut self.uncorrected, &other.uncorrected);
        self.replies.extend(other.replies);
        self.stopped_at = self.stopped_at.zip(other.stopped_at).map(|(a, b)| a.max(b));
        if let (Some(ours), Some(theirs)) = (&mut self.samples, other.samples) {
            ours.extend(theirs);
        }
        self.counts.add(other.counts);
    }
}

pub(crate) fn add(sum: &mut Histogram<u64>, part: &Histogram<u64>) {
    sum.add(part).expect("all have the same bounds");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(from: u64, to: u64) -> Window {
        Window { from: Nanos(from), to: Nanos(to) }
    }

    #[test]
    fn windows_select_by_due_time() {
        let mut record = Record::new(window(10, 20), true);
        for (due, latency) in [(9, 1), (10, 500), (19, 70_000_000), (20, 1)] {
            record.note_latency(Nanos(due), Nanos(latency));
        }
        for seen in [record.latency(), record.within(&[window(10, 20)])] {
            assert_eq!((seen.len(), seen.min()), (2, 500));
            assert!((70_000_000..70_070_000).contains(&seen.max()), "{}", seen.max());
        }
        assert_eq!(record.within(&[window(0, 10), window(20, 21)]).len(), 2);
    }

    #[test]
    fn slices_cover_window_and_are_bounded() {
        for (seconds, slice_ms, slices) in
            [(1, 100, 10), (30, 200, 150), (3_600, 20_000, 180), (86_400, 600_000, 144)]
        {
            let second = Nanos::SECOND.0;
            let mut record = Record::new(window(second, (seconds + 1) * second), false);
            assert_eq!(record.slice.0, slice_ms * Nanos::MILLISECOND.0, "{seconds} s");
            assert_eq!(record.slices.len(), slices, "{seconds} s");
            record.note_latency(Nanos((seconds + 1) * second - 1), Nanos(5));
            assert_eq!(record.slices[slices - 1].len(), 1);
        }
    }

    /// Replies are counted by arrival time, so that wrong replies never outnumber replies.
    #[test]
    fn replies_count_by_arrival_time() {
        let mut record = Record::new(window(10, 20), false);
        for at in [9, 10, 19, 20, 21] {
            record.note_reply(Nanos(at), Verdict::Wrong("status 404".into()));
        }
        record.note_reply(Nanos(11), Verdict::Right);
        let Counts { answered, wrong_later, .. } = record.counts;
        assert_eq!((answered, record.counts.all_wrong(), wrong_later), (3, 2, 2));
    }

    #[test]
    fn merges_thread_records() {
        let one = |latency| {
            let mut record = Record::new(window(0, 1_000), true);
            record.note_latency(Nanos(5), Nanos(latency));
            record.counts.note_wrong("status 404".into());
            record.counts.sent = 1;
            record
        };
        let mut all = one(10);
        all.absorb(one(30));
        assert_eq!((all.latency().len(), all.latency().max()), (2, 30));
        assert_eq!((all.counts.sent, all.counts.wrong["status 404"]), (2, 2));
        assert_eq!(all.samples.map(|samples| samples.len()), Some(2));
    }

    #[test]
    fn error_kinds_are_bounded() {
        let mut counts = Counts::default();
        (0..1_000).for_each(|n| counts.note_wrong(format!("error {n}")));
        assert_eq!((counts.wrong.len(), counts.all_wrong()), (MAX_KINDS + 1, 1_000));
    }
}

//! Records the results of a run: latency histograms over time, and counters.
//!
//! A request's latency is attributed to the time it was due. Recording allocates a histogram only
//! for a new status or `Server-Timing` name, and memory does not grow with the run.

mod breakdown;
mod counts;
mod latencies;
mod pauses;
mod phases;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use shards::time::Nanos;

use crate::clients::{ReplyDetails, Verdict};
use crate::units::MAX_TIME;
use pauses::PauseLog;

pub(crate) use breakdown::{Breakdown, OTHER_STATUSES, Row};
pub(crate) use counts::{Counts, Downtime};
pub(crate) use latencies::{Latencies, NanosDef, histogram};
pub(crate) use pauses::{Pause, PauseSource, PausedTime};
pub(crate) use phases::Phases;

/// Stand-in duration for a run that is limited only by its request count. It exceeds any valid
/// `--duration`.
pub(crate) const UNBOUNDED: Nanos = Nanos(2 * MAX_TIME.0);
/// Maximum number of time slices in a run.
const MAX_SLICES: u64 = 200;
/// Candidate lengths, in milliseconds, of the time slices by which a run's latencies are reported.
const SLICES_MS: [u64; 13] = [
    100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 60_000, 120_000, 300_000, 600_000, 900_000,
];
/// Delay after the end of the measurement beyond which a reply shows that the server could not
/// sustain the rate.
const BEHIND: Nanos = Nanos(1_000_000_000);

/// The scheduled send time and latency of one request. Kept when the time windows to report on are
/// only known after the run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// Due time, relative to the start of the run.
    pub(crate) due: Nanos,
    /// Time from `due` until the reply arrived.
    pub(crate) latency: Nanos,
}

/// A half-open time range, relative to the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Window {
    #[serde(with = "NanosDef")]
    pub(crate) from: Nanos,
    #[serde(with = "NanosDef")]
    pub(crate) to: Nanos,
}

impl Window {
    pub(crate) fn holds(self, at: Nanos) -> bool {
        self.from <= at && at < self.to
    }

    pub(crate) fn length(self) -> Nanos {
        self.to.since(self.from)
    }

    /// The length of the time that both ranges hold.
    pub(crate) fn overlap(self, other: Self) -> Nanos {
        self.to.min(other.to).since(self.from.max(other.from))
    }
}

/// A request that has completed or failed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Finished<'a> {
    /// Due time, relative to the start of the run.
    pub(crate) due: Nanos,
    /// Time since `due`. For a request without a reply, this is a lower bound.
    pub(crate) latency: Nanos,
    pub(crate) has_failed: bool,
    /// Index of the request's row in the statistics by request name, [`Breakdown::by_name`].
    pub(crate) name: Option<usize>,
    pub(crate) reply: ReplyDetails<'a>,
}

/// The results of one load thread, or of several merged.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The measurement window.
    pub(crate) measured: Window,
    /// Whether replies that arrive after the measurement window are still counted, as in a run with
    /// a fixed request count.
    pub(crate) counts_late_replies: bool,
    /// Length of each time slice by which the run's latencies are reported.
    #[serde(with = "NanosDef")]
    pub(crate) slice: Nanos,
    /// The statistics of each time slice of the measurement, over the requests that were due in it.
    pub(crate) slices: Vec<Row>,
    /// Histograms set aside when the slice length doubled, each with the index of the time slice
    /// that it must be merged into.
    #[serde(skip)]
    unmerged: Vec<(usize, Row)>,
    /// Delay from due time to send, for requests that found a free connection.
    pub(crate) lateness: Latencies,
    /// Latencies from the actual send time, as a closed-loop tool would report them.
    pub(crate) uncorrected: Latencies,
    /// For each load thread, the number of replies that arrived in each time slice of the run.
    replies: Vec<Vec<u64>>,
    /// Arrival time of the last reply.
    #[serde(with = "NanosDef")]
    pub(crate) last_reply: Nanos,
    /// The time at which the Lua script stopped the load thread. For merged records, the latest
    /// such time, if all threads were stopped.
    #[serde(skip)]
    pub(crate) stopped_at: Option<Nanos>,
    /// Per-request samples, if requested.
    #[serde(skip)]
    pub(crate) samples: Option<Vec<Sample>>,
    /// End time of each step of a changing request rate, parallel to [`Breakdown::by_step`].
    #[serde(skip)]
    pub(crate) step_ends: Vec<Nanos>,
    #[serde(skip)]
    pause_log: Option<PauseLog>,
    pub(crate) breakdown: Breakdown,
    pub(crate) phases: Phases,
    pub(crate) counts: Counts,
}

impl Record {
    /// Creates an empty record. If `keep` is set, it keeps a [`Sample`] for every request.
    pub(crate) fn new(measured: Window, keep: bool) -> Self {
        let (slice, count) = if measured.length() == UNBOUNDED {
            (Nanos(SLICES_MS[0] * Nanos::MILLISECOND.0), MAX_SLICES)
        } else {
            let slice = Self::slice_length(measured.length());
            (slice, measured.length().0.div_ceil(slice.0))
        };
        Self { samples: keep.then(Vec::new), ..Self::with_slices(measured, slice, count) }
    }

    /// The length of the time slices of a measurement that takes `span`.
    pub(crate) fn slice_length(span: Nanos) -> Nanos {
        let mut lengths = SLICES_MS.iter().map(|ms| ms * Nanos::MILLISECOND.0);
        let hours = span.0.div_ceil(MAX_SLICES).next_multiple_of(3_600 * Nanos::SECOND.0);
        Nanos(lengths.find(|length| span.0.div_ceil(*length) <= MAX_SLICES).unwrap_or(hours))
    }

    fn with_slices(measured: Window, slice: Nanos, count: u64) -> Self {
        Self {
            measured,
            counts_late_replies: false,
            slice,
            slices: vec![Row::default(); count as usize],
            unmerged: Vec::new(),
            lateness: Latencies::default(),
            uncorrected: Latencies::default(),
            replies: vec![vec![0; count as usize]],
            last_reply: Nanos(0),
            stopped_at: None,
            samples: None,
            step_ends: Vec::new(),
            pause_log: None,
            breakdown: Breakdown::default(),
            phases: Phases::default(),
            counts: Counts::default(),
        }
    }

    /// Removes the per-thread reply counts from an empty record, so that it does not count as a
    /// thread itself when the load threads' records are merged into it.
    pub(crate) fn without_threads(self) -> Self {
        Self { replies: Vec::new(), ..self }
    }

    /// Whether a reply that arrives at time `at` belongs to the measurement.
    pub(crate) fn counts_reply(&self, at: Nanos) -> bool {
        self.measured.holds(at) || (self.counts_late_replies && at >= self.measured.to)
    }

    /// Returns the index of the slice that holds `at`, a time in the measurement window.
    fn slice_at(&mut self, at: Nanos) -> usize {
        loop {
            let index = (at.since(self.measured.from).0 / self.slice.0) as usize;
            if index < self.slices.len() {
                return index;
            }
            if !self.merge_one_slice() {
                self.double_slices();
            }
        }
    }

    /// Doubles the slice length, to make room in a run of unknown length. Merging all histograms at
    /// once would pause the load, so every second one is set aside for [`Self::merge_one_slice`].
    fn double_slices(&mut self) {
        self.slice = Nanos(2 * self.slice.0);
        for (index, row) in std::mem::take(&mut self.slices).into_iter().enumerate() {
            match index % 2 {
                0 => self.slices.push(row),
                _ => self.unmerged.push((index / 2, row)),
            }
            for thread in &mut self.replies {
                let replies = std::mem::take(&mut thread[index]);
                thread[index / 2] += replies;
            }
        }
    }

    /// Merges one time slice that was set aside when the slice length doubled, and reuses its
    /// histogram as a new last slice. Returns `false` if there is none.
    fn merge_one_slice(&mut self) -> bool {
        let Some((index, mut row)) = self.unmerged.pop() else { return false };
        self.slices[index].merge(&row);
        row.latency.reset();
        row.errors = 0;
        self.slices.push(row);
        true
    }

    /// Merges all time slices that were set aside when the slice length doubled. Required before
    /// the slices are read.
    pub(crate) fn finish_merging(&mut self) {
        while self.merge_one_slice() {}
    }

    /// Counts a reply that arrived at time `at`.
    pub(crate) fn note_reply(&mut self, at: Nanos, verdict: Verdict) {
        self.last_reply = at;
        self.counts.behind += u64::from(at > self.measured.to.after(BEHIND));
        let is_measured = self.counts_reply(at);
        self.counts.answered += u64::from(is_measured);
        if self.measured.holds(at) {
            let slice = self.slice_at(at);
            self.replies[0][slice] += 1;
        }
        match verdict {
            Verdict::Missing if is_measured => self.counts.missing += 1,
            Verdict::Wrong(kind) if is_measured => self.counts.note_wrong(kind),
            Verdict::Wrong(_) if at >= self.measured.to => self.counts.wrong_later += 1,
            _ if !is_measured && at >= self.measured.to => self.counts.right_later += 1,
            Verdict::Right | Verdict::Missing | Verdict::Wrong(_) => {}
        }
    }

    /// Records a request's latency and result, both in its time slice and in the statistics by
    /// request name, status and rate step.
    pub(crate) fn note_finished(&mut self, request: Finished<'_>) {
        let Finished { due, latency, has_failed, name, reply } = request;
        if let Some(samples) = &mut self.samples {
            samples.push(Sample { due, latency });
        }
        if !self.measured.holds(due) {
            return;
        }
        let slice = self.slice_at(due);
        self.slices[slice].record(latency, has_failed);
        let step = self.step_ends.partition_point(|end| *end <= due);
        if let Some(row) = self.breakdown.by_step.get_mut(step) {
            row.record(latency, has_failed);
        }
        if let Some(name) = name {
            self.breakdown.by_name[name].record(latency, has_failed);
        }
        if let Some(status) = reply.status {
            self.breakdown.status_row(status).record(latency, has_failed);
        }
        if !reply.server_timing.is_empty() {
            self.phases.note_server_timing(reply.server_timing);
        }
    }

    /// Test helper that records the latency of a successful, unnamed request that was scheduled at
    /// `due`.
    #[cfg(test)]
    pub(crate) fn note_latency(&mut self, due: Nanos, latency: Nanos) {
        self.note_finished(Finished { due, latency, ..Finished::default() });
    }

    /// Records the send delay of a request that was due at `due`.
    pub(crate) fn note_lateness(&mut self, due: Nanos, lateness: Nanos) {
        if self.measured.holds(due) {
            self.lateness.record(lateness);
            if let Some(log) = &mut self.pause_log {
                log.lateness[(due.since(self.measured.from).0 / self.slice.0) as usize]
                    .record(lateness);
            }
        }
    }

    /// The number of replies that arrived in the slice at `index`.
    pub(crate) fn replies_in(&self, index: usize) -> u64 {
        self.replies.iter().filter_map(|thread| thread.get(index)).sum()
    }

    /// Returns a histogram of replies per second, with one sample per load thread and time slice in
    /// the first `span` of the measurement. An incomplete time slice counts only if it is the only
    /// one.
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
        let mut all = Latencies::default();
        self.slices.iter().for_each(|slice| all.merge(&slice.latency));
        all.into_histogram()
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
    pub(crate) fn absorb(&mut self, mut other: Self) {
        assert_eq!(self.measured, other.measured, "threads of one run");
        loop {
            self.finish_merging();
            other.finish_merging();
            if self.slice == other.slice {
                break;
            }
            if self.slice < other.slice { self.double_slices() } else { other.double_slices() }
        }
        self.slices.iter_mut().zip(&other.slices).for_each(|(ours, theirs)| ours.merge(theirs));
        self.lateness.merge(&other.lateness);
        self.uncorrected.merge(&other.uncorrected);
        self.breakdown.merge(&other.breakdown);
        self.phases.merge(&other.phases);
        self.last_reply = self.last_reply.max(other.last_reply);
        self.replies.extend(other.replies);
        self.stopped_at = self.stopped_at.zip(other.stopped_at).map(|(a, b)| a.max(b));
        if let (Some(ours), Some(theirs)) = (&mut self.samples, other.samples) {
            ours.extend(theirs);
        }
        if let (Some(ours), Some(theirs)) = (&mut self.pause_log, other.pause_log) {
            ours.merge(theirs);
        }
        self.counts.add(other.counts);
    }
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
        for (seconds, slice_ms, slices) in [
            (1, 100, 10),
            (30, 200, 150),
            (3_600, 20_000, 180),
            (86_400, 600_000, 144),
            (2_592_000, 14_400_000, 180),
        ] {
            let second = Nanos::SECOND.0;
            let mut record = Record::new(window(second, (seconds + 1) * second), false);
            assert_eq!(record.slice.0, slice_ms * Nanos::MILLISECOND.0, "{seconds} s");
            assert_eq!(record.slices.len(), slices, "{seconds} s");
            record.note_latency(Nanos((seconds + 1) * second - 1), Nanos(5));
            assert_eq!(record.slices[slices - 1].latency.len(), 1);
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
        (0..3).for_each(|_| record.note_reply(Nanos(20), Verdict::Right));
        assert_eq!(record.counts.error_rate().to_bits(), 0.5_f64.to_bits());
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
    fn a_run_of_unknown_length_keeps_its_number_of_slices() {
        let [mut short, mut long] = [(); 2].map(|()| Record::new(window(0, UNBOUNDED.0), false));
        short.note_latency(Nanos(19 * Nanos::SECOND.0), Nanos(5));
        long.note_latency(Nanos(30 * Nanos::SECOND.0), Nanos(5));
        short.absorb(long);
        assert_eq!((short.slice.0, short.slices.len()), (200 * Nanos::MILLISECOND.0, 200));
        assert_eq!([95, 150].map(|index| short.slices[index].latency.len()), [1, 1]);
    }

    #[test]
    fn serialization_loses_nothing() {
        let mut record = Record::new(window(0, 1_000), false);
        (0..1_000).for_each(|n| record.note_latency(Nanos(n), Nanos(n * n * n)));
        let copy: Record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
        assert!(copy.latency() == record.latency());
    }

    #[test]
    fn error_kinds_are_bounded() {
        let mut counts = Counts::default();
        (0..1_000).for_each(|n| counts.note_wrong(format!("error {n}")));
        assert_eq!((counts.wrong.len(), counts.all_wrong()), (counts::MAX_KINDS + 1, 1_000));
    }
}

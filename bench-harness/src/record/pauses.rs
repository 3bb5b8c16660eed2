//! The part of a record that locates pauses of the host, and lets their time slices be replaced.

use shards::time::Nanos;

use super::{Latencies, Record, Window};

/// Maximum number of pauses that a record keeps. Further ones excuse nothing.
const MAX_PAUSES: usize = 100_000;

/// A time in which a load thread or a virtual core did not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pause {
    /// The time range that holds the pause. It is longer if the exact times are not known.
    pub(crate) window: Window,
    pub(crate) length: Nanos,
    pub(crate) source: PauseSource,
}

/// What did not run during a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PauseSource {
    LoadThread,
    ServerCore,
}

/// The summed lengths of pauses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PausedTime {
    /// The pauses of the load threads.
    pub(crate) threads: Nanos,
    /// The pauses of the server's cores.
    pub(crate) cores: Nanos,
}

impl PausedTime {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self { threads: self.threads.after(other.threads), cores: self.cores.after(other.cores) }
    }
}

/// The pauses of a run that watches for them.
#[derive(Debug)]
pub(super) struct PauseLog {
    pauses: Vec<Pause>,
    /// The delays of the sends, for each time slice.
    pub(super) lateness: Vec<Latencies>,
}

impl PauseLog {
    pub(super) fn merge(&mut self, other: Self) {
        self.pauses.extend(other.pauses);
        self.lateness.iter_mut().zip(&other.lateness).for_each(|(ours, theirs)| ours.merge(theirs));
    }
}

impl Record {
    /// Creates an empty record that keeps pauses, and has time slices of the given length.
    pub(crate) fn watched(measured: Window, slice: Nanos) -> Self {
        let count = measured.length().0.div_ceil(slice.0);
        let lateness = vec![Latencies::default(); count as usize];
        let pause_log = Some(PauseLog { pauses: Vec::new(), lateness });
        Self { pause_log, ..Self::with_slices(measured, slice, count) }
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.pause_log.is_some()
    }

    /// Keeps a pause, if the record watches for them.
    pub(crate) fn record_pause(&mut self, pause: Pause) {
        if let Some(log) = self.pause_log.as_mut().filter(|log| log.pauses.len() < MAX_PAUSES) {
            log.pauses.push(pause);
        }
    }

    pub(crate) fn pauses(&self) -> &[Pause] {
        self.pause_log.as_ref().map_or(&[], |log| &log.pauses)
    }

    /// The delays of the sends that were due in a time slice, if the record watches for pauses.
    pub(crate) fn lateness_in(&self, index: usize) -> Option<&Latencies> {
        self.pause_log.as_ref()?.lateness.get(index)
    }

    pub(crate) fn slice_window(&self, index: usize) -> Window {
        let from = self.measured.from.after(Nanos(self.slice.0 * index as u64));
        Window { from, to: from.after(self.slice).min(self.measured.to) }
    }

    fn paused_in(&self, window: Window) -> PausedTime {
        let sum = |source| {
            let pauses = self.pauses().iter().filter(|pause| pause.source == source);
            Nanos(pauses.map(|pause| pause.window.overlap(window).min(pause.length).0).sum())
        };
        PausedTime { threads: sum(PauseSource::LoadThread), cores: sum(PauseSource::ServerCore) }
    }

    /// The length of the pauses before the measurement.
    pub(crate) fn paused_in_warmup(&self) -> PausedTime {
        self.paused_in(Window { from: Nanos(0), to: self.measured.from })
    }

    /// The length of the pauses in each time slice.
    pub(crate) fn paused_by_slice(&self) -> Vec<PausedTime> {
        (0..self.slices.len()).map(|index| self.paused_in(self.slice_window(index))).collect()
    }

    /// Replaces the time slices at `indexes` with those of `part`, a later run of the same load. The
    /// breakdowns, which have no time slices, then cover both runs, and so do the counts of errors.
    pub(crate) fn replace_slices(&mut self, indexes: &[usize], mut part: Self) {
        let replaced: u64 = indexes.iter().map(|index| self.replies_in(*index)).sum();
        for (from, to) in indexes.iter().copied().enumerate() {
            std::mem::swap(&mut self.slices[to], &mut part.slices[from]);
            for (ours, theirs) in self.replies.iter_mut().zip(&part.replies) {
                ours[to] = theirs[from];
            }
            if let (Some(ours), Some(theirs)) = (&mut self.pause_log, &mut part.pause_log) {
                std::mem::swap(&mut ours.lateness[to], &mut theirs.lateness[from]);
            }
        }
        self.lateness.reset();
        self.pause_log.iter().flat_map(|log| &log.lateness).for_each(|it| self.lateness.merge(it));
        self.uncorrected.merge(&part.uncorrected);
        self.breakdown.merge(&part.breakdown);
        self.phases.merge(&part.phases);
        let counts = &mut self.counts;
        let kept = 1.0 - replaced as f64 / counts.answered.max(1) as f64;
        counts.received = (counts.received as f64 * kept) as u64;
        counts.answered -= replaced;

        // The repetition ran last, so it knows whether the server still responds.
        counts.downtime.is_ongoing = false;
        counts.downtime.is_served = false;
        counts.add(part.counts);
    }
}

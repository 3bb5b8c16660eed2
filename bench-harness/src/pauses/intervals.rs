//! Decides which intervals of a run a pause of the host has spoiled.
//!
//! A pause delays requests by at most its own length, even through the backlog that it leaves. Only
//! the few that were in flight can also be served after that backlog, and wait twice as long. Latency
//! beyond that is the server's, and such an interval is never excused. Pauses are not added up,
//! because on a busy machine many short ones would then explain any stall.

use shards::time::Nanos;

use crate::record::{Pause, Record, Window};

/// The length from which a pause spoils its intervals whatever their latency is.
pub(super) const LONG_PAUSE: Nanos = Nanos(20_000_000);

/// What the pauses of the host have done to one interval of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Interval {
    /// The length of the pause that has affected the interval, or 0.
    pub(crate) pause: Nanos,
    /// The latency that this pause can have added to the interval's requests.
    pub(crate) explained: Nanos,
    /// Whether the pause has spoiled the interval, and explains all its latency beyond the limit.
    pub(crate) is_excused: bool,
}

impl Interval {
    pub(super) fn has_long_pause(&self) -> bool {
        self.is_excused && self.pause >= LONG_PAUSE
    }

    /// The effect of the longest of `pauses` on the requests that were due or in flight in `window`.
    fn during(window: Window, pauses: &[Pause]) -> Self {
        let effect = |pause: &Pause| {
            let delay = pause.length.min(pause.window.to.since(window.from));
            // The burst after a pause is not served in perfect order.
            Self {
                pause: pause.length,
                explained: Nanos(delay.0 + delay.0 / 10),
                is_excused: false,
            }
        };
        let overlapping = pauses.iter().filter(|pause| pause.window.overlap(window).0 > 0);
        overlapping.map(effect).max_by_key(|effect| effect.explained).unwrap_or_default()
    }
}

/// Judges each interval of a run. `limit` is the latency that needs no explanation.
pub(super) fn judge(record: &Record, limit: Nanos) -> Vec<Interval> {
    let pauses = record.pauses();
    let mut backlog = Interval::during(Window { from: Nanos(0), to: record.measured.from }, pauses);
    // The latency of the server's stall in the previous interval, or 0.
    let (mut intervals, mut stall) = (Vec::new(), Nanos(0));
    for (index, row) in record.slices.iter().enumerate() {
        let (due, latency) = (record.slice_window(index), Nanos(row.latency.max()));
        let own = Interval::during(Window { to: due.to.after(latency), ..due }, pauses);
        let is_over_limit = latency > limit;
        let mut interval =
            if is_over_limit && backlog.explained > own.explained { backlog } else { own };
        let allowed = limit.after(interval.explained);
        if latency > allowed.after(interval.explained)
            || row.latency.value_at_quantile(0.9) > allowed.0
        {
            stall = latency;
        } else if !row.latency.is_empty() {
            // The end of a stall is no more excused than its start. A closed loop sends nothing in between.
            stall = if is_over_limit && stall > interval.explained { stall } else { Nanos(0) };
        }
        interval.is_excused = stall.0 == 0
            && interval.explained.0 > 0
            && (is_over_limit || interval.pause >= LONG_PAUSE);
        let explained = if is_over_limit { interval.explained.min(latency) } else { Nanos(0) };
        backlog = Interval { explained, ..interval };
        intervals.push(interval);
    }
    intervals
}

/// The latency that needs no explanation in a run without a limit: twice that of a calm interval.
pub(super) fn usual_latency(record: &Record) -> Nanos {
    let busy = record.slices.iter().filter(|row| !row.latency.is_empty());
    let mut maxima: Vec<u64> = busy.map(|row| row.latency.max()).collect();
    maxima.sort_unstable();
    Nanos(maxima.get(maxima.len() / 4).map_or(0, |max| 2 * max))
}

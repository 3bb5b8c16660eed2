//! Remembers which scheduled times of a job have run, after the runs have left the history.
//!
//! Consecutive times merge into one time span, which takes a few bytes. This module does not know
//! the schedule: the caller supplies the gap before each time.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::state::instant;

/// Maximum number of time spans of finished runs that are remembered per job; the latest are kept.
/// Each failed run splits a span in two.
const MAX_SPANS: usize = 32;

/// The time spans in which all scheduled runs of a job have finished. Sorted, and never adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedSpans(pub(super) Vec<Span>);

/// A time span in which the job has run at every scheduled time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Span {
    /// The start of the span (exclusive).
    #[serde(with = "instant")]
    pub(super) after: Timestamp,
    /// The end of the span (inclusive).
    #[serde(with = "instant")]
    pub(super) until: Timestamp,
}

impl FinishedSpans {
    /// Whether there are no spans.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The span that contains `at`.
    pub(super) fn around(&self, at: Timestamp) -> Option<Span> {
        self.0.iter().copied().find(|span| span.after < at && at <= span.until)
    }

    pub(super) fn add(&mut self, mut new: Span) {
        self.0.retain(|span| {
            let touches = span.after <= new.until && new.after <= span.until;
            if touches {
                new = Span { after: new.after.min(span.after), until: new.until.max(span.until) };
            }
            !touches
        });
        let at = self.0.partition_point(|span| span.until < new.after);
        self.0.insert(at, new);
        self.shorten();
    }

    pub(super) fn remove(&mut self, gone: Span) {
        let rest = |span: Span| {
            let before = Span { until: span.until.min(gone.after), ..span };
            let later = Span { after: span.after.max(gone.until), ..span };
            [before, later].into_iter().filter(|span| span.after < span.until)
        };
        self.0 = std::mem::take(&mut self.0).into_iter().flat_map(rest).collect();
        self.shorten();
    }

    fn shorten(&mut self) {
        self.0.drain(..self.0.len().saturating_sub(MAX_SPANS));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    #[ignore = "ci: slow"]
    fn spans_track_insertions_and_removals() {
        let at = |second: i64| Timestamp::from_second(second).expect("an instant");
        let mut rng = fastrand::Rng::with_seed(5);
        for _ in 0..300 {
            let (mut done, mut expected) = (FinishedSpans::default(), BTreeSet::new());
            for _ in 0..60 {
                let second = rng.i64(1..=2 * MAX_SPANS as i64);
                let span = Span { after: at(second - 1), until: at(second) };
                if rng.u8(..3) > 0 {
                    done.add(span);
                    expected.insert(second);
                } else {
                    done.remove(span);
                    expected.remove(&second);
                }
                let held =
                    (0..=2 * MAX_SPANS as i64 + 1).filter(|it| done.around(at(*it)).is_some());
                assert_eq!(held.collect::<BTreeSet<_>>(), expected, "{done:?}");
                assert!(done.0.is_sorted_by(|a, b| a.until < b.after), "{done:?}");
            }
        }
    }

    #[test]
    fn the_oldest_spans_are_forgotten() {
        let mut done = FinishedSpans::default();
        for n in 0..100 {
            let at = |second| Timestamp::from_second(second).expect("an instant");
            done.add(Span { after: at(3 * n), until: at(3 * n + 1) });
        }
        assert_eq!(done.0.len(), MAX_SPANS);
        assert_eq!(done.0.last().map(|span| span.until.as_second()), Some(298));
    }
}

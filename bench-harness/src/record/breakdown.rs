//! Groups the results of a run by request name, HTTP status and rate step.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shards::time::Nanos;

use super::Latencies;

/// Maximum number of HTTP statuses that are reported separately. The rest are grouped under
/// [`OTHER_STATUSES`].
const MAX_STATUSES: usize = 64;
/// The pseudo status code under which HTTP statuses beyond [`MAX_STATUSES`] are grouped in the
/// report.
pub(crate) const OTHER_STATUSES: u16 = 1000;

/// The latencies and error count of one group of requests, which is one row of a report table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) latency: Latencies,
    /// Number of requests that got an unexpected reply, a reply after the timeout, or no reply.
    pub(crate) errors: u64,
}

impl Row {
    pub(super) fn record(&mut self, latency: Nanos, has_failed: bool) {
        self.latency.record(latency);
        self.errors += u64::from(has_failed);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.latency.merge(&other.latency);
        self.errors += other.errors;
    }

    /// The fraction of the row's requests that failed.
    pub(crate) fn error_rate(&self) -> f64 {
        self.errors as f64 / self.latency.len().max(1) as f64
    }
}

/// The results of the measured requests, grouped by request name, by step of the request rate, and
/// by HTTP status.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Breakdown {
    /// The results for each request name or Redis command of the load.
    pub(crate) by_name: Vec<Row>,
    /// The results of each separately reported step of a changing request rate.
    pub(crate) by_step: Vec<Row>,
    pub(crate) by_status: BTreeMap<u16, Row>,
}

impl Breakdown {
    pub(crate) fn new(names: usize, steps: usize) -> Self {
        Self {
            by_name: vec![Row::default(); names],
            by_step: vec![Row::default(); steps],
            // Allocated in advance, so that the first response does not delay the next request.
            by_status: BTreeMap::from([(200, Row::default())]),
        }
    }

    pub(super) fn status_row(&mut self, status: u16) -> &mut Row {
        let has_row = self.by_status.len() < MAX_STATUSES || self.by_status.contains_key(&status);
        self.by_status.entry(if has_row { status } else { OTHER_STATUSES }).or_default()
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.by_name.iter_mut().zip(&other.by_name).for_each(|(ours, theirs)| ours.merge(theirs));
        self.by_step.iter_mut().zip(&other.by_step).for_each(|(ours, theirs)| ours.merge(theirs));
        other.by_status.iter().for_each(|(status, row)| self.status_row(*status).merge(row));
    }
}

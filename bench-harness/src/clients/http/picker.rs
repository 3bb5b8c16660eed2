//! Chooses the next request of an HTTP workload.

use crate::arrivals::SequenceShare;
use crate::clients::Weighted;

/// Chooses the next HTTP request: at random by weight, or in recorded order when a log is replayed.
pub(crate) struct Picker {
    rng: fastrand::Rng,
    /// During a log replay, the index of this thread's next request and the stride to the one after
    /// it.
    sequence: Option<SequenceShare>,
    /// The index of a request that has to be sent again before any other.
    pub(super) retry: Option<usize>,
}

impl Picker {
    pub(crate) fn new(seed: u64, sequence: Option<SequenceShare>) -> Self {
        Self { rng: fastrand::Rng::with_seed(seed), sequence, retry: None }
    }

    /// Returns the index of the next request.
    pub(super) fn pick<T>(&mut self, requests: &Weighted<T>) -> usize {
        match (self.retry.take(), &mut self.sequence) {
            (Some(index), _) => index,
            (None, None) => requests.pick_index(&mut self.rng),
            (None, Some(lane)) => {
                let index = lane.index % requests.len();
                lane.index += lane.count;
                index
            }
        }
    }
}

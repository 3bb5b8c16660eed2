//! Chooses the next request of an HTTP workload.

use crate::arrivals::Lane;
use crate::clients::Weighted;

/// Chooses requests at random by weight, or in their order for a replay.
pub(crate) struct Picker {
    rng: fastrand::Rng,
    /// The remaining part of a replay that this thread sends.
    sequence: Option<Lane>,
    /// The index of a request that has to be sent again before any other.
    pub(super) retry: Option<usize>,
}

impl Picker {
    pub(crate) fn new(seed: u64, sequence: Option<Lane>) -> Self {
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

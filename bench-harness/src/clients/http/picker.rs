//! Chooses the next request of an HTTP workload, and the values of its placeholders.

use crate::arrivals::SequenceShare;
use crate::clients::Weighted;
use crate::template::Renderer;

/// Chooses the next HTTP request: at random by weight, or in turn.
pub(crate) struct Picker {
    rng: fastrand::Rng,
    /// If the requests take turns, the position of this thread's next request and the stride to the
    /// one after it.
    sequence: Option<SequenceShare>,
    pub(super) renderer: Renderer,
}

impl Picker {
    /// Creates the picker of a load with only one client.
    pub(crate) fn new(seed: u64, sequence: Option<SequenceShare>) -> Self {
        Self { rng: fastrand::Rng::with_seed(seed), sequence, renderer: Renderer::default() }
    }

    /// Makes the picker one of several, whose values `renderer` keeps apart.
    pub(crate) fn with_renderer(self, renderer: Renderer) -> Self {
        Self { renderer, ..self }
    }

    /// Returns the index of the next request.
    pub(super) fn pick<T>(&mut self, requests: &Weighted<T>) -> usize {
        let Some(lane) = &mut self.sequence else { return requests.pick_index(&mut self.rng) };
        let index = requests.index_at(lane.index);
        lane.index += lane.count;
        index
    }
}

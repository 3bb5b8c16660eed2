//! The order in which paused scripts get their next time slices.
//!
//! A slice cannot end within one instruction, and the concatenation of megabytes takes as long as dozens
//! of slices. So scripts share the time and not the number of slices, by self-clocked fair queueing
//! (Golestani, 1994).

use std::collections::VecDeque;

use base::time::Nanos;

use crate::exchange::ExchangeId;

/// The requests whose scripts wait for their next time slice.
#[derive(Default)]
pub(super) struct SliceQueue {
    /// Each request with the virtual time of its next slice, in that order.
    waiting: VecDeque<(Nanos, ExchangeId)>,
    /// The virtual time of the latest slice.
    now: Nanos,
}

impl SliceQueue {
    /// Queues a script whose slice `took` this long. It waits until the others have had as much time.
    pub(super) fn push(&mut self, id: ExchangeId, took: Nanos) {
        let due = self.now.after(took);
        let position = self.waiting.partition_point(|(other, _)| *other <= due);

        self.waiting.insert(position, (due, id));
    }

    pub(super) fn pop(&mut self) -> Option<ExchangeId> {
        let (due, id) = self.waiting.pop_front()?;
        self.now = due;
        Some(id)
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_with_long_slices_get_no_more_time_than_others() {
        let slices = [2_000, 3_000, 100];
        let mut queue = SliceQueue::default();
        let mut used = [0; 3];

        for index in 0..3 {
            queue.push(ExchangeId { index, generation: 0 }, Nanos(0));
        }
        while used[2] < 60_000 {
            let id = queue.pop().unwrap();
            let index = id.index as usize;

            used[index] += slices[index];
            queue.push(id, Nanos(slices[index]));
        }

        assert_eq!(used, [60_000; 3]);
    }
}

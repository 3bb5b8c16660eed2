//! Finds pauses of virtual cores that run no load thread, such as the server's, by their steal time.

use shards::time::Nanos;

use crate::machine;
use crate::record::{Pause, Window};

/// The kernel counts in steps of 10 ms, so a single step can be the sum of many short delays.
const MIN_STEAL: Nanos = Nanos(20_000_000);

/// Samples the steal time of each core during a run.
pub(crate) struct StealWatch {
    /// The time of the latest sample, relative to the start of the run.
    sampled_at: Nanos,
    stolen: Vec<Nanos>,
    pub(crate) pauses: Vec<Pause>,
}

impl StealWatch {
    pub(crate) fn start() -> Self {
        Self { sampled_at: Nanos(0), stolen: machine::steal_by_core(), pauses: Vec::new() }
    }

    /// Takes a sample at `now`, relative to the start of the run.
    pub(crate) fn sample(&mut self, now: Nanos) {
        self.observe(now, machine::steal_by_core());
    }

    fn observe(&mut self, now: Nanos, stolen: Vec<Nanos>) {
        let lengths = stolen.iter().zip(&self.stolen).map(|(new, old)| new.since(*old));
        for length in lengths.filter(|length| *length >= MIN_STEAL) {
            // A pause is counted when it ends, and can have begun before the previous sample.
            let window = Window { from: self.sampled_at.since(length), to: now };
            self.pauses.push(Pause { window, length });
        }
        (self.sampled_at, self.stolen) = (now, stolen);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_jump_of_one_core_is_a_pause() {
        let ms = |ms: u64| Nanos(ms * 1_000_000);
        let mut watch =
            StealWatch { sampled_at: ms(0), stolen: vec![ms(0); 2], pauses: Vec::new() };
        watch.observe(ms(100), vec![ms(10), ms(10)]);
        watch.observe(ms(200), vec![ms(40), ms(20)]);
        let window = Window { from: ms(70), to: ms(200) };
        assert_eq!(watch.pauses, [Pause { window, length: ms(30) }]);
    }
}

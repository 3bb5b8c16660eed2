//! Finds pauses of the virtual cores on which the server runs, by their steal time.

use shards::time::Nanos;

use crate::machine;
use crate::record::{Pause, PauseSource, Window};

/// The step in which the kernel counts. A difference of two readings can be too large by one step.
const RESOLUTION: Nanos = Nanos(10_000_000);

/// Samples the steal time of some cores during a run.
pub(crate) struct StealWatch<'a> {
    cores: &'a [usize],
    /// The time of the latest sample, relative to the start of the run.
    sampled_at: Nanos,
    /// The number and the steal time of all cores in the latest sample.
    stolen: Vec<(usize, Nanos)>,
    pub(crate) pauses: Vec<Pause>,
}

impl<'a> StealWatch<'a> {
    pub(crate) fn start(cores: &'a [usize]) -> Self {
        Self { cores, sampled_at: Nanos(0), stolen: machine::steal_by_core(), pauses: Vec::new() }
    }

    /// Takes a sample at `now`, relative to the start of the run.
    pub(crate) fn sample(&mut self, now: Nanos) {
        if !self.cores.is_empty() {
            self.observe(now, machine::steal_by_core());
        }
    }

    fn observe(&mut self, now: Nanos, stolen: Vec<(usize, Nanos)>) {
        for ((core, new), (old_core, old)) in stolen.iter().zip(&self.stolen) {
            let length = new.since(*old).since(RESOLUTION);
            if length.0 > 0 && core == old_core && self.cores.contains(core) {
                // A pause is counted when it ends, and can have begun before the previous sample.
                let window = Window { from: self.sampled_at.since(length), to: now };
                self.pauses.push(Pause { window, length, source: PauseSource::ServerCore });
            }
        }
        (self.sampled_at, self.stolen) = (now, stolen);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_jump_of_a_watched_core_is_a_pause() {
        let ms = |ms: u64| Nanos(ms * 1_000_000);
        let sample = |stolen: [u64; 3]| stolen.map(ms).into_iter().enumerate().collect();
        let mut watch = StealWatch { stolen: sample([0; 3]), ..StealWatch::start(&[0, 1]) };
        watch.observe(ms(100), sample([10, 10, 90]));
        watch.observe(ms(200), sample([50, 20, 90]));
        let window = Window { from: ms(70), to: ms(200) };
        assert_eq!(
            watch.pauses,
            [Pause { window, length: ms(30), source: PauseSource::ServerCore }]
        );
    }
}

//! Runs the loads of one or more servers from a common start, which follows all their handshakes.
//!
//! In a short run, TLS handshakes would otherwise be a large part of a server's CPU time.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use driver::clock;
use hdrhistogram::Histogram;
use shards::time::Nanos;

use crate::engine::Turns;
use crate::interrupt::Interrupt;
use crate::pauses;
use crate::plan::Plan;
use crate::progress::LiveCounts;
use crate::run::{Outcome, Supervisor};
use crate::units::show_ns;

/// Time for the server to finish its side of the handshakes, which ends after the client's.
const HANDSHAKE_END_DELAY: Duration = Duration::from_millis(30);
/// The highest [`late_share`] of a valid run.
const MAX_LATE_SHARE: f64 = 0.1;

/// Makes the closed loops of `plans` take turns of this length. Each keeps its time under load.
pub(super) fn assign_turns(plans: &mut [Plan], length: Nanos) {
    let loads = plans.len() as u64;

    for (position, plan) in (0..).zip(plans) {
        let turns = Turns { length, position, loads };
        plan.turns = Some(turns);
        plan.warmup = turns.wall_time(plan.warmup);
        plan.duration = turns.wall_time(plan.duration);
    }
}

/// Describes a server whose replies are so late that it works in the turns of the others.
pub(super) fn overrun(plan: &Plan, outcome: &Outcome) -> Option<String> {
    let limit = plan.turns?.max_drain_time();
    let is_overrun = late_share(&outcome.latency(), limit) > MAX_LATE_SHARE;

    is_overrun
        .then(|| format!("latencies of over {} need a longer --turn", show_ns(limit.0 as f64)))
}

/// The share of the requests' total waiting time that lies beyond `limit`. Unlike a percentile, it
/// also shows a few very slow replies, which would arrive between the turns and inflate the rate.
fn late_share(latencies: &Histogram<u64>, limit: Nanos) -> f64 {
    let mut total = 0;
    let mut late = 0;

    for bucket in latencies.iter_recorded() {
        let latency = bucket.value_iterated_to();
        total += latency * bucket.count_at_value();
        late += latency.saturating_sub(limit.0) * bucket.count_at_value();
    }

    late as f64 / total.max(1) as f64
}

/// Runs all `plans` at once. `on_connected` is called between the handshakes and the first request.
/// The times in an outcome are those of its own turns.
///
/// # Errors
/// Returns the message of the first load that has failed without a result.
pub(super) fn run_together(
    plans: &[Plan],
    interrupt: &Interrupt,
    on_connected: impl FnOnce(),
) -> Result<Vec<Outcome>, String> {
    std::thread::scope(|scope| {
        let (connecting, all_connected) = channel();
        let mut starts = Vec::new();
        let mut loads = Vec::new();

        for plan in plans {
            let (sender, start) = channel();
            let mut supervisor = CommonStart { connecting: Some(connecting.clone()), start };

            starts.push(sender);
            loads.push(scope.spawn(move || pauses::watch(plan, interrupt, &mut supervisor)));
        }

        // Nothing is sent: the channel closes once each load has connected or failed.
        drop(connecting);
        let _ = all_connected.recv();

        std::thread::sleep(HANDSHAKE_END_DELAY);
        on_connected();

        let now = clock::monotonic();
        for start in starts {
            // A load that has failed returns its error below.
            let _ = start.send(now);
        }

        let mut outcomes = Vec::new();
        for load in loads {
            let mut outcome = load.join().map_err(|_| "a load has panicked")??;
            outcome.measured.0 /= plans.len() as u64;
            outcome.wall.0 /= plans.len() as u64;
            outcomes.push(outcome);
        }

        Ok(outcomes)
    })
}

/// Holds a load back until the others have connected, too.
struct CommonStart {
    connecting: Option<Sender<()>>,
    start: Receiver<Nanos>,
}

impl Supervisor for CommonStart {
    fn start_time(&mut self) -> Result<Nanos, String> {
        drop(self.connecting.take());
        self.start.recv().map_err(|_| "the comparison has ended".to_owned())
    }

    fn observe(&mut self, _threads: &[LiveCounts]) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_reply_in_twenty_overruns_a_turn() {
        let mut latencies = Histogram::new(3).unwrap();
        latencies.record_n(2, 19).unwrap();
        assert!(late_share(&latencies, Nanos(25)) < MAX_LATE_SHARE);

        latencies.record(300).unwrap();
        assert!(late_share(&latencies, Nanos(25)) > MAX_LATE_SHARE);
    }
}

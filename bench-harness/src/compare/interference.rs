//! Decides whether other programs or the host have disturbed a run of a comparison.

use std::time::Instant;

use shards::time::Nanos;

use super::process::{busy_time, run_queue_time};
use crate::machine::steal_by_core;
use crate::plan::Pace;
use crate::record::PausedTime;
use crate::run::Outcome;
use crate::units::show_ns;
use crate::verdict::{self, Fault};

/// Maximum share of a run that other processes or the host may take from a core.
const MAX_FOREIGN_SHARE: f64 = 0.05;

/// Measures the use of some cores during a run.
pub(crate) struct CoreWatch<'a> {
    cores: &'a [usize],
    started: Instant,
    busy_at_start: Nanos,
}

impl<'a> CoreWatch<'a> {
    pub(crate) fn start(cores: &'a [usize]) -> Self {
        Self { cores, started: Instant::now(), busy_at_start: busy_time(cores) }
    }

    /// The share of the time since the start that other processes and the host have taken.
    /// `own_work` has the cores and the CPU time of each part of the comparison.
    pub(crate) fn foreign_share(&self, own_work: &[(&[usize], Nanos)]) -> f64 {
        let is_here = |cores: &[usize]| cores.iter().any(|core| self.cores.contains(core));
        let own = own_work.iter().filter(|(cores, _)| is_here(cores)).map(|(_, cpu)| cpu.0).sum();
        let foreign = busy_time(self.cores).since(self.busy_at_start).since(Nanos(own));
        foreign.0 as f64 / self.started.elapsed().as_nanos() as f64
    }
}

/// Measures how long servers are kept from their cores during a run.
///
/// `/proc/stat` can overstate the busy time of a core that sleeps often and briefly, by a fifth of the
/// run. The scheduler's waiting times are not sampled, so they bound what a closed loop has lost.
pub(super) struct WaitWatch<'a> {
    pids: Vec<u32>,
    cores: &'a [usize],
    started: Instant,
    waited_at_start: Option<Nanos>,
}

impl<'a> WaitWatch<'a> {
    pub(super) fn start(pids: Vec<u32>, cores: &'a [usize]) -> Self {
        let waited_at_start = wait_time(&pids, cores);
        Self { pids, cores, started: Instant::now(), waited_at_start }
    }

    /// The share of the time since the start in which the servers waited for other threads or the
    /// host. `None` if the kernel does not record it, or if exited threads have lowered the sum.
    pub(super) fn share(&self) -> Option<f64> {
        let waited = wait_time(&self.pids, self.cores)?.0.checked_sub(self.waited_at_start?.0)?;
        Some(waited as f64 / self.started.elapsed().as_nanos() as f64)
    }
}

fn wait_time(pids: &[u32], cores: &[usize]) -> Option<Nanos> {
    let queued = pids.iter().filter_map(|pid| run_queue_time(*pid)).reduce(Nanos::after)?;
    let stolen = steal_by_core().into_iter().filter(|(core, _)| cores.contains(core));
    Some(stolen.map(|(_, stolen)| stolen).fold(queued, Nanos::after))
}

/// The results of [`CoreWatch::foreign_share`] for the server's and the load's cores.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ForeignShares {
    pub(super) server: f64,
    pub(super) load: f64,
    /// The result of [`WaitWatch::share`].
    pub(super) server_waited: Option<f64>,
}

/// Describes the disturbance of a run, if there was one.
///
/// # Errors
/// Fails if the server itself misbehaved, which makes its results meaningless.
pub(super) fn disturbance(
    pace: &Pace,
    outcome: &Outcome,
    foreign: ForeignShares,
    is_cpu_only: bool,
) -> Result<Option<String>, String> {
    if outcome.interrupted {
        return Ok(None); // the interrupted round is discarded
    }
    let warnings = verdict::warnings(pace, outcome);
    // In a closed loop a busy client costs the server no time.
    let closed = matches!(pace, Pace::Closed { .. });
    let counts = |fault| fault == Fault::Machine || (fault == Fault::Client && !closed);
    // In an open loop, even short waits change the latencies.
    let server_share = match foreign.server_waited {
        Some(waited) if closed => foreign.server.min(waited),
        _ => foreign.server,
    };
    let disturbed = foreign_work(server_share, "server").or_else(|| match is_cpu_only {
        // The load's waiting time says nothing here, since the backend can share its core. Foreign
        // work there still counts: it changes the size of the server's batches.
        true => foreign_work(foreign.load, "load").or_else(|| long_pauses(outcome)),
        false => warnings.iter().find(|it| counts(it.fault)).map(|it| it.to_string()),
    });
    let server = warnings.iter().find(|reason| reason.fault == Fault::Server);
    match server {
        // A disturbance can explain late replies, but neither wrong ones nor a dead server.
        Some(reason) if outcome.record.counts.downtime.is_ongoing => {
            Err(format!("stopped responding: {reason}"))
        }
        Some(reason) if disturbed.is_none() || outcome.record.counts.all_wrong() > 0 => {
            Err(reason.to_string())
        }
        _ => Ok(disturbed),
    }
}

fn foreign_work(share: f64, owner: &str) -> Option<String> {
    (share > MAX_FOREIGN_SHARE)
        .then(|| format!("other processes used {:.0} % of the {owner}'s cores", share * 100.0))
}

/// Describes the pauses of the load threads, if they are too long. A host that reports no steal
/// time for a pause adds its length to the CPU time of the running processes.
fn long_pauses(outcome: &Outcome) -> Option<String> {
    let record = &outcome.record;
    let paused = record.paused_by_slice().into_iter();
    let paused = paused.fold(record.paused_in_warmup(), PausedTime::plus).threads.0 as f64;
    (paused > MAX_FOREIGN_SHARE * outcome.wall.0 as f64)
        .then(|| format!("the host paused for {}", show_ns(paused)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Pause, PauseSource, Record, Window};

    const CLOSED: Pace = Pace::Closed { batch: 1 };

    /// Applies `change` to a valid run's outcome, and asserts which interference is then reported,
    /// whichever metrics are compared. `server` is the CPU share of other processes.
    fn check(change: impl Fn(&mut Outcome), server: f64, expected: Result<Option<&str>, &str>) {
        let mut outcome = Outcome::without_fault();
        change(&mut outcome);
        let expected = expected.map(|reason| reason.map(str::to_owned)).map_err(str::to_owned);
        let foreign = ForeignShares { server, ..ForeignShares::default() };
        for is_cpu_only in [false, true] {
            assert_eq!(disturbance(&CLOSED, &outcome, foreign, is_cpu_only), expected);
        }
    }

    #[test]
    fn a_server_is_not_blamed_for_other_processes() {
        let others = Some("other processes used 50 % of the server's cores");
        let late = |of: &mut Outcome| of.record.counts.unanswered = 1;
        let wrong = |of: &mut Outcome| of.record.counts.note_wrong("status 500".into());
        check(|_| {}, 0.0, Ok(None));
        check(|_| {}, 0.5, Ok(others));
        check(late, 0.5, Ok(others));
        check(late, 0.0, Err("the plan was not achieved: 1 requests were never answered"));
        check(wrong, 0.5, Err("1 replies were errors or wrong (status 500: 1)"));
    }

    #[test]
    fn other_processes_do_not_excuse_a_dead_server() {
        let dead = |of: &mut Outcome| {
            of.record.counts.unanswered = 1;
            of.record.counts.downtime.is_ongoing = true;
        };
        let message =
            "stopped responding: the plan was not achieved: 1 requests were never answered";
        check(dead, 0.5, Err(message));
    }

    #[test]
    fn a_closed_loop_is_disturbed_only_as_far_as_the_server_has_waited() {
        let judge = |server, waited| {
            let foreign = ForeignShares { server, load: 0.0, server_waited: Some(waited) };
            disturbance(&CLOSED, &Outcome::without_fault(), foreign, true).unwrap()
        };
        assert_eq!(judge(0.2, 0.01), None);
        // The server's own threads and its backend also make it wait.
        assert_eq!(judge(0.01, 0.5), None);
        assert_eq!(judge(0.5, 0.4).unwrap(), "other processes used 40 % of the server's cores");
    }

    #[test]
    fn only_a_running_process_has_a_waiting_time() {
        assert!(wait_time(&[std::process::id()], &[0]).is_some());
        assert_eq!(WaitWatch::start(vec![u32::MAX], &[0]).share(), None);
    }

    #[test]
    fn a_backend_on_the_core_of_the_load_disturbs_only_latencies() {
        let mut outcome = Outcome::without_fault();
        outcome.lost.waited = Nanos(Nanos::SECOND.0 / 2);
        let judge = |load, is_cpu_only| {
            let foreign = ForeignShares { load, ..ForeignShares::default() };
            disturbance(&CLOSED, &outcome, foreign, is_cpu_only).unwrap()
        };
        assert_eq!(judge(0.0, true), None);
        assert!(judge(0.0, false).is_some());
        assert_eq!(judge(0.1, true).unwrap(), "other processes used 10 % of the load's cores");
    }

    #[test]
    fn a_long_pause_of_the_host_disturbs_the_cpu_time() {
        let mut outcome = Outcome::without_fault();
        outcome.record = Record::watched(outcome.record.measured, Nanos::SECOND);
        let length = Nanos(30 * Nanos::MILLISECOND.0);
        let window = Window { from: Nanos(0), to: length };
        for expected in [None, Some("the host paused for 60.00ms")] {
            outcome.record.record_pause(Pause { window, length, source: PauseSource::LoadThread });
            assert_eq!(long_pauses(&outcome).as_deref(), expected);
        }
    }
}

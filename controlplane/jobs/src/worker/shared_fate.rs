//! Kills the largest command before the kernel would kill the node along with it.
//!
//! In a Kubernetes pod, the score of [`super::oom_score`] does not protect the node. A thread then
//! watches the memory while commands run. A command that allocates fast enough can still win.

use std::collections::HashMap;
use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use documents::schedule::JobName;
use host_info::memory::{MemoryGauge, MemoryReading};
use rustix::process::Pid;

use super::{cgroup, oom_score, process_tree};
use crate::job_state::lock;
use crate::usage::JobRefusals;

/// Above this `oom_score_adj`, a node that holds half of the memory is killed before its commands.
const MAX_SAFE_SCORE: i32 = 500;
/// The thousandths of the memory from which a command is killed.
const KILL_MARK: u64 = 950;
/// The same for a small command. The node's own consumers stop below it.
const SMALL_KILL_MARK: u64 = 980;
/// The thousandths of the memory that a small command holds at most.
const SMALL_COMMAND: u64 = 50;
const INTERVAL: Duration = Duration::from_millis(10);
/// The interval while the use grows so fast that it would reach the mark within a few readings.
const SHORT_INTERVAL: Duration = Duration::from_millis(1);
/// The number of readings between two measurements of all commands, far from the mark.
const READINGS_PER_MEASUREMENT: u32 = 100;

/// Why a command that runs out of memory can take the node with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SharedFate {
    /// The cgroup has `memory.oom.group`.
    #[error("the kernel kills its whole container (memory.oom.group)")]
    KilledAsGroup,
    /// The node's own `oom_score_adj`.
    #[error("its own oom_score_adj is {0}")]
    HighScore(i32),
}

impl SharedFate {
    /// Checks this process.
    #[must_use]
    pub fn detect() -> Option<Self> {
        if cgroup::is_killed_as_group() {
            return Some(Self::KilledAsGroup);
        }

        let score = fs::read_to_string("/proc/self/oom_score_adj").ok()?.trim().parse().ok()?;
        (score > MAX_SAFE_SCORE).then_some(Self::HighScore(score))
    }
}

/// The running commands of a worker that shares their fate. The default watches none.
#[derive(Debug, Default)]
pub(crate) struct CommandWatch {
    gauge: Option<MemoryGauge>,
    state: Mutex<WatchState>,
    resident_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct WatchState {
    /// The commands by their process group.
    commands: HashMap<Pid, WatchedCommand>,
    has_thread: bool,
    kills: JobRefusals,
}

#[derive(Debug)]
struct WatchedCommand {
    job: JobName,
    /// The value of [`process_tree::VARIABLE`] in its processes.
    tree: String,
    is_killed: bool,
}

/// Keeps a command watched until it is dropped.
pub(super) struct Watched<'a> {
    watch: &'a CommandWatch,
    group: Pid,
}

impl Watched<'_> {
    pub(super) fn is_killed(&self) -> bool {
        lock(&self.watch.state).commands.get(&self.group).is_some_and(|it| it.is_killed)
    }
}

impl Drop for Watched<'_> {
    fn drop(&mut self) {
        lock(&self.watch.state).commands.remove(&self.group);
    }
}

impl CommandWatch {
    /// Creates a watch of the container's memory, or else of the machine's.
    pub(crate) fn new() -> Self {
        Self { gauge: MemoryGauge::of_groups(cgroup::memory_groups()), ..Self::default() }
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        self.resident_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn kills(&self) -> JobRefusals {
        lock(&self.state).kills.clone()
    }

    /// Watches the command that leads the process `group`.
    pub(super) fn add<'a>(
        self: &'a Arc<Self>,
        group: Pid,
        job: &JobName,
        tree: String,
    ) -> Option<Watched<'a>> {
        self.gauge.as_ref()?;

        let mut state = lock(&self.state);
        state.commands.insert(group, WatchedCommand { job: job.clone(), tree, is_killed: false });
        if !state.has_thread {
            let watch = self.clone();
            let thread = std::thread::Builder::new().name("jobs-memory".into());
            // Without a thread, the next command tries again.
            state.has_thread = thread.spawn(move || watch.run()).is_ok();
        }

        Some(Watched { watch: self, group })
    }

    fn run(&self) {
        let mut previous_use = u64::MAX;
        let mut readings = 0;

        while self.keep_thread() {
            let Some(reading) = self.gauge.as_ref().and_then(MemoryGauge::read) else {
                std::thread::sleep(INTERVAL);
                continue;
            };

            let room = reading.mark(KILL_MARK).saturating_sub(reading.used);
            let growth = reading.used.saturating_sub(previous_use);
            previous_use = reading.used;

            let is_growing_at_mark = room == 0 && growth > 0;
            if is_growing_at_mark || readings == 0 {
                self.kill_largest_if_due(reading);
            }
            readings = (readings + 1) % READINGS_PER_MEASUREMENT;

            std::thread::sleep(if 16 * growth > room { SHORT_INTERVAL } else { INTERVAL });
        }
    }

    /// Whether commands still run. Otherwise the thread counts as ended.
    fn keep_thread(&self) -> bool {
        let mut state = lock(&self.state);

        state.has_thread = !state.commands.is_empty();
        if !state.has_thread {
            self.resident_bytes.store(0, Ordering::Relaxed);
        }
        state.has_thread
    }

    fn kill_largest_if_due(&self, reading: MemoryReading) {
        let groups: Vec<Pid> = lock(&self.state).commands.keys().copied().collect();
        let sizes: Vec<_> = groups.into_iter().map(|group| (group, tree_bytes(group))).collect();
        let total = sizes.iter().map(|(_, bytes)| bytes).sum();
        self.resident_bytes.store(total, Ordering::Relaxed);

        let Some((group, bytes)) = sizes.into_iter().max_by_key(|(_, bytes)| *bytes) else {
            return;
        };
        if !is_due(reading, bytes, total) {
            return;
        }

        let mut state = lock(&self.state);
        // A command that is killed already is about to free its memory.
        if state.commands.values().any(|command| command.is_killed) {
            return;
        }
        let Some(command) = state.commands.get_mut(&group) else { return };
        process_tree::kill_group(group);
        command.is_killed = true;

        let job = command.job.clone();
        let tree = command.tree.clone();
        tracing::warn!(
            "the memory is used up: a command of {job} with {} MiB is killed",
            bytes >> 20
        );
        state.kills = JobRefusals { count: state.kills.count + 1, job: Some(job) };
        drop(state);

        process_tree::kill_marked(|value| value == tree);
    }
}

/// Whether the largest command, which holds `bytes` of the `total` of all, must be killed.
fn is_due(reading: MemoryReading, bytes: u64, total: u64) -> bool {
    // Other programs hold the memory, so a kill would not help.
    if reading.used.saturating_sub(reading.own + total) > reading.limit / 2 {
        return false;
    }

    let is_small = bytes < reading.mark(SMALL_COMMAND);
    reading.used >= reading.mark(if is_small { SMALL_KILL_MARK } else { KILL_MARK })
}

/// The anonymous resident memory of a process and its descendants.
fn tree_bytes(root: Pid) -> u64 {
    let mut total = 0;

    oom_score::visit_tree(root, |process| {
        let pid = process.parse().ok().and_then(Pid::from_raw);
        let value = pid.and_then(|pid| process_tree::status_field(pid, "RssAnon:"));
        let kibibytes = value.and_then(|it| it.trim_end_matches(" kB").parse::<u64>().ok());
        total += kibibytes.unwrap_or(0) << 10;
    });
    total
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::{CommandExt, ExitStatusExt};
    use std::process::Command;

    use super::*;

    #[test]
    fn a_small_command_survives_keys_that_have_filled_the_memory() {
        let reading = |used| MemoryReading {
            limit: 100_000,
            used,
            own: 50_000,
            sockets: None,
            unwritten: None,
        };

        assert!(!is_due(reading(94_000), 40_000, 40_000));
        assert!(is_due(reading(95_000), 6_000, 6_000));
        assert!(!is_due(reading(97_000), 2_000, 2_000));
        assert!(is_due(reading(98_000), 1_000, 1_000));
        assert!(!is_due(MemoryReading { own: 0, ..reading(99_000) }, 6_000, 6_000));
    }

    #[test]
    fn a_command_is_killed_and_named_when_the_memory_is_used_up() {
        let gauge = MemoryGauge::of_process(1_000);
        let watch = Arc::new(CommandWatch { gauge, ..CommandWatch::default() });
        let mut child = Command::new("sleep").arg("600").process_group(0).spawn().unwrap();

        let watched = watch.add(Pid::from_child(&child), &"resize".into(), "none".into()).unwrap();

        assert_eq!(child.wait().unwrap().signal(), Some(9));
        assert!(watched.is_killed());
        assert_eq!(watch.kills().job, Some("resize".into()));
    }
}

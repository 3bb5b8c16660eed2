//! A client that periodically sends an expensive command during the load.
//!
//! Idle and disturbed windows alternate, and the load's latencies in the two are compared.

use std::time::{Duration, Instant};

use clap::Args;
use driver::clock;
use shards::time::Nanos;

use crate::arrivals::Arrivals;
use crate::clients::redis::{BlockingClient, Sizes, split_words};
use crate::interrupt::Interrupt;
use crate::plan::{Pace, Plan, Work};
use crate::record::Window;

/// Pause between the preparation and the idle window.
const SETTLE: Duration = Duration::from_millis(500);
/// Time after the reply that still counts as disturbed, to include deferred work such as freeing
/// memory. A longer window would dilute the stall.
const TAIL: Duration = Duration::from_millis(100);

/// Interval at which an interrupt is polled.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The lowest scheduling priority, as a nice value.
const LOWEST_PRIORITY: i32 = 19;
/// Timeout of one reply.
const REPLY_TIMEOUT: Nanos = Nanos(120_000_000_000);
/// Maximum duration of a disturbed run. Its length is not known in advance, and every request is
/// stored, so [`MAX_REQUESTS`] also limits it.
const MAX_DURATION: Nanos = Nanos(1_800_000_000_000);
const MAX_REQUESTS: u64 = 20_000_000;

/// Flags of the disturbing client.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Disturbance (Redis)")]
pub(crate) struct DisturbOptions {
    /// A command that another client sends during the run. Windows without and with it alternate,
    /// and the result is the ratio of their p99.
    #[arg(long, value_name = "COMMAND")]
    disturb: Option<String>,
    /// Number of times that the --disturb command is sent.
    #[arg(long, value_name = "N", default_value_t = 10, requires = "disturb")]
    disturb_times: u32,
    /// Unmeasured preparation before each --disturb command: keys:N[:BYTES] or value:NAME:BYTES.
    #[arg(long, value_name = "WHAT", requires = "disturb")]
    disturb_prepare: Option<String>,
}

/// Data that the disturbing client creates before each command.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Prepare {
    /// Creates the given number of keys with the given value sizes, by default the load's sizes.
    Keys(u64, Option<Sizes>),
    /// Creates one key with the given name and value size in bytes.
    Value(String, u64),
}

/// Validated settings of the client that sends expensive commands during the load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disturb {
    command: Vec<Vec<u8>>,
    times: u32,
    prepare: Option<Prepare>,
    /// Duration of each idle window.
    window: Nanos,
}

/// The idle and disturbed windows of a run.
#[derive(Debug, Default)]
pub(crate) struct Windows {
    pub(crate) idle: Vec<Window>,
    pub(crate) disturbed: Vec<Window>,
    /// Latency of each disturbing command.
    pub(crate) replies: Vec<Nanos>,
}

impl DisturbOptions {
    /// Validates the flags. If a disturbance is requested, extends the plan to the maximum
    /// duration.
    ///
    /// # Errors
    /// Returns a one-line message naming the invalid flag.
    pub(crate) fn validate(&self, plan: &mut Plan) -> Result<Option<Disturb>, String> {
        let Some(command) = &self.disturb else { return Ok(None) };
        let command = split_words(command).map_err(|reason| format!("--disturb: {reason}"))?;
        if command.is_empty() || self.disturb_times == 0 {
            return Err("--disturb: expected a command, and --disturb-times of at least 1".into());
        }
        let prepare = self.disturb_prepare.as_deref().map(prepare).transpose()?;
        if matches!(&plan.work, Work::Redis { work, .. } if work.is_cluster) {
            return Err("--disturb: not with --cluster".into());
        }
        if plan.shape.is_some() || plan.count.is_some() {
            return Err("--disturb: expected one --rate, and no --steps, --ramp or --count".into());
        }
        let (Pace::Open(Arrivals { steps, .. }), Work::Redis { .. }) = (&mut plan.pace, &plan.work)
        else {
            return Err("--disturb: only for redis:// servers, and not with --closed".into());
        };
        let [step] = &mut steps[..] else {
            return Err("--disturb: expected one --rate, and no --steps".into());
        };
        let window = plan.duration;
        let max = (MAX_REQUESTS as f64 * 1e9 / step.rate) as u64;
        plan.duration = Nanos(MAX_DURATION.0.min(max));
        step.duration = plan.warmup.after(plan.duration);
        plan.timeout = plan.timeout.max(REPLY_TIMEOUT);
        Ok(Some(Disturb { command, times: self.disturb_times, prepare, window }))
    }
}

fn prepare(text: &str) -> Result<Prepare, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let created = match parts[..] {
        ["keys", n] => n.parse().ok().map(|n| Prepare::Keys(n, None)),
        ["keys", n, bytes] => {
            let bytes = bytes.parse().ok().map(Sizes::of);
            n.parse().ok().zip(bytes).map(|(n, sizes)| Prepare::Keys(n, Some(sizes)))
        }
        ["value", name, bytes] => bytes.parse().ok().map(|n| Prepare::Value(name.into(), n)),
        _ => None,
    };
    created.ok_or_else(|| {
        format!("--disturb-prepare '{text}': expected keys:N[:BYTES] or value:NAME:BYTES")
    })
}

impl Disturb {
    /// Alternates idle windows and disturbing commands.
    ///
    /// # Errors
    /// Returns a one-line message if a command fails.
    pub(crate) fn run(
        &self,
        plan: &Plan,
        start: Nanos,
        interrupt: &Interrupt,
    ) -> Result<Windows, String> {
        let mut windows = Windows::default();
        match self.alternate(plan, start, interrupt, &mut windows) {
            Err(reason) if !interrupt.is_set() => Err(reason),
            _ => Ok(windows),
        }
    }

    fn alternate(
        &self,
        plan: &Plan,
        start: Nanos,
        interrupt: &Interrupt,
        windows: &mut Windows,
    ) -> Result<(), String> {
        let Work::Redis { work, .. } = &plan.work else {
            return Err("--disturb: only for redis:// servers".into());
        };
        let lost = |error: std::io::Error| format!("the disturbing client: {}: {error}", plan.url);
        prepare_beside_server(plan);
        let mut client = BlockingClient::connect(plan, work).map_err(lost)?;
        let args: Vec<&[u8]> = self.command.iter().map(Vec::as_slice).collect();
        let since_start = || clock::monotonic().since(start);
        // Returns `false` if interrupted.
        let pause = |span: Duration| {
            let until = Instant::now() + span;
            while !interrupt.is_set() && Instant::now() < until {
                std::thread::sleep(CHECK_INTERVAL.min(until - Instant::now()));
            }
            !interrupt.is_set()
        };
        pause(Duration::from_nanos(plan.warmup.since(since_start()).0));
        for _ in 0..self.times {
            if interrupt.is_set() {
                break;
            }
            match &self.prepare {
                Some(Prepare::Keys(n, sizes)) => {
                    let sizes = sizes.as_ref().unwrap_or(&work.sizes);
                    client.fill(*n, sizes, 0).map_err(lost)?;
                }
                Some(Prepare::Value(name, bytes)) => client.set_long(name, *bytes).map_err(lost)?,
                None => {}
            }
            pause(SETTLE);
            let from = since_start();
            let is_whole = pause(Duration::from_nanos(self.window.0));
            windows.idle.push(Window { from, to: since_start() });
            if !is_whole {
                break;
            }
            // Use a temporary thread, because a lowered priority cannot be raised without
            // privileges.
            let send = || {
                give_way_to_load(plan);
                let from = since_start();
                client.command(&args).map(|()| from)
            };
            let sent = std::thread::scope(|scope| scope.spawn(send).join());
            let from = sent.map_err(|_| "the disturbing client has panicked")?.map_err(lost)?;
            windows.replies.push(since_start().since(from));
            std::thread::sleep(TAIL);
            windows.disturbed.push(Window { from, to: since_start() });
        }
        Ok(())
    }
}

/// Moves this thread to a core that the load does not use, if there is one, so that preparations do not
/// delay the load's requests.
fn prepare_beside_server(plan: &Plan) {
    let allowed = core_affinity::get_core_ids().unwrap_or_default();
    if let Some(core) = allowed.into_iter().find(|core| !plan.cores.contains(core)) {
        // On the load's cores, preparations take longer.
        let _ = core_affinity::set_for_current(core);
    }
}

/// Moves this thread to the load's core at the lowest priority, so that its work is not mistaken
/// for the server's.
fn give_way_to_load(plan: &Plan) {
    let aside = core_affinity::set_for_current(plan.cores[0])
        && rustix::process::setpriority_process(None, LOWEST_PRIORITY).is_ok();
    if !aside {
        errln!(
            "corelane-bench: the disturbing client could not lower its priority or change its core"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preparations() {
        assert_eq!(prepare("keys:5"), Ok(Prepare::Keys(5, None)));
        assert_eq!(prepare("keys:5:1"), Ok(Prepare::Keys(5, Some(Sizes::of(1)))));
        assert_eq!(prepare("value:a:9"), Ok(Prepare::Value("a".into(), 9)));
        for bad in ["", "keys", "keys:x", "value:a", "x:1"] {
            assert!(prepare(bad).is_err(), "{bad}");
        }
    }
}

//! Chooses the number of shards and their CPU pinning.

use std::num::NonZero;

use core_affinity::CoreId;
use shards::partition::MAX_SHARDS;

use crate::node::options::{ServeOptions, parse_cpus};
use crate::node::startup::budgets::available_memory;

const LOG_TARGET: &str = "corelane::cores";

/// Maximum shards per core. More only contend for the CPU and cost memory: 5 MB each, plus 33 KB of
/// message batches for each pair of shards.
const MAX_SHARDS_PER_CORE: usize = 8;

/// Memory for each shard of the default number. The buffers of a busy shard take a quarter of it.
const MEMORY_PER_SHARD: u64 = 32 << 20;

/// Core count up to which a node defaults to one shard, leaving a core for clients on the same
/// machine. In such a benchmark on two cores, one shard served 1.5 times as many GETs as two.
const FEW_CORES: usize = 2;

/// Number of cores that an affinity mask can name (`CPU_SETSIZE`).
const MAX_CORES: usize = 1_024;

/// The CPU placement of a shard's thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// The thread is pinned to the given core.
    Pinned(CoreId),
    /// The thread is unpinned. On shared cores this is faster, since a pinned thread must wait for
    /// other programs.
    Floating,
}

/// Places each shard: pinned to `--cpus` or to isolated cores, otherwise unpinned.
///
/// # Errors
/// Returns a one-line message that says what is wrong and what to do.
pub(crate) fn choose(options: &ServeOptions) -> Result<Vec<Placement>, String> {
    let allowed = core_affinity::get_core_ids().unwrap_or_default();
    if allowed.is_empty() && options.cpus.is_none() {
        return Err("the system does not tell which cores there are; use --cpus 0".into());
    }
    let isolated = system_list("isolated").unwrap_or_default();
    let owned = !allowed.is_empty() && allowed.iter().all(|core| isolated.contains(&core.id));
    let machine = Machine {
        online: system_list("online").map_or(allowed.len(), |list| list.len()),
        allowed: allowed.len(),
        // CPU affinity and cgroup quota, in whole cores.
        quota: std::thread::available_parallelism().map_or(allowed.len(), NonZero::get),
        owned,
        memory: available_memory(),
    };
    let cores = match &options.cpus {
        None => allowed,
        Some(list) => listed(&list.0).map_err(|error| error.to_string())?,
    };
    let listed = options.cpus.as_ref().map(|_| cores.len());
    let (shards, notices) = machine.shards(options.shards.map(usize::from), listed)?;
    for notice in notices {
        match notice {
            Notice::Choice(text) => tracing::info!(target: LOG_TARGET, "{text}"),
            Notice::Warning(text) => tracing::warn!(target: LOG_TARGET, "{text}"),
        }
    }
    let pinned = owned || listed.is_some();
    let place = |n: usize| match pinned {
        true => Placement::Pinned(cores[n % cores.len()]),
        false => Placement::Floating,
    };
    Ok((0..shards).map(place).collect())
}

/// Describes the shards and their placement, as in `2 shards on cores 0,1`.
pub(crate) fn described(shards: &[Placement]) -> String {
    let count =
        if shards.len() == 1 { "one shard".into() } else { format!("{} shards", shards.len()) };
    let pinned = shards.iter().filter_map(|shard| match shard {
        Placement::Pinned(core) => Some(core.id.to_string()),
        Placement::Floating => None,
    });
    let ids: Vec<String> = pinned.collect();
    match ids.len() {
        0 => format!("{count} on any core; --cpus LIST selects cores"),
        1 => format!("{count} on core {}", ids[0]),
        _ => format!("{count} on cores {}", ids.join(",")),
    }
}

/// Reads a CPU list from sysfs.
fn system_list(name: &str) -> Option<Vec<usize>> {
    let list = std::fs::read_to_string(format!("/sys/devices/system/cpu/{name}")).ok()?;
    Some(parse_cpus(list.trim()).ok()?.0)
}

/// A log message about the number of shards.
#[derive(Debug)]
enum Notice {
    /// A message that explains the default number of shards.
    Choice(String),
    /// A warning that there are more shards than available cores.
    Warning(String),
}

/// Core counts: online, allowed by the affinity mask, and allowed by the cgroup quota.
#[derive(Clone, Copy, Debug)]
struct Machine {
    online: usize,
    allowed: usize,
    quota: usize,
    /// Whether all allowed cores are isolated (`isolcpus`).
    owned: bool,
    /// Bytes of memory of the cgroup or the machine.
    memory: u64,
}

impl Machine {
    /// Chooses the number of shards, and returns it with messages to log. `requested` is
    /// `--shards`, and `listed` is the number of cores in `--cpus`.
    fn shards(
        self,
        requested: Option<usize>,
        listed: Option<usize>,
    ) -> Result<(usize, Vec<Notice>), String> {
        let Self { online, allowed, quota, owned, memory } = self;
        let cores = listed.unwrap_or(allowed);
        let max = usize::from(MAX_SHARDS).min(MAX_SHARDS_PER_CORE * cores);
        let usable = if listed.is_some() { cores } else { cores.min(quota) };
        let shared = listed.is_none() && !owned && usable <= FEW_CORES;
        let by_cores = if shared { 1 } else { usable };
        let by_memory = usize::try_from(memory / MEMORY_PER_SHARD).unwrap_or(usize::MAX).max(1);
        let own_choice = if listed.is_some() { by_cores } else { by_cores.min(by_memory) };
        let shards = requested.unwrap_or(own_choice.min(max));
        if shards == 0 || shards > max {
            return Err(too_many(shards, max, cores, listed.is_some()));
        }
        let mut notices = Vec::new();
        if requested.is_none() && listed.is_none() && shards < online {
            let reason = match () {
                () if by_memory < by_cores => {
                    format!("the memory is limited to {} MiB", memory >> 20)
                }
                () if quota < allowed => {
                    format!("the control group gives time for {quota}")
                }
                () if allowed < online => format!("this process may use {allowed}"),
                () if shared => {
                    "the other one is for clients on this machine; --shards 2 uses both".into()
                }
                () => format!("a node has at most {max} shards"),
            };
            notices
                .push(Notice::Choice(format!("shards use {shards} of {online} cores: {reason}")));
        } else if quota < cores && shards > quota {
            let quota =
                format!("{shards} shards, and the control group gives time for {quota} cores");
            notices.push(Notice::Warning(quota));
        }
        if shards > cores {
            let crowd = "one for each core is best";
            notices.push(Notice::Warning(format!("{shards} shards share {cores} cores: {crowd}")));
        }
        Ok((shards, notices))
    }
}

fn too_many(shards: usize, max: usize, cores: usize, are_listed: bool) -> String {
    if max == usize::from(MAX_SHARDS) {
        return format!("--shards {shards}: expected 1 to {max}");
    }
    let cores = if cores == 1 { "1 core".into() } else { format!("{cores} cores") };
    let whose = if are_listed { "in --cpus" } else { "that this process may use" };
    format!(
        "--shards {shards}: expected 1 to {max}, {MAX_SHARDS_PER_CORE} for each of the {cores} {whose}: any \
         two shards hold memory for each other"
    )
}

/// A core of `--cpus` to which no thread can be pinned.
#[derive(Debug, thiserror::Error)]
#[error("--cpus: core {0} is offline, or not in the cpuset of this process")]
struct UnusableCore(usize);

/// Checks the cores of `--cpus`. The inherited affinity mask is no limit: `isolcpus` and
/// `CPUAffinity` leave out of it exactly the cores that are reserved for pinned threads.
fn listed(wanted: &[usize]) -> Result<Vec<CoreId>, UnusableCore> {
    let check = |&id: &usize| if can_pin(id) { Ok(CoreId { id }) } else { Err(UnusableCore(id)) };
    wanted.iter().map(check).collect()
}

fn can_pin(id: usize) -> bool {
    // On a thread of its own, since later threads would inherit the caller's mask.
    let pin = move || core_affinity::set_for_current(CoreId { id });

    id < MAX_CORES
        && std::thread::Builder::new().spawn(pin).is_ok_and(|it| it.join().unwrap_or(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_count_follows_cores_flags_and_quota() {
        let machine = |online, allowed, quota| Machine {
            online,
            allowed,
            quota,
            owned: false,
            memory: u64::MAX,
        };
        let isolated = Machine { owned: true, ..machine(2, 2, 2) };
        let small = |mib: u64| Machine { memory: mib << 20, ..machine(64, 64, 64) };
        for (machine, requested, listed, shards, message) in [
            (small(512), None, None, 16, "limited to 512 MiB"),
            (small(20), None, None, 1, "limited to 20 MiB"),
            (small(512), Some(32), None, 32, ""),
            (small(512), None, Some(32), 32, ""),
            (machine(4, 4, 4), None, None, 4, ""),
            (machine(4, 3, 3), None, None, 3, "may use 3"),
            (machine(4, 2, 2), None, None, 1, "may use 2"),
            (machine(2, 2, 2), None, None, 1, "for clients on this machine"),
            (machine(2, 2, 2), Some(2), None, 2, ""),
            (isolated, None, None, 2, ""),
            (machine(4, 4, 1), None, None, 1, "control group gives time for 1"),
            (machine(4, 4, 1), Some(2), None, 2, "control group gives time for 1"),
            (machine(4, 4, 1), None, Some(3), 3, "control group gives time for 1"),
            (machine(4, 4, 4), Some(1), None, 1, ""),
            (machine(4, 4, 4), Some(6), None, 6, "6 shards share 4 cores"),
            (machine(4, 4, 4), Some(3), Some(2), 3, "3 shards share 2 cores"),
            (machine(4, 4, 4), None, Some(2), 2, ""),
            (machine(4096, 4096, 4096), None, None, MAX_SHARDS.into(), "at most"),
        ] {
            let (chosen, notices) = machine.shards(requested, listed).unwrap();
            assert_eq!(chosen, shards, "{machine:?} {requested:?} {listed:?}");
            assert_eq!(notices.is_empty(), message.is_empty(), "{notices:?}");
            assert!(format!("{notices:?}").contains(message), "{notices:?}");
        }
    }

    #[test]
    fn a_listed_core_may_be_outside_the_inherited_mask() {
        let cores = core_affinity::get_core_ids().unwrap();
        let ids: Vec<usize> = cores.iter().map(|core| core.id).collect();

        let pinned = std::thread::spawn(move || {
            assert!(core_affinity::set_for_current(cores[0]));

            assert_eq!(listed(&ids).unwrap(), cores);
            assert_eq!(core_affinity::get_core_ids().unwrap(), cores[..1]);
        });
        pinned.join().unwrap();

        assert!(listed(&[MAX_CORES]).is_err());
    }

    #[test]
    fn too_many_shards_are_rejected() {
        let refused = |cores, requested, listed| {
            let machine = Machine {
                online: cores,
                allowed: cores,
                quota: cores,
                owned: false,
                memory: u64::MAX,
            };
            machine.shards(Some(requested), listed).expect_err("refused")
        };
        for (cores, requested, listed, message) in [
            (4, 0, None, "expected 1 to 32, 8 for each of the 4 cores that this process may use"),
            (4, 33, None, "expected 1 to 32, "),
            (4, 9, Some(1), "expected 1 to 8, 8 for each of the 1 core in --cpus"),
            (256, 1025, None, "--shards 1025: expected 1 to 1024"),
        ] {
            let text = refused(cores, requested, listed);
            assert!(text.contains(message), "{text}");
        }
        let two = Machine { online: 2, allowed: 2, quota: 1, owned: false, memory: u64::MAX };
        assert_eq!(two.shards(Some(16), None).expect("as many as there may be").0, 16);
    }
}

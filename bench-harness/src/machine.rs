//! Describes the machine and measures CPU contention, from `/proc`.

use std::fs;
use std::os::unix::fs::FileExt;

use serde_json::{Value, json};
use shards::time::Nanos;

/// CPU time lost to other processes and to the hypervisor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LostTime {
    /// Time that this thread spent runnable but waiting for a core.
    pub(crate) waited: Nanos,
    /// Steal time, summed over all cores.
    pub(crate) stolen: Nanos,
}

impl LostTime {
    /// Reads the cumulative counters. Unavailable ones are 0.
    pub(crate) fn so_far() -> Self {
        let schedule = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let waited = schedule.split_whitespace().nth(1).and_then(|ns| ns.parse().ok());
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let stolen =
            stat.lines().next().and_then(|all| all.split_whitespace().nth(8)?.parse().ok());
        let tick = Nanos::SECOND.0 / rustix::param::clock_ticks_per_second().max(1);
        Self { waited: Nanos(waited.unwrap_or(0)), stolen: Nanos(stolen.unwrap_or(0) * tick) }
    }

    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            waited: self.waited.since(earlier.waited),
            stolen: self.stolen.since(earlier.stolen),
        }
    }
}

/// The number and the steal time so far of each core. Empty if they are unavailable.
pub(crate) fn steal_by_core() -> Vec<(usize, Nanos)> {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let tick = Nanos::SECOND.0 / rustix::param::clock_ticks_per_second().max(1);
    let parse = |line: &str| {
        let mut fields = line.strip_prefix("cpu")?.split(' ');
        Some((fields.next()?.parse().ok()?, Nanos(fields.nth(7)?.parse::<u64>().ok()? * tick)))
    };
    stat.lines().filter_map(parse).collect()
}

/// Reads the time that one thread has spent runnable but waiting for a core, without allocating.
#[derive(Debug)]
pub(crate) struct RunQueueClock {
    schedstat: fs::File,
    waited: Nanos,
}

impl RunQueueClock {
    /// Creates the clock of the calling thread, if the kernel has one.
    pub(crate) fn start() -> Option<Self> {
        let schedstat = fs::File::open("/proc/thread-self/schedstat").ok()?;
        let mut clock = Self { schedstat, waited: Nanos(0) };
        clock.lap();
        Some(clock)
    }

    /// The time that the thread has waited since the previous call.
    pub(crate) fn lap(&mut self) -> Nanos {
        let mut line = [0; 80];
        let length = self.schedstat.read_at(&mut line, 0).unwrap_or(0);
        let field = str::from_utf8(&line[..length]).ok().and_then(|line| line.split(' ').nth(1));
        let waited = field.and_then(|ns| ns.parse().ok()).map_or(self.waited, Nanos);
        waited.since(std::mem::replace(&mut self.waited, waited))
    }
}

/// Describes the machine's hardware, kernel and load, for a report.
pub(crate) fn describe() -> Value {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let of = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let cpu = read("/proc/cpuinfo");
    let virtual_machine =
        of(&cpu, "flags").is_some_and(|flags| flags.split(' ').any(|flag| flag == "hypervisor"));
    let memory = of(&read("/proc/meminfo"), "MemTotal").and_then(|kib| {
        let kib: f64 = kib.split(' ').next()?.parse().ok()?;
        Some(format!("{:.0} GiB", kib / 1_048_576.0))
    });
    let system = rustix::system::uname();
    let governor = read("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor");
    json!({
        "harness": concat!("corelane-bench ", env!("CARGO_PKG_VERSION")),
        "kernel": format!(
            "{} {}",
            system.sysname().to_string_lossy(),
            system.release().to_string_lossy()
        ),
        "cpu": of(&cpu, "model name").unwrap_or_else(|| system.machine().to_string_lossy().into()),
        "cores": std::thread::available_parallelism().map_or(0, usize::from),
        "virtual": virtual_machine,
        "memory": memory,
        "governor": Some(governor.trim()).filter(|text| !text.is_empty()),
        "load_average": read("/proc/loadavg").split(' ').next().unwrap_or_default(),
    })
}

/// A one-line description of the machine: processor, cores and kernel.
pub(crate) fn name() -> String {
    let machine = describe();
    let text = |name: &str| machine[name].as_str().unwrap_or_default().to_owned();
    let kind = if machine["virtual"] == true { "virtual cores" } else { "cores" };
    format!("{} ({} {kind}), {}", text("cpu"), machine["cores"], text("kernel"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_queue_delay_is_detected() {
        let before = LostTime::so_far();
        let core = core_affinity::get_core_ids().unwrap()[0];
        // Two busy threads on one core: each waits for the other.
        let busy = move || {
            core_affinity::set_for_current(core);
            let start = std::time::Instant::now();
            let (before, mut clock) = (LostTime::so_far(), RunQueueClock::start().unwrap());
            while start.elapsed().as_millis() < 200 {
                std::hint::spin_loop();
            }
            LostTime::so_far().since(before).waited.min(clock.lap())
        };
        let threads = [std::thread::spawn(busy), std::thread::spawn(busy)];
        let waited: u64 = threads.map(|thread| thread.join().unwrap().0).iter().sum();
        assert!(waited > 50 * Nanos::MILLISECOND.0, "{waited} ns");
        assert!(LostTime::so_far().stolen >= before.stolen);
    }

    #[test]
    fn the_machine_has_a_description() {
        let machine = describe();
        assert!(machine["kernel"].as_str().unwrap().starts_with("Linux "));
        assert!(!steal_by_core().is_empty());
        assert!(machine["cores"].as_u64().unwrap() >= 1);
        assert!(name().contains(" cores), Linux "), "{}", name());
    }
}

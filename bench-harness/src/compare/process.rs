//! Starts and stops server processes, and reads their CPU time.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_setaffinity};
use shards::time::Nanos;

use super::cpu_clock::of_process;
use crate::interrupt::Interrupt;

/// How long a server may take to listen.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time between SIGTERM and SIGKILL.
const END_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between SIGTERM and SIGKILL once the user has interrupted.
const INTERRUPTED_END_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A child process that is terminated on drop, with its descendants.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    child: Child,
    log: PathBuf,
}

/// Ports for servers, below the kernel's ephemeral range.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
const PORT_TRIES: u32 = 100;

/// Picks a port on 127.0.0.1 that is free at the moment.
pub(crate) fn free_port() -> Result<u16, String> {
    let free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    (0..PORT_TRIES)
        .map(|_| fastrand::u16(PORTS))
        .find(free)
        .ok_or_else(|| format!("no free port from {} to {}", PORTS.start, PORTS.end))
}

impl ServerProcess {
    /// Starts a shell command on `cores` and waits until it listens. Its output goes to `log`.
    ///
    /// # Errors
    /// Fails, quoting the end of the log, if the process exits or does not listen in time.
    pub(crate) fn start(
        name: &str,
        command: &str,
        port: u16,
        cores: &[usize],
        log: &Path,
    ) -> Result<Self, String> {
        let failed =
            |reason: String| format!("{name} {reason}\n  command: {command}{}", last_lines(log));
        let file = File::create(log).map_err(|error| format!("{}: {error}", log.display()))?;
        let child = spawn_on(cores, command, &file).map_err(|reason| failed(reason.to_string()))?;
        let mut running = Self { child, log: log.to_owned() };
        let (address, since) = (SocketAddr::from((Ipv4Addr::LOCALHOST, port)), Instant::now());
        while TcpStream::connect_timeout(&address, POLL_INTERVAL).is_err() {
            if let Some(status) = running.exit_status() {
                return Err(failed(format!("exited before it listened: {status}")));
            }
            if Interrupt::of_signals().is_set() {
                return Err(format!("interrupted while {name} was starting"));
            }
            if since.elapsed() > START_TIMEOUT {
                return Err(failed(format!("does not listen on {address}")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(running)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// How the process has ended. `None` while it runs.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// The last lines that the process has written, each after a line break.
    pub(super) fn last_output(&self) -> String {
        last_lines(&self.log)
    }
}

/// The end of a log, as indented lines to append to an error message.
fn last_lines(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();

    lines[lines.len().saturating_sub(10)..].iter().flat_map(|line| ["\n  ", line]).collect()
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // List the descendants first, because they may outlive the child.
        let mut left = process_tree(self.pid());
        // An error means that the process has already exited.
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        let (since, interrupt) = (Instant::now(), Interrupt::of_signals());
        let timeout = || if interrupt.is_set() { INTERRUPTED_END_TIMEOUT } else { END_TIMEOUT };
        while !left.is_empty() && since.elapsed() < timeout() {
            std::thread::sleep(POLL_INTERVAL);
            let _ = self.child.try_wait(); // reap it, or its PID would remain
            left.retain(|pid| Path::new(&format!("/proc/{pid}")).exists());
        }
        for pid in left.into_iter().filter_map(|pid| Pid::from_raw(pid as i32)) {
            let _ = kill_process(pid, Signal::KILL);
        }
        let _ = self.child.wait();
    }
}

/// Kills all processes that this one has started, and theirs.
pub(crate) fn kill_descendants() {
    let descendants = process_tree(std::process::id()).into_iter().skip(1);
    for pid in descendants.filter_map(|pid| Pid::from_raw(pid as i32)) {
        // An error means that the process has already exited.
        let _ = kill_process(pid, Signal::KILL);
    }
}

/// Spawns a command from a pinned thread, so that it inherits the CPU affinity.
fn spawn_on(cores: &[usize], command: &str, log: &File) -> std::io::Result<Child> {
    let mut set = CpuSet::new();
    cores.iter().for_each(|core| set.set(*core));
    let (out, err) = (log.try_clone()?, log.try_clone()?);
    std::thread::scope(|scope| {
        let spawned = scope.spawn(move || {
            sched_setaffinity(None, &set)?;
            Command::new("/bin/sh")
                .args(["-c", &format!("exec {command}")])
                .stdin(Stdio::null())
                .stdout(out)
                .stderr(err)
                .spawn()
        });
        spawned
            .join()
            .unwrap_or_else(|_| Err(std::io::Error::other("the thread that starts it panicked")))
    })
}

/// The IDs of a process and its living descendants.
fn process_tree(pid: u32) -> Vec<u32> {
    let mut found = vec![pid];
    let mut at = 0;
    while let Some(pid) = found.get(at) {
        for task in tasks(*pid) {
            let children = fs::read_to_string(task.join("children")).unwrap_or_default();
            found.extend(children.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
        }
        at += 1;
    }
    found
}

fn tasks(pid: u32) -> Vec<std::path::PathBuf> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task"));
    tasks.into_iter().flatten().flatten().map(|task| task.path()).collect()
}

/// CPU time of a process and its living descendants, including exited threads.
pub(crate) fn cpu_time(pid: u32) -> Nanos {
    Nanos(process_tree(pid).into_iter().filter_map(of_process).map(|time| time.0).sum())
}

/// Time that the living threads of a process and its descendants have spent runnable but waiting
/// for a core. `None` if the kernel does not record it.
pub(super) fn run_queue_time(pid: u32) -> Option<Nanos> {
    let waited = process_tree(pid).into_iter().flat_map(tasks).filter_map(|task| {
        let schedstat = fs::read_to_string(task.join("schedstat")).ok()?;
        schedstat.split_whitespace().nth(1)?.parse::<u64>().ok()
    });
    Some(Nanos(waited.sum())).filter(|sum| sum.0 > 0)
}

/// Total non-idle time of `cores` since boot.
pub(super) fn busy_time(cores: &[usize]) -> Nanos {
    Nanos(cores.iter().map(|core| busy_time_of(*core).0).sum())
}

fn busy_time_of(core: usize) -> Nanos {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let name = format!("cpu{core} ");
    let fields = stat.lines().find_map(|line| line.strip_prefix(&name)).unwrap_or_default();
    // user nice system idle iowait irq softirq steal
    let ticks = fields.split_whitespace().take(8).enumerate();
    let busy: u64 = ticks
        .filter(|(n, _)| !matches!(n, 3 | 4))
        .filter_map(|(_, ticks)| ticks.parse::<u64>().ok())
        .sum();
    Nanos(busy * (Nanos::SECOND.0 / rustix::param::clock_ticks_per_second().max(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_started_measured_and_ended_with_its_children() {
        let directory =
            std::env::temp_dir().join(format!("corelane-process-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let log = directory.join("log");

        // A shell cannot listen, so the test does that for it.
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        // The busy child also ends if this test is killed.
        let program = "sh -c 'while [ -d /proc/$PPID ]; do :; done & wait'";
        let running = ServerProcess::start("test", program, port, &[0], &log).unwrap();

        let pid = running.pid();
        let counts_child = || cpu_time(pid) > of_process(pid).unwrap();
        let since = Instant::now();
        while !counts_child() {
            assert!(since.elapsed() < Duration::from_secs(10), "the child's time does not count");
            std::thread::sleep(POLL_INTERVAL);
        }
        let all = process_tree(pid);
        assert_eq!(all.len(), 2);

        drop(running);
        // The first process of a container may never reap a killed orphan.
        let stat = |pid: &u32| std::fs::read_to_string(format!("/proc/{pid}/stat"));
        let gone = |pid: &u32| stat(pid).ok().is_none_or(|stat| stat.contains(") Z "));
        while !all.iter().all(gone) && since.elapsed() < Duration::from_secs(20) {
            std::thread::sleep(POLL_INTERVAL);
        }
        assert!(all.iter().all(gone));

        // No other test can listen on port 0.
        let error =
            ServerProcess::start("test", "sh -c 'echo no; exit 3'", 0, &[0], &log).unwrap_err();
        assert!(error.contains("exited before it listened") && error.contains("  no"), "{error}");
        fs::remove_dir_all(&directory).unwrap();
    }
}

//! A server process with its own directory, which can be killed and started again.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use rustix::thread::{CpuSet, sched_setaffinity};

use super::connection::Connection;
use super::{LargeError, Machine, Result, Subject, wait_until};
use crate::compare::free_port;

/// How a server uses the cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// One thread executes commands, alone on its core.
    Pinned,
    /// Corelane has this number of shards, on any core.
    Shards(u16),
}

pub(super) struct Server<'a> {
    pub(super) subject: &'a Subject,
    machine: &'a Machine,
    dir: PathBuf,
    pub(super) port: u16,
    /// Corelane's admin port, or the port of Valkey's cluster bus.
    pub(super) second_port: u16,
    /// Further flags of the next start.
    pub(super) flags: Vec<String>,
    pid: Option<Pid>,
}

/// Restricts a thread to `cores`; `None` is this one.
pub(super) fn pin(thread: Option<Pid>, cores: &[usize]) -> std::io::Result<()> {
    let mut set = CpuSet::new();
    cores.iter().for_each(|core| set.set(*core));
    Ok(sched_setaffinity(thread, &set)?)
}

impl<'a> Server<'a> {
    /// Creates an empty directory for a server, without starting it.
    pub(super) fn new(subject: &'a Subject, machine: &'a Machine) -> Result<Self> {
        let [port, second_port] =
            [free_port(), free_port()].map(|it| it.map_err(LargeError::Process));
        let (port, second_port) = (port?, second_port?);
        let dir = machine.dir.join(format!("corelane-large-{}-{port}", std::process::id()));
        fs::create_dir(&dir)
            .map_err(|error| LargeError::Process(format!("{}: {error}", dir.display())))?;
        Ok(Self { subject, machine, dir, port, second_port, flags: Vec::new(), pid: None })
    }

    pub(super) fn with_flags(mut self, flags: &str) -> Self {
        self.flags.extend(flags.split_whitespace().map(str::to_owned));
        self
    }

    fn arguments(&self, layout: Layout) -> String {
        let (port, core) = (self.port, self.machine.shard_core());
        let others: Vec<_> = self.machine.other_cores().iter().map(usize::to_string).collect();
        let (fixed, placement) = match (self.subject.is_corelane, layout) {
            (true, _) => (
                format!(
                    "serve --resp 127.0.0.1:{port} --admin 127.0.0.1:{} --http 127.0.0.1:0 \
                     --cluster 127.0.0.1:0 --data-dir data",
                    self.second_port
                ),
                match layout {
                    Layout::Pinned => format!("--shards 1 --cpus {core}"),
                    Layout::Shards(count) => format!("--shards {count}"),
                },
            ),
            // The values would compress far better than real ones.
            (false, _) => (
                format!("--port {port} --bind 127.0.0.1 --rdbcompression no"),
                match layout {
                    Layout::Pinned => format!("--bgsave_cpulist {}", others.join(",")),
                    Layout::Shards(_) => String::new(),
                },
            ),
        };
        format!("{fixed} {placement}")
    }

    /// Starts the server, and returns the time until it has loaded its keys.
    pub(super) fn start(&mut self, layout: Layout) -> Result<Duration> {
        let log = File::create(self.dir.join("log"))?;
        let mut command = Command::new(&self.subject.program);
        command.args(self.arguments(layout).split_whitespace()).args(&self.flags);
        if !self.subject.is_corelane {
            command.args(["--save", ""]);
        }
        command.current_dir(&self.dir).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // The process inherits the cores of this thread.
        pin(None, &self.machine.cores)?;
        let spawned = command.spawn();
        pin(None, self.machine.other_cores())?;
        let mut child = spawned?;
        self.pid = Some(Pid::from_child(&child));
        let took = wait_until("the server has started", || match child.try_wait()? {
            Some(status) => {
                self.pid = None;
                let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
                let last = log.lines().last().unwrap_or_default();
                Err(LargeError::Process(format!("the server has ended with {status}: {last}")))
            }
            None => Ok(self.connect().and_then(|mut it| it.call("PING")).is_ok()),
        })?;
        if layout == Layout::Pinned {
            self.isolate_shard()?;
        }
        Ok(took)
    }

    /// Gives the thread that executes commands a core, and moves the other threads away from it.
    fn isolate_shard(&self) -> Result<()> {
        for task in fs::read_dir(self.proc_path("task"))? {
            let task = task?;
            let thread = task.file_name().to_str().and_then(|id| Pid::from_raw(id.parse().ok()?));
            let is_shard = match self.subject.is_corelane {
                true => fs::read(task.path().join("comm")).is_ok_and(|name| name == b"shard-0\n"),
                false => thread == self.pid,
            };
            let shard_core = [self.machine.shard_core()];
            // The thread may have ended, or belong to the kernel.
            let _ = pin(thread, if is_shard { &shard_core } else { self.machine.other_cores() });
        }
        Ok(())
    }

    pub(super) fn connect(&self) -> Result<Connection> {
        Connection::open(self.port)
    }

    /// Ends the process with SIGKILL, and waits until its port is free.
    pub(super) fn kill(&mut self) -> Result<()> {
        let Some(pid) = self.pid.take() else { return Ok(()) };
        // Both fail only if the process is gone.
        let _ = kill_process(pid, Signal::KILL);
        let _ = waitpid(Some(pid), WaitOptions::empty());
        // The kernel closes the listeners of a ring some time after the process has ended.
        let is_closed = |port| TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err();
        wait_until("the ports are free", || Ok(is_closed(self.port) && is_closed(self.second_port)))
            .map(drop)
    }

    /// Runs a command of Corelane's command line for this node, and returns its output.
    pub(super) fn command(&self, arguments: &str, input: &str) -> Result<String> {
        let mut command = Command::new(&self.subject.program);
        command.args(arguments.split(' ')).arg(format!("--server=127.0.0.1:{}", self.second_port));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()))?;
        let output = child.wait_with_output()?;
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stderr);
            return Err(LargeError::Process(format!("{arguments}: {}", message.trim())));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Upgrades Corelane to its own binary, and returns the command's output.
    pub(super) fn upgrade(&mut self) -> Result<String> {
        let output = self.command("upgrade", "");
        // A new process also serves after a rollback.
        let new = Pid::from_raw(self.connect()?.info("process_id")?.number()? as i32);
        if let Some(old) = std::mem::replace(&mut self.pid, new).filter(|old| Some(*old) != new) {
            waitpid(Some(old), WaitOptions::empty()).map_err(std::io::Error::from)?;
        }
        output
    }

    /// The value of one of Corelane's metrics without labels; 0 if it is missing.
    pub(super) fn metric(&self, name: &str) -> Result<u64> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.second_port))?;
        stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        Ok(page.lines().find_map(value).unwrap_or(0))
    }

    fn proc_path(&self, file: &str) -> String {
        format!("/proc/{}/{file}", Pid::as_raw(self.pid))
    }

    /// The resident memory that no file backs, in bytes.
    pub(super) fn resident_bytes(&self) -> Result<f64> {
        let status = fs::read_to_string(self.proc_path("status"))?;
        let kib = |name: &str| -> Option<f64> {
            let value = status.lines().find_map(|line| line.strip_prefix(name))?;
            value.split_whitespace().next()?.parse().ok()
        };
        Ok(["RssAnon:", "RssShmem:"].into_iter().filter_map(kib).sum::<f64>() * 1024.0)
    }

    /// The CPU time of the process in user space and in the kernel.
    pub(super) fn cpu_times(&self) -> Result<[Duration; 2]> {
        let stat = fs::read_to_string(self.proc_path("stat"))?;
        let mut fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11);
        let tick = Duration::from_secs(1) / rustix::param::clock_ticks_per_second() as u32;
        Ok([(); 2].map(|()| tick * fields.next().and_then(|it| it.parse().ok()).unwrap_or(0)))
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        // After an error or an interrupt, nothing more can be done.
        let _ = self.kill();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

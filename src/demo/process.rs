//! The child processes of the demo, and their temporary directory.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use net::light::JOIN_VARIABLE;
use rustix::process::{Signal, set_parent_process_death_signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use super::DemoError;

/// The hidden command of the binary that runs [`run_child`].
pub(crate) const CHILD_COMMAND: &str = "demo-child";
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Delay before a restart, long enough to see the failure in the console.
const RESTART_DELAY: Duration = Duration::from_secs(20);

/// The arguments of [`CHILD_COMMAND`].
#[derive(Debug, Args)]
pub(crate) struct ChildOptions {
    parent: u32,
    #[arg(last = true)]
    arguments: Vec<OsString>,
}

/// Asks the kernel to kill this process when the demo dies, and executes the real command.
pub(crate) fn run_child(options: &ChildOptions) -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    if std::os::unix::process::parent_id() != options.parent {
        return Err(io::Error::other("the demo has already ended"));
    }
    Err(Command::new(std::env::current_exe()?).args(&options.arguments).exec())
}

/// Starts children. Dropping it removes their directory.
///
/// Only the main thread may use it: the kernel kills a child when the thread that started it ends.
pub(super) struct Launcher {
    program: PathBuf,
    directory: PathBuf,
    interrupted: Arc<AtomicBool>,
}

impl Launcher {
    pub(super) fn new() -> Result<Self, DemoError> {
        let (program, interrupted) = (std::env::current_exe()?, Arc::new(AtomicBool::new(false)));
        for signal in [SIGINT, SIGTERM, SIGHUP, SIGQUIT] {
            signal_hook::flag::register(signal, interrupted.clone())?;
        }
        let name = format!("corelane-demo-{:08x}", fastrand::u32(..));
        let directory = std::path::absolute(std::env::temp_dir().join(name))?;
        match DirBuilder::new().mode(0o700).create(&directory) {
            Ok(()) => Ok(Self { program, directory, interrupted }),
            Err(source) => Err(DemoError::Directory { path: directory, source }),
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    /// Runs the binary with `arguments`, and with a join token if there is one.
    pub(super) fn spawn(
        &self,
        name: &str,
        arguments: Vec<String>,
        join: Option<String>,
    ) -> io::Result<Process> {
        let spec = ProcessSpec { name: name.into(), arguments, join };
        Ok(Process { child: self.spawn_child(&spec)?, spec, ended: None })
    }

    fn spawn_child(&self, spec: &ProcessSpec) -> io::Result<Child> {
        let log = File::create(self.log_file(&spec.name))?;
        Command::new(&self.program)
            .args([CHILD_COMMAND, &std::process::id().to_string(), "--"])
            .args(&spec.arguments)
            .env(JOIN_VARIABLE, spec.join.as_deref().unwrap_or_default())
            .env_remove("NOTIFY_SOCKET")
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Ctrl-C then reaches only the demo, which ends the children itself.
            .process_group(0)
            .spawn()
    }

    fn log_file(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.log"))
    }
}

impl Drop for Launcher {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            eprintln!("corelane: cannot remove {}: {error}", self.directory.display());
        }
    }
}

struct ProcessSpec {
    name: String,
    arguments: Vec<String>,
    join: Option<String>,
}

/// A node or a sidecar. Dropping it kills the process.
pub(super) struct Process {
    spec: ProcessSpec,
    child: Child,
    ended: Option<Instant>,
}

/// The output of a process up to its `ready` line.
pub(super) struct StartLog {
    name: String,
    text: String,
}

impl StartLog {
    /// The address in the line `LISTENER listening on ADDRESS`.
    pub(super) fn address(&self, listener: &str) -> Result<SocketAddr, DemoError> {
        let prefix = format!("{listener} listening on ");
        let rest = self.text.lines().find_map(|line| line.strip_prefix(&prefix));
        let word = rest.and_then(|rest| rest.trim_start_matches("http://").split(' ').next());
        word.and_then(|word| word.parse().ok())
            .ok_or_else(|| DemoError::Start { name: self.name.clone(), log: self.text.clone() })
    }
}

impl Process {
    pub(super) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(super) fn wait_until_ready(&mut self, launcher: &Launcher) -> Result<StartLog, DemoError> {
        let (name, deadline) = (self.spec.name.clone(), Instant::now() + START_TIMEOUT);
        while !launcher.is_interrupted() {
            let has_ended = self.child.try_wait()?.is_some();
            let text = String::from_utf8_lossy(&fs::read(launcher.log_file(&name))?).into_owned();
            if has_ended || Instant::now() > deadline {
                return Err(DemoError::Start { name, log: text });
            }
            if text.lines().any(|line| line == "ready") {
                return Ok(StartLog { name, text });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(DemoError::Interrupted)
    }

    /// Sets the arguments for restarts, which must use the ports of the first start.
    pub(super) fn restart_with(&mut self, arguments: Vec<String>) {
        self.spec.arguments = arguments;
    }

    /// Restarts the process some time after it has ended. Returns a message if its state has changed.
    pub(super) fn supervise(&mut self, launcher: &Launcher) -> Option<String> {
        let name = &self.spec.name;
        let Some(ended) = self.ended else {
            let status = self.child.try_wait().ok()??;
            self.ended = Some(Instant::now());
            return Some(format!("{name} has ended ({status}); it restarts in {RESTART_DELAY:?}"));
        };
        if ended.elapsed() < RESTART_DELAY {
            return None;
        }
        match launcher.spawn_child(&self.spec) {
            Ok(child) => {
                (self.child, self.ended) = (child, None);
                Some(format!("{name} restarts with PID {}", self.child.id()))
            }
            Err(error) => {
                self.ended = Some(Instant::now());
                Some(format!("cannot restart {name}: {error}"))
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

//! Implements Redis' `daemonize`, `logfile` and `pidfile` directives. The first two re-execute the
//! program with redirected standard streams, which avoids `fork`.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use rustix::fs::{MemfdFlags, fstat, memfd_create};

/// Set in the environment of a process whose standard streams are already redirected.
const DETACHED_VARIABLE: &str = "CORELANE_DETACHED";

/// Whether this process was started by [`Detachment::run`].
pub(crate) fn is_detached() -> bool {
    std::env::var_os(DETACHED_VARIABLE).is_some()
}

/// How the server detaches from the terminal or script that started it.
#[derive(Debug)]
pub(crate) struct Detachment {
    pub(super) is_daemon: bool,
    pub(super) log_file: Option<PathBuf>,
    /// The configuration that was read from standard input, to pass on to the re-executed process.
    pub(super) stdin: Option<Vec<u8>>,
}

impl Detachment {
    /// Returns `None` if this process is the server, or else the exit status once the daemon is ready.
    ///
    /// # Errors
    /// If the log file cannot be opened, or the program cannot be started.
    pub(crate) fn run(self) -> Result<Option<ExitCode>, String> {
        if is_detached() && self.is_daemon {
            let _ = rustix::process::setsid(); // fails only for the leader of a process group
        }
        if is_detached() || !self.is_daemon && self.log_file.is_none() {
            return Ok(None);
        }
        let open = |path: &PathBuf| {
            let file = File::options().append(true).create(true).open(path);
            file.map_err(|error| format!("logfile: {}: {error}", path.display()))
        };
        let log = self.log_file.as_ref().map(open).transpose()?;
        self.restart(log).map(Some).map_err(|error| format!("cannot start the server: {error}"))
    }

    fn restart(&self, log: Option<File>) -> io::Result<ExitCode> {
        let (mut command, mut args) = (Command::new(std::env::current_exe()?), std::env::args_os());
        command.arg0(args.next().unwrap_or_default()).args(args).env(DETACHED_VARIABLE, "1");
        command.stdin(Stdio::null());
        if let Some(text) = &self.stdin {
            let mut file = File::from(memfd_create("configuration", MemfdFlags::CLOEXEC)?);
            file.write_all(text)?;
            file.rewind()?;
            command.stdin(file);
        }
        let (output, pipe) = io::pipe()?;
        match log {
            Some(log) => command.stderr(log),
            None => command.stderr(pipe.try_clone()?),
        };
        if !self.is_daemon {
            return Err(command.exec());
        }
        let mut daemon = command.stdout(pipe).spawn()?;
        drop(command); // closes the pipe, so that the end of the daemon ends the loop
        let mut lines = Vec::new();
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if line == "ready" {
                return Ok(ExitCode::SUCCESS);
            }
            lines.push(line);
        }
        daemon.wait()?;
        lines.extend(
            self.log_file
                .iter()
                .map(|it| format!("corelane: the start has failed; see {}", it.display())),
        );
        eprintln!("{}", lines.join("\n"));
        Ok(ExitCode::FAILURE)
    }
}

/// Prints the line of Redis for which test containers and scripts wait. Redis prints it to standard
/// output, and `logfile` is standard error. A closed stream is no error.
pub(super) fn announce_readiness() {
    const LINE: &str = "Ready to accept connections tcp";
    let identity = |stream: BorrowedFd<'_>| fstat(stream).ok().map(|it| (it.st_dev, it.st_ino));
    let _ = writeln!(io::stderr(), "{LINE}");
    if identity(io::stdout().as_fd()) != identity(io::stderr().as_fd()) {
        let _ = writeln!(io::stdout(), "{LINE}");
    }
}

/// A file with the ID of this process, which is removed on drop.
pub(crate) struct PidFile(PathBuf);

impl PidFile {
    /// Writes this process's ID to the PID file at `path`. As in Redis, a failure is only logged.
    pub(super) fn write(path: PathBuf) -> Option<Self> {
        let written = fs::write(&path, format!("{}\n", std::process::id()));
        written.inspect_err(|error| tracing::warn!("pidfile: {}: {error}", path.display())).ok()?;
        Some(Self(path))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // After an upgrade, the file belongs to the next process.
        if fs::read_to_string(&self.0)
            .is_ok_and(|text| text.trim() == std::process::id().to_string())
        {
            let _ = fs::remove_file(&self.0);
        }
    }
}

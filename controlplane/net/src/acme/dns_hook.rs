//! Runs the command of `--acme-dns-hook`, with the arguments of lego's `exec` provider:
//!
//! ```text
//! COMMAND present _acme-challenge.example.com. VALUE
//! COMMAND cleanup _acme-challenge.example.com. VALUE
//! ```

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

/// Timeout of the DNS hook, including its wait for the record to reach all name servers.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub(super) enum HookError {
    #[error("--acme-dns-hook cannot be run: {0}")]
    Io(#[from] io::Error),
    #[error("--acme-dns-hook has ended with {0}")]
    Failed(ExitStatus),
    #[error("--acme-dns-hook has not ended within {TIMEOUT:?}")]
    Timeout,
}

/// The TXT record of a DNS-01 challenge, which is removed on drop.
pub(super) struct TxtRecord<'a> {
    command: &'a str,
    name: String,
    value: String,
}

impl<'a> TxtRecord<'a> {
    /// Creates the record for `host`, which may be a wildcard.
    pub(super) fn present(command: &'a str, host: &str, value: String) -> Result<Self, HookError> {
        let name = format!("_acme-challenge.{}.", host.trim_start_matches("*."));
        let record = Self { command, name, value };
        record.run("present").map(|()| record)
    }

    fn run(&self, action: &str) -> Result<(), HookError> {
        let mut child = Command::new("/bin/sh")
            .args([
                "-c",
                &format!("{} \"$@\"", self.command),
                "sh",
                action,
                &self.name,
                &self.value,
            ])
            .stdin(Stdio::null())
            .stdout(io::stderr()) // standard output may be the access log
            .process_group(0)
            .spawn()?;
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            match child.try_wait()? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(HookError::Failed(status)),
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        child.wait()?;
        Err(HookError::Timeout)
    }
}

impl Drop for TxtRecord<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.run("cleanup") {
            tracing::warn!("the TXT record {} may be left over: {error}", self.name);
        }
    }
}

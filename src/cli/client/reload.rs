//! `corelane reload`: asks a node on this machine to read its files again, and waits for the outcome.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::local_node::{self, LocalNode, PidError, UNSUPPORTED};
use crate::node::upgrade::requests::{RELOAD_REQUEST, Response};
use crate::stdout::print_text;

/// The systemd unit sets no time limit, so without this one a hung node would block `systemctl reload`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Flags of `corelane reload`.
#[derive(Debug, Args)]
pub(crate) struct ReloadOptions {
    #[command(flatten)]
    node: LocalNode,
}

#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    Pid(#[from] PidError),
    #[error("{0}")]
    Failed(String),
    #[error("this machine has no process {0}")]
    NoProcess(u32),
    #[error(
        "process {0} does not take this command; if it is a node of an earlier release, or in \
         another network namespace, send it SIGHUP"
    )]
    Unsupported(u32),
    #[error("the node is being upgraded; reload its new process afterwards")]
    Upgrading,
    #[error(
        "the node has not responded within {RESPONSE_TIMEOUT:?}, and may still reload; see its log"
    )]
    Timeout,
    #[error("the node has ended without reporting the outcome; see its log")]
    NoResponse,
}

pub(crate) fn reload(options: &ReloadOptions) -> ExitCode {
    let Err(error) = run(options) else { return ExitCode::SUCCESS };

    eprintln!("corelane: {error}");
    match error {
        // SIGHUP works in these cases. During an upgrade it is passed to the new process.
        ReloadError::Unsupported(_)
        | ReloadError::Upgrading
        | ReloadError::Pid(PidError::OldNode(_)) => UNSUPPORTED.into(),
        _ => ExitCode::FAILURE,
    }
}

fn run(options: &ReloadOptions) -> Result<(), ReloadError> {
    let pid = options.node.pid()?;
    if !Path::new(&format!("/proc/{pid}")).exists() {
        return Err(ReloadError::NoProcess(pid));
    }

    let mut stream = local_node::connect(pid).map_err(|_| ReloadError::Unsupported(pid))?;
    let _ = stream.set_read_timeout(Some(RESPONSE_TIMEOUT)); // fails only for a timeout of zero

    // A node that rejects the user responds without reading the request.
    let _ = stream.write_all(RELOAD_REQUEST);

    let mut has_responded = false;
    for line in BufReader::new(stream).lines() {
        let line = match line {
            Ok(line) => line,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Err(ReloadError::Timeout);
            }
            Err(_) => break,
        };

        has_responded = true;
        match serde_json::from_str(&line) {
            Ok(Response::Reloaded { summary, warnings }) => {
                for warning in warnings {
                    eprintln!("warning: {warning}");
                }
                return print_text(&format!("{summary}\n")).map_err(ReloadError::Failed);
            }
            Ok(Response::Upgrading) => return Err(ReloadError::Upgrading),
            Ok(Response::Failed { reason }) => return Err(ReloadError::Failed(reason)),
            Ok(_) | Err(_) => {}
        }
    }

    // An earlier release closes the connection without a line.
    Err(if has_responded { ReloadError::NoResponse } else { ReloadError::Unsupported(pid) })
}

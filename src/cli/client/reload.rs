//! `corelane reload`: asks a node on this machine to read its files again, and waits for the outcome.

use std::io::{BufRead, BufReader, Write};
use std::process::ExitCode;

use clap::Args;

use super::local_node::{self, LocalNode, PidError, UNSUPPORTED};
use crate::node::upgrade::requests::{RELOAD_REQUEST, Response};
use crate::stdout::print_text;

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
    #[error(
        "process {0} is no node that takes this command; run it on the node's machine, or send the \
         node SIGHUP instead"
    )]
    Unsupported(u32),
    #[error("the node has ended without reporting the outcome; see its log")]
    NoResponse,
}

pub(crate) fn reload(options: &ReloadOptions) -> ExitCode {
    let Err(error) = run(options) else { return ExitCode::SUCCESS };

    eprintln!("corelane: {error}");
    match error {
        ReloadError::Unsupported(_) => UNSUPPORTED.into(),
        ReloadError::Pid(_) | ReloadError::Failed(_) | ReloadError::NoResponse => ExitCode::FAILURE,
    }
}

fn run(options: &ReloadOptions) -> Result<(), ReloadError> {
    let pid = options.node.pid()?;
    let mut stream = local_node::connect(pid).map_err(|_| ReloadError::Unsupported(pid))?;
    // A node that rejects the user responds without reading the request.
    let _ = stream.write_all(RELOAD_REQUEST);

    // An earlier release closes the connection without a line.
    let mut error = ReloadError::Unsupported(pid);
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        match serde_json::from_str(&line) {
            Ok(Response::Reloaded { summary, warnings }) => {
                for warning in warnings {
                    eprintln!("warning: {warning}");
                }
                return print_text(&format!("{summary}\n")).map_err(ReloadError::Failed);
            }
            Ok(Response::Failed { reason }) => return Err(ReloadError::Failed(reason)),
            Ok(_) | Err(_) => error = ReloadError::NoResponse,
        }
    }
    Err(error)
}

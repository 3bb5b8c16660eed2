//! `corelane upgrade`: asks a node on this machine to replace its process, and waits for the outcome.

use std::io::{self, BufRead, BufReader, IsTerminal, Write};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::local_node::{LocalNode, PidError, UNSUPPORTED, connect};
use crate::node::options::stream_seconds;
use crate::node::upgrade::requests::{
    REQUEST, REQUEST_WITH_NOTICES, REQUEST_WITH_SETTINGS, Response, UpgradeSettings,
    WARNINGS_REQUEST,
};
use crate::stdout::print_text;

const WARNINGS_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of the keys from which clients notice that they are loaded.
const NOTICEABLE_KEY_BYTES: u64 = 16 << 20;
const OLD_NODE_NOTICE: &str = "Redis clients wait until the keys are loaded again, since the running \
    release cannot serve while the new one loads them";

const FLAGS_WARNING: &str = "the new flags last until the node is restarted; also put them into its \
    service file or start script";

/// Flags of `corelane upgrade`.
#[derive(Debug, Args)]
pub(crate) struct UpgradeOptions {
    #[command(flatten)]
    node: LocalNode,
    /// Time for which WebSockets, event streams, downloads and TCP connections may run out in the old
    /// process. Default: the node's --keep-streams, or else its --drain-timeout. Maximum: 7d.
    #[arg(long, value_name = "DURATION", value_parser = stream_seconds)]
    keep_streams: Option<u32>,
    /// Flags of `corelane serve` that replace all flags of the node, until it is restarted.
    #[arg(last = true, value_name = "FLAGS")]
    flags: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("{0}")]
    Failed(String),
    #[error("the node does not support upgrades ({0}); restart it instead")]
    OldNode(String),
    #[error(
        "process {0} is no node that supports upgrades; run this command on the node's machine, or \
         restart the node instead"
    )]
    NoSocket(u32),
    #[error("the node has ended without reporting the outcome; see its log")]
    NoResponse,
    #[error(
        "the running release takes no new flags and no --keep-streams; run `corelane upgrade` without them first"
    )]
    FlagsUnsupported,
}

pub(crate) fn upgrade(options: &UpgradeOptions) -> ExitCode {
    let Err(error) = run(options) else { return ExitCode::SUCCESS };
    eprintln!("corelane: {error}");
    match error {
        RequestError::OldNode(_) | RequestError::NoSocket(_) => UNSUPPORTED.into(),
        RequestError::Failed(_) | RequestError::NoResponse | RequestError::FlagsUnsupported => {
            ExitCode::FAILURE
        }
    }
}

fn run(options: &UpgradeOptions) -> Result<(), RequestError> {
    let old = options.node.pid().map_err(|error| match error {
        PidError::OldNode(message) => RequestError::OldNode(message),
        error => RequestError::Failed(error.to_string()),
    })?;
    let stream = connect(old).map_err(|_| RequestError::NoSocket(old))?;
    let mut notes = String::new();
    let outcome = if options.flags.is_empty() && options.keep_streams.is_none() {
        request(stream, REQUEST_WITH_NOTICES, &mut notes).unwrap_or_else(|| {
            print_note(OLD_NODE_NOTICE);
            let outcome = connect(old).ok().and_then(|stream| request(stream, REQUEST, &mut notes));
            outcome.unwrap_or(Err(RequestError::NoResponse))
        })
    } else {
        let settings = UpgradeSettings {
            flags: Some(options.flags.clone()).filter(|flags| !flags.is_empty()),
            keep_streams_seconds: options.keep_streams,
        };
        let line = format!("{}\n", serde_json::json!(settings));
        let bytes = [&REQUEST_WITH_SETTINGS[..], line.as_bytes()].concat();
        request(stream, &bytes, &mut notes).unwrap_or(Err(RequestError::FlagsUnsupported))
    };
    let pid = outcome.inspect_err(|_| eprint!("{notes}"))?;

    if !options.flags.is_empty() {
        eprintln!("warning: {FLAGS_WARNING}");
    }
    // The old process may be of a release that knows no warnings, so the new one is asked.
    for warning in warnings_of(pid).unwrap_or_default() {
        eprintln!("warning: {warning}");
    }
    print_text(&format!(
        "{notes}upgraded: process {pid} serves; process {old} ends with its last request\n"
    ))
    .map_err(RequestError::Failed)
}

/// Sends a request, and returns the PID of the new process; `None` if the node does not know the
/// request.
///
/// Scripts expect output on either stdout or stderr, depending on the outcome. A notice about a short
/// pause therefore waits in `notes`, unless a person reads it.
fn request(
    mut stream: UnixStream,
    request: &[u8],
    notes: &mut String,
) -> Option<Result<u32, RequestError>> {
    // A node that rejects the user responds without reading the request.
    let _ = stream.write_all(request);
    let mut is_accepted = false;
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        is_accepted = true;
        match serde_json::from_str(&line) {
            Ok(Response::Upgraded { pid }) => return Some(Ok(pid)),
            Ok(Response::Failed { reason }) => return Some(Err(RequestError::Failed(reason))),
            Ok(Response::Notice { text, key_bytes }) => {
                match key_bytes >= NOTICEABLE_KEY_BYTES || io::stdout().is_terminal() {
                    true => print_note(&text),
                    false => notes.push_str(&format!("note: {text}\n")),
                }
            }
            // `Accepted`, or a kind of line that a later release has added.
            Ok(_) | Err(_) => {}
        }
    }
    is_accepted.then_some(Err(RequestError::NoResponse))
}

fn print_note(text: &str) {
    // The upgrade goes on, and printing its outcome reports the error.
    let _ = print_text(&format!("note: {text}\n"));
}

/// A node's warnings about its routes. An earlier release closes the connection instead.
fn warnings_of(pid: u32) -> io::Result<Vec<String>> {
    let mut stream = connect(pid)?;
    stream.set_read_timeout(Some(WARNINGS_TIMEOUT))?;
    stream.write_all(WARNINGS_REQUEST)?;
    Ok(serde_json::from_reader(BufReader::new(stream))?)
}

//! Finds a node on this machine, and connects to its socket for upgrades and reloads.

use std::io;
use std::os::unix::net::UnixStream;

use clap::Args;
use controlplane::api::{CallError, Process};
use rustix::net::sockopt::socket_peercred;

use super::server::{ConnectError, Server};
use crate::node::upgrade::requests::socket_address;

/// Exit status for a process that does not take the request. The Debian package and the systemd
/// unit depend on it.
pub(super) const UNSUPPORTED: u8 = 3;

/// Flags that select a node on this machine.
#[derive(Debug, Args)]
pub(super) struct LocalNode {
    /// Process ID of the node. Default: that of the node with the admin port of --server.
    #[arg(long, value_name = "PID", conflicts_with = "server")]
    pid: Option<u32>,
    #[command(flatten)]
    server: Server,
}

/// Why the admin port has not named the node's process.
#[derive(Debug, thiserror::Error)]
pub(super) enum PidError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The node's release lacks the route.
    #[error("{0}")]
    OldNode(String),
    #[error("{0}")]
    Call(CallError),
}

impl LocalNode {
    pub(super) fn pid(&self) -> Result<u32, PidError> {
        if let Some(pid) = self.pid {
            return Ok(pid);
        }

        match self.server.connect()?.get::<Process>("/api/v1/process") {
            Ok(process) => Ok(process.pid),
            Err(CallError::NoRoute(message)) => Err(PidError::OldNode(message)),
            Err(error) => Err(PidError::Call(error)),
        }
    }
}

/// Connects to the socket of the node with this process ID. Any process can bind an abstract socket,
/// so its owner is verified.
pub(super) fn connect(pid: u32) -> io::Result<UnixStream> {
    let stream = UnixStream::connect_addr(&socket_address(pid)?)?;
    let owner = socket_peercred(&stream)?.pid.as_raw_nonzero().get();
    (owner as u32 == pid).then_some(stream).ok_or(io::ErrorKind::NotFound.into())
}

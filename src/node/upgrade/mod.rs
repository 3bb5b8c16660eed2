//! Replaces the process of a running node with the installed binary, without closing its listeners.
//!
//! ```text
//! old process                          new binary
//! starts a check ---- listeners -----> reads flags and configuration, and exits
//! serves ---------- data directory --> loads the keys, and follows the journal
//! ends jobs, releases cache and Raft
//! starts the node --- listeners, keys -> starts as after a restart
//! drains <------------------- ready --- accepts
//! ```
//! The old process proxies until the new one is ready. docs/internals/upgrade.md has the details.

mod catch_up;
mod channel;
mod filter_sockets;
mod flags;
mod handover;
mod inheritance;
mod issuer_keys;
mod preconditions;
mod preloading;
mod program;
pub(crate) mod requests;
mod service_manager;
mod settings;
pub(crate) mod sidecar;
mod successor;
mod unused_listeners;

use std::io;
use std::path::PathBuf;

pub(crate) use channel::{PARENT_VARIABLE, SharedSocket};
pub(crate) use flags::NodeFlags;
pub(crate) use handover::RunningNode;
pub(crate) use inheritance::Inheritance;

/// Why an upgrade has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpgradeError {
    #[error(
        "process 1 cannot be upgraded, because its exit ends the container; replace the container"
    )]
    InitProcess,
    #[error("a node with --kubernetes cannot be upgraded in place; replace its pod, or restart it")]
    Kubernetes,
    #[error("an upgrade of this process has already begun")]
    InProgress,
    #[error(
        "the node was not upgraded, since a Lua script is running; wait for it, or use SCRIPT KILL"
    )]
    BusyScript,
    #[error("the node was not upgraded, since the disk of its data directory does not respond")]
    DiskStalled,
    #[error("only root and the user of the node may upgrade it or reload it")]
    Forbidden,
    #[error("the node is shutting down")]
    ShuttingDown,
    #[error("the node was not upgraded, since keys would be lost: {0}")]
    KeysAtRisk(&'static str),
    #[error("the node was not upgraded, since it {0}")]
    RaftWrite(String),
    #[error("{} cannot start, and the node runs unchanged: {cause}", program.display())]
    Rejected { program: PathBuf, cause: StartError },
    #[error(
        "{} has failed, and the previous binary serves again as process {pid}: {cause}",
        program.display()
    )]
    RolledBack { program: PathBuf, pid: u32, cause: StartError },
    #[error(
        "the node stops, since neither binary starts. The new one: {new}. The previous one: {previous}"
    )]
    NoSuccessor { new: StartError, previous: StartError },
    #[error("process {pid} serves, but keys or recent writes were lost: {cause}")]
    KeysLost { pid: u32, cause: String },
    #[error(transparent)]
    Sidecar(#[from] sidecar::SidecarError),
    #[error("the node was not upgraded: {0}")]
    Flags(#[from] flags::FlagError),
    #[error("the node was not upgraded: {0}")]
    Io(#[from] io::Error),
}

/// Why the new process of an upgrade did not become ready.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Reported(String),
    #[error("it has ended with {status}{output}")]
    Exited { status: std::process::ExitStatus, output: String },
    #[error("it has not become ready within {0} s; it may not support upgrades")]
    Timeout(u64),
    #[error("the memory has no room for a second copy of the keys")]
    OutOfMemory,
    #[error("the node is shutting down")]
    Interrupted,
}

//! The errors of the commands about queues and backfills.

use std::io;

use controlplane::api::CallError;

use super::Failure;
use crate::cli::namespace::OtherNamespace;

/// Why a command about a queue or a backfill has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CommandError {
    #[error(transparent)]
    Namespace(#[from] OtherNamespace),
    #[error(transparent)]
    Call(CallError),
    #[error(
        "the node does not know this command: upgrade it, or check that --server is its admin port"
    )]
    OldNode,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
}

impl From<CallError> for CommandError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NoRoute(_) => Self::OldNode,
            other => Self::Call(other),
        }
    }
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Self {
        error.to_string().into()
    }
}

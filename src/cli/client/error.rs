//! The error of a command that calls the admin API.

use controlplane::api::CallError;

use super::server::ConnectError;

/// Why a command has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CommandError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Call(CallError),
    #[error(
        "the node does not know this command: it runs an earlier release, or is no Corelane node"
    )]
    UnknownRoute,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Yaml(#[from] serde_saphyr::ser::Error),
}

impl From<CallError> for CommandError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NoRoute(_) => Self::UnknownRoute,
            error => Self::Call(error),
        }
    }
}

/// Lets commands that still return a message use `?`.
impl From<CommandError> for String {
    fn from(error: CommandError) -> Self {
        error.to_string()
    }
}

//! Client calls of the jobs API.

use jobs::{JobList, JobRequest, JobResponse};

use crate::api::{CallError, Client};

/// The reason that a job request has failed.
#[derive(Debug, thiserror::Error)]
pub enum JobRequestError {
    /// The node is unreachable or has rejected the request.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The node runs without a data directory.
    #[error("this node has no data directory, and no jobs")]
    NoDataDirectory,
}

/// Sends a job request, authenticated with the token in the node's data directory.
///
/// # Errors
/// See [`JobRequestError`].
pub fn request(client: &Client, request: &JobRequest) -> Result<JobResponse, JobRequestError> {
    let token_file = match client.get("/api/v1/jobs?limit=0") {
        Ok(JobList { token_file, .. }) => token_file,
        // A user who may only enqueue cannot read the list, and has a token.
        Err(_) if matches!(request, JobRequest::Enqueue { .. }) => {
            return Ok(client.post_with(None, "/api/v1/jobs", request)?);
        }
        Err(error) => return Err(error.into()),
    };
    if token_file.is_none() {
        return Err(JobRequestError::NoDataDirectory);
    }
    Ok(client.post_with(token_file, "/api/v1/jobs", request)?)
}

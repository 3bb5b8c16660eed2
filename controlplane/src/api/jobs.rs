//! Client calls of the jobs API.

use serde::de::DeserializeOwned;

use crate::api::Client;
use crate::jobs::{JobList, JobRequest, JobResponse};

/// Sends a GET request to the node.
///
/// # Errors
/// The node is unreachable or rejected the request.
pub fn read<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, String> {
    client.get(path).map_err(|error| error.to_string())
}

/// Sends a job request, authenticated with the token in the node's data directory.
///
/// # Errors The node is unreachable or rejected the request.
pub fn request(client: &Client, request: &JobRequest) -> Result<JobResponse, String> {
    let JobList { token_file, .. } = read(client, "/api/v1/jobs?limit=0")?;
    if token_file.is_none() {
        return Err("this node has no data directory, and no jobs".into());
    }
    client.post_with(token_file, "/api/v1/jobs", request).map_err(|error| error.to_string())
}

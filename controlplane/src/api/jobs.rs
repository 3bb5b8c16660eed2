//! Requests about jobs to an admin port, through the client that all commands use.

use serde::de::DeserializeOwned;

use crate::api::Client;
use crate::jobs::{JobAnswer, JobList, JobRequest};

/// Asks a node for something.
///
/// # Errors
/// In words: the node cannot be reached, or has refused.
pub fn read<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, String> {
    client.get(path).map_err(|error| error.to_string())
}

/// Has a node do something, with the token in its data directory.
///
/// # Errors
/// As for [`read`].
pub fn request(client: &Client, request: &JobRequest) -> Result<JobAnswer, String> {
    let JobList { token_file, .. } = read(client, "/api/v1/jobs?limit=0")?;
    if token_file.is_none() {
        return Err("this node has no data directory, and no jobs".into());
    }
    client.post_with(token_file, "/api/v1/jobs", request).map_err(|error| error.to_string())
}

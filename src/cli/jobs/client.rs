//! Calls of the jobs API whose errors are messages for the user.

use ::jobs::{JobRequest, JobResponse};
use controlplane::api::{Client, jobs};
use serde::de::DeserializeOwned;

pub(super) fn read<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, String> {
    client.get(path).map_err(|error| error.to_string())
}

pub(super) fn request(client: &Client, request: &JobRequest) -> Result<JobResponse, String> {
    jobs::request(client, request).map_err(|error| error.to_string())
}

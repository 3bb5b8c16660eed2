//! Client calls of the jobs API.

use std::path::Path;

use hyper::Method;
use hyper::body::Bytes;
use jobs::{
    CreatedTask, JobList, JobRequest, JobResponse, NewTask, TaskAction, TaskGroup, TaskPage,
    TaskStatus,
};
use net::percent::encode;

use crate::api::{CallError, Client, read_token};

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

/// Adds one task through the route that the role `tasks` may use, with the configured token.
///
/// # Errors
/// See [`CallError`].
pub fn create_task(client: &Client, job: &str, task: &NewTask) -> Result<CreatedTask, CallError> {
    client.post_with(None, &format!("/api/v1/jobs/{}/tasks", encode(job)), task)
}

/// Reads, retries or deletes the task with this ID or run number.
///
/// # Errors
/// See [`CallError`].
pub fn task(
    client: &Client,
    job: &str,
    name: &str,
    action: TaskAction,
) -> Result<TaskStatus, CallError> {
    let (method, token_file) = match action {
        TaskAction::Read => (Method::GET, readable_token_file(client)),
        TaskAction::Retry => (Method::POST, token_file(client)),
        TaskAction::Delete => (Method::DELETE, token_file(client)),
    };

    let path = format!("/api/v1/jobs/{}/tasks/{}", encode(job), encode(name));
    client.call_with(token_file, method, &path, Bytes::new())
}

/// Lists up to `limit` tasks of a job, from the run number `from` on.
///
/// # Errors
/// See [`CallError`].
pub fn task_page(
    client: &Client,
    job: &str,
    group: Option<TaskGroup>,
    from: u64,
    limit: usize,
) -> Result<TaskPage, CallError> {
    let state = group.map(|group| format!("&state={}", group.name())).unwrap_or_default();
    let path = format!("/api/v1/jobs/{}/tasks?from={from}&limit={limit}{state}", encode(job));
    client.call_with(readable_token_file(client), Method::GET, &path, Bytes::new())
}

/// A user with the role `tasks` cannot read the name of the file, and has a token.
fn token_file(client: &Client) -> Option<String> {
    client.get::<JobList>("/api/v1/jobs?limit=0").ok()?.token_file
}

/// Without a token, tasks are still listed, but without their bodies.
fn readable_token_file(client: &Client) -> Option<String> {
    token_file(client).filter(|file| read_token(Path::new(file)).is_ok())
}

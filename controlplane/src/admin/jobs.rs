//! The routes below `/api/v1/jobs`. Reading needs nothing, writing needs the token.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use serde::{Deserialize, Serialize};

use super::{Role, Visitor};
use crate::api::AdminToken;
use crate::jobs::{
    JobAnswer, JobList, JobQueries, JobRefusal, JobRequest, JobService, Refused, RunId, RunList,
    WorkerList,
};
use crate::service::ControlPlane;

#[derive(Deserialize)]
struct JobQuery {
    job: Option<String>,
}

#[derive(Deserialize)]
struct OutputQuery {
    run: u64,
    attempt: Option<u32>,
    #[serde(default)]
    from: u64,
}

struct Api {
    jobs: JobQueries,
    token: Option<AdminToken>,
}

/// The routes; without a token nobody writes.
pub fn router(jobs: &JobService, token: Option<AdminToken>) -> Router {
    Router::new()
        .route("/api/v1/jobs", get(list).post(write))
        .route("/api/v1/jobs/runs", get(runs))
        .route("/api/v1/jobs/workers", get(workers))
        .route("/api/v1/jobs/output", get(output))
        .with_state(Arc::new(Api { jobs: JobQueries::new(jobs), token }))
}

async fn list(State(api): State<Arc<Api>>, Query(query): Query<JobQuery>) -> Response {
    let token_file = api.token.as_ref().map(|token| token.file().display().to_string());
    let list = JobList { token_file, stale: None, jobs: Vec::new() };
    if let Some(job) = query.job {
        return answered(api.jobs.one_job(&job).await.map(|jobs| JobList {
            jobs,
            stale: api.jobs.staleness(),
            ..list
        }));
    }
    match api.jobs.all_jobs(&list).await {
        Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text).into_response(),
        Err(refused) => answered(Err::<(), _>(refused)),
    }
}

async fn runs(State(api): State<Arc<Api>>, Query(query): Query<JobQuery>) -> Response {
    answered(
        api.jobs.runs(query.job).await.map(|runs| RunList { runs, stale: api.jobs.staleness() }),
    )
}

async fn workers(State(api): State<Arc<Api>>) -> Response {
    answered(api.jobs.workers().await.map(|workers| WorkerList { workers }))
}

async fn output(State(api): State<Arc<Api>>, Query(query): Query<OutputQuery>) -> Response {
    answered(api.jobs.output_part(RunId(query.run), query.attempt, query.from).await)
}

async fn write(
    State(api): State<Arc<Api>>,
    Extension(control): Extension<Arc<ControlPlane>>,
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let shown = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let shown = shown.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default();
    if let Some(role) = visitor.role.filter(|role| *role < Role::Write) {
        return refusal(StatusCode::FORBIDDEN, visitor.lacks(role, Role::Write));
    }
    if !api.token.as_ref().is_some_and(|token| token.admits(shown)) {
        let text = "changes need the header `Authorization: Bearer TOKEN` with the token in the \
            file admin.token of the node's data directory";
        return refusal(StatusCode::UNAUTHORIZED, text.into());
    }
    let request: JobRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return refusal(StatusCode::BAD_REQUEST, format!("the body: {error}")),
    };
    let what = request.to_string();
    let (jobs, asked) = (api.jobs.clone(), request.clone());
    // On a task of its own: the request is recorded even if its client disconnects meanwhile.
    let task = tokio::spawn(async move {
        let runs = api.jobs.act(request).await?;
        // It may wait for the disk, or for other nodes.
        let record = move || control.record_request(&visitor.writer, &what);
        let _ = tokio::task::spawn_blocking(record).await;
        Ok(runs)
    });
    let runs = task.await.unwrap_or_else(|error| Err(Refused::unavailable(error.to_string())));
    let runs = runs.map(|runs| runs.into_iter().map(|run| run.0).collect());
    answered(runs.map(|runs| JobAnswer { runs, note: jobs.note(&asked) }))
}

fn answered(answer: Result<impl Serialize, Refused>) -> Response {
    match answer {
        Ok(value) => json(&value),
        Err(Refused { status, message }) => {
            refusal(StatusCode::from_u16(status).unwrap_or(StatusCode::CONFLICT), message)
        }
    }
}

fn refusal(status: StatusCode, message: String) -> Response {
    (status, json(&JobRefusal { message })).into_response()
}

fn json(value: &impl Serialize) -> Response {
    match serde_json::to_string(value) {
        Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text + "\n").into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

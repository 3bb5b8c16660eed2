//! The routes below `/api/v1/jobs`. Reads are anonymous; writes need the token.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, FromRequestParts, Query, RawQuery, State};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use jobs::{
    BackfillPlan, BackfillRange, JobError, JobList, JobQueries, JobRejection, JobRequest,
    JobResponse, JobService, JsonError, MAX_TASK_REQUEST_BYTES, OutputPart, PoolList, RunFilter,
    RunId, RunList, RunStatus, Submitted, TaskAction, TaskRequest, WorkerList,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::job_lists::{MAX_PAGE_SIZE, all_jobs, all_runs, fetch_page};
use super::request_body::ask_for_room;
use super::routes::{Parameter, Routes, json_response};
use super::{Role, Visitor};
use crate::api::AdminToken;
use crate::service::ControlPlane;

pub(super) const JOBS: &str = "/api/v1/jobs";
const RUNS: &str = "/api/v1/jobs/runs";
const WORKERS: &str = "/api/v1/jobs/workers";
const POOLS: &str = "/api/v1/jobs/pools";
const OUTPUT: &str = "/api/v1/jobs/output";
const BACKFILL: &str = "/api/v1/jobs/backfill";

const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
pub(super) const IDEMPOTENCY_HEADER: Parameter = (
    IDEMPOTENCY_KEY,
    "A repeated request with this key gets the first response, and has no second effect.",
    false,
);
const MAX_KEY_BYTES: usize = 255;

#[derive(Deserialize)]
struct JobQuery {
    job: Option<String>,
    after: Option<String>,
    limit: Option<usize>,
}

#[derive(Deserialize)]
struct RunQuery {
    job: Option<String>,
    run: Option<u64>,
    graph: Option<u64>,
    state: Option<String>,
    before: Option<u64>,
    limit: Option<usize>,
}

#[derive(Deserialize)]
struct OutputQuery {
    run: u64,
    attempt: Option<u32>,
    #[serde(default)]
    from: u64,
}

/// Like [`Query`], but rejects invalid parameters in JSON.
struct JobsQuery<T>(T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for JobsQuery<T> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        match Query::try_from_uri(&parts.uri) {
            Ok(Query(query)) => Ok(Self(query)),
            Err(error) => Err(rejection(StatusCode::BAD_REQUEST, error.body_text())),
        }
    }
}

struct Api {
    jobs: JobQueries,
    token: Option<AdminToken>,
}

/// Builds the job routes. Without a token, all writes are rejected.
pub fn router(jobs: &JobService, token: Option<AdminToken>) -> Router {
    let write = write.layer(from_fn(ask_for_room));

    Router::new()
        .route(JOBS, get(list).post(write).layer(DefaultBodyLimit::max(MAX_TASK_REQUEST_BYTES)))
        .route(RUNS, get(runs))
        .route(WORKERS, get(workers))
        .route(POOLS, get(pools))
        .route(OUTPUT, get(output))
        .route(BACKFILL, get(plan_backfill))
        .with_state(Arc::new(Api { jobs: JobQueries::new(jobs), token }))
        .merge(super::tasks::router(JobQueries::new(jobs)))
}

/// Adds the `/api/v1/jobs` routes to the OpenAPI document.
pub(super) fn describe(routes: &mut Routes) {
    let limit = ("limit", "The size of the page, at most 1000.", false);
    let jobs =
        [("job", "Only this job.", false), ("after", "Only jobs after this name.", false), limit];
    let runs = [
        ("job", "Only runs of this job.", false),
        ("run", "Only the run with this number.", false),
        ("graph", "Only the steps of the graph run to which this run belongs.", false),
        ("state", "Only runs in this state, such as Failed.", false),
        ("before", "Only runs with a lower number.", false),
        limit,
    ];
    let output = [
        ("run", "The number of the run.", true),
        ("attempt", "The number of the attempt; by default the latest.", false),
        ("from", "The first byte.", false),
    ];
    routes.describe::<(), JobList>(JOBS, "get", "Jobs by name.", &jobs, Role::Read);
    let summary = "Start and end runs, enqueue tasks, pause and resume jobs.";
    routes.describe::<JobRequest, JobResponse>(JOBS, "post", summary, &[], Role::Write);
    routes.document.add_parameter(JOBS, "post", "header", IDEMPOTENCY_HEADER);
    routes.describe::<(), RunList>(RUNS, "get", "Runs, the newest first.", &runs, Role::Read);
    routes.describe::<(), OutputPart>(OUTPUT, "get", "The output of a run.", &output, Role::Read);
    routes.describe::<(), WorkerList>(
        WORKERS,
        "get",
        "Workers and their capacity.",
        &[],
        Role::Read,
    );
    routes.describe::<(), PoolList>(POOLS, "get", "Pools and their use.", &[], Role::Read);

    let period = [
        ("job", "The name of the job.", true),
        ("first", "The first instant; without an offset, the time of the job's zone.", true),
        ("last", "The last instant; a date without a time includes the whole day.", true),
        ("rerun", "Also repeat `failed` or `all` runs.", false),
    ];
    let summary = "What a backfill would start.";
    routes.describe::<(), BackfillPlan>(BACKFILL, "get", summary, &period, Role::Read);
    super::tasks::describe(routes);
}

/// The size of a page, or the error for a `limit` outside `min..=MAX_PAGE_SIZE`.
pub(super) fn page_size(limit: Option<usize>, min: usize) -> Result<usize, JobError> {
    Some(limit.unwrap_or(MAX_PAGE_SIZE)).filter(|it| (min..=MAX_PAGE_SIZE).contains(it)).ok_or_else(
        || bad_request(format!("limit: expected a number from {min} to {MAX_PAGE_SIZE}")),
    )
}

fn is_run_state(word: &str) -> bool {
    let endings = jobs::Ending::ALL.map(|ending| format!("{ending:?}"));
    let mut states =
        ["Waiting", "Running", "Ending"].into_iter().chain(endings.iter().map(String::as_str));
    states.any(|state| state.eq_ignore_ascii_case(word))
}

pub(super) fn bad_request(message: String) -> JobError {
    JobError { status: StatusCode::BAD_REQUEST.as_u16(), message }
}

async fn list(State(api): State<Arc<Api>>, JobsQuery(query): JobsQuery<JobQuery>) -> Response {
    let token_file = api.token.as_ref().map(|token| token.file().display().to_string());
    let list = JobList { token_file, ..JobList::default() };
    let page = match query {
        JobQuery { job: Some(job), .. } => api.jobs.one_job(&job).await.map(|jobs| (None, jobs)),
        JobQuery { after: None, limit: None, .. } => {
            return answered_with_json(all_jobs(&api.jobs, &list).await);
        }
        JobQuery { after, limit, .. } => {
            let page = async {
                let limit = page_size(limit, 0)?;
                let fetched =
                    fetch_page(limit, |limit| api.jobs.job_page(after.clone(), limit)).await?;

                let last = fetched.page.last().filter(|_| fetched.page.len() == fetched.limit);
                Ok((last.map(|job| job.name.clone()), fetched.page))
            };
            page.await
        }
    };
    answered(page.map(|(next, jobs)| JobList { jobs, next, stale: api.jobs.staleness(), ..list }))
}

async fn runs(
    State(api): State<Arc<Api>>,
    Extension(visitor): Extension<Visitor>,
    JobsQuery(query): JobsQuery<RunQuery>,
) -> Response {
    let RunQuery { job, run, graph, state, before, limit } = query;
    if run.or(graph).or(before).is_none() && state.is_none() && limit.is_none() {
        return answered_with_json(all_runs(&api.jobs, job).await);
    }
    let page = async {
        if let Some(state) = state.as_ref().filter(|state| !is_run_state(state)) {
            return Err(bad_request(format!("state: no run can be '{}'", state.escape_debug())));
        }
        let filter = RunFilter { job, run, graph, state, before, limit: page_size(limit, 1)? };
        let fetch = |limit| api.jobs.run_page(RunFilter { limit, ..filter.clone() });
        let mut page = fetch_page(filter.limit, fetch).await?.page;

        if run.is_some()
            && visitor.role >= Some(Role::Write)
            && let Some(status) = page.runs.first_mut()
        {
            status.body = body_of_failed_task(&api.jobs, status).await;
        }
        Ok(page)
    };
    answered(page.await)
}

async fn body_of_failed_task(jobs: &JobQueries, run: &RunStatus) -> Option<String> {
    if run.cause != "task" || !["Failed", "TimedOut", "Unknown"].contains(&&*run.state) {
        return None;
    }

    let request = TaskRequest {
        job: run.job.clone(),
        name: run.task.clone().unwrap_or_else(|| run.run.to_string()),
        action: TaskAction::Read,
        with_body: true,
    };
    jobs.task(request).await.ok().filter(|task| task.run == run.run)?.body
}

async fn plan_backfill(
    State(api): State<Arc<Api>>,
    JobsQuery(range): JobsQuery<BackfillRange>,
) -> Response {
    answered(api.jobs.plan_backfill(range).await)
}

async fn pools(State(api): State<Arc<Api>>) -> Response {
    answered(api.jobs.pools().await.map(|pools| PoolList { pools }))
}

async fn workers(State(api): State<Arc<Api>>) -> Response {
    answered(api.jobs.workers().await.map(|workers| WorkerList { workers }))
}

async fn output(State(api): State<Arc<Api>>, JobsQuery(query): JobsQuery<OutputQuery>) -> Response {
    answered(api.jobs.output_part(RunId(query.run), query.attempt, query.from).await)
}

async fn write(
    State(api): State<Arc<Api>>,
    Extension(control): Extension<Arc<ControlPlane>>,
    Extension(visitor): Extension<Visitor>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let presented = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let presented = presented.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default();
    if let Some(role) = visitor.role.filter(|role| *role < Role::Write) {
        return rejection(StatusCode::FORBIDDEN, visitor.lacks(role, Role::Write));
    }
    if visitor.enqueue_jobs.is_none()
        && !api.token.as_ref().is_some_and(|token| token.admits(presented))
    {
        let text = "changes need the header `Authorization: Bearer TOKEN` with the token in the \
            file admin.token of the node's data directory";
        return rejection(StatusCode::UNAUTHORIZED, visitor.unauthenticated(text).into());
    }
    let (request, warning) = match read_request(body, query.as_deref(), &visitor) {
        Ok(read) => read,
        Err(error) => return answered(Err::<(), _>(error)),
    };
    let key = match idempotency_key(&headers) {
        Ok(key) => key,
        Err(refused) => return answered(Err::<(), _>(refused)),
    };
    // Tasks are the application's data, and would displace all other entries of the audit log.
    let is_audited = match &request {
        JobRequest::Enqueue { .. } => false,
        JobRequest::Release(release) => !release.dry_run,
        _ => true,
    };
    let what = is_audited.then(|| request.to_string());
    let (jobs, requested) = (api.jobs.clone(), request.clone());
    // On a task of its own: the request is recorded even if its client disconnects meanwhile.
    let task = tokio::spawn(async move {
        require_level(&control, request.feature_level().max(key.is_some().into())).await?;
        if matches!(request, JobRequest::Forget(_)) {
            let control = control.clone();
            let loaded =
                tokio::task::spawn_blocking(move || control.jobs().load_absent_jobs()).await;
            loaded.map_err(|error| JobError::unavailable(error.to_string()))??;
        }
        let submitted = submit(&api.jobs, request, key).await?;
        if let Some(what) = what {
            // It may wait for the disk, or for other nodes.
            let record = move || control.record_request(&visitor.writer, &what);
            let _ = tokio::task::spawn_blocking(record).await;
        }
        Ok(submitted)
    });

    let result = task.await.unwrap_or_else(|error| Err(JobError::unavailable(error.to_string())));
    let numbers = |runs: Vec<RunId>| runs.into_iter().map(|run| run.0).collect();
    answered(result.map(|submitted| JobResponse {
        runs: numbers(submitted.runs),
        duplicates: numbers(submitted.duplicates),
        released: submitted.released,
        note: jobs.note(&requested).or(warning),
    }))
}

/// Raises the cluster's feature level to the one that a request needs.
pub(super) async fn require_level(control: &Arc<ControlPlane>, level: u32) -> Result<(), JobError> {
    if level == 0 {
        return Ok(());
    }

    let control = control.clone();
    let gate = tokio::task::spawn_blocking(move || control.require_job_level(level)).await;
    gate.map_err(|error| JobError::unavailable(error.to_string()))?
}

async fn submit(
    jobs: &JobQueries,
    request: JobRequest,
    key: Option<String>,
) -> Result<Submitted, JobError> {
    if matches!(request, JobRequest::Enqueue { .. } | JobRequest::Release(_)) {
        match jobs.submit(request.clone(), key.clone()).await {
            // The scheduler of an earlier release takes the tasks without naming the duplicates.
            Err(error) if error.status == StatusCode::NOT_IMPLEMENTED => {}
            result => return result,
        }
    }

    Ok(Submitted { runs: jobs.act(request, key).await?, ..Submitted::default() })
}

pub(super) fn read_body(body: Result<Bytes, BytesRejection>) -> Result<Bytes, JobError> {
    body.map_err(|error| {
        let message = match error.status() {
            StatusCode::PAYLOAD_TOO_LARGE => {
                format!("a request may have {} MiB", MAX_TASK_REQUEST_BYTES >> 20)
            }
            _ => error.body_text(),
        };
        JobError { status: error.status().as_u16(), message }
    })
}

/// Parses and checks a request. Also returns a warning about its unknown fields.
fn read_request(
    body: Result<Bytes, BytesRejection>,
    query: Option<&str>,
    visitor: &Visitor,
) -> Result<(JobRequest, Option<String>), JobError> {
    let body = read_body(body)?;
    let request = serde_json::from_slice(&body).map_err(|error| {
        bad_request(format!("the body: {}", JsonError::locate::<JobRequest>(&body, error)))
    })?;
    if let Some(allowed) = &visitor.enqueue_jobs {
        let is_allowed =
            |job: &str| allowed.iter().any(|it| it == job.strip_prefix("default/").unwrap_or(job));
        if !matches!(&request, JobRequest::Enqueue { job, .. } if is_allowed(job)) {
            let message = format!(
                "{} may only enqueue tasks for {}",
                visitor.writer.name,
                allowed.join(", ")
            );
            return Err(JobError { status: StatusCode::FORBIDDEN.as_u16(), message });
        }
    }
    let warning = jobs::check_fields(&request, &body, query.unwrap_or_default());
    let warning = warning.map_err(|error| bad_request(error.to_string()))?;
    if let JobRequest::Enqueue { tasks, .. } = &request {
        jobs::check_tasks(tasks, jiff::Timestamp::now())
            .map_err(|error| JobError { status: error.status(), message: error.to_string() })?;
    }
    Ok((request, warning))
}

pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, JobError> {
    let Some(value) = headers.get(IDEMPOTENCY_KEY) else { return Ok(None) };
    let key = value.to_str().ok().filter(|key| (1..=MAX_KEY_BYTES).contains(&key.len()));
    key.map(|key| Some(key.to_owned())).ok_or_else(|| {
        bad_request(format!("{IDEMPOTENCY_KEY}: expected 1 to {MAX_KEY_BYTES} ASCII characters"))
    })
}

pub(super) fn answered(response: Result<impl Serialize, JobError>) -> Response {
    match response {
        Ok(value) => json(&value),
        Err(JobError { status, message }) => {
            rejection(StatusCode::from_u16(status).unwrap_or(StatusCode::CONFLICT), message)
        }
    }
}

fn answered_with_json(response: Result<Vec<u8>, JobError>) -> Response {
    response.map_or_else(|error| answered(Err::<(), _>(error)), json_response)
}

pub(super) fn rejection(status: StatusCode, message: String) -> Response {
    (status, json(&JobRejection { message })).into_response()
}

fn json(value: &impl Serialize) -> Response {
    match serde_json::to_string(value) {
        Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text + "\n").into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

//! The routes below `/api/v1/jobs/NAME/tasks`, with which an application uses the queue of a job.
//!
//! Tasks are the application's data, so these routes write nothing to the audit log.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, QueryRejection};
use axum::extract::{DefaultBodyLimit, Path, Query, RawQuery, State};
use axum::handler::Handler;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::from_fn;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use jobs::{
    CreatedTask, JobError, JobQueries, JobRequest, JsonError, MAX_TASK_REQUEST_BYTES, NewTask,
    TaskAction, TaskFilter, TaskPage, TaskRequest, TaskStatus,
};
use serde::Deserialize;

use super::job_lists::fetch_page;
use super::jobs::{
    IDEMPOTENCY_HEADER, JOBS, answered, bad_request, idempotency_key, page_size, read_body,
    require_level,
};
use super::request_body::ask_for_room;
use super::routes::Routes;
use super::{Role, Visitor};
use crate::service::ControlPlane;

const TASKS: &str = "/api/v1/jobs/{name}/tasks";
const TASK: &str = "/api/v1/jobs/{name}/tasks/{id}";

/// The feature level from which an ID can be freed.
const DELETE_LEVEL: u32 = 6;

#[derive(Deserialize)]
struct ListQuery {
    state: Option<String>,
    #[serde(default)]
    from: u64,
    limit: Option<usize>,
}

#[derive(Deserialize)]
struct TaskPath {
    name: String,
    id: String,
}

pub(super) fn router(jobs: JobQueries) -> Router {
    let limit = DefaultBodyLimit::max(MAX_TASK_REQUEST_BYTES);
    let create = create.layer(from_fn(ask_for_room));

    Router::new()
        .route(TASKS, get(list).post(create).layer(limit))
        .route(TASK, get(one_task).post(one_task).delete(one_task))
        .with_state(jobs)
}

/// Whether a path is one of these routes.
pub(super) fn is_route(path: &str) -> bool {
    let segments: Vec<&str> = path.strip_prefix(JOBS).unwrap_or_default().split('/').collect();
    matches!(segments[..], ["", _, "tasks"] | ["", _, "tasks", _])
}

/// Adds the routes to the OpenAPI document.
pub(super) fn describe(routes: &mut Routes) {
    let page = [
        ("state", "Only `waiting`, `running` or `failed` tasks.", false),
        ("from", "The lowest run number.", false),
        ("limit", "The size of the page, at most 1000.", false),
    ];
    let summary = "The unfinished and failed tasks of a job.";
    routes.describe::<(), TaskPage>(TASKS, "get", summary, &page, Role::Read);
    routes.describe::<NewTask, CreatedTask>(TASKS, "post", "Add a task.", &[], Role::Write);
    routes.document.add_parameter(TASKS, "post", "header", IDEMPOTENCY_HEADER);

    routes.describe::<(), TaskStatus>(TASK, "get", "A task, or its outcome.", &[], Role::Read);
    let summary = "Make a failed or waiting task due now.";
    routes.describe::<(), TaskStatus>(TASK, "post", summary, &[], Role::Write);
    let summary = "Delete a task, end its attempt, and free its ID.";
    routes.describe::<(), TaskStatus>(TASK, "delete", summary, &[], Role::Write);

    let name = ("name", "The name of the job, such as mail or ops/mail.", true);
    let id = ("id", "The ID of the task, or the run number of a task without one.", true);
    let operations =
        [(TASKS, "get"), (TASKS, "post"), (TASK, "get"), (TASK, "post"), (TASK, "delete")];
    for (path, method) in operations {
        routes.document.add_parameter(path, method, "path", name);
        if path == TASK {
            routes.document.add_parameter(path, method, "path", id);
        }

        let roles = match method {
            "get" => "Needs the role `tasks` for this job, or `write`. `read` gets no bodies.",
            _ => "Needs the role `tasks` for this job, or `write`.",
        };
        routes.document.set_description(path, method, roles);
    }
}

fn error(status: StatusCode, message: String) -> JobError {
    JobError { status: status.as_u16(), message }
}

/// Checks that the visitor may read the tasks of a job, and returns whether that includes their
/// bodies and changing them.
fn check_reader(visitor: &Visitor, job: &str) -> Result<bool, JobError> {
    let Some(allowed) = &visitor.task_jobs else { return Ok(visitor.role >= Some(Role::Write)) };

    let job = job.strip_prefix("default/").unwrap_or(job);
    if allowed.iter().any(|name| name == job) {
        return Ok(true);
    }
    let message =
        format!("{} may only use the tasks of {}", visitor.writer.name, allowed.join(", "));
    Err(error(StatusCode::FORBIDDEN, message))
}

fn check_writer(visitor: &Visitor, job: &str) -> Result<(), JobError> {
    if check_reader(visitor, job)? {
        return Ok(());
    }

    let missing = "changes of tasks need the header `Authorization: Bearer TOKEN` with the token in \
        the file admin.token of the node's data directory, or a token from --admin-access";
    Err(match visitor.role {
        Some(role) => error(StatusCode::FORBIDDEN, visitor.lacks(role, Role::Write)),
        None => error(StatusCode::UNAUTHORIZED, visitor.unauthenticated(missing).into()),
    })
}

async fn list(
    State(jobs): State<JobQueries>,
    Extension(visitor): Extension<Visitor>,
    Path(job): Path<String>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Response {
    let page = async {
        let with_bodies = check_reader(&visitor, &job)?;
        let Query(query) = query.map_err(|error| bad_request(error.body_text()))?;
        let group = query.state.as_deref().map(str::parse).transpose();
        let group = group.map_err(|error| bad_request(format!("state: {error}")))?;
        let limit = page_size(query.limit, 0)?;

        let filter =
            |limit| TaskFilter { job: job.clone(), group, from: query.from, limit, with_bodies };
        fetch_page(limit, |limit| jobs.task_page(filter(limit))).await.map(|fetched| fetched.page)
    };
    answered(page.await)
}

async fn create(
    State(jobs): State<JobQueries>,
    Extension(control): Extension<Arc<ControlPlane>>,
    Extension(visitor): Extension<Visitor>,
    Path(job): Path<String>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let created = async {
        check_writer(&visitor, &job)?;
        reject_query(query.as_deref())?;
        let key = idempotency_key(&headers)?;
        let request = JobRequest::Enqueue { job: job.clone(), tasks: [read_task(body)?].into() };

        require_level(&control, request.feature_level()).await?;
        let submitted = match jobs.submit(request, key).await {
            // The scheduler reports an unknown job as a conflict, but here it is a part of the path.
            Err(conflict) if conflict.status == StatusCode::CONFLICT => {
                return Err(jobs.one_job(&job).await.err().unwrap_or(conflict));
            }
            result => result?,
        };

        let run = submitted.runs.first().map_or(0, |run| run.0);
        Ok(CreatedTask { run, duplicate: !submitted.duplicates.is_empty() })
    };
    answered(created.await)
}

fn read_task(body: Result<Bytes, BytesRejection>) -> Result<NewTask, JobError> {
    let body = read_body(body)?;
    let task: NewTask = serde_json::from_slice(&body).map_err(|error| {
        let error = JsonError::locate::<NewTask>(&body, error);
        bad_request(format!("expected a task in JSON: {error}"))
    })?;

    jobs::check_tasks(std::slice::from_ref(&task), jiff::Timestamp::now())
        .map_err(|error| JobError { status: error.status(), message: error.to_string() })?;
    Ok(task)
}

/// Ignoring a parameter such as `delay` or `dryRun` would do what the client has not asked for.
fn reject_query(query: Option<&str>) -> Result<(), JobError> {
    match query {
        None | Some("") => Ok(()),
        Some(_) => Err(bad_request("this request takes no query parameters".into())),
    }
}

async fn one_task(
    State(jobs): State<JobQueries>,
    Extension(control): Extension<Arc<ControlPlane>>,
    Extension(visitor): Extension<Visitor>,
    Path(path): Path<TaskPath>,
    RawQuery(query): RawQuery,
    method: Method,
    body: Bytes,
) -> Response {
    let action = match method {
        Method::POST => TaskAction::Retry,
        Method::DELETE => TaskAction::Delete,
        _ => TaskAction::Read,
    };

    let task = async {
        let with_body = check_reader(&visitor, &path.name)?;
        if action != TaskAction::Read {
            check_writer(&visitor, &path.name)?;
            reject_query(query.as_deref())?;
        }
        if !matches!(body.trim_ascii(), b"" | b"{}" | b"null") {
            let message = "this request takes no body; a POST to jobs/NAME/tasks adds a task";
            return Err(bad_request(message.into()));
        }

        if action == TaskAction::Delete {
            require_level(&control, DELETE_LEVEL).await?;
        }
        jobs.task(TaskRequest { job: path.name, name: path.id, action, with_body }).await
    };
    answered(task.await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_covers_only_the_routes_of_tasks() {
        for path in ["/api/v1/jobs/mail/tasks", "/api/v1/jobs/ops%2Fmail/tasks/a%2Fb"] {
            assert!(is_route(path), "{path}");
        }
        for path in ["/api/v1/jobs", "/api/v1/jobs/runs", "/api/v1/jobs/a/tasks/b/c", "/ui/tasks"] {
            assert!(!is_route(path), "{path}");
        }
    }
}

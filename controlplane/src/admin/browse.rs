//! Routes for dashboards such as the console: statistics of all nodes, and pages of long lists.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use documents::resources::{find_kind, unknown_kind};
use jobs::{JobBrowser, JobCursor, JobGraph, JobPage, JobSearch};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::loaded::Route;
use super::routes::{
    Parameter, QueryPairs, Refused, Routes, json_if_room, json_text, rejection, response,
};
use super::{Role, Source, Visitor};
pub use crate::service::Search;
use crate::service::{ControlPlane, SlowCommands};

const USER: &str = "/api/v1/user";
const ROUTES: &str = "/api/v1/routes";
const SLOW_COMMANDS: &str = "/api/v1/cache/slow-commands";
const JOB_SEARCH: &str = "/api/v1/jobs/search";
const JOB_GRAPH: &str = "/api/v1/jobs/graph";

const DEFAULT_PAGE_SIZE: usize = 50;
const MAX_PAGE_SIZE: usize = 200;
const TEXT: Parameter = ("q", "Text to search for.", false);
const OFFSET: Parameter = ("offset", "The number of matches to skip.", false);
const LIMIT: Parameter = ("limit", "The size of the page: 50 by default, at most 200.", false);

/// Response of `GET /api/v1/routes`.
#[derive(Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RoutePage {
    /// The number of matches that fit the search.
    pub total: usize,
    /// The number of matches with an unhealthy backend. They come first.
    pub unhealthy: usize,
    /// The matches on the page, once for each listener.
    pub routes: Vec<Route>,
    /// Whether the circuit breaker is open, for the page's backends that have one.
    pub circuit_breakers: BTreeMap<String, bool>,
    /// The limit of parallel requests, for the page's backends with `adaptiveConcurrency`. It is null
    /// while the backend keeps up.
    pub adaptive_limits: BTreeMap<String, Option<u32>>,
}

/// Response of `GET /api/v1/user`.
#[derive(Debug, Serialize, JsonSchema)]
struct User {
    /// The user's name; empty without valid credentials.
    name: String,
    /// `read`, `write` or `admin`; null without valid credentials.
    role: Option<String>,
}

/// Adds the routes that need only the control plane, and describes those of [`router`].
pub(super) fn add_routes(routes: Routes) -> Routes {
    let kind = ("kind", "Only this kind, such as HTTPRoute.", false);
    let revision = [("revision", "Its number.", true)];
    let mut routes = routes
        .read("/api/v1/stats", "The counters of all nodes.", &[], |control, _| Ok(control.stats()))
        .read("/api/v1/stats/history", "The traffic of the last hour.", &[], |control, _| {
            Ok(control.traffic_history())
        })
        .read(
            "/api/v1/routes/traffic",
            "A page of the request rates of routes on all nodes.",
            &[TEXT, OFFSET, LIMIT],
            |control, query| Ok(control.route_traffic(&search(query)?)),
        )
        .read("/api/v1/edges", "Request rates between services.", &[], |control, _| {
            Ok(control.edges())
        })
        .read(
            "/api/v1/revisions",
            "The last revisions with their first changes.",
            &[],
            |control, _| Ok(control.revisions()),
        )
        .read(
            "/api/v1/revisions/diff",
            "The documents before and after a revision.",
            &revision,
            |control, query| {
                let revision = number(query, "revision")?.ok_or_else(|| missing("revision"))?;
                let unknown = || {
                    rejection(
                        StatusCode::NOT_FOUND,
                        format!("the history has no revision {revision}"),
                    )
                };
                control.revision_diff(revision)?.ok_or_else(unknown)
            },
        )
        .read(
            "/api/v1/documents/search",
            "A page of documents, without their secrets.",
            &[TEXT, kind, OFFSET, LIMIT],
            |control, query| {
                let kind = query.get("kind").map(|word| {
                    find_kind(word)
                        .ok_or_else(|| rejection(StatusCode::NOT_FOUND, unknown_kind(word)))
                });
                Ok(control.search_documents(kind.transpose()?, &search(query)?)?)
            },
        );
    let page = [TEXT, OFFSET, LIMIT];
    let names = ("names", "Names of jobs with commas between them, instead of a search.", false);
    let graph = [
        ("job", "A step of the graph.", true),
        ("run", "A run of that step; by default the latest.", false),
    ];
    routes.describe::<(), User>(USER, "get", "The user of the request.", &[], Role::Read);
    let summary = "A page of this node's routing table.";
    routes.describe::<(), RoutePage>(ROUTES, "get", summary, &page, Role::Read);
    let summary = "The slow Redis commands of all nodes. Their arguments need the role `write`.";
    routes.describe::<(), SlowCommands>(SLOW_COMMANDS, "get", summary, &[], Role::Read);
    let only = ("only", "Only jobs that are `failed`, `active` or `paused`.", false);
    let sort = ("sort", "`name` (default), `last` for the latest run first, or `next`.", false);
    let after = ("after", "The `next` of a partial page, to continue its search.", false);
    let parameters = [TEXT, OFFSET, LIMIT, names, only, sort, after];
    routes.describe::<(), JobPage>(JOB_SEARCH, "get", "A page of jobs.", &parameters, Role::Read);
    let summary = "The steps of a graph of jobs, and their runs.";
    routes.describe::<(), JobGraph>(JOB_GRAPH, "get", summary, &graph, Role::Read);
    routes
}

pub(super) fn router(source: Arc<dyn Source>, control: Arc<ControlPlane>) -> Router {
    let browser = Arc::new(JobBrowser::new(control.jobs()));
    let user = |Extension(visitor): Extension<Visitor>| {
        let role = visitor.role.map(|role| format!("{role:?}").to_lowercase());
        response(move || Ok(json_text(&User { name: visitor.writer.name, role })))
    };
    let routes = move |Query(query): Query<QueryPairs>| {
        response(move || json_if_room(&source.search_routes(&search(&query)?)))
    };
    let slow_commands = move |Extension(visitor): Extension<Visitor>| {
        response(move || json_if_room(&control.slow_commands(visitor.role >= Some(Role::Write))))
    };
    Router::new()
        .route(USER, get(user))
        .route(ROUTES, get(routes))
        .route(SLOW_COMMANDS, get(slow_commands))
        .route(JOB_SEARCH, get(search_jobs))
        .route(JOB_GRAPH, get(job_graph))
        .with_state(browser)
}

async fn search_jobs(
    State(jobs): State<Arc<JobBrowser>>,
    Query(query): Query<QueryPairs>,
) -> Response {
    let page = async {
        let Search { text, offset, limit } = search(&query)?;
        let page = match query.get("names") {
            Some(names) => {
                let names: Vec<_> = names.split(',').take(limit).map(str::to_owned).collect();
                jobs.by_names(&names).await
            }
            None => {
                let (condition, order) =
                    (choice(&query, "only")?, choice(&query, "sort")?.unwrap_or_default());
                let after = job_cursor(&query)?;
                jobs.search(JobSearch { text, condition, order, offset, limit, after }).await
            }
        };
        json_if_room(&page.map_err(job_error)?)
    };
    let page = page.await;
    response(|| page).await
}

fn job_cursor(query: &QueryPairs) -> Result<Option<JobCursor>, Refused> {
    let invalid =
        || rejection(StatusCode::BAD_REQUEST, "after: expected the `next` of a page".into());
    query.get("after").map(|text| JobCursor::parse(text).ok_or_else(invalid)).transpose()
}

async fn job_graph(
    State(jobs): State<Arc<JobBrowser>>,
    Query(query): Query<QueryPairs>,
) -> Response {
    let graph = async {
        let job = query.get("job").ok_or_else(|| missing("job"))?;
        let run = number(&query, "run")?;
        json_if_room(&jobs.graph(job, run).await.map_err(job_error)?)
    };
    let graph = graph.await;
    response(|| graph).await
}

fn job_error(error: jobs::JobError) -> Refused {
    rejection(StatusCode::from_u16(error.status).unwrap_or(StatusCode::CONFLICT), error.message)
}

pub(super) fn missing(parameter: &str) -> Refused {
    rejection(StatusCode::BAD_REQUEST, format!("the parameter `{parameter}` is missing"))
}

pub(super) fn number<T: FromStr>(
    query: &QueryPairs,
    parameter: &str,
) -> Result<Option<T>, Refused> {
    let invalid = |_| rejection(StatusCode::BAD_REQUEST, format!("{parameter}: expected a number"));
    query.get(parameter).map(|text| text.parse().map_err(invalid)).transpose()
}

/// Parses a parameter that names a variant of an enum.
fn choice<T: DeserializeOwned>(query: &QueryPairs, parameter: &str) -> Result<Option<T>, Refused> {
    let invalid = |error| rejection(StatusCode::BAD_REQUEST, format!("{parameter}: {error}"));
    query
        .get(parameter)
        .map(|text| serde_json::from_value(text.as_str().into()).map_err(invalid))
        .transpose()
}

pub(super) fn search(query: &QueryPairs) -> Result<Search, Refused> {
    Ok(Search {
        text: query.get("q").map_or_else(String::new, |text| text.trim().to_lowercase()),
        offset: number(query, "offset")?.unwrap_or(0),
        limit: number(query, "limit")?.unwrap_or(DEFAULT_PAGE_SIZE).min(MAX_PAGE_SIZE),
    })
}

//! `/config` and `/routes`: the loaded configuration as text or JSON, with secrets masked.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::RawQuery;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base::room::{self, AMPLE_BYTES, Need};
use documents::resources::listed::masked;
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use serde_json::json;

use super::Source;
use crate::response::{Growth, NoRoom, ResponseBuffer};
use crate::service::{LoadedDocuments, Search};
use crate::table::table;

/// Row limit of `/routes`. A configuration may have a million routes.
pub const MAX_ROUTES: usize = 10_000;
/// Number of rows from which the size of `/routes` is estimated.
const SAMPLED_ROUTES: usize = 16;
/// The memory of a [`Route`] and its row in a table, as a multiple of its JSON.
const ROUTE_EXPANSION: usize = 5;

/// The active routing table.
#[derive(Clone, Debug, Serialize)]
pub struct RouteList {
    /// Generation of the configuration that produced the table.
    pub generation: u64,
    /// Routes in precedence order: the first match wins.
    pub routes: Vec<Route>,
    /// Number of routes beyond [`MAX_ROUTES`].
    pub omitted: usize,
}

/// A match of a route at one listener.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Route {
    /// Address of the listener; null if its port is not open.
    pub listener: Option<SocketAddr>,
    /// `http` or `tcp`.
    pub protocol: &'static str,
    /// `example.com`, `*.example.com`, or `*` for all.
    pub host: String,
    /// The path to match.
    pub path: String,
    /// `Exact`, or `PathPrefix` where paths below it match, too.
    pub path_type: &'static str,
    /// The method to match; null for any.
    pub method: Option<String>,
    /// Headers that a request must have.
    pub headers: Vec<Field>,
    /// Query parameters that a request must have.
    pub query_params: Vec<Field>,
    /// `namespace/name` of the document.
    pub route: String,
    /// The rule's name, or its position.
    pub rule: String,
    /// Rate limits by name.
    pub limits: Vec<String>,
    /// Destinations of matching requests.
    pub backends: Vec<Backend>,
    /// `namespace/name` of the job for which an Enqueue filter stores the requests as tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
}

/// A header or query parameter to match.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Field {
    name: String,
    value: String,
}

impl Field {
    /// Creates a name-value pair, masking the value if the name denotes a secret.
    #[must_use]
    pub fn new(name: &str, value: &str) -> Self {
        Self { name: name.into(), value: masked(name, value).into() }
    }
}

/// A port of a Service.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Backend {
    /// `namespace/name:port`; null if the reference is unresolved.
    pub name: Option<String>,
    /// Weight relative to the rule's other backends.
    pub weight: u32,
    /// Addresses of the backend.
    pub endpoints: Vec<Endpoint>,
}

/// An address of a backend.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Endpoint {
    /// IP address and port, or `unix:PATH`.
    pub address: String,
    /// Whether the endpoint receives requests.
    pub state: EndpointState,
    /// Number of consecutive failed requests.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub failures: u32,
    /// Reason of the last failure, as in the access log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Reason why the endpoint's health checks fail, if they do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_check: Option<String>,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// Whether an endpoint gets requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EndpointState {
    /// Receives requests.
    Ready,
    /// Temporarily excluded after failures.
    Ejected,
}

impl EndpointState {
    fn word(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Ejected => "ejected",
        }
    }
}

/// Output format of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Text,
    Json,
}

pub(super) fn router(source: Arc<dyn Source>) -> Router {
    let documents = source.clone();
    let config = move |form| {
        let loaded = documents.documents();
        let mut growth = Growth::default();
        growth.add(loaded.index_bytes())?;

        match form {
            Form::Text => documents_text(&loaded),
            Form::Json => documents_json(&loaded),
        }
    };
    let routes = move |form| {
        let mut growth = Growth::default();
        growth.add(route_list_bytes(&*source))?;

        let list = source.routes();
        match form {
            Form::Text => routes_text(&list, growth).map(String::into_bytes),
            Form::Json => {
                drop(growth);
                routes_json(&list)
            }
        }
    };
    Router::new().route("/config", page(config)).route("/routes", page(routes))
}

/// Estimates the memory of [`Source::routes`] and of their table. 0 if the node has ample room.
fn route_list_bytes(source: &dyn Source) -> usize {
    if room::left(Need::Work) as u64 > AMPLE_BYTES {
        return 0;
    }

    let sample = source.search_routes(&Search { limit: SAMPLED_ROUTES, ..Search::default() });
    let sample_bytes = serde_json::to_vec(&sample.routes).map_or(0, |text| text.len());
    let sampled = sample.total.clamp(1, SAMPLED_ROUTES);

    ROUTE_EXPANSION * sample_bytes / sampled * sample.total.min(MAX_ROUTES)
}

fn page(
    write: impl Fn(Form) -> Result<Vec<u8>, NoRoom> + Clone + Send + Sync + 'static,
) -> axum::routing::MethodRouter {
    get(move |RawQuery(query): RawQuery, headers: HeaderMap| async move {
        let form = match form(query.as_deref(), &headers) {
            Ok(form) => form,
            Err(reason) => return (StatusCode::BAD_REQUEST, reason).into_response(),
        };
        // Rendering a large configuration is slow and must not delay health checks.
        match tokio::task::spawn_blocking(move || write(form)).await {
            Ok(Ok(text)) => response(form, text),
            Ok(Err(error)) => (StatusCode::TOO_MANY_REQUESTS, format!("{error}\n")).into_response(),
            Err(error) => {
                tracing::error!(%error, "a page of the admin port has failed");
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
        }
    })
}

fn response(form: Form, text: Vec<u8>) -> Response {
    let kind = match form {
        Form::Text => "text/plain; charset=utf-8",
        Form::Json => "application/json",
    };
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}

/// Selects the output format. `?format=` overrides `Accept`.
fn form(query: Option<&str>, headers: &HeaderMap) -> Result<Form, &'static str> {
    let mut requested = query.unwrap_or_default().split('&');
    match requested.find_map(|pair| pair.strip_prefix("format=")) {
        Some("json") => return Ok(Form::Json),
        Some("text") => return Ok(Form::Text),
        Some(_) => return Err("format: expected json or text\n"),
        None => {}
    }
    let accepts = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let wants_json = accepts.into_iter().any(|value| value.contains("application/json"));
    Ok(if wants_json { Form::Json } else { Form::Text })
}

/// Serializes as a list whose elements exist one at a time.
struct Elements<F>(F);

impl<F: Fn() -> I, I: Iterator<Item: Serialize>> Serialize for Elements<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0())
    }
}

fn documents_json(loaded: &LoadedDocuments) -> Result<Vec<u8>, NoRoom> {
    #[derive(Serialize)]
    struct Page<L> {
        documents: L,
        generation: u64,
    }

    let documents = Elements(|| {
        loaded.iter().map(|it| json!({"source": it.source.to_string(), "document": it.document()}))
    });
    ResponseBuffer::pretty_json(&Page { documents, generation: loaded.generation })
}

fn routes_json(list: &RouteList) -> Result<Vec<u8>, NoRoom> {
    #[derive(Serialize)]
    struct Page<L> {
        generation: u64,
        omitted: usize,
        routes: L,
    }

    // A `Value` sorts the fields by name.
    let routes = Elements(|| list.routes.iter().map(|route| json!(route)));
    ResponseBuffer::pretty_json(&Page {
        generation: list.generation,
        omitted: list.omitted,
        routes,
    })
}

/// Renders the documents as a YAML file that is loadable except for its masked secrets.
fn documents_text(loaded: &LoadedDocuments) -> Result<Vec<u8>, NoRoom> {
    let documents = loaded.iter();
    let head = format!("# configuration {}, documents: {}", loaded.generation, documents.len());

    let mut buffer = ResponseBuffer::default();
    buffer.append(head.as_bytes())?;

    for (n, listed) in documents.enumerate() {
        let document = listed.document();
        // JSON is valid YAML, so it serves as the fallback.
        let yaml = serde_saphyr::to_string(&document).unwrap_or_else(|_| document.to_string());
        let end = if n == 0 { "" } else { "---\n" };

        buffer.append(format!("\n{end}# {}\n{}", listed.source, yaml.trim_end()).as_bytes())?;
    }
    Ok(buffer.finish_line())
}

/// The size of the table of `rows` without its last column. One long cell widens all rows.
fn padded_bytes(rows: &[Vec<String>]) -> usize {
    let columns = rows.first().map_or(0, |head| head.len() - 1);
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);

    rows.len() * (0..columns).map(width).sum::<usize>()
}

fn routes_text(list: &RouteList, mut growth: Growth) -> Result<String, NoRoom> {
    if list.routes.is_empty() {
        return Ok(format!(
            "configuration {}: no routes; add them with `corelane apply FILE`, or start the node \
             with --proxy http://ADDRESS:PORT or --config FILE\n",
            list.generation
        ));
    }
    let head = ["LISTENER", "HOST", "PATH", "MATCH", "LIMITS", "BACKEND", "ENDPOINTS"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for route in &list.routes {
        let mut cells = route.cells();
        for backend in &route.backends {
            rows.push(cells.iter().cloned().chain(backend.cells(route.backends.len())).collect());
            cells = [const { String::new() }; 5]; // only once for several backends
        }
        if route.backends.is_empty() {
            rows.push(cells.iter().cloned().chain(["none".into(), "-".into()]).collect());
        }
    }

    growth.add(padded_bytes(&rows))?;
    let mut text = table(&rows);
    // Writing to a string cannot fail.
    if list.omitted > 0 {
        let _ = writeln!(text, "and {} more", list.omitted);
    }
    let backends = list.routes.iter().flat_map(|route| &route.backends);
    let endpoints = backends.flat_map(|backend| &backend.endpoints);
    // Deduplicate: an endpoint may belong to many routes.
    let failing = endpoints.filter(|it| it.failure.is_some() || it.failed_check.is_some());
    let endpoints: BTreeMap<_, _> = failing.map(|it| (&it.address, it)).collect();
    for (address, endpoint) in endpoints {
        if let Some(failure) = &endpoint.failed_check {
            let _ = writeln!(text, "{address}: its health checks fail ({failure})");
        }
        if let Some(failure) = &endpoint.failure {
            let failures = endpoint.failures;
            let requests = if failures == 1 { "request" } else { "requests" };
            let _ = writeln!(text, "{address}: the last {failures} {requests} failed ({failure})");
        }
    }
    Ok(text)
}

/// Replaces an empty table cell with a dash.
fn or_dash(text: String) -> String {
    if text.is_empty() { "-".into() } else { text }
}

impl Route {
    fn cells(&self) -> [String; 5] {
        let listener = self.listener.map_or_else(|| "closed".into(), |at| at.to_string());
        let path = match (self.protocol, self.path_type) {
            ("tcp", _) => "-".into(),
            (_, "Exact") => format!("{} (exact)", self.path),
            (_, "StringPrefix") => format!("{}*", self.path),
            _ => self.path.clone(),
        };
        let mut matches: Vec<String> = self.method.iter().cloned().collect();
        let displayed =
            |kind: &str, field: &Field| format!("{kind} {}={}", field.name, field.value);
        matches.extend(self.headers.iter().map(|field| displayed("header", field)));
        matches.extend(self.query_params.iter().map(|field| displayed("query", field)));
        let conditions = or_dash(matches.join(", "));
        [listener, self.host.clone(), path, conditions, or_dash(self.limits.join(","))]
    }
}

impl Backend {
    fn cells(&self, backends: usize) -> [String; 2] {
        let name = self.name.as_deref().unwrap_or("not there");
        let name = match backends {
            1 => name.to_owned(),
            _ => format!("{name} (weight {})", self.weight),
        };
        let endpoints =
            self.endpoints.iter().map(|it| format!("{} {}", it.address, it.state.word()));
        [name, or_dash(endpoints.collect::<Vec<_>>().join(", "))]
    }
}

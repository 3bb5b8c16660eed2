//! Builds the OpenAPI 3.0 document of the admin API, in a form from which clients can be generated.

mod dialect;

use schemars::JsonSchema;
use schemars::generate::{SchemaGenerator, SchemaSettings};
use serde_json::{Map, Value, json};

use super::Role;
use crate::api::Rejection;

const PREFIX: &str = "/api/v1/";

/// The names of operations, which become those of a generated client's functions. Other operations
/// are named after their method and path, as in `getStatsHistory`. Released names must not change.
const OPERATION_IDS: &[(&str, &str, &str)] = &[
    ("post", "apply", "applyDocuments"),
    ("post", "delete", "deleteDocument"),
    ("post", "rollback", "rollBack"),
    ("get", "documents", "listDocuments"),
    ("get", "jobs", "listJobs"),
    ("post", "jobs", "submitJobRequest"),
    ("get", "jobs/runs", "listRuns"),
    ("get", "jobs/output", "getRunOutput"),
    ("get", "jobs/workers", "listWorkers"),
    ("get", "jobs/pools", "listPools"),
    ("get", "jobs/search", "searchJobs"),
    ("get", "jobs/backfill", "planBackfill"),
    ("post", "jobs/{name}/tasks", "createTask"),
    ("get", "jobs/{name}/tasks", "listTasks"),
    ("get", "jobs/{name}/tasks/{id}", "getTask"),
    ("post", "jobs/{name}/tasks/{id}", "retryTask"),
    ("delete", "jobs/{name}/tasks/{id}", "deleteTask"),
];

/// The query parameters that are numbers in all operations. Others are described as text.
const INTEGER_PARAMETERS: [&str; 9] =
    ["attempt", "before", "db", "from", "graph", "limit", "offset", "revision", "run"];

/// Name, description and `required` flag of a parameter.
pub(crate) type Parameter = (&'static str, &'static str, bool);

/// An operation, without the types of its bodies.
pub(super) struct Operation<'a> {
    pub(super) path: &'a str,
    pub(super) method: &'a str,
    pub(super) summary: &'a str,
    /// The query parameters.
    pub(super) parameters: &'a [Parameter],
    pub(super) role: Role,
}

/// An OpenAPI document under construction.
pub(super) struct OpenApi {
    paths: Map<String, Value>,
    schemas: SchemaGenerator,
}

impl OpenApi {
    pub(super) fn new() -> Self {
        Self { paths: Map::new(), schemas: SchemaSettings::openapi3().into_generator() }
    }

    /// Adds an operation with the request body `R` and the response body `A`. `()` means none.
    pub(super) fn add<R: JsonSchema, A: JsonSchema>(&mut self, operation: &Operation<'_>) {
        let request = self.content::<R>();
        let response = self.content::<A>();
        self.insert(operation, request, response);
    }

    fn insert(
        &mut self,
        operation: &Operation<'_>,
        request: Option<Value>,
        response: Option<Value>,
    ) {
        let &Operation { path, method, summary, parameters, role } = operation;
        let name = path.strip_prefix(PREFIX).unwrap_or(path);

        let mut described = json!({
            "operationId": operation_id(method, name),
            "tags": [tag(name)],
            "summary": summary,
            "description": format!("Needs the role `{}`.", format!("{role:?}").to_lowercase()),
            "responses": {
                "200": {"description": "The request has succeeded."},
                "default": {"description": "The request is rejected.", "content": self.content::<Rejection>()},
            },
        });
        if let Some(content) = request {
            described["requestBody"] = json!({"required": true, "content": content});
        }
        if let Some(content) = response {
            described["responses"]["200"]["content"] = content;
        }
        self.paths.entry(path).or_insert_with(|| json!({}))[method] = described;

        for parameter in parameters {
            self.add_parameter(path, method, "query", *parameter);
        }
    }

    /// Adds a parameter to an operation. `location` is `query`, `path` or `header`.
    pub(super) fn add_parameter(
        &mut self,
        path: &str,
        method: &str,
        location: &str,
        parameter: Parameter,
    ) {
        let (name, description, is_required) = parameter;
        let schema = match INTEGER_PARAMETERS.contains(&name) {
            true => json!({"type": "integer", "format": "int64", "minimum": 0}),
            false => json!({"type": "string"}),
        };
        let described = json!({
            "name": name,
            "in": location,
            "description": description,
            "required": is_required,
            "schema": schema,
        });

        match &mut self.paths[path][method]["parameters"] {
            Value::Array(parameters) => parameters.push(described),
            none => *none = json!([described]),
        }
    }

    /// Replaces the text that says which role an operation needs.
    pub(super) fn set_description(&mut self, path: &str, method: &str, description: &str) {
        self.paths[path][method]["description"] = description.into();
    }

    pub(super) fn finish(mut self) -> Value {
        let schemas = dialect::convert_all(self.schemas.take_definitions(true));
        json!({
            "openapi": "3.0.3",
            "info": {
                "title": "Corelane",
                "version": env!("CARGO_PKG_VERSION"),
                "description": "The admin port of a node. On loopback, reading needs no role.",
            },
            "paths": self.paths,
            "security": [{"token": []}],
            "components": {
                "schemas": schemas,
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            },
        })
    }

    /// The `content` of a JSON body; `None` for `()`.
    fn content<T: JsonSchema>(&mut self) -> Option<Value> {
        let mut schema = self.schemas.subschema_for::<T>();
        if schema.get("type").is_some_and(|kind| kind == "null") {
            return None;
        }

        // The generator transforms only the named schemas.
        self.schemas.transforms_mut().for_each(|transform| transform.transform(&mut schema));
        let mut schema = schema.to_value();
        dialect::convert(&mut schema);
        Some(json!({"application/json": {"schema": schema}}))
    }
}

fn operation_id(method: &str, name: &str) -> String {
    match OPERATION_IDS.iter().find(|entry| entry.0 == method && entry.1 == name) {
        Some((.., id)) => (*id).to_owned(),
        None => method.to_owned() + &dialect::pascal_case(name),
    }
}

/// The group of an operation, which becomes a module or class of a generated client.
fn tag(name: &str) -> &str {
    match name.split('/').next().unwrap_or(name) {
        "apply" | "delete" | "rollback" | "history" | "audit" | "changes" | "revisions" => {
            "documents"
        }
        first => first,
    }
}

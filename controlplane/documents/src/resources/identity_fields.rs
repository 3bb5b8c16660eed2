//! Detects the document fields for authentication and for request-dependent rate limits, which
//! earlier releases reject.

use serde_json::Value;

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn has_any(object: &Value, fields: &[&str]) -> bool {
    fields.iter().any(|field| object.get(field).is_some())
}

/// Whether a document, as canonical JSON, is an AuthPolicy, or uses consumers, JWT claims,
/// request-dependent rate limits, or a Gateway as the target of a policy.
pub fn has_identity_fields(document: &Value) -> bool {
    let spec = &document["spec"];
    let has_gateway = || items(&spec["targetRefs"]).any(|target| target["kind"] == "Gateway");
    match document["kind"].as_str().unwrap_or_default() {
        "AuthPolicy" => true,
        "AccessPolicy" => {
            has_gateway() || items(&spec["rules"]).any(|it| has_any(it, &["consumers", "claims"]))
        }
        "RateLimitPolicy" => has_gateway() || items(&spec["limits"]).any(has_plan),
        "HTTPRoute" | "GRPCRoute" | "HTTPFilter" => has_identity_variable(spec),
        _ => false,
    }
}

fn has_plan(limit: &Value) -> bool {
    let is_new_key = |key: &str| key == "client.consumer" || key.starts_with("claim:");
    has_any(limit, &["when", "chargeAfter"])
        || limit["cost"].is_object()
        || limit["cost"] == 0
        || items(&limit["overrides"]).chain([limit]).any(|it| it["rate"] == 0)
        || items(&limit["key"]).filter_map(Value::as_str).any(is_new_key)
}

fn has_identity_variable(value: &Value) -> bool {
    match value {
        Value::String(text) => text.contains("${client.consumer}") || text.contains("${claim:"),
        Value::Array(items) => items.iter().any(has_identity_variable),
        Value::Object(members) => members.values().any(has_identity_variable),
        _ => false,
    }
}

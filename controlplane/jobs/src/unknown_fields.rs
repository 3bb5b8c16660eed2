//! Finds the fields of a request that the API does not know. Ignoring `dryRun` or `delay` would run
//! something that the client has not asked for.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;

use super::api::JobRequest;

/// Parts of the names with which other systems choose what runs, when, or with which input.
const SIGNIFICANT_PARTS: [&str; 34] = [
    "after",
    "arg",
    "attempt",
    "before",
    "body",
    "check",
    "countdown",
    "cron",
    "data",
    "date",
    "deadline",
    "dedup",
    "delay",
    "dry",
    "env",
    "force",
    "idempot",
    "input",
    "item",
    "limit",
    "only",
    "param",
    "payload",
    "preview",
    "priority",
    "retr",
    "run",
    "schedul",
    "simulat",
    "skip",
    "step",
    "task",
    "time",
    "validat",
];
/// Such names that are also parts of harmless words.
const SIGNIFICANT_NAMES: [&str; 24] = [
    "at",
    "defer",
    "due",
    "end",
    "eta",
    "from",
    "id",
    "in",
    "key",
    "max",
    "node",
    "nodeselector",
    "noop",
    "pool",
    "queue",
    "reverse",
    "since",
    "start",
    "startat",
    "to",
    "unique",
    "until",
    "wait",
    "when",
];

/// A request has an unknown field that would change what runs.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown field '{}'; expected {}{}", name.escape_debug(), known.join(", "), hint(name))]
pub struct UnknownField {
    name: String,
    known: &'static [&'static str],
}

fn hint(name: &str) -> &'static str {
    if ["delay", "at", "body", "id"].contains(&name) {
        "; the tasks of enqueue have it"
    } else {
        ""
    }
}

fn is_significant(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace(['_', '-'], "");
    SIGNIFICANT_NAMES.contains(&&*name) || SIGNIFICANT_PARTS.iter().any(|part| name.contains(part))
}

/// Checks the fields of `json`, which is the text of `request`, and the names in its query. Returns
/// a warning about those that are ignored.
///
/// # Errors
/// For an unknown field of `enqueue`, and for one whose name suggests that it changes what runs.
pub fn check_fields(
    request: &JobRequest,
    json: &[u8],
    query: &str,
) -> Result<Option<String>, UnknownField> {
    let known: &[&str] = match request {
        JobRequest::Start { .. } | JobRequest::Queue { .. } => &["job", "parameters"],
        JobRequest::Backfill { .. } => &["job", "from", "to"],
        JobRequest::Rerun { .. } => &["job", "from", "to", "runs"],
        JobRequest::Enqueue { .. } => &["job", "tasks"],
        JobRequest::Release(_) => &["job", "namespace", "tasks", "dryRun"],
        _ => &[],
    };
    let mut in_query = query.split('&').filter_map(|pair| pair.split('=').next());
    if let Some(name) = in_query.find(|name| is_significant(name)) {
        return Err(UnknownField { name: name.into(), known: &["no query"] });
    }
    let by_kind: BTreeMap<String, BTreeMap<String, IgnoredAny>> =
        serde_json::from_slice(json).unwrap_or_default();
    let names = by_kind.into_values().flat_map(BTreeMap::into_keys);
    let mut ignored = Vec::new();
    for name in names.filter(|name| !known.contains(&&**name)) {
        if matches!(request, JobRequest::Enqueue { .. }) || is_significant(&name) {
            return Err(UnknownField { name, known });
        }
        ignored.push(name.escape_debug().to_string());
    }
    Ok((!ignored.is_empty()).then(|| format!("unknown fields are ignored: {}", ignored.join(", "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(json: &str, query: &str) -> Result<Option<String>, String> {
        let request = serde_json::from_str(json).unwrap();
        check_fields(&request, json.as_bytes(), query).map_err(|error| error.name)
    }

    #[test]
    fn fields_that_would_change_what_runs_are_rejected() {
        let with = |name: &str| check(&format!(r#"{{"queue": {{"job": "a", "{name}": 1}}}}"#), "");
        for name in ["dryRun", "dry_run", "delay", "at", "runAt", "params", "notBefore", "body"] {
            assert_eq!(with(name), Err(name.into()));
        }
        assert_eq!(with("comment"), Ok(Some("unknown fields are ignored: comment".into())));
        assert_eq!(check(r#"{"run": "a"}"#, "_=1"), Ok(None));
        assert_eq!(check(r#"{"run": "a"}"#, "dryRun=true"), Err("dryRun".into()));
        assert_eq!(check(r#"{"enqueue": {"job": "a", "tasks": [], "x": 1}}"#, ""), Err("x".into()));
    }
}

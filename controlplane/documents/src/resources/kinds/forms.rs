//! Forms of values that a field has accepted only since a later release than its own.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::light_member::TokenParts;
use crate::resources::schema::{NewerValue, form_since, items};

pub(super) const MEMORY_SETTINGS: NewerValue =
    form_since("maxmemory-clients or an adaptive eviction policy", 6, has_memory_settings);

pub(super) const QUERY_KEY: NewerValue =
    form_since("a query parameter", 1, |keys| has_prefix(keys, "query:"));

pub(super) const CLAIM_KEY: NewerValue =
    form_since("a claim", 4, |keys| has_prefix(keys, "claim:"));

pub(super) const NO_TOKENS: NewerValue = form_since("0", 4, |tokens| *tokens == 0);

pub(super) const SEVERAL_JSON_FIELDS: NewerValue =
    form_since("a list or a sum", 6, |field| field.is_array() || mentions(field, " + "));

pub(super) const MATCH_SELECTOR: NewerValue =
    form_since("a leading colon", 5, |name| has_prefix(name, ":"));

pub(super) const REPEATED_HEADER: NewerValue = form_since("a repeated name", 2, repeats_header);

pub(super) const RE2_SYNTAX: NewerValue = form_since("RE2-only syntax", 2, has_re2_only_pattern);

pub(super) const FORWARDING_HEADER: NewerValue =
    form_since("a forwarding header", 2, has_forwarding_header);

/// Earlier releases would show such a token to every reader.
pub(super) const SHARING_TOKEN: NewerValue =
    form_since("a token from `cluster export --share`", 5, |token| {
        let token = token.as_str().and_then(TokenParts::decode);
        token.is_some_and(|token| !token.claims.rights.is_empty())
    });

pub(super) const JOB_ON_REQUEST: NewerValue =
    form_since("the lack of both schedule and dependsOn", 1, |spec| {
        spec["schedule"].is_null() && items(&spec["dependsOn"]).next().is_none()
    });

/// The variables that templates may have, anywhere in a filter.
pub(super) const VARIABLES: &[NewerValue] = BACKEND_FILTERS.split_at(1).1;

/// The first releases accept only an empty list as the filters of a backend. That entry must stay
/// the first, since [`VARIABLES`] are the others.
pub(super) const BACKEND_FILTERS: &[NewerValue] = &[
    form_since("a filter", 3, |filters| items(filters).next().is_some()),
    form_since("${claim:}", 4, |it| mentions(it, "${claim:")),
    form_since("${client.consumer}", 4, |it| mentions(it, "${client.consumer}")),
    form_since("${request.uri}", 4, |it| mentions(it, "${request.uri}")),
    form_since("${search}", 4, |it| mentions(it, "${search}")),
    form_since("${previousResponse:}", 5, |it| mentions(it, "${previousResponse:")),
    form_since("${var:}", 6, |it| mentions(it, "${var:")),
];

fn has_prefix(texts: &Value, prefix: &str) -> bool {
    items(texts).filter_map(Value::as_str).any(|text| text.starts_with(prefix))
}

/// Whether a string anywhere in `value` contains `part`.
fn mentions(value: &Value, part: &str) -> bool {
    match value {
        Value::String(text) => text.contains(part),
        Value::Array(items) => items.iter().any(|item| mentions(item, part)),
        Value::Object(members) => members.values().any(|member| mentions(member, part)),
        _ => false,
    }
}

fn has_memory_settings(settings: &Value) -> bool {
    let is_new = |name: &str, value: &Value| match name.to_ascii_lowercase().as_str() {
        "maxmemory-policy" => {
            value.as_str().is_some_and(|it| it.to_ascii_lowercase().ends_with("-adaptive"))
        }
        // Older nodes accept only 0.
        "maxmemory-clients" => value != 0 && value != "0",
        _ => false,
    };

    settings.as_object().into_iter().flatten().any(|(name, value)| is_new(name, value))
}

fn repeats_header(matches: &Value) -> bool {
    let mut seen = BTreeSet::new();
    let mut names = items(matches).filter_map(|it| it["name"].as_str());

    names.any(|name| !seen.insert(name.to_ascii_lowercase()))
}

fn has_re2_only_pattern(matches: &Value) -> bool {
    items(matches)
        .filter(|it| it["type"] == "RegularExpression")
        .flat_map(|it| [&it["value"], &it["service"], &it["method"]])
        .filter_map(Value::as_str)
        .any(routing::route::needs_re2_syntax)
}

fn has_forwarding_header(headers: &Value) -> bool {
    const NAMES: [&str; 6] = [
        "forwarded",
        "via",
        "x-forwarded-for",
        "x-forwarded-host",
        "x-forwarded-proto",
        "x-request-id",
    ];

    let mut names = items(headers).filter_map(|it| it.as_str().or(it["name"].as_str()));
    names.any(|name| NAMES.iter().any(|it| it.eq_ignore_ascii_case(name)))
}

//! The schemas of all document kinds.

mod access_policy;
mod auth_policy;
mod backend_tls_policy;
mod enqueue;
mod extension_filters;
mod fastcgi;
mod filters;
mod forms;
mod gateway;
mod grpc_route;
mod header_rules;
mod http_route;
mod job_pipeline;
mod job_settings;
mod keyspace;
mod lua_filter;
mod multi_cluster;
mod policy_target;
mod proxy_settings;
mod rate_limit_policy;
mod reference_grant;
mod reroute_filters;
mod rule_options;
mod scheduled_job;
mod secret;
mod service;
mod tcp_route;
mod traffic_policy;

use super::formats::{NAME, NAMESPACE};
use super::schema::{Field, FieldType, Kind, optional, required, with_default};
use crate::suggest::nearest;

/// All document kinds, in the order in which `corelane explain` lists them.
pub static KINDS: [&Kind; 23] = [
    &gateway::KIND,
    &http_route::KIND,
    &extension_filters::KIND,
    &grpc_route::KIND,
    &tcp_route::KIND,
    &tcp_route::TLS_KIND,
    &service::KIND,
    &service::SLICE,
    &backend_tls_policy::KIND,
    &secret::KIND,
    &reference_grant::KIND,
    &backend_tls_policy::CONFIG_MAP,
    &rate_limit_policy::KIND,
    &traffic_policy::KIND,
    &access_policy::KIND,
    &auth_policy::KIND,
    &multi_cluster::EXPORT,
    &multi_cluster::REMOTE,
    &proxy_settings::KIND,
    &keyspace::KIND,
    &scheduled_job::KIND,
    &job_settings::POOL,
    &job_settings::DEFAULTS,
];

/// The `apiVersion` of Gateway API documents.
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

/// Fields that every document has.
pub(super) static COMMON: &[Field] = &[
    required("apiVersion", FieldType::Anything, "API group and version of the kind."),
    required("kind", FieldType::Anything, "Kind of the document."),
    required(
        "metadata",
        FieldType::Open(METADATA),
        "Name and labels. Other metadata of Kubernetes is accepted.",
    ),
    optional("status", FieldType::Anything, "Accepted without an effect."),
];

/// Fields of `metadata`, the only object that accepts unknown fields.
static METADATA: &[Field] = &[
    required(
        "name",
        FieldType::Text(&NAME),
        "Name, unique among the documents of its kind and \
        namespace.",
    ),
    with_default("namespace", "default", FieldType::Text(&NAMESPACE), "Namespace of the document."),
    optional("labels", FieldType::Texts, "Labels by which other documents select it."),
    optional("annotations", FieldType::Texts, "Additional settings."),
];

/// Finds a kind by its exact name.
pub(super) fn kind(name: &str) -> Option<&'static Kind> {
    KINDS.into_iter().find(|kind| kind.name == name)
}

/// kubectl's short names, and the Kubernetes kinds that ScheduledJob replaces.
const SHORT: [(&str, &str); 8] = [
    ("svc", "Service"),
    ("gtw", "Gateway"),
    ("btlspolicy", "BackendTLSPolicy"),
    ("refgrant", "ReferenceGrant"),
    ("job", "ScheduledJob"),
    ("jobs", "ScheduledJob"),
    ("cronjob", "ScheduledJob"),
    ("cronjobs", "ScheduledJob"),
];

/// Finds the kind that a command-line word names. Accepts any case, plurals and kubectl's short
/// names.
#[must_use]
pub fn find_kind(word: &str) -> Option<&'static str> {
    let word = word.to_lowercase();
    if let Some((_, name)) = SHORT.iter().find(|(short, _)| *short == word) {
        return Some(name);
    }
    KINDS.iter().map(|kind| kind.name).find(|name| forms(name).contains(&word))
}

/// Error message for a word that [`find_kind`] does not know.
#[must_use]
pub fn unknown_kind(word: &str) -> String {
    /// Minimum length of a word for which kinds that contain it are suggested; shorter words match
    /// too many.
    const LEAST: usize = 4;
    let names = || KINDS.iter().map(|kind| kind.name);
    let part = word.to_lowercase();
    let has_part = |name: &&str| forms(name).iter().any(|form| form.contains(&part));
    let mut suggestion: Vec<&str> = nearest(word, names()).into_iter().collect();
    if suggestion.is_empty() && part.len() >= LEAST {
        suggestion = names().filter(has_part).collect();
    }
    let hint = match &suggestion[..] {
        [] => "`corelane explain` lists them".into(),
        _ => format!("did you mean {}?", suggestion.join(" or ")),
    };
    format!("there is no kind '{}'; {hint}", word.escape_debug())
}

/// The lowercase singular and plural of a kind.
fn forms(name: &str) -> [String; 2] {
    let name = name.to_lowercase();
    let plural = match name.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None => format!("{name}s"),
    };
    [name, plural]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_names_are_resolved_or_suggested() {
        assert_eq!(find_kind("TrafficPolicies"), Some("TrafficPolicy"));
        for (word, hint) in [
            ("routes", "did you mean HTTPRoute or GRPCRoute or TCPRoute or TLSRoute?"),
            ("htproutes", "did you mean HTTPRoute?"),
            ("pod", "`corelane explain` lists them"),
        ] {
            assert_eq!(find_kind(word), None);
            assert_eq!(unknown_kind(word), format!("there is no kind '{word}'; {hint}"));
        }
    }
}

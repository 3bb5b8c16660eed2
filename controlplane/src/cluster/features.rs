//! Feature levels, which keep a rolling upgrade safe.
//!
//! An old node skips Raft commands that it does not know, and rejects documents with new fields. So
//! a feature may be used only once all members support it. From then on the cluster admits no older
//! node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use documents::configuration::{ConfigState, DocumentChange};
use documents::resources::{JOB, has_identity_fields};
use futures_util::future::join_all;
use raft::NodeId;
use serde_json::Value;

use super::job_features::{feature_of, has_webhook_options};
use super::machine::Command;
use super::member::{FEATURE_LEVEL, Member, PING, SHORT, lock};
use super::member_reports::named;
use super::{Cluster, ClusterError};

/// The feature level (compatibility version) of this release. Each release with new features raises
/// it by one. Releases that predate feature levels count as 0.
pub(crate) const LEVEL: u32 = 6;

/// How often to poll members whose feature level (compatibility version) is unknown or lower than
/// this node's.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A feature that requires a minimum feature level (a release's compatibility version) on all
/// nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Feature {
    /// The feature's name in error messages.
    pub(crate) name: &'static str,
    /// The feature level (compatibility version) of the first release that supports this feature.
    pub(crate) level: u32,
}

/// The version gate for the ScheduledJob options that older releases lack (detected by
/// [`feature_of`]), and for the related requests and log records.
pub(crate) const JOB_OPTIONS: Feature = Feature { name: "this option of jobs", level: 1 };

/// The version gate for job item lists, `waitFor`, volumes, workspaces, webhook options, reruns and
/// queued runs, which older releases lack.
pub(crate) const JOB_PIPELINES: Feature =
    Feature { name: "this option of job pipelines", level: 4 };

/// The feature level from which a pipeline's run is stored with its graph. Using it does not raise
/// the cluster's level, since the user has asked for nothing new, and older nodes ignore the field.
pub(super) const PIPELINE_RECORDS: u32 = 5;

/// Older nodes would store an instance without its zone, so that the nodes' states differ.
pub(super) const INSTANCE_ZONES: Feature = Feature { name: "the zone of a sidecar", level: 5 };

/// Older nodes would read the random bits of an epoch as its set and its number.
pub(super) const UNIQUE_EPOCHS: Feature = Feature { name: "epochs with a random part", level: 6 };

const ROUTE_SYNTAX: Feature = Feature {
    name: "a filter for a forwarding header, a repeated header match, or RE2-only syntax",
    level: 2,
};

const BACKEND_URL: Feature = Feature { name: "the url of a backend", level: 3 };
const URL_OPTIONS: Feature = Feature { name: "this option of a backend's url", level: 6 };

const RULE_EXTENSIONS: Feature =
    Feature { name: "this filter, or the retry or sessionPersistence of a rule,", level: 3 };

const FILTER_OPTIONS: Feature = Feature { name: "this filter, or an option of it,", level: 4 };

const MATCH_SELECTORS: Feature =
    Feature { name: "a header match whose name begins with a colon", level: 5 };

const WEB_OPTIONS: Feature =
    Feature { name: "header rules, body buffering and options of static files", level: 5 };
const SPOOL: Feature = Feature { name: "the spool of a rule", level: 6 };
const SITE_OPTIONS: Feature = Feature { name: "hidePattern or omitResponseVia", level: 6 };
const ENQUEUE: Feature = Feature { name: "the Enqueue filter", level: 6 };
const REROUTES: Feature = Feature { name: "routing a request again", level: 5 };
const FASTCGI: Feature = Feature { name: "the FastCGI filter", level: 6 };
const LUA_FILTER: Feature = Feature { name: "the Lua filter", level: 6 };

/// A version-gated feature, and the kind of configuration document that can use it.
struct DocumentFeature {
    feature: Feature,
    kind: &'static str,
    /// Whether a document, as canonical JSON, uses the feature. `|_| true` for a new kind.
    is_used: fn(&Value) -> bool,
}

/// The document features that may be used only once all nodes run a release that supports them.
/// Every new kind, field and value needs an entry here.
const DOCUMENT_FEATURES: &[DocumentFeature] = &[
    DocumentFeature {
        feature: Feature { name: "spec.settings of a Keyspace", level: 4 },
        kind: "Keyspace",
        is_used: |document| document["spec"].get("settings").is_some(),
    },
    DocumentFeature {
        feature: Feature { name: "spec.protected of a Keyspace", level: 6 },
        kind: "Keyspace",
        is_used: |document| document["spec"].get("protected").is_some(),
    },
    DocumentFeature {
        feature: Feature { name: "maxmemory-clients or an adaptive eviction policy", level: 6 },
        kind: "Keyspace",
        is_used: has_new_memory_settings,
    },
    DocumentFeature {
        feature: Feature { name: "spec.cluster.standbyOf of a Keyspace", level: 5 },
        kind: "Keyspace",
        is_used: |document| document["spec"]["cluster"].get("standbyOf").is_some(),
    },
    DocumentFeature {
        feature: Feature { name: "spec.cluster.slowNodes of a Keyspace", level: 5 },
        kind: "Keyspace",
        is_used: |document| document["spec"]["cluster"].get("slowNodes").is_some(),
    },
    DocumentFeature {
        feature: Feature { name: "spec.cluster of a Keyspace", level: 1 },
        kind: "Keyspace",
        is_used: |document| document["spec"].get("cluster").is_some(),
    },
    DocumentFeature {
        feature: Feature {
            name: "a RateLimitPolicy with more than token buckets per node",
            level: 1,
        },
        kind: "RateLimitPolicy",
        is_used: has_limit_options,
    },
    DocumentFeature {
        feature: Feature { name: "overdraft, or an override of an empty value", level: 2 },
        kind: "RateLimitPolicy",
        is_used: |policy| {
            let has_empty_value = |it: &Value| items(&it["values"]).any(|value| value == "");
            items(&policy["spec"]["limits"]).any(|limit| {
                limit.get("overdraft").is_some() || items(&limit["overrides"]).any(has_empty_value)
            })
        },
    },
    DocumentFeature {
        feature: Feature { name: "addressSource of an AccessPolicy", level: 5 },
        kind: "AccessPolicy",
        is_used: |policy| policy["spec"].get("addressSource").is_some(),
    },
    DocumentFeature { feature: MATCH_SELECTORS, kind: "HTTPRoute", is_used: has_match_selector },
    DocumentFeature { feature: MATCH_SELECTORS, kind: "GRPCRoute", is_used: has_match_selector },
    DocumentFeature { feature: ROUTE_SYNTAX, kind: "HTTPRoute", is_used: has_new_route_syntax },
    DocumentFeature { feature: ROUTE_SYNTAX, kind: "GRPCRoute", is_used: has_new_route_syntax },
    DocumentFeature {
        feature: Feature { name: "serverTiming of ProxySettings", level: 4 },
        kind: "ProxySettings",
        is_used: |settings| settings["spec"].get("serverTiming").is_some(),
    },
    DocumentFeature {
        feature: Feature { name: "http3 of ProxySettings", level: 6 },
        kind: "ProxySettings",
        is_used: |settings| settings["spec"].get("http3").is_some(),
    },
    DocumentFeature { feature: BACKEND_URL, kind: "HTTPRoute", is_used: has_backend_url },
    DocumentFeature { feature: BACKEND_URL, kind: "GRPCRoute", is_used: has_backend_url },
    DocumentFeature { feature: BACKEND_URL, kind: "TCPRoute", is_used: has_backend_url },
    DocumentFeature { feature: BACKEND_URL, kind: "TLSRoute", is_used: has_backend_url },
    DocumentFeature {
        feature: Feature { name: "certFile in a Gateway", level: 3 },
        kind: "Gateway",
        is_used: |gateway| {
            let listeners = items(&gateway["spec"]["listeners"]);
            let mut references = listeners.flat_map(|it| items(&it["tls"]["certificateRefs"]));
            references.any(|reference| reference.get("certFile").is_some())
        },
    },
    DocumentFeature { feature: RULE_EXTENSIONS, kind: "HTTPRoute", is_used: has_rule_extensions },
    DocumentFeature { feature: RULE_EXTENSIONS, kind: "GRPCRoute", is_used: has_rule_extensions },
    DocumentFeature { feature: RULE_EXTENSIONS, kind: "HTTPFilter", is_used: |_| true },
    DocumentFeature { feature: FILTER_OPTIONS, kind: "HTTPRoute", is_used: has_filter_options },
    DocumentFeature {
        feature: FILTER_OPTIONS,
        kind: "HTTPFilter",
        is_used: |document| is_level_4_filter(&document["spec"]),
    },
    DocumentFeature { feature: JOB_OPTIONS, kind: "JobPool", is_used: |_| true },
    DocumentFeature { feature: JOB_OPTIONS, kind: "JobDefaults", is_used: |_| true },
    DocumentFeature {
        feature: JOB_PIPELINES,
        kind: "JobDefaults",
        is_used: |defaults| has_webhook_options(&defaults["spec"]["notify"]),
    },
    mesh_feature("HTTPRoute", |route| {
        has_service(&route["spec"]["parentRefs"]) || has_mirror(route)
    }),
    mesh_feature("GRPCRoute", |route| {
        has_service(&route["spec"]["parentRefs"]) || has_mirror(route)
    }),
    mesh_feature("TCPRoute", |route| has_service(&route["spec"]["parentRefs"])),
    mesh_feature("RateLimitPolicy", |policy| has_service(&policy["spec"]["targetRefs"])),
    mesh_feature("AccessPolicy", |policy| {
        has_service(&policy["spec"]["targetRefs"])
            || items(&policy["spec"]["rules"]).any(|rule| rule.get("workloads").is_some())
    }),
    mesh_feature("TrafficPolicy", |policy| {
        ["failover", "faultInjection"].iter().any(|field| policy["spec"].get(field).is_some())
    }),
    mesh_feature("Service", |service| {
        items(&service["spec"]["ports"]).any(|port| port["appProtocol"] == "tcp")
    }),
    mesh_feature("Gateway", |gateway| {
        items(&gateway["spec"]["listeners"]).any(|it| it["tls"]["mode"] == "Passthrough")
    }),
    mesh_feature("ReferenceGrant", |grant| {
        items(&grant["spec"]["from"])
            .any(|it| it["kind"] == "TLSRoute" || it["kind"] == "GRPCRoute")
    }),
    gateway_feature("AccessPolicy", |policy| {
        has_any(&policy["spec"], &["clientPathOnly", "beforeAuthentication"])
    }),
    gateway_feature("AuthPolicy", |policy| {
        has_any(&policy["spec"]["forward"], &["clientPathOnly", "passCookies"])
            || has_any(&policy["spec"], &["clientPathOnly"])
            || has_any(&policy["spec"]["jwt"], &["issuers"])
    }),
    gateway_feature("RateLimitPolicy", |policy| {
        items(&policy["spec"]["limits"]).any(|limit| has_any(limit, &["beforeAuthentication"]))
    }),
    DocumentFeature {
        feature: Feature { name: "a list or a sum in jsonField", level: 6 },
        kind: "RateLimitPolicy",
        is_used: |policy| {
            items(&policy["spec"]["limits"]).any(|limit| {
                let field = &limit["chargeAfter"]["jsonField"];
                field.is_array() || field.as_str().is_some_and(|text| text.contains(" + "))
            })
        },
    },
    DocumentFeature {
        feature: Feature { name: "lease of a limit", level: 6 },
        kind: "RateLimitPolicy",
        is_used: |policy| items(&policy["spec"]["limits"]).any(|it| has_any(it, &["lease"])),
    },
    DocumentFeature {
        feature: Feature { name: "chargeAfter.default", level: 6 },
        kind: "RateLimitPolicy",
        is_used: |policy| {
            items(&policy["spec"]["limits"]).any(|it| has_any(&it["chargeAfter"], &["default"]))
        },
    },
    DocumentFeature {
        feature: ENQUEUE,
        kind: "HTTPRoute",
        is_used: |route| route_filters(route).any(|filter| filter["type"] == "Enqueue"),
    },
    DocumentFeature {
        feature: ENQUEUE,
        kind: "HTTPFilter",
        is_used: |filter| filter["spec"]["type"] == "Enqueue",
    },
    DocumentFeature {
        feature: Feature { name: "sharedWith of a limit", level: 5 },
        kind: "RateLimitPolicy",
        is_used: |policy| items(&policy["spec"]["limits"]).any(|it| has_any(it, &["sharedWith"])),
    },
    // Earlier releases would show the token to every reader.
    DocumentFeature {
        feature: Feature { name: "a token from `cluster export --share`", level: 5 },
        kind: "RemoteCluster",
        is_used: |remote| {
            let token = remote["spec"]["token"]
                .as_str()
                .and_then(documents::light_member::TokenParts::decode);
            token.is_some_and(|token| !token.claims.rights.is_empty())
        },
    },
    gateway_feature("HTTPRoute", |route| route_filters(route).any(has_cache_options)),
    gateway_feature("HTTPFilter", |filter| has_cache_options(&filter["spec"])),
    DocumentFeature {
        feature: REROUTES,
        kind: "HTTPRoute",
        is_used: |route| route_filters(route).any(reroutes),
    },
    DocumentFeature { feature: REROUTES, kind: "HTTPFilter", is_used: |it| reroutes(&it["spec"]) },
    DocumentFeature {
        feature: SPOOL,
        kind: "HTTPRoute",
        is_used: |it| route_filters(it).any(has_spool),
    },
    DocumentFeature { feature: SPOOL, kind: "HTTPFilter", is_used: |it| has_spool(&it["spec"]) },
    DocumentFeature {
        feature: SITE_OPTIONS,
        kind: "HTTPRoute",
        is_used: |it| route_filters(it).any(has_site_options),
    },
    DocumentFeature {
        feature: SITE_OPTIONS,
        kind: "HTTPFilter",
        is_used: |it| has_site_options(&it["spec"]),
    },
    DocumentFeature {
        feature: WEB_OPTIONS,
        kind: "HTTPRoute",
        is_used: |route| route_filters(route).any(has_web_options),
    },
    DocumentFeature {
        feature: WEB_OPTIONS,
        kind: "HTTPFilter",
        is_used: |filter| has_web_options(&filter["spec"]),
    },
    DocumentFeature {
        feature: Feature { name: "request headers for forward authentication", level: 5 },
        kind: "AuthPolicy",
        is_used: |policy| has_any(&policy["spec"]["forward"], &["requestHeaders"]),
    },
    DocumentFeature {
        feature: Feature { name: "adaptive concurrency", level: 5 },
        kind: "TrafficPolicy",
        is_used: |policy| has_any(&policy["spec"]["circuitBreaker"], &["adaptiveConcurrency"]),
    },
    DocumentFeature {
        feature: Feature { name: "preferZone of a TrafficPolicy", level: 5 },
        kind: "TrafficPolicy",
        is_used: |policy| has_any(&policy["spec"], &["preferZone"]),
    },
    DocumentFeature {
        feature: Feature { name: "connectionReuse of a TrafficPolicy", level: 6 },
        kind: "TrafficPolicy",
        is_used: |policy| has_any(&policy["spec"], &["connectionReuse"]),
    },
    DocumentFeature { feature: URL_OPTIONS, kind: "HTTPRoute", is_used: has_url_options },
    DocumentFeature { feature: URL_OPTIONS, kind: "GRPCRoute", is_used: has_url_options },
    identity_feature("AuthPolicy"),
    identity_feature("AccessPolicy"),
    identity_feature("RateLimitPolicy"),
    identity_feature("HTTPRoute"),
    identity_feature("GRPCRoute"),
    identity_feature("HTTPFilter"),
    mesh_feature("TLSRoute", |_| true),
    mesh_feature("ServiceExport", |_| true),
    mesh_feature("RemoteCluster", |_| true),
    DocumentFeature {
        feature: FASTCGI,
        kind: "HTTPRoute",
        is_used: |route| route_filters(route).any(|filter| has_any(filter, &["fastCGI"])),
    },
    DocumentFeature {
        feature: FASTCGI,
        kind: "HTTPFilter",
        is_used: |filter| has_any(&filter["spec"], &["fastCGI"]),
    },
    DocumentFeature {
        feature: LUA_FILTER,
        kind: "HTTPRoute",
        is_used: |route| route_filters(route).any(needs_lua),
    },
    DocumentFeature {
        feature: LUA_FILTER,
        kind: "HTTPFilter",
        is_used: |filter| needs_lua(&filter["spec"]),
    },
];

/// Whether a document of this kind uses a feature that nodes with feature level (compatibility
/// version) `level` do not support.
pub fn exceeds_level(kind: &str, document: &Value, level: u32) -> bool {
    DOCUMENT_FEATURES
        .iter()
        .any(|it| it.kind == kind && it.feature.level > level && (it.is_used)(document))
}

const fn identity_feature(kind: &'static str) -> DocumentFeature {
    let name = "authentication, a plan of a limit, or a policy for a Gateway";
    DocumentFeature { feature: Feature { name, level: 4 }, kind, is_used: has_identity_fields }
}

const fn gateway_feature(kind: &'static str, is_used: fn(&Value) -> bool) -> DocumentFeature {
    let name = "this option of a policy or of the Cache filter";
    DocumentFeature { feature: Feature { name, level: 5 }, kind, is_used }
}

const fn mesh_feature(kind: &'static str, is_used: fn(&Value) -> bool) -> DocumentFeature {
    let name = "the service mesh, TLS passthrough, mirroring or fault injection";
    DocumentFeature { feature: Feature { name, level: 1 }, kind, is_used }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn has_new_memory_settings(keyspace: &Value) -> bool {
    let is_adaptive = |policy: &Value| {
        policy.as_str().is_some_and(|name| name.to_ascii_lowercase().ends_with("-adaptive"))
    };
    let is_new = |name: &str, value: &Value| match name.to_ascii_lowercase().as_str() {
        "maxmemory-policy" => is_adaptive(value),
        // Older nodes accept only 0.
        "maxmemory-clients" => value != 0 && value != "0",
        _ => false,
    };

    let mut settings = keyspace["spec"]["settings"].as_object().into_iter().flatten();
    is_adaptive(&keyspace["spec"]["eviction"]) || settings.any(|(name, value)| is_new(name, value))
}

fn has_service(references: &Value) -> bool {
    items(references).any(|reference| reference["kind"] == "Service")
}

fn has_match_selector(route: &Value) -> bool {
    let matches = items(&route["spec"]["rules"]).flat_map(|rule| items(&rule["matches"]));
    let mut headers = matches.flat_map(|it| items(&it["headers"]));
    headers.any(|header| header["name"].as_str().is_some_and(|name| name.starts_with(':')))
}

fn has_new_route_syntax(route: &Value) -> bool {
    items(&route["spec"]["rules"]).any(|rule| {
        items(&rule["filters"]).any(changes_forwarding_header)
            || items(&rule["matches"]).any(|it| repeats_header(it) || has_re2_only_pattern(it))
    })
}

fn changes_forwarding_header(filter: &Value) -> bool {
    const NAMES: [&str; 6] = [
        "forwarded",
        "via",
        "x-forwarded-for",
        "x-forwarded-host",
        "x-forwarded-proto",
        "x-request-id",
    ];
    let modifiers = [&filter["requestHeaderModifier"], &filter["responseHeaderModifier"]];
    let lists = modifiers.into_iter().flat_map(|it| [&it["set"], &it["add"], &it["remove"]]);
    let mut names = lists.flat_map(items).filter_map(|it| it.as_str().or(it["name"].as_str()));
    names.any(|name| NAMES.iter().any(|it| it.eq_ignore_ascii_case(name)))
}

fn repeats_header(route_match: &Value) -> bool {
    let mut seen = BTreeSet::new();
    let mut names = items(&route_match["headers"]).filter_map(|it| it["name"].as_str());
    names.any(|name| !seen.insert(name.to_ascii_lowercase()))
}

fn has_re2_only_pattern(route_match: &Value) -> bool {
    let lists = items(&route_match["headers"]).chain(items(&route_match["queryParams"]));
    lists
        .chain([&route_match["path"], &route_match["method"]])
        .filter(|it| it["type"] == "RegularExpression")
        .flat_map(|it| [&it["value"], &it["service"], &it["method"]])
        .filter_map(Value::as_str)
        .any(routing::route::needs_re2_syntax)
}

fn has_backend_url(route: &Value) -> bool {
    items(&route["spec"]["rules"]).any(|rule| {
        let mirrors = items(&rule["filters"]).map(|it| &it["requestMirror"]["backendRef"]);
        items(&rule["backendRefs"]).chain(mirrors).any(|backend| backend.get("url").is_some())
    })
}

fn has_url_options(route: &Value) -> bool {
    let mut backends = items(&route["spec"]["rules"]).flat_map(|rule| items(&rule["backendRefs"]));
    backends.any(|backend| has_any(backend, &["connectionReuse", "tls"]))
}

fn has_mirror(route: &Value) -> bool {
    let mut filters = items(&route["spec"]["rules"]).flat_map(|rule| items(&rule["filters"]));
    filters.any(|filter| filter["type"] == "RequestMirror")
}

fn has_rule_extensions(route: &Value) -> bool {
    const OLDER_FILTERS: [&str; 6] = [
        "RequestHeaderModifier",
        "ResponseHeaderModifier",
        "RequestRedirect",
        "URLRewrite",
        "CORS",
        "RequestMirror",
    ];
    items(&route["spec"]["rules"]).any(|rule| {
        items(&rule["filters"]).any(|it| OLDER_FILTERS.iter().all(|older| it["type"] != *older))
            || items(&rule["backendRefs"]).any(|it| items(&it["filters"]).next().is_some())
            || !(rule["retry"].is_null() && rule["sessionPersistence"].is_null())
    })
}

fn has_any(object: &Value, fields: &[&str]) -> bool {
    fields.iter().any(|it| object.get(it).is_some())
}

/// The filters of a route's rules and backends.
fn route_filters(route: &Value) -> impl Iterator<Item = &Value> {
    let owners =
        items(&route["spec"]["rules"]).flat_map(|rule| items(&rule["backendRefs"]).chain([rule]));
    owners.flat_map(|owner| items(&owner["filters"]))
}

fn has_filter_options(route: &Value) -> bool {
    route_filters(route).any(is_level_4_filter)
}

fn has_cache_options(filter: &Value) -> bool {
    has_any(&filter["cache"], &["ignoreRemovedHeaders", "shareSMaxAge"])
}

fn has_web_options(filter: &Value) -> bool {
    const OF_FILES: [&str; 6] = [
        "followLinks",
        "hide",
        "precompressed",
        "mediaTypes",
        "defaultMediaType",
        "directoryStatus",
    ];
    has_any(filter, &["headerRules"])
        || has_any(&filter["requestOptions"], &["bufferBody", "clientPathOnly", "decodePath"])
        || has_any(&filter["requestOptions"], &["maxChunkedBodySize", "limitStatus"])
        || has_any(&filter["regexRewrite"], &["splitRequestURI"])
        || has_any(&filter["staticFiles"], &OF_FILES)
        || has_any(&filter["cache"], &["defaultTTLStatuses", "uncacheableHeaders"])
}

fn has_spool(filter: &Value) -> bool {
    has_any(&filter["requestOptions"], &["spool"])
}

fn has_site_options(filter: &Value) -> bool {
    has_any(&filter["staticFiles"], &["hidePattern"])
        || has_any(&filter["requestOptions"], &["omitResponseVia"])
}

fn reroutes(filter: &Value) -> bool {
    has_any(filter, &["reroute", "tryFiles", "errorRoutes"])
        || has_any(
            &filter["requestOptions"],
            &["visibility", "accelRedirect", "continueAfterDenial"],
        )
        || filter.to_string().contains("${previousResponse:")
}

fn needs_lua(filter: &Value) -> bool {
    has_any(filter, &["lua"]) || filter.to_string().contains("${var:")
}

fn is_level_4_filter(filter: &Value) -> bool {
    let fields = [
        &filter["headerTemplate"]["addResponse"],
        &filter["regexRewrite"]["all"],
        &filter["requestOptions"]["dropUnderscoreHeaders"],
    ];
    let text = filter.to_string();
    filter["type"] == "Cache"
        || fields.iter().any(|field| !field.is_null())
        || ["${search}", "${request.uri}"].iter().any(|variable| text.contains(variable))
}

fn has_limit_options(policy: &Value) -> bool {
    let is_new_key =
        |key: &str| key.starts_with("query:") || ["method", "client.identity"].contains(&key);
    let is_new = |limit: &Value| {
        has_any(limit, &["algorithm", "scope", "consistency", "timeZone", "overrides"])
            || limit["key"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .any(is_new_key)
    };
    has_any(&policy["spec"], &["allOrNothing", "dryRun"])
        || policy["spec"]["limits"].as_array().into_iter().flatten().any(is_new)
}

/// The newest version-gated feature that the changed documents use, which determines the oldest
/// release that can load them.
pub(crate) fn used_by(changes: &[DocumentChange]) -> Option<Feature> {
    let is_used = |entry: &&DocumentFeature| {
        let of_kind = changes.iter().filter(|change| change.key.kind == entry.kind);
        let mut documents =
            of_kind.filter_map(|change| serde_json::from_str(change.text.as_ref()?).ok());
        documents.any(|document| (entry.is_used)(&document))
    };
    let used = DOCUMENT_FEATURES.iter().filter(is_used).map(|entry| entry.feature);
    let jobs = changes.iter().filter(|change| change.key.kind == JOB);
    used.chain(jobs.filter_map(|change| feature_of(change.text.as_deref()?)))
        .max_by_key(|feature| feature.level)
}

/// The documents of a whole configuration that could use a version-gated feature, as input for
/// [`used_by`].
pub(crate) fn documents_of(state: &ConfigState) -> Vec<DocumentChange> {
    let is_listed = |kind: &str| DOCUMENT_FEATURES.iter().any(|entry| entry.kind == kind);
    let documents = state.documents().iter().filter(|(key, stored)| {
        is_listed(&key.kind) || key.kind == JOB && feature_of(&stored.text).is_some()
    });
    documents.map(|(key, stored)| DocumentChange::to((*key).clone(), stored.text)).collect()
}

/// Why a version-gated feature cannot be used in this cluster yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FeatureError {
    #[error("{feature} needs a newer version of Corelane on {nodes}; upgrade all nodes first")]
    OldNodes { feature: &'static str, nodes: String },
    #[error(
        "{feature} needs a new version of Corelane on all nodes, and the version of {nodes} is not \
         known; start or remove what does not respond"
    )]
    UnknownNodes { feature: &'static str, nodes: String },
    #[error("{0}")]
    Cluster(ClusterError),
}

/// The last feature level (compatibility version) reported by each member, so that a node that is
/// down does not block the use of a feature.
#[derive(Debug, Default)]
pub(super) struct KnownLevels(Mutex<BTreeMap<NodeId, u32>>);

impl Member {
    /// Queries a member's feature level (compatibility version), falling back to the last known
    /// value.
    async fn level_of(&self, node: NodeId, address: &str) -> Option<u32> {
        if node == self.id() {
            return Some(LEVEL);
        }
        let ask = async || self.ask((node, address), FEATURE_LEVEL, &(), SHORT).await.ok();
        let mut level = ask().await;
        // An old node answers a ping but not this call. A new one may have been slow, or just started.
        if level.is_none() && self.ask::<()>((node, address), PING, &(), SHORT).await.is_ok() {
            level = Some(ask().await.unwrap_or(0));
        }
        let mut known = lock(&self.levels.0);
        known.extend(level.map(|level| (node, level)));
        known.get(&node).copied()
    }

    /// Polls the feature levels (compatibility versions) of the other members while they are
    /// reachable.
    pub(super) async fn poll_levels(&self) {
        loop {
            for (node, address) in self.group.status().members {
                if lock(&self.levels.0).get(&node).is_none_or(|level| *level < LEVEL) {
                    self.level_of(node, &address).await;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a member has last reported a feature level below `level`.
    pub(super) fn has_member_below(&self, level: u32) -> bool {
        let known = lock(&self.levels.0).clone();
        let mut old = known.iter().filter(|(_, known)| **known < level);
        old.any(|(node, _)| self.group.status().members.contains_key(node))
    }

    /// Checks that all members run a release that supports `feature`, without yet barring older
    /// releases from the cluster.
    pub(super) async fn check_feature(&self, feature: Feature) -> Result<(), FeatureError> {
        if self.replicated.borrow().feature_level >= feature.level {
            return Ok(());
        }
        let members = self.group.status().members;
        let ask = async |(node, address): (&NodeId, &String)| {
            (*node, self.level_of(*node, address).await)
        };
        let levels = join_all(members.iter().map(ask)).await;
        let names = |is_target: &dyn Fn(Option<u32>) -> bool| {
            let suggestion = levels.iter().filter(|(_, level)| is_target(*level));
            suggestion.map(|(node, _)| named(&members, *node)).collect::<Vec<_>>().join(", ")
        };
        let old = names(&|level| level.is_some_and(|level| level < feature.level));
        let unknown = names(&|level| level.is_none());
        if !old.is_empty() {
            Err(FeatureError::OldNodes { feature: feature.name, nodes: old })
        } else if !unknown.is_empty() {
            Err(FeatureError::UnknownNodes { feature: feature.name, nodes: unknown })
        } else {
            Ok(())
        }
    }

    /// Raises the cluster's minimum feature level (compatibility version) to that of `feature`,
    /// unless it is that high already. Call this before the first Raft command that uses the
    /// feature.
    pub(super) async fn require_feature(&self, feature: Feature) -> Result<(), FeatureError> {
        if self.replicated.borrow().feature_level >= feature.level {
            return Ok(());
        }
        self.check_feature(feature).await?;
        let raise = Command::RaiseFeatureLevel(feature.level);
        self.commit_with_retry(&raise).await.map(drop).map_err(FeatureError::Cluster)
    }

    /// Like [`Self::require_feature`], for a feature that is optional. Returns `false` while a
    /// member may be too old.
    pub(super) async fn enable_feature(&self, feature: Feature) -> bool {
        !self.has_member_below(feature.level) && self.require_feature(feature).await.is_ok()
    }
}

impl Cluster {
    /// Raises the cluster's minimum feature level (compatibility version) so that a feature can be
    /// used; see [`Member::require_feature`]. A dry run only checks that all members support the
    /// feature.
    pub(crate) fn require_feature(
        &self,
        feature: Feature,
        dry_run: bool,
    ) -> Result<(), FeatureError> {
        if dry_run {
            self.runtime.block_on(self.member.check_feature(feature))
        } else {
            self.runtime.block_on(self.member.require_feature(feature))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn memory_settings_that_older_nodes_reject_need_level_6() {
        for (spec, is_new) in [
            (json!({"eviction": "allkeys-adaptive"}), true),
            (json!({"eviction": "allkeys-lfu"}), false),
            (json!({"settings": {"maxmemory-policy": "Volatile-Adaptive"}}), true),
            (json!({"settings": {"MaxMemory-Clients": "5%"}}), true),
            (json!({"settings": {"maxmemory-clients": 1024}}), true),
            (json!({"settings": {"maxmemory-clients": 0}}), false),
            (json!({"settings": {"maxmemory-clients": "0", "timeout": 5}}), false),
        ] {
            let keyspace = json!({"spec": spec});
            assert_eq!(exceeds_level("Keyspace", &keyspace, 5), is_new, "{keyspace}");
        }
    }

    #[test]
    fn route_syntax_that_older_nodes_reject_is_detected() {
        let remove =
            |name: &str| json!({"filters": [{"requestHeaderModifier": {"remove": [name]}}]});
        let pattern =
            |it: &str| json!({"matches": [{"path": {"type": "RegularExpression", "value": it}}]});
        let headers =
            |a: &str, b: &str| json!({"matches": [{"headers": [{"name": a}, {"name": b}]}]});
        for (rule, is_new) in [
            (remove("X-Request-Id"), true),
            (remove("X-Debug"), false),
            (pattern("/{id}"), true),
            (pattern("/[0-9]+"), false),
            (headers("a", "A"), true),
            (headers("a", "b"), false),
        ] {
            let route = json!({"spec": {"rules": [rule]}});
            assert_eq!(has_new_route_syntax(&route), is_new, "{route}");
        }
    }
}

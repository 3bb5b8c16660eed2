//! Selects the documents that concern each Service. No other document reaches a sidecar.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use documents::compile::credentials_in;
use documents::configuration::DocumentChange;
use documents::light_member::MemberName;
use documents::resources::model::Id;
use documents::resources::{DocumentSet, Documents, Key};
use net::light::RoleToken;
use routing::config::{ProxySettings, SidecarSettings};
use serde::Deserialize;
use serde_json::{Value, json};

use super::auth_documents::with_fallback;
use super::plan::read_model;
use super::{AppProtocol, ViewDocument, for_sidecars};

const ROUTE_KINDS: [&str; 3] = ["HTTPRoute", "GRPCRoute", "TCPRoute"];
const OTHER_KINDS: [&str; 10] = [
    "ProxySettings",
    "ServiceExport",
    "RemoteCluster",
    "BackendTLSPolicy",
    "Service",
    "EndpointSlice",
    "TrafficPolicy",
    "AccessPolicy",
    "AuthPolicy",
    "RateLimitPolicy",
];

/// The configuration documents that concern one Service.
#[derive(Debug, Default)]
pub(crate) struct ServiceDocuments {
    /// The documents that the Service's callers receive.
    pub(crate) for_callers: Arc<Vec<ViewDocument>>,
    /// The Services that this Service's routes send requests to.
    pub(crate) backends: BTreeSet<MemberName>,
    pub(crate) failover: Vec<String>,
    pub(crate) min_zone_instances: Option<usize>,
    pub(crate) is_exported: bool,
    /// Names of the limits that target the Service.
    pub(crate) limits: Vec<String>,
    has_backend_tls: bool,
    /// Policies sent only to the Service's own sidecars, since a limit's overrides may contain API
    /// keys.
    policies: Vec<ViewDocument>,
}

impl ServiceDocuments {
    /// Whether the Service has endpoints besides registered instances: EndpointSlices or a remote
    /// cluster.
    pub(crate) fn has_fallback(&self) -> bool {
        self.has_backend_tls
            || !self.failover.is_empty()
            || self.for_callers.iter().any(|document| document.key.kind == "EndpointSlice")
    }
}

/// The `spec` of a RemoteCluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RemoteSpec {
    pub(crate) trust_domain: String,
    #[serde(default)]
    pub(crate) certificate_authorities: String,
    pub(crate) addresses: Vec<String>,
    pub(crate) token: Option<RoleToken>,
    pub(crate) gateways: Option<Vec<SocketAddr>>,
}

/// The documents of one revision, by Service.
#[derive(Debug, Default)]
pub(crate) struct DocumentIndex {
    pub(crate) services: BTreeMap<MemberName, ServiceDocuments>,
    pub(crate) remotes: BTreeMap<String, RemoteSpec>,
    /// AccessPolicies without `targetRefs`.
    namespace_policies: Vec<ViewDocument>,
    settings: Option<ViewDocument>,
    /// The HTTPFilter documents. Each is sent to the calling sidecars whose routes refer to it.
    filters: BTreeMap<Key, ViewDocument>,
}

/// Builds the ProxySettings document for sidecars, with the only settings that apply to them.
pub fn settings_document(settings: &ProxySettings) -> ViewDocument {
    let key =
        Key { kind: "ProxySettings".into(), namespace: "default".into(), name: "default".into() };
    let reduced = json!({
        "apiVersion": "corelane.dev/v1",
        "kind": key.kind,
        "metadata": {"name": key.name, "namespace": key.namespace},
        "spec": {"maxHeadSize": settings.max_head_bytes},
    });
    if settings.sidecars == SidecarSettings::default() {
        return ViewDocument { created: 0, key, text: reduced.to_string().into() };
    }

    let mut whole = reduced.clone();
    whole["spec"]["sidecars"] = sidecar_fields(settings.sidecars);
    with_fallback(&ViewDocument { created: 0, key, text: whole.to_string().into() }, reduced)
}

fn sidecar_fields(mut settings: SidecarSettings) -> Value {
    let mut fields = json!({});
    let numbers =
        [("maxConcurrentStreams", settings.max_streams), ("maxHeaders", settings.max_headers)];
    for (name, number) in numbers {
        let Some(number) = number else { continue };
        fields[name] = number.into();
    }

    for (name, timeout) in settings.timeouts() {
        let Some(timeout) = timeout else { continue };
        // Each part of a duration has at most five digits.
        let millis = timeout.0 / 1_000_000;
        let hours = (millis / 3_600_000).min(99_999);
        fields[name] = format!("{hours}h{}s{}ms", millis / 1_000 % 3_600, millis % 1_000).into();
    }
    fields
}

impl DocumentIndex {
    pub(crate) fn of(documents: &DocumentSet) -> Self {
        let mut index = Self::default();
        for (key, stored) in documents.others().filter(|(key, _)| key.kind == "HTTPFilter") {
            let (created, text) = (stored.created, stored.text.clone());
            index.filters.insert(key.clone(), ViewDocument { created, key: key.clone(), text });
        }
        for (key, stored) in documents.others() {
            let is_relevant = OTHER_KINDS.contains(&&*key.kind)
                || ROUTE_KINDS.contains(&&*key.kind) && stored.text.contains(r#""kind":"Service""#);
            if is_relevant && let Ok(json) = serde_json::from_str(&stored.text) {
                let (created, key, text) = (stored.created, key.clone(), stored.text.clone());
                index.add(&ViewDocument { created, key, text }, &json);
            }
        }
        let find_secret = |id: &Id| {
            let key = Key {
                kind: "Secret".into(),
                namespace: id.namespace.clone(),
                name: id.name.clone(),
            };
            let (stored, mut read) = (documents.get(&key)?, Documents::default());
            read.read_stored(&key, &stored.text, &stored.read);
            credentials_in(&read.model, id)
        };
        let own = index.services.values_mut().map(|service| &mut service.policies);
        for policies in own.chain([&mut index.namespace_policies]) {
            *policies = for_sidecars(std::mem::take(policies), find_secret);
        }
        // A sidecar does not originate TLS to plain endpoints, and must not call them in the clear.
        for service in index.services.values_mut().filter(|service| service.has_backend_tls) {
            Arc::make_mut(&mut service.for_callers).retain(|it| it.key.kind != "EndpointSlice");
        }
        index
    }

    /// The policies and settings that the sidecars of a Service enforce.
    pub(crate) fn policies(&self, name: &MemberName) -> Vec<ViewDocument> {
        let own = self.services.get(name).into_iter().flat_map(|service| &service.policies);
        let shared = self.namespace_policies.iter();
        let shared = shared.filter(|it| it.key.namespace == name.namespace());
        shared.chain(own).chain(&self.settings).cloned().collect()
    }

    fn service(&mut self, name: MemberName) -> &mut ServiceDocuments {
        self.services.entry(name).or_default()
    }

    fn add(&mut self, document: &ViewDocument, json: &Value) {
        let Key { kind, namespace, name } = &document.key;
        let spec = &json["spec"];
        let named = |name: Option<&str>| MemberName::new(namespace, name?).ok();
        let services = |list: &Value, default_kind: &str| -> BTreeSet<MemberName> {
            let is_service = |it: &&Value| it["kind"].as_str().unwrap_or(default_kind) == "Service";
            items(list).filter(is_service).filter_map(|it| reference(namespace, it)).collect()
        };
        let label = &json["metadata"]["labels"]["kubernetes.io/service-name"];
        let targets = match &**kind {
            "Service" => named(Some(name)).into_iter().collect(),
            "EndpointSlice" => named(label.as_str()).into_iter().collect(),
            "TrafficPolicy" => services(&spec["targetRefs"], "Service"),
            "RemoteCluster" => {
                return self
                    .remotes
                    .extend(RemoteSpec::deserialize(spec).map(|it| (name.clone(), it)));
            }
            "ProxySettings" => {
                let applies = spec.get("maxHeadSize").or(spec.get("sidecars")).is_some();
                let settings = read_model([document].into_iter()).model.proxy_settings;
                return self.settings =
                    settings.as_ref().filter(|_| applies).map(settings_document);
            }
            "ServiceExport" => {
                return named(Some(name))
                    .into_iter()
                    .for_each(|it| self.service(it).is_exported = true);
            }
            "BackendTLSPolicy" => {
                let targets = services(&spec["targetRefs"], "Service").into_iter();
                return targets.for_each(|it| self.service(it).has_backend_tls = true);
            }
            "AccessPolicy" if spec["targetRefs"].is_null() => {
                return self.namespace_policies.push(document.clone());
            }
            "AccessPolicy" | "AuthPolicy" | "RateLimitPolicy" => {
                for target in services(&spec["targetRefs"], "HTTPRoute") {
                    let service = self.service(target);
                    service.policies.push(without_sharing(document, json));
                    service.limits.extend(
                        items(&spec["limits"])
                            .filter_map(|it| it["name"].as_str())
                            .map(String::from),
                    );
                }
                return;
            }
            _ => services(&spec["parentRefs"], "Gateway"),
        };
        let backends = || items(&spec["rules"]).flat_map(|rule| items(&rule["backendRefs"]));
        let filters =
            || items(&spec["rules"]).chain(backends()).flat_map(|it| items(&it["filters"]));
        let extensions = filters().filter_map(|filter| {
            let name = filter["extensionRef"]["name"].as_str()?.into();
            self.filters.get(&Key { kind: "HTTPFilter".into(), namespace: namespace.clone(), name })
        });
        let extensions: Vec<_> = extensions.cloned().collect();
        for target in targets {
            let service = self.service(target);
            service
                .failover
                .extend(items(&spec["failover"]).filter_map(Value::as_str).map(String::from));
            if let Some(preference) = spec.get("preferZone") {
                let min = preference["minInstances"].as_u64().unwrap_or(1);
                service.min_zone_instances = Some(min as usize);
            }
            Arc::make_mut(&mut service.for_callers).push(for_callers(document, json));
            Arc::make_mut(&mut service.for_callers).extend_from_slice(&extensions);
            let mirrors = filters().map(|it| &it["requestMirror"]["backendRef"]);
            let backends = backends().chain(mirrors);
            service.backends.extend(backends.filter_map(|it| reference(namespace, it)));
        }
    }
}

/// Removes the other clusters and the descriptors from a policy's limits. Only nodes use them.
fn without_sharing(policy: &ViewDocument, json: &Value) -> ViewDocument {
    const FIELDS: [&str; 3] = ["sharedWith", "giveUpAfter", "descriptor"];
    if items(&json["spec"]["limits"]).all(|limit| FIELDS.iter().all(|it| limit.get(it).is_none())) {
        return policy.clone();
    }
    let mut json = json.clone();
    let limits = json["spec"]["limits"].as_array_mut().into_iter().flatten();
    for limit in limits.filter_map(Value::as_object_mut) {
        limit.retain(|field, _| !FIELDS.contains(&field.as_str()));
    }
    ViewDocument { text: json.to_string().into(), ..policy.clone() }
}

/// Prepares a document for the callers of its Service, and for the Service's own sidecars.
fn for_callers(document: &ViewDocument, json: &Value) -> ViewDocument {
    let document = without_zone_preference(document, json);
    if json.pointer("/spec/healthCheck/port").is_none() {
        return document;
    }

    // An older sidecar would send the check to the other ports, too, so it keeps its default check.
    let mut reduced: Value = serde_json::from_str(&document.text).unwrap_or_default();
    reduced["spec"].as_object_mut().map(|spec| spec.remove("healthCheck"));
    with_fallback(&document, reduced)
}

/// Removes `preferZone` from a TrafficPolicy. Sidecars get it with the instances, and those of older
/// releases would reject the field.
fn without_zone_preference(policy: &ViewDocument, json: &Value) -> ViewDocument {
    if json["spec"].get("preferZone").is_none() {
        return policy.clone();
    }
    let mut json = json.clone();
    json["spec"].as_object_mut().map(|spec| spec.remove("preferZone"));
    ViewDocument { text: json.to_string().into(), ..policy.clone() }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn reference(namespace: &str, reference: &Value) -> Option<MemberName> {
    let namespace = reference["namespace"].as_str().unwrap_or(namespace);
    MemberName::new(namespace, reference["name"].as_str()?).ok()
}

/// Builds the Service document that is created when a service's first instance registers.
pub(crate) fn service_document(
    name: &MemberName,
    ports: &BTreeMap<u16, AppProtocol>,
) -> DocumentChange {
    let port = |(port, protocol): (&u16, &AppProtocol)| {
        let mut entry = json!({"port": port});
        if ports.len() > 1 {
            entry["name"] = format!("port-{port}").into();
        }
        if *protocol != AppProtocol::Tcp {
            entry["appProtocol"] = json!(protocol);
        }
        entry
    };
    let document = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name.name(), "namespace": name.namespace()},
        "spec": {"ports": ports.iter().map(port).collect::<Vec<_>>()},
    });
    let (namespace, name) = (name.namespace().into(), name.name().into());
    DocumentChange::to(Key { kind: "Service".into(), namespace, name }, document.to_string().into())
}

//! Selects the documents that concern each Service. No other document reaches a sidecar.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};

use super::{AppProtocol, ViewDocument};
use crate::configuration::DocumentChange;
use crate::light::MemberName;
use crate::resources::{DocumentSet, Key};

const ROUTE_KINDS: [&str; 3] = ["HTTPRoute", "GRPCRoute", "TCPRoute"];
const OTHER_KINDS: [&str; 5] =
    ["Service", "EndpointSlice", "TrafficPolicy", "AccessPolicy", "RateLimitPolicy"];

/// The documents of one Service.
#[derive(Debug, Default)]
pub(crate) struct ServiceDocuments {
    /// What its callers get.
    pub(crate) for_callers: Arc<Vec<ViewDocument>>,
    /// The Services that its routes send requests to.
    pub(crate) backends: BTreeSet<MemberName>,
    /// What only its own sidecars get: the overrides of a limit may contain API keys.
    policies: Vec<ViewDocument>,
}

/// The documents of one revision, by Service.
#[derive(Debug, Default)]
pub(crate) struct DocumentIndex {
    pub(crate) services: BTreeMap<MemberName, ServiceDocuments>,
    /// AccessPolicies without `targetRefs`.
    namespace_policies: Vec<ViewDocument>,
}

impl DocumentIndex {
    pub(crate) fn of(documents: &DocumentSet) -> Self {
        let mut index = Self::default();
        for (key, stored) in documents.others() {
            let is_relevant = OTHER_KINDS.contains(&&*key.kind)
                || ROUTE_KINDS.contains(&&*key.kind) && stored.text.contains(r#""kind":"Service""#);
            if is_relevant && let Ok(json) = serde_json::from_str(&stored.text) {
                let (created, key, text) = (stored.created, key.clone(), stored.text.clone());
                index.add(&ViewDocument { created, key, text }, &json);
            }
        }
        index
    }

    /// The policies that the sidecars of a Service enforce.
    pub(crate) fn policies(&self, name: &MemberName) -> Vec<ViewDocument> {
        let own = self.services.get(name).into_iter().flat_map(|service| &service.policies);
        let shared = self.namespace_policies.iter();
        shared.filter(|it| it.key.namespace == name.namespace()).chain(own).cloned().collect()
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
            "AccessPolicy" if spec["targetRefs"].is_null() => {
                return self.namespace_policies.push(document.clone());
            }
            "AccessPolicy" | "RateLimitPolicy" => {
                for target in services(&spec["targetRefs"], "HTTPRoute") {
                    self.services.entry(target).or_default().policies.push(document.clone());
                }
                return;
            }
            _ => services(&spec["parentRefs"], "Gateway"),
        };
        for target in targets {
            let service = self.services.entry(target).or_default();
            Arc::make_mut(&mut service.for_callers).push(document.clone());
            for rule in items(&spec["rules"]) {
                let mirrors = items(&rule["filters"]).map(|it| &it["requestMirror"]["backendRef"]);
                let backends = items(&rule["backendRefs"]).chain(mirrors);
                service.backends.extend(backends.filter_map(|it| reference(namespace, it)));
            }
        }
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn reference(namespace: &str, reference: &Value) -> Option<MemberName> {
    let namespace = reference["namespace"].as_str().unwrap_or(namespace);
    MemberName::new(namespace, reference["name"].as_str()?).ok()
}

/// The Service that the first instance creates.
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

//! The parsed form of an AccessPolicy document.

use routing::config::access::{Access, AccessRule};
use routing::config::route_path;

use super::limit_plan::value_map;
use super::policy::{gateways, targets};
use super::{GatewayRef, Id, ModelReader, ServiceRef, TargetRef, mesh};
use crate::resources::tree::{Node, Value};

/// An AccessPolicy: allow and deny rules for requests.
#[derive(Clone, Debug)]
pub struct AccessPolicy {
    /// The AccessPolicy's namespace and name.
    pub id: Id,
    /// Target routes; `None` for all routes of the namespace.
    pub targets: Option<Vec<TargetRef>>,
    /// The Gateways that use the policy.
    pub gateways: Vec<GatewayRef>,
    /// The Services whose sidecars enforce the policy.
    pub services: Vec<ServiceRef>,
    /// The rules and the default action.
    pub access: Access,
}

pub(super) fn read(id: Id, document: &Node, reader: &mut ModelReader<'_>) -> AccessPolicy {
    let spec = document.get("spec");
    let part = |name: &str| spec.and_then(|spec| spec.get(name));
    let rules = part("rules").map_or(&[][..], Node::items).iter().enumerate();
    let rules = rules.map(|(n, node)| rule(&id, (n, node), reader)).collect();
    let is_set = |name| matches!(part(name).map(|node| &node.value), Some(Value::Bool(true)));
    let access = Access {
        policy: id.to_string(),
        uses_peer_address: part("addressSource").and_then(Node::text) == Some("Peer"),
        rules,
        allows_others: part("defaultAction").and_then(Node::text) == Some("Allow"),
        is_dry_run: is_set("dryRun"),
        is_client_path_only: is_set("clientPathOnly"),
        is_before_authentication: is_set("beforeAuthentication"),
        client_auth: None,
    };
    if let Some(node) = part("beforeAuthentication")
        && access.is_before_authentication
        && access.uses_identity()
    {
        let text = "spec.beforeAuthentication: consumers and claims are only known after authentication; move their rules to another policy";
        reader.error(node.at, text);
    }
    let targets = part("targetRefs").map(|node| targets(node.items(), reader));
    let gateways = gateways(part("targetRefs").map_or(&[][..], Node::items), reader);
    if !gateways.is_empty() || targets.as_ref().is_some_and(|routes| !routes.is_empty()) {
        reject_denied_workloads(part("rules").map_or(&[][..], Node::items), reader);
    }
    let services = mesh::service_refs(&id, document, "targetRefs", reader);
    AccessPolicy { id, targets, gateways, services, access }
}

/// Rejects an AccessPolicy rule that denies `workloads` (mesh identities) on a Gateway's routes. A
/// Gateway does not know the calling service, so the rule would deny nothing.
fn reject_denied_workloads(rules: &[Node], reader: &mut ModelReader<'_>) {
    for (n, rule) in rules.iter().enumerate() {
        if rule.get("action").and_then(Node::text) == Some("Deny")
            && let Some(workloads) = rule.get("workloads")
        {
            let text = format!(
                "spec.rules[{n}].workloads: only sidecars can deny workloads; target a Service instead of a route, or use identities"
            );
            reader.error(workloads.at, text);
        }
    }
}

fn rule(policy: &Id, (n, node): (usize, &Node), reader: &mut ModelReader<'_>) -> AccessRule {
    let claims = value_map(&format!("spec.rules[{n}].claims"), node.get("claims"), reader);
    let texts = |field: &str| {
        let items = node.get(field).map_or(&[][..], Node::items).iter();
        items.filter_map(Node::text)
    };
    let normal = |path: &str| route_path(path).map_or_else(|_| path.to_owned(), Into::into);
    AccessRule {
        allows: node.get("action").and_then(Node::text) != Some("Deny"),
        addresses: texts("addresses").filter_map(|text| text.parse().ok()).collect(),
        identities: texts("identities")
            .map(str::to_owned)
            .chain(texts("workloads").map(|it| mesh::workload(&policy.namespace, it)))
            .collect(),
        methods: texts("methods").map(str::to_owned).collect(),
        paths: texts("paths").map(normal).collect(),
        consumers: texts("consumers").map(str::to_owned).collect(),
        claims: claims.into_iter().map(|(entry, values)| (entry.key.clone(), values)).collect(),
    }
}

//! Merges our status into the current one, and keeps the entries of other controllers.

use std::net::IpAddr;

use documents::resources::model::Id;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Condition, GATEWAY_CONTROLLER, ListenerStatus, ParentStatus, Status};
use crate::kind::GATEWAY_GROUP;
use crate::objects::{Reference, items};

/// Maximum length of a condition's message, far below the 32,768 that the CRDs allow.
pub(super) const MAX_MESSAGE_CHARS: usize = 2_000;
/// The CRDs' limit on the addresses of a Gateway and on the ancestors of a policy.
const MAX_ENTRIES: usize = 16;
/// The condition types that we write. Others belong to other programs.
const OWN_CONDITIONS: [&str; 4] = ["Accepted", "Programmed", "ResolvedRefs", "Conflicted"];

/// Identifies the entries in the status of a route or policy that belong to this controller.
pub(crate) struct StatusOwner {
    controller: &'static str,
    /// The Gateways that this controller serves. If not empty, status entries for other Gateways
    /// are left alone, since they belong to other Deployments of this controller.
    gateways: Vec<Id>,
}

impl StatusOwner {
    pub(crate) fn gateways(only: Vec<Id>) -> Self {
        Self { controller: GATEWAY_CONTROLLER, gateways: only }
    }

    pub(crate) fn mesh() -> Self {
        Self { controller: "corelane.dev/mesh", gateways: Vec::new() }
    }

    fn owns(&self, entry: &Value, reference: &Value, namespace: &str) -> bool {
        let is_listed = |parent: Reference| self.gateways.contains(&parent.id(namespace));
        entry["controllerName"] == self.controller
            && (self.gateways.is_empty() || Reference::deserialize(reference).is_ok_and(is_listed))
    }
}

/// Renders the status of one object.
pub(super) struct Renderer<'a> {
    pub(super) owner: &'a StatusOwner,
    pub(super) namespace: &'a str,
    pub(super) generation: i64,
    /// The `lastTransitionTime` of conditions that change.
    pub(super) now: &'a str,
}

impl Renderer<'_> {
    /// The merge patch for the field `status`, or `None` if `current` needs no change.
    pub(super) fn patch(&self, status: &Status, current: &Value) -> Option<Value> {
        let fields = match status {
            Status::Conditions(conditions) => {
                vec![("conditions", self.conditions(conditions, current))]
            }
            Status::Gateway { conditions, addresses, listeners } => vec![
                ("conditions", self.conditions(conditions, current)),
                ("addresses", addresses.iter().take(MAX_ENTRIES).map(|it| address(it)).collect()),
                ("listeners", listeners.iter().map(|it| self.listener(it, current)).collect()),
            ],
            Status::Parents(parents) => {
                vec![("parents", self.parents(parents, "parentRef", &current["parents"]))]
            }
            Status::Ancestors(parents) => {
                let mut entries = self.parents(parents, "ancestorRef", &current["ancestors"]);
                entries.truncate(MAX_ENTRIES);
                vec![("ancestors", entries)]
            }
            Status::Ingress { addresses, .. } => return load_balancer(addresses, current),
        };
        let is_current = fields.iter().all(|(name, list)| items(&current[name]).eq(list));
        (!is_current).then(|| fields.into_iter().collect())
    }

    fn conditions(&self, conditions: &[Condition], current: &Value) -> Vec<Value> {
        let old = || items(&current["conditions"]);
        let render = |condition: &Condition| {
            let status = if condition.is_true { "True" } else { "False" };
            let unchanged = old().find(|it| it["type"] == condition.name && it["status"] == status);
            let since = unchanged.and_then(|it| it["lastTransitionTime"].as_str());
            json!({
                "type": condition.name,
                "status": status,
                "reason": condition.reason,
                "message": condition.message.chars().take(MAX_MESSAGE_CHARS).collect::<String>(),
                "observedGeneration": self.generation,
                "lastTransitionTime": since.unwrap_or(self.now),
            })
        };
        let foreign = old().filter(|it| OWN_CONDITIONS.iter().all(|own| it["type"] != *own));
        conditions.iter().map(render).chain(foreign.cloned()).collect()
    }

    fn listener(&self, listener: &ListenerStatus, gateway: &Value) -> Value {
        let current = items(&gateway["listeners"]).find(|it| it["name"] == *listener.name);
        let kinds = listener.supported_kinds.iter();
        let kinds: Value =
            kinds.map(|it| json!({"group": GATEWAY_GROUP, "kind": it.name()})).collect();
        json!({
            "name": listener.name,
            "supportedKinds": kinds,
            "attachedRoutes": listener.attached_routes,
            "conditions": self.conditions(&listener.conditions, current.unwrap_or(&Value::Null)),
        })
    }

    /// Merges our per-parent status entries into the current ones. Entries keep their positions:
    /// otherwise two controllers would reorder them without end.
    fn parents(&self, parents: &[ParentStatus], field: &str, current: &Value) -> Vec<Value> {
        let render = |(reference, conditions): &ParentStatus, old: &Value| {
            let conditions = self.conditions(conditions, old);
            json!({field: reference, "controllerName": self.owner.controller, "conditions": conditions})
        };
        let mut missing: Vec<_> = parents.iter().collect();
        let mut entries = Vec::new();
        for old in items(current) {
            if !self.owner.owns(old, &old[field], self.namespace) {
                entries.push(old.clone());
            } else if let Some(at) = missing.iter().position(|it| json!(it.0) == old[field]) {
                entries.push(render(missing.remove(at), old));
            }
        }
        entries.extend(missing.into_iter().map(|parent| render(parent, &Value::Null)));
        entries
    }
}

fn load_balancer(addresses: &[String], current: &Value) -> Option<Value> {
    let entry = |address: &String| match address.parse::<IpAddr>() {
        Ok(_) => json!({"ip": address}),
        Err(_) => json!({"hostname": address}),
    };
    let entries: Vec<_> = addresses.iter().map(entry).collect();
    let is_current = items(&current["loadBalancer"]["ingress"]).eq(&entries);
    (!is_current).then(|| json!({"loadBalancer": {"ingress": entries}}))
}

fn address(value: &str) -> Value {
    let kind = if value.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" };
    json!({"type": kind, "value": value})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Problem;

    fn patch(owner: &StatusOwner, now: &str, status: &Status, current: &Value) -> Option<Value> {
        Renderer { owner, namespace: "shop", generation: 3, now }.patch(status, current)
    }

    fn parent(name: &str, problem: Option<Problem>) -> Status {
        let reference = Reference { name: name.into(), ..Reference::default() };
        Status::Parents(vec![(reference, vec![Condition::new("Accepted", problem)])])
    }

    #[test]
    fn only_changes_are_written_and_other_controllers_keep_their_entries() {
        let owner = StatusOwner::gateways(Vec::new());
        let foreign = json!({"parentRef": {"name": "web"}, "controllerName": "example.com/other"});
        let first =
            patch(&owner, "t1", &parent("web", None), &json!({"parents": [foreign]})).unwrap();
        assert_eq!(first["parents"][0], foreign);
        assert_eq!(first["parents"][1]["conditions"][0]["observedGeneration"], 3);
        assert_eq!(patch(&owner, "t2", &parent("web", None), &first), None);

        let reordered = json!({"parents": [first["parents"][1], foreign]});
        assert_eq!(patch(&owner, "t2", &parent("web", None), &reordered), None);

        let failed = parent("web", Some(Problem::new("NoMatchingParent", "")));
        let second = patch(&owner, "t3", &failed, &first).unwrap();
        assert_eq!(second["parents"][1]["conditions"][0]["lastTransitionTime"], "t3");

        let detached = Status::Parents(Vec::new());
        assert_eq!(patch(&owner, "t4", &detached, &second), Some(json!({"parents": [foreign]})));
        assert_eq!(patch(&owner, "t4", &detached, &Value::Null), None);
    }

    #[test]
    fn deployments_for_different_gateways_share_a_route() {
        let owner = |name: &str| {
            StatusOwner::gateways(vec![Id { namespace: "shop".into(), name: name.into() }])
        };
        let first = patch(&owner("a"), "t", &parent("a", None), &Value::Null).unwrap();
        let both = patch(&owner("b"), "t", &parent("b", None), &first).unwrap();
        assert_eq!(items(&both["parents"]).count(), 2);
        assert_eq!(patch(&owner("a"), "t", &parent("a", None), &both), None);
    }
}

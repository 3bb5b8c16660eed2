//! Resolves the targets of TrafficPolicies to Services.

use std::collections::HashMap;

use crate::resources::model::{Id, Model, TrafficPolicy};
use crate::resources::{Diagnostic, DocumentIndex, SourceLocation};

/// Maps each Service that has a TrafficPolicy to that policy.
pub(super) fn by_service<'m>(
    model: &'m Model,
    partial: &'m Model,
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) -> HashMap<Id, &'m TrafficPolicy> {
    let mut policies = HashMap::new();
    let mut taken: HashMap<Id, &SourceLocation> = HashMap::new();
    for policy in model.traffic.iter().chain(&partial.traffic) {
        for (path, name) in &policy.targets {
            let id = Id { namespace: policy.id.namespace.clone(), name: name.value.clone() };
            if !known.has("Service", &id) {
                let hint = known.hint("Service", &id);
                let text = format!("{path}.name: there is no Service {id}{hint}");
                faults.push(Diagnostic::new(&name.location, text));
            } else if let Some(first) = taken.get(&id) {
                let text = format!("{path}.name: Service {id} is a target at {first}, too");
                faults.push(Diagnostic::new(&name.location, text));
            } else {
                taken.insert(id.clone(), &name.location);
                policies.insert(id, &**policy);
            }
        }
    }
    policies
}

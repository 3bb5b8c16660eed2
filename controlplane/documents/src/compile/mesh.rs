//! Checks the references that only sidecars resolve: to Services as parents and targets, and to
//! other clusters.

use std::collections::HashMap;

use crate::light_member::Right;
use crate::resources::model::{ClusterRef, Id, Model, Service, ServiceRef};
use crate::resources::{Diagnostic, DocumentIndex, Spanned};

pub(super) fn check(model: &Model, known: &DocumentIndex, faults: &mut Vec<Diagnostic>) {
    let references = (model.routes.iter().flat_map(|it| &it.services))
        .chain(model.tcp_routes.iter().flat_map(|it| &it.services))
        .chain(model.access.iter().flat_map(|it| &it.services))
        .chain(model.auth.iter().flat_map(|it| &it.services))
        .chain(model.policies.iter().flat_map(|it| &it.services));
    let mut services = None;
    for reference in references {
        let services: &HashMap<_, _> =
            services.get_or_insert_with(|| model.services.iter().map(|it| (&it.id, it)).collect());
        let service = services.get(&reference.id()).map(|it| &***it);
        faults.extend(check_reference(reference, service, known));
    }
    check_remotes(model, known, faults);
    let shared = model.policies.iter().flat_map(|policy| &policy.clusters);
    faults.extend(
        shared.filter_map(|reference| check_sharing(reference, Right::Limits, model, known)),
    );
    if let Some((value, location)) = model.keyspace.as_ref().and_then(|it| it.standby_of.clone()) {
        let name = Spanned { value, location };
        let reference = ClusterRef { path: "spec.cluster.standbyOf".into(), name };
        faults.extend(check_sharing(&reference, Right::Keys, model, known));
    }
}

fn check_sharing(
    reference: &ClusterRef,
    right: Right,
    model: &Model,
    known: &DocumentIndex,
) -> Option<Diagnostic> {
    let ClusterRef { path, name } = reference;
    let id = Id { namespace: "default".into(), name: name.value.clone() };
    let remedy =
        format!("apply the output of `corelane cluster export {} --share {right}`", id.name);
    let text = match model.remote_clusters.iter().find(|remote| remote.id == id) {
        Some(remote) if remote.rights.contains(&right) => return None,
        Some(_) => {
            format!("{path}: RemoteCluster {} lacks the right to share {right}; {remedy}", id.name)
        }
        None if known.has("RemoteCluster", &id) => return None,
        None => {
            let hint = known.hint("RemoteCluster", &id);
            let hint = if hint.is_empty() { format!("; {remedy}") } else { hint };
            format!("{path}: there is no RemoteCluster {}{hint}", id.name)
        }
    };
    Some(Diagnostic::new(&name.location, text))
}

fn check_reference(
    reference: &ServiceRef,
    service: Option<&Service>,
    known: &DocumentIndex,
) -> Option<Diagnostic> {
    let (ServiceRef { path, name, .. }, id) = (reference, reference.id());
    let text = match service {
        Some(service) if service.ports.iter().any(|it| reference.selects(it.port, &it.name)) => {
            return None;
        }
        Some(_) => format!("{path}: Service {id} has no such port"),
        None if known.has("Service", &id) => return None,
        None => format!("{path}.name: there is no Service {id}{}", known.hint("Service", &id)),
    };
    Some(Diagnostic::new(&name.location, text))
}

fn check_remotes(model: &Model, known: &DocumentIndex, faults: &mut Vec<Diagnostic>) {
    let mut domains = HashMap::new();
    for remote in &model.remote_clusters {
        let domain = &remote.trust_domain;
        if let Some(first) = domains.insert(&domain.value, &remote.id.name) {
            let text =
                format!("spec.trustDomain: RemoteCluster {first} has this trust domain, too");
            faults.push(Diagnostic::new(&domain.location, text));
        }
        if remote.id.namespace != "default" {
            let text = "metadata.namespace: a RemoteCluster is for the whole cluster; remove it";
            faults.push(Diagnostic::new(&domain.location, text));
        }
    }
    for name in model.traffic.iter().flat_map(|policy| &policy.failover) {
        let id = Id { namespace: "default".into(), name: name.value.clone() };
        if !known.has("RemoteCluster", &id) {
            let hint = known.hint("RemoteCluster", &id);
            let text = format!("spec.failover: there is no RemoteCluster {}{hint}", id.name);
            faults.push(Diagnostic::new(&name.location, text));
        }
    }
}

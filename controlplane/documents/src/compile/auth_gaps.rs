//! Rejects AuthPolicies that would leave a part of their targets unprotected.

use crate::resources::Diagnostic;
use crate::resources::model::{AuthPolicy, GatewayRef, Model, TcpRoute};

pub(super) fn check(model: &Model, faults: &mut Vec<Diagnostic>) {
    for policy in &model.auth {
        faults.extend(services_without_sidecars(model, policy));
        if !policy.auth.is_optional {
            faults.extend(policy.gateways.iter().filter_map(|it| tcp_route(model, policy, it)));
        }
    }
}

/// Reports the targeted Services whose endpoints are listed in an EndpointSlice, and so have no sidecar.
fn services_without_sidecars(
    model: &Model,
    policy: &AuthPolicy,
) -> impl Iterator<Item = Diagnostic> {
    policy.services.iter().filter_map(move |target| {
        let service = target.id();
        let mut slices = model.slices.iter().filter(|it| it.id.namespace == service.namespace);
        let slice = slices.find(|slice| slice.service.value == service.name)?;
        let text = format!(
            "{}: only sidecars enforce a policy on Service {service}, and the endpoints of \
             EndpointSlice {} have none; target the Service's routes instead",
            target.path, slice.id
        );
        Some(Diagnostic::new(&target.name.location, text))
    })
}

/// Reports a TCPRoute or TLSRoute of a Gateway that the policy targets as a whole.
fn tcp_route(model: &Model, policy: &AuthPolicy, gateway: &GatewayRef) -> Option<Diagnostic> {
    let is_attached = |route: &TcpRoute| {
        route.parents.iter().any(|parent| {
            *parent.namespace.as_ref().unwrap_or(&route.id.namespace) == policy.id.namespace
                && parent.name.value == gateway.name.value
        })
    };
    let route = model.tcp_routes.iter().find(|it| gateway.section.is_none() && is_attached(it))?;
    let text = format!(
        "{}: an AuthPolicy cannot protect {} {} of this Gateway; name each HTTP listener in sectionName",
        gateway.path,
        route.kind(),
        route.id
    );
    Some(Diagnostic::new(&gateway.name.location, text))
}

//! Warnings about AuthPolicies that are valid, but leave traffic unprotected that users would
//! expect them to cover.

use super::mesh_warnings::Ineffective;
use crate::resources::model::{AuthPolicy, GatewayRef, Model, TcpRoute};

pub(super) fn unprotected(model: &Model) -> impl Iterator<Item = Ineffective> {
    model.auth.iter().flat_map(move |policy| {
        services_without_sidecars(model, policy).chain(tcp_routes(model, policy))
    })
}

/// Finds the targeted Services whose endpoints are listed in an EndpointSlice, and so have no sidecar.
fn services_without_sidecars(
    model: &Model,
    policy: &AuthPolicy,
) -> impl Iterator<Item = Ineffective> {
    policy.services.iter().filter_map(move |target| {
        let service = target.id();
        let mut slices = model.slices.iter().filter(|it| it.id.namespace == service.namespace);
        let slice = slices.find(|slice| slice.service.value == service.name)?;
        let text = format!(
            "AuthPolicy {} does not protect the endpoints of EndpointSlice {}: only sidecars enforce \
             a policy on Service {service}; target its routes instead",
            policy.id, slice.id
        );
        let documents = [("AuthPolicy", policy.id.clone()), ("EndpointSlice", slice.id.clone())];
        Some(Ineffective { documents, text })
    })
}

/// Finds the TCPRoutes and TLSRoutes of the Gateways that the policy targets as a whole.
fn tcp_routes(model: &Model, policy: &AuthPolicy) -> impl Iterator<Item = Ineffective> {
    let is_attached = move |route: &TcpRoute, gateway: &GatewayRef| {
        route.parents.iter().any(|parent| {
            *parent.namespace.as_ref().unwrap_or(&route.id.namespace) == policy.id.namespace
                && parent.name.value == gateway.name.value
        })
    };
    let routes = model.tcp_routes.iter().filter(move |route| {
        policy.gateways.iter().any(|it| it.section.is_none() && is_attached(route, it))
    });
    routes.map(move |route| {
        let (kind, id) = (route.kind(), route.id.clone());
        let text = format!(
            "AuthPolicy {} applies to HTTP and gRPC only; {kind} {id} accepts all clients",
            policy.id
        );
        Ineffective { documents: [("AuthPolicy", policy.id.clone()), (kind, id)], text }
    })
}

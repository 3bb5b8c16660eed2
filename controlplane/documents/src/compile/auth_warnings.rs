//! Warns about rate limits that are keyed by an authenticated consumer or JWT claim, on routes that
//! have no AuthPolicy.

use super::mesh_warnings::Ineffective;
use crate::resources::model::{Id, Model, TargetRef};

pub(super) fn anonymous_limits(model: &Model) -> impl Iterator<Item = Ineffective> {
    let has_auth = |namespace: &str, route: &TargetRef| {
        model.auth.iter().any(|policy| {
            let is_route =
                |it: &TargetRef| it.kind == route.kind && it.name.value == route.name.value;
            !policy.gateways.is_empty()
                || policy.id.namespace == namespace && policy.targets.iter().any(is_route)
        })
    };
    model.policies.iter().filter_map(move |policy| {
        let limit = policy.limits.iter().find(|limit| limit.uses_identity())?;
        let target = policy.targets.iter().find(|it| !has_auth(&policy.id.namespace, it))?;
        let kind = target.kind.name();
        let route = Id { namespace: policy.id.namespace.clone(), name: target.name.value.clone() };
        let text = format!(
            "the limit {} uses a consumer or a claim, but {kind} {route} has no AuthPolicy, so all \
             its requests are anonymous",
            limit.name
        );
        Some(Ineffective {
            documents: [("RateLimitPolicy", policy.id.clone()), (kind, route)],
            text,
        })
    })
}

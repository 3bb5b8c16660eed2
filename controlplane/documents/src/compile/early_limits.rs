//! Rejects limits with `beforeAuthentication` that use a header of forward authentication. That
//! header does not exist yet, so all clients would share one bucket.

use routing::config::input::{Key, Limit};
use routing::config::limits::Condition;

use crate::resources::model::{AuthPolicy, GatewayRef, Model, RateLimitPolicy, TargetRef};
use crate::resources::{Diagnostic, Spanned};

pub(super) fn check(model: &Model, faults: &mut Vec<Diagnostic>) {
    for policy in &model.policies {
        for (limit, (index, name)) in policy.limits.iter().zip(&policy.names) {
            if !limit.options.plan.is_before_authentication {
                continue;
            }
            let conflict = model.auth.iter().find_map(|auth| {
                let header = supplied_header(auth, limit)?;
                have_common_target(model, policy, auth).then_some((header, &auth.id))
            });
            if let Some((header, auth)) = conflict {
                let text = format!(
                    "spec.limits[{index}].beforeAuthentication: the header {header} of AuthPolicy \
                     {auth} is only known after authentication"
                );
                faults.push(Diagnostic::new(&name.location, text));
            }
        }
    }
}

/// A header that the service of `auth` supplies, and that the limit's key or conditions use.
fn supplied_header<'a>(auth: &'a AuthPolicy, limit: &Limit) -> Option<&'a String> {
    let forward = auth.auth.forward.as_ref()?;
    forward.response_headers.iter().chain(&forward.consumer_header).find(|supplied| {
        let is_supplied =
            |key: &Key| matches!(key, Key::Header(name) if name.eq_ignore_ascii_case(supplied));
        let mut conditions = limit.options.plan.conditions.iter();
        limit.keys.iter().any(is_supplied)
            || conditions.any(|it| matches!(it, Condition::OneOf(key, _) if is_supplied(key)))
    })
}

/// Whether two policies of one namespace apply to the same rule, listener or Service.
fn have_common_target(model: &Model, limits: &RateLimitPolicy, auth: &AuthPolicy) -> bool {
    let namespace = &auth.id.namespace;
    let is_same_rule = |one: &TargetRef, other: &TargetRef| {
        (one.kind, &one.name.value) == (other.kind, &other.name.value)
            && overlap(one.section.as_ref(), other.section.as_ref())
    };
    let is_same_listener = |one: &GatewayRef, other: &GatewayRef| {
        one.name.value == other.name.value && overlap(one.section.as_ref(), other.section.as_ref())
    };
    let is_attached = |target: &TargetRef, gateway: &GatewayRef| {
        let routes = model.routes.iter().filter(|it| {
            (it.kind, &it.id.namespace, &it.id.name) == (target.kind, namespace, &target.name.value)
        });
        routes.flat_map(|route| &route.parents).any(|parent| {
            parent.namespace.as_ref().is_none_or(|it| it == namespace)
                && parent.name.value == gateway.name.value
                && overlap(parent.section.as_ref(), gateway.section.as_ref())
        })
    };
    limits.id.namespace == *namespace
        && (any_pair(&limits.targets, &auth.targets, is_same_rule)
            || any_pair(&limits.gateways, &auth.gateways, is_same_listener)
            || any_pair(&limits.targets, &auth.gateways, is_attached)
            || any_pair(&auth.targets, &limits.gateways, is_attached)
            || any_pair(&limits.services, &auth.services, |one, other| one.id() == other.id()))
}

/// Whether two `sectionName`s of one object select a common part. `None` selects all parts.
fn overlap(one: Option<&Spanned<String>>, other: Option<&Spanned<String>>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one.value == other.value)
}

fn any_pair<A, B>(left: &[A], right: &[B], fits: impl Fn(&A, &B) -> bool) -> bool {
    left.iter().any(|one| right.iter().any(|other| fits(one, other)))
}

//! Decides whether a limit applies to a request (`when`), and what the request costs.

#![forbid(unsafe_code)]

use std::sync::Arc;

use http_codec::Fields;
use routing::config::access::is_below;
use routing::config::input::Key;
use routing::config::limits::{Condition, Plan};
use routing::config::{KeyPart, LimitId, LimitView};
use routing::route::aliases::Alias;
use routing::route::query;

use super::charge_source::ChargeSource;
use super::limit_keys::KeySource;
use crate::ActiveConfig;
use crate::auth::RuleAuth;

/// The conditions (`when`) under which one rate limit applies to a request, and how the request's
/// cost is determined.
#[derive(Debug)]
pub(crate) struct LimitPlan {
    conditions: Vec<Condition>,
    method_costs: Vec<(String, u32)>,
    /// Where a response reports its cost (`chargeAfter`). Shared with the requests that wait for
    /// their responses.
    pub(crate) late_charge: Option<Arc<ChargeSource>>,
    is_before_authentication: bool,
    exempts_preflights: bool,
}

impl From<Plan> for LimitPlan {
    fn from(plan: Plan) -> Self {
        let source = |place| Arc::new(ChargeSource::new(place, plan.default_late_charge));
        Self {
            conditions: plan.conditions,
            method_costs: plan.method_costs,
            late_charge: plan.late_charge.map(source),
            is_before_authentication: plan.is_before_authentication,
            exempts_preflights: plan.exempts_preflights,
        }
    }
}

impl ActiveConfig {
    #[inline]
    pub(crate) fn is_before_authentication(&self, limit: LimitId) -> bool {
        self.limit_plans[limit.0 as usize].as_ref().is_some_and(|it| it.is_before_authentication)
    }
}

impl LimitPlan {
    /// Whether the limit never counts a CORS preflight that a filter answers.
    pub(crate) fn exempts_preflights(&self) -> bool {
        self.exempts_preflights
    }

    /// The first `when` condition of the rate limit that a request does not meet. `None` if the
    /// limit applies.
    pub(crate) fn unmet_condition(
        &self,
        request: &KeySource<'_>,
        fields: &Fields,
    ) -> Option<&Condition> {
        self.conditions.iter().find(|condition| !match condition {
            Condition::Address(networks) => networks.iter().any(|network| network.has(request.ip)),
            Condition::NotAddress(networks) => !networks.iter().any(|it| it.has(request.ip)),
            Condition::OneOf(key, values) => {
                values.iter().any(|it| has_value(key, it.as_bytes(), request, fields))
            }
        })
    }

    /// The cost of a request method, if `cost.byMethod` lists the method.
    pub(crate) fn method_cost(&self, method: &[u8]) -> Option<u32> {
        // Some backends accept methods in any case.
        let own =
            self.method_costs.iter().find(|(own, _)| own.as_bytes().eq_ignore_ascii_case(method));
        own.map(|(_, cost)| *cost)
    }

    /// Whether one of the rate limit's `when` conditions lists specific consumers (authenticated
    /// clients) by name.
    pub(crate) fn names_consumers(&self) -> bool {
        self.conditions
            .iter()
            .any(|it| matches!(it, Condition::OneOf(Key::Consumer, names) if names != &["*"]))
    }

    /// Whether one of the rate limit's `when` conditions depends on the normalized request path.
    pub(crate) fn uses_path(&self) -> bool {
        self.conditions.iter().any(|condition| matches!(condition, Condition::OneOf(Key::Path, _)))
    }
}

/// Whether a limit's key has the consumer or a claim.
pub(crate) fn is_keyed_by_caller(limit: LimitView<'_>) -> bool {
    limit.keys().any(|part| matches!(part, KeyPart::Consumer | KeyPart::Claim(_)))
}

/// Whether the key or a condition of a limit identifies the caller in a way that a CORS preflight
/// cannot, since browsers send it without credentials and without the application's headers.
pub(crate) fn depends_on_caller(
    (limit, plan): (LimitView<'_>, Option<&LimitPlan>),
    auth: &RuleAuth,
    preflight: &KeySource<'_>,
    fields: &Fields,
) -> bool {
    let has_auth = !auth.policies.is_empty();
    let lacks_certificate = preflight.peer.is_none_or(|peer| peer.identities().is_empty());
    // Nobody has verified a preflight's credentials, so they must not select a consumer's bucket.
    let is_caller_header = |name: &[u8]| {
        auth.is_identity_header(name) || preflight.header(fields, name).next().is_none()
    };
    let is_in_key = limit.keys().any(|part| match part {
        KeyPart::Consumer | KeyPart::Claim(_) => has_auth,
        KeyPart::ClientIdentity => lacks_certificate,
        KeyPart::Header(name) => is_caller_header(name),
        _ => false,
    });
    is_in_key
        || plan.iter().flat_map(|plan| &plan.conditions).any(|condition| match condition {
            Condition::OneOf(Key::Consumer | Key::Claim(_), _) => has_auth,
            Condition::OneOf(Key::ClientIdentity, _) => lacks_certificate,
            Condition::OneOf(Key::Header(name), _) => is_caller_header(name.as_bytes()),
            _ => false,
        })
}

/// Whether an attribute of a request has the `expected` value. Any of several values counts, so that
/// a client cannot escape a limit by repeating a header. A missing attribute has the empty value.
fn has_value(key: &Key, expected: &[u8], request: &KeySource<'_>, fields: &Fields) -> bool {
    fn any_or_empty<'a>(
        mut values: impl Iterator<Item = &'a [u8]>,
        is_match: impl Fn(&[u8]) -> bool,
    ) -> bool {
        is_match(values.next().unwrap_or_default()) || values.any(is_match)
    }
    match key {
        Key::Consumer if expected == b"*" => request.identity.is_authenticated(),
        Key::Consumer => request.identity.consumer() == expected,
        Key::Claim(name) => request.identity.has_claim(name.as_bytes(), expected),
        Key::Header(name) => {
            any_or_empty(request.header(fields, name.as_bytes()), |it| it == expected)
        }
        Key::Query(name) => any_or_empty(query::values(request.query, name.as_bytes()), |value| {
            query::decoded(value).eq(expected.iter().copied())
        }),
        Key::ClientIdentity => {
            let names = request.peer.iter().flat_map(|peer| peer.identities());
            any_or_empty(names.map(|name| name.as_bytes()), |name| name == expected)
        }
        Key::Method => request.method.eq_ignore_ascii_case(expected),
        Key::Route => request.route == expected,
        Key::Path => {
            is_below(request.path, expected)
                || Alias::of(request.path).iter().any(|alias| {
                    let mut path = Vec::new();
                    alias.write(request.path, &mut path);
                    is_below(&path, expected)
                })
        }
        Key::ClientAddress { .. } => request.ip_text == expected,
    }
}

//! Ends the open requests and streams that a changed policy denies. `tcp::mesh` does the same for
//! relays, and `trust` for whole connections.

#![forbid(unsafe_code)]

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use driver::Driver;
use routing::config::access::{Access, Caller};
use routing::config::{RuleId, RuleView};
use routing::route;

use crate::active_config::ActiveConfig;
use crate::error::ProxyError;
use crate::exchange::{Downstream, Exchange, Wait};
use crate::grpc::GrpcStatus;
use crate::observe::record::PolicyRef;
use crate::phases::Routed;
use crate::policy::judged_paths::other_readings;
use crate::policy::rule_plan::RulePlan;
use crate::trust::{self, TrustDomains};
use crate::{Context, Direction, HttpProxy};

/// The first capacity for a method and a path, so that a slot rarely allocates again.
const MIN_TEXT_BYTES: usize = 64;
/// Capacity above which a slot does not keep that buffer for its next request.
const MAX_KEPT_TEXT_BYTES: usize = 1 << 10;

/// The trust and the policies by which a proxy has last judged what is open.
#[derive(Debug, Default)]
pub(crate) struct Enforced {
    trust: Option<Arc<TrustDomains>>,
    generation: u64,
}

/// Identifies a rule in later configurations, by hashes of its route's name and of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RuleName {
    route: u64,
    rule: u64,
}

/// The rules of a configuration, sorted by their names.
#[derive(Debug, Default)]
pub(crate) struct RulesByName(Vec<(RuleName, RuleId)>);

/// The rule, the method and the normalized path of a request that the policies have admitted.
#[derive(Debug, Default)]
pub(crate) struct AdmittedRequest {
    rule: RuleName,
    /// The method, followed by the path. Empty until the request is admitted.
    text: Vec<u8>,
    method_len: usize,
}

/// The kind of policy that denies an open request.
enum Denial {
    Access(PolicyRef),
    /// An AuthPolicy that the request has never passed.
    Auth,
}

impl RuleName {
    pub(crate) fn of(rule: RuleView<'_>) -> Self {
        Self { route: hash((rule.route(), rule.is_grpc())), rule: hash(rule.name()) }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl RulesByName {
    pub(crate) fn new(plans: &[RulePlan]) -> Self {
        let mut rules: Vec<_> = plans.iter().map(|plan| plan.name).zip((0..).map(RuleId)).collect();
        rules.sort_unstable_by_key(|(name, _)| *name);
        Self(rules)
    }

    /// The rule called `name`, or all rules of its route if it has been renamed or removed.
    fn successors(&self, name: RuleName) -> impl Iterator<Item = RuleId> {
        let between = |first: RuleName, last: RuleName| {
            let start = self.0.partition_point(|(other, _)| *other < first);
            let end = self.0.partition_point(|(other, _)| *other <= last);
            &self.0[start..end]
        };

        let rules = match between(name, name) {
            [] => between(RuleName { rule: 0, ..name }, RuleName { rule: u64::MAX, ..name }),
            same => same,
        };
        rules.iter().map(|(_, rule)| *rule)
    }
}

impl AdmittedRequest {
    /// Keeps what later policies need of a request. A sidecar has none for its outbound requests.
    #[inline]
    pub(crate) fn keep(&mut self, served: &ActiveConfig, routed: &Routed<'_>) {
        if routed.incoming.peer.direction == Some(Direction::Outbound) {
            return;
        }
        let route::Request { method, path, .. } = routed.query;

        self.rule = served.rule_plans[routed.rule.0 as usize].name;
        self.method_len = method.len();

        self.text.clear();
        self.text.reserve(MIN_TEXT_BYTES.max(method.len() + path.len()));
        self.text.extend_from_slice(method);
        self.text.extend_from_slice(path);
    }

    #[inline]
    pub(crate) fn release(&mut self) {
        self.text.clear();
        if self.text.capacity() > MAX_KEPT_TEXT_BYTES {
            self.text = Vec::new();
        }
    }

    /// Policies see only the method and the path, so the other parts stay empty.
    fn request(&self) -> Option<route::Request<'_>> {
        let (method, path) = self.text.split_at_checked(self.method_len)?;
        (!method.is_empty()).then_some(route::Request { host: b"", path, query: b"", method })
    }
}

impl ActiveConfig {
    /// Judges an open request by this configuration, if an earlier one has admitted it.
    fn denial_of(&self, exchange: &Exchange) -> Option<Denial> {
        let request = exchange.admitted.request()?;
        exchange.routing.matched.filter(|(it, _)| *it != self.config.generation())?;

        // After other waits, a request passes the current policies anyway.
        let is_served = matches!(exchange.routing.wait, None | Some(Wait::Backoff(_)))
            && matches!(exchange.downstream, Downstream::Http1(_) | Downstream::Stream(..));
        if !is_served {
            return None;
        }

        // The routes of a sidecar's inbound ports all have one name, and match only paths.
        if exchange.peer.direction.is_some() {
            let port = self.ports.get(usize::from(exchange.peer.listener)).copied().flatten()?;
            let rule = route::find(&self.config, port, &request, &()).ok()?;
            return self.denial_by(rule, exchange, &request);
        }

        // A change of routes must end nothing, so each rule that may be the request's has to deny it.
        let rules = self.rules_by_name.successors(exchange.admitted.rule);
        let denials: Option<Vec<_>> =
            rules.map(|rule| self.denial_by(rule, exchange, &request)).collect();
        denials?.pop()
    }

    fn denial_by(
        &self,
        rule: RuleId,
        exchange: &Exchange,
        request: &route::Request<'_>,
    ) -> Option<Denial> {
        let plan = self.rule_plans[rule.0 as usize].filters.as_ref()?;

        let needs_auth = plan.auth.policies.iter().any(|it| !it.config.is_optional);
        if needs_auth && exchange.routing.auth.is_none() {
            return Some(Denial::Auth);
        }

        let index = plan.access.iter().position(|access| denies(access, exchange, request))?;
        Some(Denial::Access((plan.clone(), index)))
    }
}

fn denies(access: &Access, exchange: &Exchange, request: &route::Request<'_>) -> bool {
    if access.is_dry_run || exchange.is_exempt_preflight() && access.uses_identity() {
        return false;
    }

    let caller = Caller {
        ip: if access.uses_peer_address { exchange.peer.ip } else { exchange.client_ip },
        identity: exchange.identity(),
        identities: exchange.peer.identities(),
        method: request.method,
        path: request.path,
        original_path: request.path,
    };
    let readings = other_readings(request.path, None);

    !access.allows(&caller)
        || readings.iter().any(|path| !access.allows(&Caller { path, ..caller }))
}

/// Ends the connections and the requests that a new configuration would refuse.
pub(crate) fn follow_config<D: Driver>(proxy: &mut HttpProxy, cx: &mut Context<'_, D>) {
    let served = proxy.served.get();
    let has_policies = served.has_access_policies;
    let current = Enforced { trust: served.trust.clone(), generation: served.config.generation() };

    // A change of trust or of endpoints keeps the generation.
    let previous = std::mem::replace(&mut proxy.enforced, current);
    if previous.trust != proxy.enforced.trust {
        trust::reset_distrusted(proxy, cx);
    }
    if has_policies && previous.generation != proxy.enforced.generation {
        end_denied_streams(proxy, cx);
    }
}

fn end_denied_streams<D: Driver>(proxy: &mut HttpProxy, cx: &mut Context<'_, D>) {
    for id in proxy.exchanges.open_ids() {
        let Some(exchange) = proxy.exchanges.get(id) else { continue };
        let Some(denial) = proxy.served.get().denial_of(exchange) else { continue };

        if let Denial::Access(policy) = denial {
            exchange.record.denied_by = Some(policy);
        }
        if exchange.request.head.is_grpc && exchange.response.status == 200 {
            exchange.response.grpc_status = Some(GrpcStatus::PERMISSION_DENIED);
        }

        if !proxy.reset_tunnel(cx, id, ProxyError::Denied) {
            proxy.abort_exchange(cx, id, ProxyError::Denied);
        }
    }
}

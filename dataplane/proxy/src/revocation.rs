//! Ends the open requests and streams that a changed policy denies. `tcp::mesh` does the same for
//! relays, and `trust` for whole connections.

#![forbid(unsafe_code)]

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use driver::Driver;
use routing::config::access::{Access, Caller};
use routing::config::reroute_filters::Visibility;
use routing::config::{CompiledConfig, PortId, RuleId, RuleView};
use routing::route;

use crate::active_config::ActiveConfig;
use crate::error::ProxyError;
use crate::exchange::{Downstream, Exchange, Wait};
use crate::filter::FilterPlan;
use crate::grpc::GrpcStatus;
use crate::observe::record::PolicyRef;
use crate::phases::Routed;
use crate::policy::judged_paths::other_readings;
use crate::policy::rule_plan::RulePlan;
use crate::trust::{self, TrustDomains};
use crate::{Context, Direction, HttpProxy};

/// The first capacity for a host, a method and a path, so that a slot rarely allocates again.
const MIN_TEXT_BYTES: usize = 96;
/// Capacity above which a slot does not keep that buffer for its next request.
const MAX_KEPT_TEXT_BYTES: usize = 1 << 10;

/// The trust and the policies by which a proxy has last judged what is open.
#[derive(Debug, Default)]
pub(crate) struct Enforced {
    trust: Option<Arc<TrustDomains>>,
    generation: u64,
}

/// What finds a rule again in later configurations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RuleIdentity {
    /// Hash of the route's kind and name.
    route: u64,
    /// Hash of the rule's name, or of its position if it has none.
    name: u64,
    /// Hash of the rule's distinct matches, which outlast a new name or position.
    matches: u64,
    /// Whether a request may have reached the rule by more than its host, method and path.
    is_conditional: bool,
}

/// Each rule with the hash of its route and with one of its ports, sorted by that hash.
#[derive(Debug)]
pub(crate) struct RulesByRoute(Vec<(u64, PortId, RuleId)>);

/// The rule, the host, the method and the normalized path of a request that the policies have admitted.
#[derive(Debug, Default)]
pub(crate) struct AdmittedRequest {
    rule: RuleIdentity,
    /// The host, the method and the path. Empty until the request is admitted.
    text: Vec<u8>,
    host_len: usize,
    method_len: usize,
}

/// The kind of policy that denies an open request.
enum Denial {
    Access(PolicyRef),
    /// An AuthPolicy that an anonymous request would not pass.
    Auth,
}

impl RuleIdentity {
    /// [`RulesByRoute::new`] adds the conditions of the rule's matches.
    pub(crate) fn of(rule: RuleView<'_>, filters: Option<&FilterPlan>) -> Self {
        Self {
            route: hash((rule.route(), rule.is_grpc())),
            name: hash(rule.name()),
            matches: 0,
            is_conditional: filters.is_some_and(|it| it.options.visibility == Visibility::Named),
        }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl RulesByRoute {
    /// Lists the rules, and adds their matches to the identities in `plans`.
    pub(crate) fn new(config: &CompiledConfig, plans: &mut [RulePlan]) -> Self {
        let mut rules = Vec::new();
        let mut matches = Vec::new();
        for row in config.route_rows() {
            let identity = &mut plans[row.rule.0 as usize].identity;
            identity.is_conditional |= !row.headers.is_empty() || !row.params.is_empty();
            rules.push((identity.route, row.port, row.rule));

            let conditions = (row.path, row.path_type, row.method, row.headers, row.params);
            matches.push((row.rule.0, hash(conditions)));
        }

        // A match has a row for each host and listener.
        matches.sort_unstable();
        matches.dedup();
        for (rule, conditions) in matches {
            plans[rule as usize].identity.matches ^= conditions;
        }

        rules.sort_unstable_by_key(|(route, port, rule)| (*route, port.0, rule.0));
        rules.dedup();
        Self(rules)
    }

    fn of(&self, route: u64, port: PortId) -> Vec<RuleId> {
        let start = self.0.partition_point(|(other, ..)| *other < route);
        let rules = self.0[start..].iter().take_while(|(other, ..)| *other == route);
        rules.filter(|(_, other, _)| *other == port).map(|(.., rule)| *rule).collect()
    }
}

impl AdmittedRequest {
    /// Keeps what later policies need of a request. A sidecar has none for its outbound requests.
    #[inline]
    pub(crate) fn keep(&mut self, served: &ActiveConfig, routed: &Routed<'_>) {
        let route::Request { host, method, path, .. } = routed.query;
        let host = match routed.incoming.peer.direction {
            Some(Direction::Outbound) => return,
            Some(Direction::Inbound) => b"",
            None => host,
        };

        self.rule = served.rule_plans[routed.rule.0 as usize].identity;
        self.host_len = host.len();
        self.method_len = method.len();

        self.text.clear();
        self.text.reserve(MIN_TEXT_BYTES.max(host.len() + method.len() + path.len()));
        self.text.extend_from_slice(host);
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

    fn request(&self) -> Option<route::Request<'_>> {
        let (host, rest) = self.text.split_at_checked(self.host_len)?;
        let (method, path) = rest.split_at_checked(self.method_len)?;
        (!method.is_empty()).then_some(route::Request { host, path, query: b"", method })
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

        let port = self.ports.get(usize::from(exchange.peer.listener)).copied().flatten()?;
        let rules = match exchange.peer.direction {
            // The routes of a sidecar's inbound ports all have one name, and match only paths.
            Some(_) => vec![route::find(&self.config, port, &request, &()).ok()?],
            None => self.successors(exchange.admitted.rule, port, &request),
        };

        // A change of routes must end nothing, so each rule that may be the request's has to deny it.
        let denials: Option<Vec<_>> =
            rules.into_iter().map(|rule| self.denial_by(rule, exchange, &request)).collect();
        denials?.pop()
    }

    /// The rules of the route of `old` that may now be those of a request: the one that matches it, or
    /// else those with the same matches or name, or else all. Headers and the query are not kept.
    fn successors(
        &self,
        old: RuleIdentity,
        port: PortId,
        request: &route::Request<'_>,
    ) -> Vec<RuleId> {
        let identity = |rule: RuleId| self.rule_plans[rule.0 as usize].identity;

        let is_of_route = |rule| identity(rule).route == old.route;
        if !old.is_conditional
            && let Some(found) =
                route::find_among(&self.config, &self.patterns, port, request, &(), &is_of_route)
        {
            return vec![found.rule];
        }

        let mut rules = self.rules_by_route.of(old.route, port);
        if rules.iter().any(|rule| identity(*rule).matches == old.matches) {
            rules.retain(|rule| identity(*rule).matches == old.matches);
        }
        if rules.iter().any(|rule| identity(*rule).name == old.name) {
            rules.retain(|rule| identity(*rule).name == old.name);
        }
        rules
    }

    fn denial_by(
        &self,
        rule: RuleId,
        exchange: &Exchange,
        request: &route::Request<'_>,
    ) -> Option<Denial> {
        let plan = self.rule_plans[rule.0 as usize].filters.as_ref()?;

        let needs_auth = plan.auth.policies.iter().any(|it| !it.config.is_optional);
        if needs_auth && !exchange.identity().is_authenticated() && !exchange.is_exempt_preflight()
        {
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

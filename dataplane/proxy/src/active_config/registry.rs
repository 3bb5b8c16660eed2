//! Builds each version (generation) of the active configuration outside the shard threads, and
//! tracks the endpoints in use.
//!
//! An endpoint keeps its slot, a node-wide number, so that its connections and health survive a
//! configuration change.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use driver::clock;
use driver::net::endpoint::EndpointAddress;
use driver::tls::{ServerIdentity, UpstreamTls};
use limit::{Policies, Rate};
use routing::balance::{self, Health, Maglev};
use routing::breaker::Breaker;
use routing::config::extension_filters::PathDecoding;
use routing::config::limits::{Plan, refill_rate};
use routing::config::reroute_filters::Visibility;
use routing::config::{BackendId, BackendView, Balance, CompiledConfig, LimitId, RuleId};
use routing::route::Patterns;
use routing::route::escaped_paths::EscapedPaths;

use super::unix_sockets::{SocketGuard, UnixSockets};
use super::{ActiveConfig, Endpoint, EndpointState, NOT_LISTED};
use crate::EndpointGroup;
use crate::auth::RuleAuth;
use crate::backend::endpoint_failure::LastFailure;
use crate::backend::members::{ActiveInputs, Members};
use crate::backend::reuse::IdleTime;
use crate::backend::scarcity::OpenRequests;
use crate::backend::share::IdleCount;
use crate::backend::target::AddressText;
use crate::filter::{FilterPlan, PlanInputs};
use crate::observe::request_counts::CountRegistry;
use crate::policy::destinations::named_rule_keys;
use crate::policy::ledger::LimitTag;
use crate::policy::limit_headers::{self, QuotaWindow};
use crate::policy::limit_plan::LimitPlan;
use crate::policy::named_siblings::NamedSiblings;
use crate::policy::rule_plan::RulePlan;
use crate::revocation::RulesByRoute;

/// Assigns a slot (node-wide number) to each endpoint in use. Owned by the control thread.
///
/// A slot is reused once no configuration and no shard holds the endpoint's shared state. A shard
/// holds it while it has connections to the endpoint.
#[derive(Debug, Default)]
pub struct EndpointRegistry {
    /// Endpoints by address and transport variant.
    known: HashMap<(EndpointAddress, Variant), KnownEndpoint>,
    unix_sockets: UnixSockets,
    /// Circuit breakers by backend name.
    breakers: HashMap<String, Arc<Breaker>>,
    counts: CountRegistry,
    /// Maglev tables, keyed by the hashes of their endpoints' addresses.
    key_tables: HashMap<Vec<u64>, Arc<Maglev>>,
    free: Vec<u32>,
    /// Version number of the most recently built list of all backend endpoints.
    lists: u32,
    shards: usize,
    /// Whether the first configuration has been built. Endpoints added after that get a slow start.
    is_warm: bool,
}

/// The part of an endpoint's identity besides its address. Endpoints with different variants share
/// neither connections nor health state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Variant {
    tls: Option<ServerIdentity>,
    /// The sidecar through which the TLS session of `tls` runs.
    tunnel: Option<ServerIdentity>,
    /// The name of the endpoint's backend if that backend has a health check, so that the check's
    /// verdict does not apply to other backends with the same address.
    checked_by: Option<String>,
}

/// One backend's upstream TLS settings, and the key that keeps its endpoints apart from those of
/// other backends at the same address.
struct Transport {
    variant: Variant,
    tls: Option<UpstreamTls>,
    is_remote: bool,
}

impl Transport {
    fn of(backend: BackendView<'_>, inputs: &ActiveInputs) -> Self {
        Self::with_tls(backend, inputs.tls.get(backend.name()))
    }

    fn with_tls(backend: BackendView<'_>, tls: Option<&UpstreamTls>) -> Self {
        let checked_by = backend.health_check().map(|_| backend.name().to_owned());
        let identity = tls.map(|tls| tls.identity().clone());
        let variant = Variant { tls: identity, tunnel: None, checked_by };
        Self { variant, tls: tls.cloned(), is_remote: false }
    }

    /// The transport of a group of endpoints, given the backend's own transport `self`.
    fn of_group(&self, backend: BackendView<'_>, group: &EndpointGroup) -> Self {
        match (group.tls.as_ref().or(self.tls.as_ref()), group.tunnel.as_ref()) {
            (Some(tls), Some(tunnel)) => {
                let mut transport = Self::with_tls(backend, Some(&tls.through(tunnel)));
                transport.variant.tunnel = Some(tunnel.identity().clone());
                transport
            }
            (tls, tunnel) => {
                Self { is_remote: group.is_remote, ..Self::with_tls(backend, tls.or(tunnel)) }
            }
        }
    }
}

/// The state of an endpoint that persists across configuration changes.
#[derive(Debug)]
struct KnownEndpoint {
    slot: u32,
    shared: Arc<EndpointState>,
}

impl EndpointRegistry {
    /// Creates an empty registry for a node with `shards` shards.
    pub fn new(shards: usize) -> Self {
        Self { shards, ..Self::default() }
    }

    /// Number of registered endpoints, including unused ones that have not been collected yet.
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Whether no endpoint is registered.
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Removes the endpoints that no configuration or shard references, and frees their slot
    /// numbers.
    fn forget_unused(&mut self) {
        let (known, free) = (&mut self.known, &mut self.free);
        known.retain(|_, one| {
            let used = Arc::strong_count(&one.shared) > 1;
            if !used {
                free.push(one.slot);
            }
            used
        });
        known.shrink_to(2 * known.len());
    }

    fn register(
        &mut self,
        address: EndpointAddress,
        variant: &Variant,
    ) -> (u32, Arc<EndpointState>) {
        let (count, shards, free) =
            (self.known.len() + self.free.len(), self.shards, &mut self.free);
        let sharing_shards = if variant.tls.is_some() { 0 } else { shards };
        let is_warm = self.is_warm;
        let known = self.known.entry((address, variant.clone())).or_insert_with(|| {
            let health =
                if variant.checked_by.is_some() { Health::unchecked() } else { Health::default() };
            if is_warm {
                health.begins(clock::monotonic());
            }
            let idle = (0..sharing_shards).map(|_| IdleCount::default()).collect();
            KnownEndpoint {
                slot: free.pop().unwrap_or(count as u32),
                shared: Arc::new(EndpointState {
                    health,
                    failure: LastFailure::default(),
                    failed_check: LastFailure::default(),
                    idle,
                    idle_time: IdleTime::default(),
                    open_requests: OpenRequests::new(shards),
                }),
            }
        });
        (known.slot, known.shared.clone())
    }

    /// Lists the endpoints of each backend, including those that its names resolve to, and adds each
    /// distinct endpoint to `endpoints`.
    fn members(
        &mut self,
        config: &CompiledConfig,
        inputs: &ActiveInputs,
        endpoints: &mut Vec<Endpoint>,
        path_errors: &mut Vec<String>,
    ) -> Members {
        let mut members = Members::default();
        let mut places: HashMap<u32, u32> = HashMap::with_capacity(config.endpoints() as usize);
        for view in (0..config.backends()).map(|n| config.backend(BackendId(n))) {
            let transport = Transport::of(view, inputs);
            let socket = view.socket().map(|path| self.unix_sockets.address(path, &inputs.paths));
            let socket = socket.and_then(|it| it.map_err(|error| path_errors.push(error)).ok());
            let mut place_with = |address: EndpointAddress, transport: &Transport| {
                let (slot, shared) = self.register(address, &transport.variant);
                *places.entry(slot).or_insert_with(|| {
                    let (text, tls) = (AddressText::of(address), transport.tls.clone());
                    let is_remote = transport.is_remote;
                    endpoints.push(Endpoint { address, text, slot, shared, tls, is_remote });
                    endpoints.len() as u32 - 1
                })
            };
            let groups = inputs.mesh.endpoints.get(view.name()).map_or(&[][..], Vec::as_slice);
            let mut tiers = BTreeMap::<usize, Vec<u32>>::new();
            for group in groups {
                let transport = transport.of_group(view, group);
                let places = group.addresses.iter().map(|it| place_with((*it).into(), &transport));
                tiers.entry(group.tier).or_default().extend(places);
            }
            if tiers.contains_key(&0) {
                members.push(Vec::new(), tiers.into_values());
                continue;
            }
            let socket = socket.map(|address| (place_with(address, &transport), 1.0));
            let mut place = |address| place_with(EndpointAddress::Ip(address), &transport);
            let own = view.endpoints().map(|endpoint| (place(config.endpoint(endpoint)), 1.0));
            let (mut first, mut reserve): (Vec<(u32, f64)>, Vec<u32>) =
                (own.chain(socket).collect(), Vec::new());
            let resolved = view
                .names()
                .filter_map(|(name, port)| inputs.resolved.get(&(name.to_owned(), port)));
            for name in resolved {
                // Weights only compare within a name, so they are scaled to a mean of 1.
                let total: f64 = name.first.iter().map(|(_, weight)| f64::from(*weight)).sum();
                for &(address, weight) in &name.first {
                    let place = place(address);
                    if first.iter().all(|(other, _)| *other != place) {
                        first.push((place, f64::from(weight) * name.first.len() as f64 / total));
                    }
                }
                for place in name.reserve.iter().map(|address| place(*address)) {
                    if !reserve.contains(&place) {
                        reserve.push(place);
                    }
                }
            }
            reserve.retain(|place| first.iter().all(|(other, _)| other != place));
            members.push(first, [reserve].into_iter().chain(tiers.into_values()));
        }
        members
    }

    /// Builds or reuses the Maglev table of each backend that uses consistent hashing.
    fn key_tables(
        &mut self,
        config: &CompiledConfig,
        members: &Members,
        endpoints: &[Endpoint],
    ) -> Vec<Option<Arc<Maglev>>> {
        self.key_tables.retain(|_, table| Arc::strong_count(table) > 1);
        let table = |id: BackendId| {
            if config.backend(id).balance() != Balance::ConsistentHash {
                return None;
            }
            let name = |place: &u32| balance::hash(endpoints[*place as usize].text.get());
            let names: Vec<u64> = members.of(id).first.iter().map(name).collect();
            let table = self.key_tables.entry(names);
            Some(table.or_insert_with_key(|names| Arc::new(Maglev::of(names))).clone())
        };
        (0..config.backends()).map(BackendId).map(table).collect()
    }

    /// Returns the circuit breaker of each backend with a traffic policy. Existing breakers are
    /// reused, since they count requests still in flight under the previous configuration.
    fn breakers(&mut self, config: &CompiledConfig) -> Vec<Option<Arc<Breaker>>> {
        self.breakers.retain(|_, breaker| Arc::strong_count(breaker) > 1);
        let backends = (0..config.backends()).map(|n| config.backend(BackendId(n)));
        let breaker = |view: BackendView<'_>| {
            let limits = view.max_requests().is_some()
                || view.has_adaptive_limit()
                || view.retry_attempts().is_some()
                || view.trip().is_some();
            limits.then(|| self.breakers.entry(view.name().to_owned()).or_default().clone())
        };
        backends.map(breaker).collect()
    }

    /// Builds a generation. `listeners` holds the configured port of each listener, where `None` is
    /// the default listener.
    ///
    /// # Errors
    /// If a rate limit is invalid, which compiling the configuration has already ruled out.
    pub fn activate(
        &mut self,
        config: CompiledConfig,
        listeners: &[Option<u16>],
    ) -> Result<ActiveConfig, String> {
        self.activate_with(config, listeners, &ActiveInputs::default())
    }

    /// Builds a generation like [`Self::activate`], with resolved names, TLS settings and mesh
    /// endpoints from `inputs`.
    ///
    /// # Errors
    /// As [`Self::activate`].
    pub fn activate_with(
        &mut self,
        config: CompiledConfig,
        listeners: &[Option<u16>],
        inputs: &ActiveInputs,
    ) -> Result<ActiveConfig, String> {
        let (rates, policies) = limits(&config)?;
        let limits = (0..config.limits()).map(|n| config.limit(LimitId(n)));
        let plans =
            limits.clone().map(|it| Some(it.plan()).filter(|plan| *plan != Plan::default()));
        let limit_plans = plans.map(|plan| plan.map(LimitPlan::from)).collect();
        let descriptors = crate::rls::DescriptorTree::of(&config);
        let limit_tags = limits.clone().map(LimitTag::of).collect();
        let constant_fields =
            limits.map(|it| limit_headers::constant_fields(it.name(), it.window())).collect();
        let ports = listeners.iter().map(|number| config.port(*number)).collect();
        self.forget_unused();
        let mut endpoints = Vec::with_capacity(config.endpoints() as usize);
        let mut path_errors = Vec::new();
        let members = self.members(&config, inputs, &mut endpoints, &mut path_errors);
        self.is_warm = true;
        let key_tables = self.key_tables(&config, &members, &endpoints);
        let places = places_by_slot(&endpoints);
        let patterns = Patterns::of(&config).map_err(|reason| reason.to_string())?;
        let mut rule_plans = rule_plans(&config, inputs, (&members, &endpoints), &mut path_errors);
        let rules_by_route = RulesByRoute::new(&config, &mut rule_plans);
        let mut filters = rule_plans.iter().filter_map(|plan| plan.filters.as_ref());
        let has_caches = filters.clone().any(|it| it.has_cache);
        let has_guards = filters.clone().any(|it| it.may_refuse)
            || (0..config.rules()).any(|n| config.rule(RuleId(n)).backends().len() == 0);
        let has_request_scripts = filters.clone().any(|it| it.has_request_scripts());
        let escaped_paths = EscapedPaths::of(&config);
        let named_siblings = NamedSiblings::of(&config, &rule_plans);
        let named_rule_keys = named_rule_keys(&config, &rule_plans);
        let has_path_decoding =
            filters.clone().any(|it| it.options.path_decoding != PathDecoding::Never);
        let has_named_rules = filters.clone().any(|it| it.options.visibility == Visibility::Named);
        let has_access_policies = filters.any(|it| it.has_policies());
        let breakers = self.breakers(&config);
        let counts = self.counts.follow(&config, self.shards);
        let sockets = Vec::new();
        self.lists = self.lists.wrapping_add(1);
        let active = ActiveConfig {
            config,
            ports,
            sockets,
            uses_tls: Vec::new(),
            quic: Vec::new(),
            roles: listeners.iter().map(|port| inputs.mesh.roles.get(&(*port)?).cloned()).collect(),
            trusted: inputs.trusted.clone(),
            acme: inputs.acme.clone(),
            settings: inputs.settings,
            profiles: crate::profile::Profiles::new(&inputs.settings, inputs.mesh.is_sidecar()),
            departure: inputs.mesh.departure.clone(),
            trust: inputs.mesh.trust.clone(),
            descriptors,
            socket_guard: SocketGuard::new(&inputs.paths),
            endpoints,
            list: self.lists,
            members,
            key_tables,
            breakers,
            places,
            rules_by_route,
            rule_plans,
            has_access_policies,
            has_guards,
            has_request_scripts,
            escaped_paths,
            named_siblings,
            has_path_decoding,
            preserves_all_paths: inputs.preserves_paths,
            has_named_rules,
            named_rule_keys,
            has_caches,
            patterns,
            rates,
            limit_tags,
            constant_fields,
            limit_plans,
            policies: Arc::new(policies.with_counts(&counts.limits)),
            counts,
            path_errors,
            has_reported: AtomicBool::new(false),
        };
        Ok(active.with_shortcuts())
    }
}

/// The position of each slot's endpoint in `endpoints`.
fn places_by_slot(endpoints: &[Endpoint]) -> Box<[u32]> {
    let slots = endpoints.iter().map(|endpoint| endpoint.slot as usize + 1).max();
    let mut places = vec![NOT_LISTED; slots.unwrap_or(0)].into_boxed_slice();
    for (endpoint, n) in endpoints.iter().zip(0..) {
        places[endpoint.slot as usize] = n;
    }
    places
}

/// Builds the filters, policies and timeouts of each rule.
fn rule_plans(
    config: &CompiledConfig,
    inputs: &ActiveInputs,
    (members, endpoints): (&Members, &[Endpoint]),
    path_errors: &mut Vec<String>,
) -> Vec<RulePlan> {
    let plans = (0..config.rules()).map(|n| {
        let rule = config.rule(RuleId(n));
        let mut filters = rule.filters();
        if inputs.compresses && !rule.is_grpc() {
            filters.get_or_insert_default().add_default_compression();
        }
        let mut plan_inputs = PlanInputs {
            rule,
            members,
            endpoints,
            paths: &inputs.paths,
            session_key: &inputs.session_key,
            auth: &inputs.auth,
            path_errors,
        };
        let filters = filters.map(|filters| {
            let auth = RuleAuth::new(&filters, (config, rule), &inputs.auth);
            Arc::new(FilterPlan::new(filters, auth, &mut plan_inputs))
        });
        let max_silence = rule.response_timeout().unwrap_or(inputs.settings.response_timeout);
        RulePlan::new(rule, max_silence, filters)
    });
    plans.collect()
}

/// Returns the rate of each configured rate limit, and the rate limits by name.
fn limits(config: &CompiledConfig) -> Result<(Vec<Rate>, Policies), String> {
    let (mut rates, mut named) = (Vec::new(), Vec::new());
    for limit in (0..config.limits()).map(|n| config.limit(LimitId(n))) {
        let rate = refill_rate(limit.tokens(), limit.period(), limit.burst())
            .map_err(|reason| format!("limit {}: {}", limit.name(), reason.text()))?;
        rates.push(rate);
        named.push((limit.name().as_bytes().into(), rate));
    }
    let policies = Policies::new(named).map_err(|reason| format!("limits: {reason:?}"))?;
    let rules = (0..config.limits()).map(|n| super::limit_rules::rule_of(config.limit(LimitId(n))));
    Ok((rates, policies.with_rules(rules.collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn know(endpoints: &mut EndpointRegistry, port: u16) -> (u32, Arc<EndpointState>) {
        endpoints.register(EndpointAddress::Ip(([127, 0, 0, 1], port).into()), &Variant::default())
    }

    /// An endpoint's slot number is reused only after the endpoint's state is no longer referenced.
    #[test]
    fn unreferenced_slots_are_reused() {
        let mut endpoints = EndpointRegistry::new(2);
        let held = know(&mut endpoints, 1);
        let (second, third) = (know(&mut endpoints, 2).0, know(&mut endpoints, 3).0);
        endpoints.forget_unused();
        assert_eq!(endpoints.len(), 1);
        assert_eq!(know(&mut endpoints, 1).0, held.0, "known all the time");
        let mut anew = [know(&mut endpoints, 4).0, know(&mut endpoints, 5).0];
        anew.sort_unstable();
        let mut freed = [second, third];
        freed.sort_unstable();
        assert_eq!(anew, freed);
        assert_eq!(know(&mut endpoints, 6).0, 3, "none is free");
    }

    #[test]
    fn registry_retains_at_most_two_generations() {
        let mut endpoints = EndpointRegistry::new(2);
        let mut before = Vec::new();
        for n in 0..1_000_u16 {
            endpoints.forget_unused();
            before = (0..20).map(|m| know(&mut endpoints, 20 * (n % 3_000) + m + 1)).collect();
        }
        assert!(endpoints.len() <= 40 && before.iter().all(|(slot, _)| *slot < 40));
    }
}

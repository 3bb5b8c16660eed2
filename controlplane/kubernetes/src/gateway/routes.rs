//! Attaches routes to listeners, converts their rules for the proxy, and reports their status.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, HashSet};

use documents::compile::{GatewayPolicies, common_hostname, lay_out_rule, resolve_extensions};
use documents::resources::model::{BackendRef, Id};
use routing::config::MAX_CANDIDATES;
use routing::config::input::{self, Rule};

use super::backends::{Backends, resolve_service};
use super::listeners::{GatewayState, Listeners};
use crate::filters;
use crate::kind::Kind;
use crate::objects::{Content, Object, Reference, Route, RouteRules};
use crate::policies::Policies;
use crate::status::{Condition, Problem, Report, Status};
use crate::store::Resolver;

/// Maximum routing table entries per namespace, so that one namespace cannot crowd out the others.
const MAX_NAMESPACE_CANDIDATES: usize = MAX_CANDIDATES / 10;

/// Builds the proxy's routes from Kubernetes route objects, oldest first.
pub(super) struct Routes<'a, 's> {
    pub(super) resolver: &'a Resolver<'s>,
    pub(super) policies: &'a Policies<'s>,
    pub(super) backends: Backends<'a, 's>,
    pub(super) inputs: Vec<input::Route>,
    /// The Kubernetes route objects that were accepted and converted to proxy routes.
    pub(super) served: Vec<&'s Object>,
    /// The indices of the backends of TCPRoutes and TLSRoutes.
    pub(super) tcp_backends: HashSet<usize>,
    /// The kind of the oldest route attached to each TCP or TLS listener, by listener index.
    claimed: HashMap<usize, Kind>,
    /// Number of routing table entries that the routes added so far use.
    candidates: usize,
    /// Number of routing table entries that each namespace has used so far.
    namespace_candidates: HashMap<&'s str, usize>,
}

impl<'a, 's> Routes<'a, 's> {
    pub(super) fn new(
        resolver: &'a Resolver<'s>,
        policies: &'a Policies<'s>,
        backends: Backends<'a, 's>,
    ) -> Self {
        let (inputs, served, tcp_backends, claimed, namespace_candidates) = Default::default();
        Self {
            resolver,
            policies,
            backends,
            inputs,
            served,
            tcp_backends,
            claimed,
            namespace_candidates,
            candidates: 0,
        }
    }

    /// Attaches a route to each parent Gateway that this controller serves.
    pub(super) fn add(
        &mut self,
        object: &'s Object,
        listeners: &mut Listeners<'s>,
    ) -> Option<Report> {
        let Content::Route(route) = &object.content else { return None };
        let mut parents: Vec<(Reference, Option<Problem>)> = Vec::new();
        let mut attached: BTreeSet<(&'s Id, usize)> = BTreeSet::new();
        for parent in route.parents.iter().filter(|parent| parent.is(Kind::Gateway)) {
            let Some(gateway) = listeners.gateways.get(&parent.id(&object.id.namespace)) else {
                continue;
            };
            let selected = self.select_listeners((object, route), parent, gateway);
            attached.extend(selected.iter().flatten().map(|n| (&gateway.object.id, *n)));
            parents.push((parent.clone(), selected.err()));
        }
        let positions =
            attached.iter().filter_map(|(id, n)| listeners.gateways[id].listeners[*n].position);
        let mut gateways: Vec<_> = attached.iter().map(|(id, _)| *id).collect();
        gateways.dedup();
        let first = self.inputs.len();
        if let Err(problem) = self.lay_out((object, route), positions.collect(), &gateways) {
            parents.iter_mut().for_each(|(_, it)| _ = it.get_or_insert_with(|| problem.clone()));
            attached.clear();
        }
        if matches!(route.rules, RouteRules::Http(_)) {
            self.apply_gateway_policies(first, &attached, listeners);
        }
        for (id, n) in attached {
            listeners.gateways.get_mut(id)?.listeners[n].attached_routes += 1;
        }
        let backends = if parents.is_empty() { Vec::new() } else { route.backends() };
        let unresolved =
            backends.iter().find_map(|it| resolve_service(self.resolver, object, it, true).err());
        let unresolved = unresolved.or_else(|| filters::unresolved(self.resolver.store, object));
        let status = |(parent, rejected)| {
            let resolved = Condition::new("ResolvedRefs", unresolved.clone());
            (parent, vec![Condition::new("Accepted", rejected), resolved])
        };
        Some(Report::new(object, Status::Parents(parents.into_iter().map(status).collect())))
    }

    /// Adds the policies of its parent Gateways to the proxy route at `position` in `inputs`, if
    /// that route exists.
    fn apply_gateway_policies(
        &mut self,
        position: usize,
        attached: &BTreeSet<(&'s Id, usize)>,
        listeners: &Listeners<'s>,
    ) {
        let mut policies = GatewayPolicies::default();
        for (id, n) in
            attached.iter().filter(|(id, _)| !self.policies.of(Kind::Gateway, id).is_empty())
        {
            let listener = &listeners.gateways[id].listeners[*n];
            if let Some(at) = listener.position {
                self.policies.add_of_listener(
                    id,
                    &listener.spec.name,
                    policies.0.entry(at).or_default(),
                );
            }
        }
        let mut split = Vec::new();
        self.inputs
            .drain(position..)
            .for_each(|route| policies.split(Cow::Owned(route), &mut split));
        self.inputs.extend(split.into_iter().map(Cow::into_owned));
    }

    /// Returns the indices of the Gateway's listeners that one `parentRef` attaches to.
    fn select_listeners(
        &self,
        (object, route): (&Object, &Route),
        parent: &Reference,
        gateway: &GatewayState<'_>,
    ) -> Result<Vec<usize>, Problem> {
        if let RouteRules::Invalid(reason) = &route.rules {
            return Err(Problem::new("UnsupportedValue", reason));
        }
        if gateway.rejected.is_some() {
            return Err(Problem::new("NoMatchingParent", "the Gateway is not accepted"));
        }
        let mut selected: Vec<_> = gateway.listeners.iter().enumerate().collect();
        selected.retain(|(_, it)| {
            parent.section_name.as_ref().is_none_or(|name| *name == it.spec.name)
                && parent.port.is_none_or(|port| port == it.spec.port)
        });
        if selected.is_empty() {
            return Err(Problem::new(
                "NoMatchingParent",
                "no listener has this sectionName and port",
            ));
        }
        if matches!(route.rules, RouteRules::Tcp(_)) {
            let auth = |name: &str| self.policies.auth_of(Kind::Gateway, &gateway.object.id, name);
            selected.retain(|(_, it)| !auth(&it.spec.name).needs_credentials());
            if selected.is_empty() {
                let message = "an AuthPolicy covers the listener, and cannot check TCP connections; \
                    name each HTTP listener in its sectionName";
                return Err(Problem::new("NotAllowedByListeners", message));
            }
        }
        selected.retain(|(_, it)| it.allows(object, &gateway.object.id.namespace, self.resolver));
        if selected.is_empty() {
            let (kind, namespace) = (object.kind.name(), &object.id.namespace);
            let message =
                format!("no listener allows the kind {kind} from the namespace {namespace}");
            return Err(Problem::new("NotAllowedByListeners", message));
        }
        let names = route.hostnames();
        selected.retain(|(_, it)| {
            names.is_empty()
                || names.iter().any(|name| common_hostname(&name.value, it.hostname()).is_some())
        });
        if selected.is_empty() {
            let message = "no listener has one of the route's hostnames";
            return Err(Problem::new("NoMatchingListenerHostname", message));
        }
        Ok(selected.into_iter().map(|(n, _)| n).collect())
    }

    fn lay_out(
        &mut self,
        (object, route): (&'s Object, &Route),
        mut listeners: BTreeSet<usize>,
        gateways: &[&'s Id],
    ) -> Result<(), Problem> {
        filters::check_supported(self.resolver.store, object)?;
        if matches!(route.rules, RouteRules::Tcp(_)) {
            // Only server names tell connections apart, so the oldest TCPRoute gets all of them.
            listeners.retain(|position| match self.claimed.get(position) {
                Some(oldest) => (*oldest, object.kind) == (Kind::TlsRoute, Kind::TlsRoute),
                None => self.claimed.insert(*position, object.kind).is_none(),
            });
        }
        if listeners.is_empty() {
            return Ok(());
        }
        let input = input::Route {
            name: object.id.to_string(),
            created_us: Some(object.created_us),
            listeners: listeners.into_iter().collect(),
            hostnames: route.hostnames().iter().map(|name| name.value.clone()).collect(),
            rules: self.rules((object, route), gateways),
        };
        self.push(object, input)
    }

    /// Adds a route, if the routing table has room for it.
    pub(super) fn push(&mut self, object: &'s Object, input: input::Route) -> Result<(), Problem> {
        let candidates = self.candidates.saturating_add(input.candidates());
        if candidates > MAX_CANDIDATES {
            let message =
                format!("all routes together would have more than {MAX_CANDIDATES} matches");
            return Err(Problem::new("UnsupportedValue", message));
        }
        let own = self.namespace_candidates.entry(&object.id.namespace).or_default();
        if *own + input.candidates() > MAX_NAMESPACE_CANDIDATES {
            let message =
                format!("the namespace would have more than {MAX_NAMESPACE_CANDIDATES} matches");
            return Err(Problem::new("UnsupportedValue", message));
        }
        *own += input.candidates();
        self.candidates = candidates;
        self.inputs.push(input);
        self.served.push(object);
        Ok(())
    }

    fn rules(&mut self, (object, route): (&Object, &Route), gateways: &[&'s Id]) -> Vec<Rule> {
        let mut resolve = |reference: &BackendRef| self.backends.add(object, reference, gateways);
        match &route.rules {
            RouteRules::Http(route) => {
                let rules = route.rules.iter().map(|it| lay_out_rule(route.kind, it, &mut resolve));
                let mut rules: Vec<_> = rules.collect();
                let store = self.resolver.store;
                for rule in &mut rules {
                    resolve_extensions(rule, |name| filters::find(store, object, name));
                    self.policies.apply(object, rule);
                }
                rules
            }
            RouteRules::Tcp(route) => {
                let backends =
                    route.backends.iter().map(|it| (it.weight, resolve(it).map(|it| it.0)));
                let backends: Vec<_> = backends.collect();
                self.tcp_backends.extend(backends.iter().filter_map(|(_, position)| *position));
                vec![Rule { name: route.rule.clone(), backends, ..Rule::default() }]
            }
            RouteRules::Invalid(_) => Vec::new(),
        }
    }
}

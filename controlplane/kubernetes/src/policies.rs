//! Decides which policies apply to which routes and Services. In a conflict the older policy wins.

use std::collections::HashMap;

use base::rate::MAX_BUCKET_NAME_BYTES;
use documents::compile::{ListenerPolicies, entry_errors};
use documents::resources::model::Id;
use routing::config::input::{Limit, Rule};
use routing::config::limits;

use super::kind::Kind;
use super::objects::{Content, Object, Policy, PolicyRules, RouteRules, Scope, Target};
use super::status::{Condition, Problem, Report, Status};
use super::store::Resolver;

/// A policy attached to one of its targets.
#[derive(Clone, Copy)]
pub(super) struct Attachment<'s> {
    pub(super) object: &'s Object,
    pub(super) policy: &'s Policy,
    /// The targeted section: a route rule, a Gateway listener, or a Service port.
    pub(super) section: Option<&'s str>,
    /// For a RateLimitPolicy, the index of its first limit in [`Policies::limits`].
    first_limit: usize,
}

/// All active policies.
#[derive(Default)]
pub(super) struct Policies<'s> {
    /// Policies by the kind and name of their target, oldest first.
    by_target: HashMap<(Kind, Id), Vec<Attachment<'s>>>,
    /// The AccessPolicies that have no targets and so apply to a whole namespace, by namespace.
    by_namespace: HashMap<&'s str, Vec<Attachment<'s>>>,
    limit_owners: HashMap<String, &'s Id>,
    pub(super) limits: Vec<Limit>,
    /// The status of all policies except BackendTLSPolicies, whose status depends on Gateways.
    pub(super) reports: Vec<Report>,
}

impl<'s> Policies<'s> {
    pub(super) fn resolve(resolver: &Resolver<'s>) -> Self {
        let mut policies = Self::default();
        let kinds = [
            Kind::AccessPolicy,
            Kind::AuthPolicy,
            Kind::RateLimitPolicy,
            Kind::TrafficPolicy,
            Kind::BackendTlsPolicy,
        ];
        for object in resolver.store.oldest_first(&kinds) {
            let Content::Policy(policy) = &object.content else { continue };
            let conflict = policies.add(object, policy).err();
            // The mesh knows no Gateways, and leaves the status of their policies to a gateway.
            let is_known = resolver.store.watches(Kind::Gateway)
                || policy.targets.iter().all(|target| target.kind != Kind::Gateway);
            // Nor can it judge Secrets that its role may not read.
            let unusable = check_secrets(resolver, policy).err();
            let is_known = is_known
                && (resolver.store.watches(Kind::Gateway)
                    || unusable.is_none()
                    || resolver.store.all(Kind::OpaqueSecret).next().is_some());
            if object.kind != Kind::BackendTlsPolicy && is_known {
                let invalid = policy.error.as_ref().map(|error| Problem::new("Invalid", error));
                let missing = || {
                    policy.targets.iter().find_map(|it| check_target(resolver, object, it).err())
                };
                let problem = invalid.or(conflict).or(unusable).or_else(missing);
                let mut accepted = Condition::new("Accepted", problem);
                if accepted.is_true && has_unshared_limit(policy) {
                    accepted.message =
                        "each pod of a Service counts alone, even with scope: cluster".into();
                }
                policies.reports.push(Report::new(object, Status::Conditions(vec![accepted])));
            }
        }
        policies
    }

    fn add(&mut self, object: &'s Object, policy: &'s Policy) -> Result<(), Problem> {
        let attachment =
            Attachment { object, policy, section: None, first_limit: self.limits.len() };
        match &policy.rules {
            // The backends of an invalid BackendTLSPolicy must not be called without TLS.
            None if object.kind != Kind::BackendTlsPolicy => return Ok(()),
            Some(PolicyRules::Limits(limits)) => self.add_limits(&object.id, limits)?,
            Some(PolicyRules::Access(_)) if policy.targets.is_empty() => {
                self.by_namespace.entry(&object.id.namespace).or_default().push(attachment);
            }
            _ => {}
        }
        let mut outcome = Ok(());
        for target in &policy.targets {
            let id = Id { namespace: object.id.namespace.clone(), name: target.name.clone() };
            let attached = self.by_target.entry((target.kind, id)).or_default();
            let is_rival = |it: &&Attachment<'_>| {
                object.kind == Kind::TrafficPolicy && it.object.kind == object.kind
            };
            match attached.iter().find(is_rival) {
                Some(older) if older.object.id == object.id => {}
                Some(older) => {
                    let (service, older) = (&target.name, &older.object.id.name);
                    let message = format!("Service {service} has the older TrafficPolicy {older}");
                    outcome = Err(Problem::new("Conflicted", message));
                }
                None => {
                    attached.push(Attachment { section: target.section.as_deref(), ..attachment })
                }
            }
        }
        outcome
    }

    /// Adds a policy's rate limits. Limit names are unique per node, so a name that another
    /// namespace already uses gets a prefix.
    fn add_limits(&mut self, policy: &'s Id, limits: &[Limit]) -> Result<(), Problem> {
        if limits.iter().any(|limit| limit.options.sharing.is_some()) {
            let message = "sharedWith needs RemoteClusters, which a gateway in Kubernetes lacks";
            return Err(Problem::new("Invalid", message.to_owned()));
        }
        let mut limits = limits.to_vec();
        for Limit { name, keys, .. } in &mut limits {
            let qualified = format!("{}/{name}", policy.namespace);
            if self.limit_owners.get(name).is_some_and(|it| it.namespace != policy.namespace)
                && qualified.len() + keys.len() <= MAX_BUCKET_NAME_BYTES
            {
                *name = qualified;
            }
            if let Some(owner) = self.limit_owners.get(name) {
                let message = format!("the older RateLimitPolicy {owner} has a limit named {name}");
                return Err(Problem::new("Conflicted", message));
            }
        }
        self.limit_owners.extend(limits.iter().map(|limit| (limit.name.clone(), policy)));
        self.limits.extend(limits);
        Ok(())
    }

    /// The policies that name this target, oldest first.
    pub(super) fn of(&self, kind: Kind, id: &Id) -> &[Attachment<'s>] {
        self.by_target.get(&(kind, id.clone())).map_or(&[], Vec::as_slice)
    }

    /// The AuthPolicies of one port of a Service, or of one listener of a Gateway.
    pub(super) fn auth_of(&self, kind: Kind, id: &Id, section: &str) -> ListenerPolicies<'s> {
        let mut policies = ListenerPolicies::default();
        let attached = self.of(kind, id).iter().filter(|it| it.object.kind == Kind::AuthPolicy);
        attached.for_each(|it| it.add_to(&mut policies, Some(section)));
        policies
    }

    /// The AccessPolicies that apply to a whole namespace.
    pub(super) fn of_namespace(&self, namespace: &str) -> &[Attachment<'s>] {
        self.by_namespace.get(namespace).map_or(&[], Vec::as_slice)
    }

    /// Adds the policies of a route to one of its rules.
    pub(super) fn apply(&self, route: &Object, rule: &mut Rule) {
        let shared = self.of_namespace(&route.id.namespace).iter();
        let all =
            shared.filter(|it| it.policy.scope == Scope::All).chain(self.of(route.kind, &route.id));
        let mut policies = ListenerPolicies::default();
        all.for_each(|it| it.add_to(&mut policies, rule.name.as_deref()));
        policies.apply(rule);
    }

    /// Adds the policies of one listener of a Gateway to `policies`.
    pub(super) fn add_of_listener(
        &self,
        gateway: &Id,
        name: &str,
        policies: &mut ListenerPolicies<'s>,
    ) {
        self.of(Kind::Gateway, gateway).iter().for_each(|it| it.add_to(policies, Some(name)));
    }
}

impl<'s> Attachment<'s> {
    /// Adds this policy to `policies`, unless it targets a section (route rule or listener) other
    /// than `name`.
    fn add_to(&self, policies: &mut ListenerPolicies<'s>, name: Option<&str>) {
        match &self.policy.rules {
            _ if self.section.is_some() && self.section != name => {}
            Some(PolicyRules::Access(access)) => policies.access.push(access),
            Some(PolicyRules::Auth(policy)) => policies.auth.push(&policy.auth),
            Some(PolicyRules::Limits(limits)) => {
                policies.limits.extend((self.first_limit..).take(limits.len()));
            }
            _ => {}
        }
    }
}

/// Whether sidecars enforce a limit with `scope: cluster`, which only the gateway's replicas share.
fn has_unshared_limit(policy: &Policy) -> bool {
    let Some(PolicyRules::Limits(all)) = &policy.rules else { return false };
    policy.targets.iter().any(|target| target.kind == Kind::Service)
        && all.iter().any(|limit| limit.options.scope != limits::Scope::Node)
}

/// Reports the first Secret of an AuthPolicy that is missing or has an unusable entry.
fn check_secrets(resolver: &Resolver<'_>, policy: &Policy) -> Result<(), Problem> {
    let Some(PolicyRules::Auth(policy)) = &policy.rules else { return Ok(()) };
    policy.secrets.iter().try_for_each(|reference| {
        let id = Id { namespace: policy.id.namespace.clone(), name: reference.name.value.clone() };
        let message = match resolver.credentials(&id) {
            Some(credentials) => match entry_errors(&credentials, reference.is_for_users) {
                [] => return Ok(()),
                [first, ..] => format!("Secret {id}: {first}; its other entries are accepted"),
            },
            None => format!("there is no Secret {id} of type Opaque; its credentials are rejected"),
        };
        Err(Problem::new("InvalidSecret", message))
    })
}

fn check_target(resolver: &Resolver<'_>, policy: &Object, target: &Target) -> Result<(), Problem> {
    let id = Id { namespace: policy.id.namespace.clone(), name: target.name.clone() };
    let kind = target.kind.name();
    let Some(object) = resolver.get(target.kind, &id) else {
        return Err(Problem::new(
            "TargetNotFound",
            format!("there is no {kind} {id}; other targets have the policy"),
        ));
    };
    let Some(section) = &target.section else { return Ok(()) };
    let has_section = match &object.content {
        Content::Service(service) => service.model.ports.iter().any(|port| port.name == *section),
        Content::Gateway(gateway) => gateway.listeners.iter().any(|it| it.name == *section),
        Content::Route(route) => matches!(&route.rules, RouteRules::Http(route)
            if route.rules.iter().any(|rule| rule.name.as_ref() == Some(section))),
        _ => false,
    };
    let missing =
        || Problem::new("TargetNotFound", format!("{kind} {id} has no section {section}"));
    has_section.then_some(()).ok_or_else(missing)
}

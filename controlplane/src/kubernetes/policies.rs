//! Decides which policies apply to which routes and Services. In a conflict the older policy wins.

use std::collections::HashMap;

use base::rate::MAX_BUCKET_NAME_BYTES;
use routing::config::input::{Limit, Rule};

use super::kind::Kind;
use super::objects::{Content, Object, Policy, PolicyRules, RouteRules, Scope, Target};
use super::status::{Problem, Report};
use super::store::Resolver;
use crate::resources::model::Id;

/// A policy attached to one of its targets.
#[derive(Clone, Copy)]
pub(super) struct Attachment<'s> {
    pub(super) object: &'s Object,
    pub(super) policy: &'s Policy,
    /// The targeted route rule or Service port (`sectionName`), if any.
    pub(super) section: Option<&'s str>,
    /// The position of a RateLimitPolicy's first limit in [`Policies::limits`].
    first_limit: usize,
}

/// All active policies.
#[derive(Default)]
pub(super) struct Policies<'s> {
    /// Policies by the kind and name of their target, oldest first.
    by_target: HashMap<(Kind, Id), Vec<Attachment<'s>>>,
    /// The AccessPolicies without targets.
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
            Kind::RateLimitPolicy,
            Kind::TrafficPolicy,
            Kind::BackendTlsPolicy,
        ];
        for object in resolver.store.oldest_first(&kinds) {
            let Content::Policy(policy) = &object.content else { continue };
            let conflict = policies.add(object, policy).err();
            if object.kind != Kind::BackendTlsPolicy {
                let invalid = policy.error.as_ref().map(|error| Problem::new("Invalid", error));
                let missing = || {
                    policy.targets.iter().find_map(|it| check_target(resolver, object, it).err())
                };
                policies
                    .reports
                    .push(Report::accepted(object, invalid.or(conflict).or_else(missing)));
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

    /// The AccessPolicies of a whole namespace.
    pub(super) fn of_namespace(&self, namespace: &str) -> &[Attachment<'s>] {
        self.by_namespace.get(namespace).map_or(&[], Vec::as_slice)
    }

    /// Adds the AccessPolicies and limits of a route to one of its rules.
    pub(super) fn apply(&self, route: &Object, rule: &mut Rule) {
        let shared = self.of_namespace(&route.id.namespace).iter();
        let all =
            shared.filter(|it| it.policy.scope == Scope::All).chain(self.of(route.kind, &route.id));
        for attachment in all {
            if attachment.section.is_some() && attachment.section != rule.name.as_deref() {
                continue;
            }
            match &attachment.policy.rules {
                Some(PolicyRules::Access(access)) => {
                    rule.filters.get_or_insert_default().access.push(access.clone());
                }
                Some(PolicyRules::Limits(limits)) => {
                    rule.limits.extend((attachment.first_limit..).take(limits.len()));
                }
                _ => {}
            }
        }
        rule.limits.sort_unstable();
        rule.limits.dedup();
    }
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
        Content::Route(route) => matches!(&route.rules, RouteRules::Http(route)
            if route.rules.iter().any(|rule| rule.name.as_ref() == Some(section))),
        _ => false,
    };
    let missing =
        || Problem::new("TargetNotFound", format!("{kind} {id} has no section {section}"));
    has_section.then_some(()).ok_or_else(missing)
}

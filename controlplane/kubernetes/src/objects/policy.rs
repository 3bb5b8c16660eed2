//! Reads policy objects. Targets are read even from an invalid policy, since some policies must
//! then fail closed.

use std::sync::Arc;

use controlplane::mesh::stand_in_name;
use documents::resources::formats::{NAME, SECTION};
use documents::resources::model::{AuthPolicy, BackendTlsPolicy, Id, Model, TrafficPolicy};
use routing::config::access::Access;
use routing::config::input::Limit;
use serde_json::{Value, json};

use super::{DocumentReader, Invalid, items};
use crate::kind::Kind;

pub(crate) struct Policy {
    /// The policy's targets; empty for an AccessPolicy of a whole namespace.
    pub(crate) targets: Vec<Target>,
    /// The policy's rules; `None` if it is invalid. An invalid AccessPolicy or AuthPolicy has access
    /// rules that deny everything.
    pub(crate) rules: Option<PolicyRules>,
    pub(crate) error: Option<String>,
    pub(crate) scope: Scope,
}

/// Where an AccessPolicy without `targets` applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The policy applies to the namespace's routes and sidecars.
    All,
    /// The policy applies only to the namespace's sidecars.
    Sidecars,
    /// The policy applies only to those pod ports in the namespace that have no AccessPolicy of
    /// their own.
    Fallback,
}

/// The object that a policy targets, in the policy's namespace.
pub(crate) struct Target {
    pub(crate) kind: Kind,
    pub(crate) name: String,
    /// The targeted section: a route rule, a Gateway listener, or a Service port.
    pub(crate) section: Option<String>,
}

pub(crate) enum PolicyRules {
    Access(Access),
    Auth(Arc<AuthPolicy>),
    Limits(Vec<Limit>),
    Traffic(Arc<TrafficPolicy>),
    BackendTls(Arc<BackendTlsPolicy>),
}

impl Policy {
    pub(super) fn read(spec: &Value, reader: &mut DocumentReader<'_>) -> Self {
        let is_own_namespace = |target: &Value| {
            target["kind"] == "Namespace" && target["name"] == *reader.id.namespace
        };
        let targets = spec["targetRefs"].as_array().map(Vec::as_slice);
        let is_for_sidecars = reader.kind == Kind::AccessPolicy
            && matches!(targets, Some([target]) if is_own_namespace(target));
        let Some(mut fields) = spec.as_object().filter(|_| is_for_sidecars).cloned() else {
            return Self::read_document(spec, reader, Scope::All);
        };
        // Sidecars know such a policy as one without targets.
        fields.remove("targetRefs");
        let is_fallback = fields.get("fallback").and_then(Value::as_bool);
        is_fallback.and_then(|_| fields.remove("fallback"));
        let scope = if is_fallback == Some(true) { Scope::Fallback } else { Scope::Sidecars };
        Self::read_document(&fields.into(), reader, scope)
    }

    fn read_document(spec: &Value, reader: &mut DocumentReader<'_>, scope: Scope) -> Self {
        let default_kind = match reader.kind {
            Kind::AccessPolicy | Kind::AuthPolicy | Kind::RateLimitPolicy => Kind::HttpRoute,
            _ => Kind::Service,
        };
        let references = || items(&spec["targetRefs"]);
        let mut targets: Vec<_> =
            references().filter_map(|it| Target::read(it, default_kind)).collect();
        let error = match reader.read(spec) {
            Ok(model) => {
                return Self { targets, rules: PolicyRules::of(model), error: None, scope };
            }
            Err(Invalid(reason)) => reason,
        };
        if !matches!(reader.kind, Kind::AccessPolicy | Kind::AuthPolicy) {
            return Self { targets, rules: None, error: Some(error), scope };
        }
        // If one target is unreadable, anything in the namespace may have been meant.
        if targets.len() < references().count() {
            targets.clear();
        }
        let is_dry_run = spec["dryRun"] == true && reader.kind == Kind::AccessPolicy;
        let mut deny = json!({"defaultAction": "Deny", "dryRun": is_dry_run});
        if !targets.is_empty() {
            deny["targetRefs"] = targets.iter().map(Target::to_json).collect();
        }
        let rules = reader.read_access_policy(&deny);
        let effect =
            if is_dry_run { "counts all requests as denied" } else { "denies all requests" };
        Self { targets, rules, error: Some(format!("{error}; the policy {effect}")), scope }
    }
}

impl DocumentReader<'_> {
    /// Parses `spec` as an AccessPolicy that is enforced in place of the invalid policy being read,
    /// so that the targets of that policy fail closed.
    fn read_access_policy(&mut self, spec: &Value) -> Option<PolicyRules> {
        let name = match self.kind {
            Kind::AccessPolicy => self.id.name.clone(),
            other => stand_in_name(other.name(), &self.id.name),
        };
        let id = Id { name, ..self.id.clone() };
        let mut reader = DocumentReader {
            kind: Kind::AccessPolicy,
            id: &id,
            created_us: self.created_us,
            document: None,
        };
        let rules = reader.read(spec).ok().and_then(PolicyRules::of);
        self.document = reader.document;
        rules
    }
}

impl Target {
    fn read(reference: &Value, default_kind: Kind) -> Option<Self> {
        let kind = match &reference["kind"] {
            Value::Null => default_kind,
            name => [Kind::HttpRoute, Kind::GrpcRoute, Kind::Gateway, Kind::Service]
                .into_iter()
                .find(|kind| name == kind.name())?,
        };
        let name = reference["name"].as_str().filter(|name| (NAME.accepts)(name))?.into();
        let section = reference["sectionName"].as_str().filter(|name| (SECTION.accepts)(name));
        Some(Self { kind, name, section: section.map(String::from) })
    }

    fn to_json(&self) -> Value {
        let resource = self.kind.resource();
        json!({"group": resource.group, "kind": resource.name, "name": self.name, "sectionName": self.section})
    }
}

impl PolicyRules {
    fn of(mut model: Model) -> Option<Self> {
        (model.access.pop().map(|policy| Self::Access(policy.access.clone())))
            .or_else(|| model.policies.pop().map(|policy| Self::Limits(policy.limits.clone())))
            .or_else(|| model.auth.pop().map(Self::Auth))
            .or_else(|| model.traffic.pop().map(Self::Traffic))
            .or_else(|| model.backend_tls_policies.pop().map(Self::BackendTls))
    }
}

//! The rules that a request has passed, and its step to the next one.
//!
//! It knows no connection and no exchange, so `corelane explain request` takes the same steps.

use http_codec::{Fields, RequestHead};
use routing::config::PortId;
use routing::config::handoffs::DENIAL_STATUSES;
use routing::config::reroute_filters::{ErrorRoute, ErrorStatus, namespace_of, write_rule_key};
use routing::config::template::Template;
use routing::route::{self, RouteMatch};

use super::head::{HeadChange, Payload};
use crate::ActiveConfig;
use crate::auth::RuleAuth;
use crate::error::ProxyError;
use crate::filter::{FilterPlan, FilterState, RuleKey, normal_form};
use crate::matching::Forwarded;
use crate::views::RequestTarget;

/// How often a request can be routed again, as in nginx.
pub(crate) const MAX_STEPS: u8 = 10;

/// The way of one request through its rules. Its buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct Trail {
    steps: u8,
    /// The namespace of the request's first rule, which it cannot leave.
    namespace: Vec<u8>,
    /// The path and query that the client has sent. Empty before the first step.
    client_target: Vec<u8>,
    /// The normalized path and the query of [`Self::resource`]. Empty before the first step.
    resource: Vec<u8>,
    /// The key of the named rule that the request is routed to. Empty if its path selects the rule.
    rule_key: Vec<u8>,
    /// Whether the request has a path by which no rule was selected.
    has_unmatched_path: bool,
    /// Whether the latest new path has no text of the client.
    is_path_literal: bool,
    /// Whether a filter or a backend has put parameters into the query.
    has_built_query: bool,
    /// Whether the latest step has kept the method, the path and the query.
    has_kept_url: bool,
    /// The rejection by a policy that has led to an error route.
    denial: Option<ProxyError>,
    /// Whether the request may go on from the target of that route.
    continues_after_denial: bool,
    /// Whether the request has taken an error route that is not recursive.
    ignores_errors: bool,
    /// The status that replaces that of the last rule's response.
    status: Option<u16>,
    /// The rules that the request has left.
    left_rules: Vec<RuleKey>,
    /// The names of the AuthPolicies that the request has passed in those rules, each on a line.
    passed_auth: String,
    /// Whether an error route has given the request its latest new path.
    is_at_error_page: bool,
    next: Step,
}

/// A step that is planned and not yet taken.
#[derive(Debug, Default)]
struct Step {
    cause: Cause,
    /// The new path and query. Empty if they stay.
    target: Vec<u8>,
    /// Whether the new path has no text of the client.
    is_literal: bool,
    /// The fixed text of an error route's path. Empty for other causes.
    fixed_path: Vec<u8>,
    /// Whether the new query is more than a copy of the old one.
    builds_query: bool,
    /// The name of the next rule. Empty if the path selects it.
    rule: Vec<u8>,
    payload: Payload,
}

/// What routes a request again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Cause {
    #[default]
    Filter,
    Error,
    AccelRedirect,
}

/// An error for which a request's rule has a route.
pub(crate) struct RoutedError<'a> {
    pub(crate) status: u16,
    /// The error, if it says that a policy has rejected the request.
    pub(crate) denial: Option<ProxyError>,
    pub(crate) route: &'a ErrorRoute,
    /// The rendered path and query of `route`.
    pub(crate) target: &'a [u8],
    pub(crate) is_recursive: bool,
    pub(crate) continues_after_denial: bool,
    /// Whether the request is a GET without a body that asks for an upgrade.
    pub(crate) is_bare_upgrade: bool,
}

impl ProxyError {
    /// The denial that the outcome of a rule stands for, if any. Configurations also deny with the
    /// status of a filter.
    pub(crate) fn denial(outcome: Result<u16, Self>) -> Option<Self> {
        match outcome {
            // A rule that has matched gives `NoPath` only for the path of an internal rule.
            Err(error @ (Self::NoBucket | Self::NoPath)) => Some(error),
            Err(error) => DENIAL_STATUSES.contains(&error.status()).then_some(error),
            Ok(status) => DENIAL_STATUSES.contains(&status).then_some(Self::Denied),
        }
    }
}

impl Trail {
    /// Resets this state for another request, keeping its buffers.
    pub(super) fn recycled(self) -> Self {
        let Self {
            namespace,
            mut client_target,
            mut resource,
            mut rule_key,
            mut left_rules,
            mut passed_auth,
            next,
            ..
        } = self;

        client_target.clear();
        resource.clear();
        rule_key.clear();
        left_rules.clear();
        passed_auth.clear();

        Self {
            namespace,
            client_target,
            resource,
            rule_key,
            left_rules,
            passed_auth,
            next,
            ..Self::default()
        }
    }

    /// The namespace of the request's first rule, which it cannot leave.
    pub(crate) fn namespace(&self) -> &[u8] {
        &self.namespace
    }

    pub(crate) fn has_left(&self, rule: RuleKey) -> bool {
        self.left_rules.contains(&rule)
    }

    /// Records that all AuthPolicies of a rule have accepted the request.
    pub(crate) fn note_passed_auth(&mut self, auth: &RuleAuth) {
        for policy in &auth.policies {
            self.passed_auth.push_str(&policy.config.policy);
            self.passed_auth.push('\n');
        }
    }

    /// Whether the AuthPolicy with this name has accepted the request in an earlier rule.
    pub(crate) fn has_passed_auth(&self, policy: &str) -> bool {
        self.passed_auth.lines().any(|name| name == policy)
    }

    /// Whether an error route has given the request a fixed path.
    pub(crate) fn is_at_error_page(&self) -> bool {
        self.is_at_error_page && self.is_path_literal
    }

    /// If the latest step is an error route with a path, that path and its fixed text.
    pub(crate) fn error_path(&self) -> Option<(&[u8], &[u8])> {
        let Step { target, fixed_path, .. } = &self.next;
        (!fixed_path.is_empty()).then(|| (RequestTarget::parse(target).path, &fixed_path[..]))
    }

    /// Whether the request has left its first rule.
    #[inline]
    pub(crate) fn is_rerouted(&self) -> bool {
        !self.client_target.is_empty()
    }

    pub(crate) fn client_target(&self) -> Option<&[u8]> {
        self.is_rerouted().then_some(&self.client_target)
    }

    /// The path and query under which the response is cached, purged and invalidated. They are the
    /// client's, as after a rewrite, unless `X-Accel-Redirect` or an error page has named another
    /// resource.
    pub(crate) fn resource(&self) -> RequestTarget<'_> {
        RequestTarget::parse(&self.resource)
    }

    pub(crate) fn is_at_named_rule(&self) -> bool {
        !self.rule_key.is_empty()
    }

    /// Whether a named rule has the request with a new path, which the policies must judge like the
    /// result of a rewrite.
    pub(crate) fn has_unmatched_path(&self) -> bool {
        self.has_unmatched_path
    }

    pub(crate) fn is_path_literal(&self) -> bool {
        self.is_path_literal
    }

    pub(crate) fn has_built_query(&self) -> bool {
        self.has_built_query
    }

    pub(super) fn has_kept_url(&self) -> bool {
        self.has_kept_url
    }

    pub(crate) fn status(&self) -> Option<u16> {
        self.status
    }

    /// The denial that keeps the request from going beyond its current rule.
    pub(super) fn denial(&self) -> Option<ProxyError> {
        self.denial.filter(|_| !self.continues_after_denial)
    }

    pub(super) fn continues_after_denial(&self) -> bool {
        self.continues_after_denial
    }

    /// Whether the planned step is an `X-Accel-Redirect` that keeps the body.
    pub(super) fn resends_for_backend(&self) -> bool {
        self.next.cause == Cause::AccelRedirect && self.next.payload == Payload::Kept
    }

    pub(crate) fn takes_error_routes(&self) -> bool {
        !self.ignores_errors && self.denial().is_none()
    }

    /// The name of the rule in the planned step, if it has one.
    pub(crate) fn next_rule(&self) -> Option<&[u8]> {
        Some(&self.next.rule[..]).filter(|name| !name.is_empty())
    }

    pub(crate) fn next_payload(&self) -> Payload {
        self.next.payload
    }

    /// Records that the request has reached a rule of this route.
    pub(crate) fn enter(&mut self, route: &[u8]) {
        if !self.is_rerouted() {
            namespace_of(route).clone_into(&mut self.namespace);
        }
    }

    /// Plans the step that a filter asks for. The request keeps its body, which is still unread.
    pub(crate) fn plan_filter_step(&mut self, filters: &FilterState) {
        self.next.set(Cause::Filter, &filters.request.target, &filters.reroute.rule, Payload::Kept);
        self.next.is_literal = filters.request.is_literal_path;
        self.next.builds_query =
            filters.reroute.builds_query || !filters.request.added_query.is_empty();
    }

    pub(crate) fn plan_error_step(&mut self, error: &RoutedError<'_>) {
        let may_upgrade = error.is_bare_upgrade && error.route.status == ErrorStatus::Target;
        let payload = match (error.route.keeps_method || may_upgrade, error.denial) {
            (false, _) => Payload::Get,
            (true, Some(ProxyError::BodyTooLarge)) => Payload::WithoutBody,
            (true, Some(_)) if !error.route.keeps_method => Payload::WithoutBody,
            (true, _) => Payload::Kept,
        };
        let rule = error.route.target.rule.as_deref().unwrap_or_default();
        self.next.set(Cause::Error, error.target, rule.as_bytes(), payload);
        self.next.is_literal = error.route.target.path.as_ref().is_some_and(Template::is_literal);
        if let Some(path) = &error.route.target.path {
            path.write_fixed_path(&mut self.next.fixed_path);
        }
        self.next.builds_query = error.route.target.builds_query();
        (self.denial, self.ignores_errors) = (error.denial, !error.is_recursive);
        self.continues_after_denial = error.continues_after_denial;
        self.status = match error.route.status {
            ErrorStatus::Original => Some(error.status),
            ErrorStatus::Target => None,
            ErrorStatus::Fixed(status) => Some(status),
        };
    }

    /// Plans the step for a value of `X-Accel-Redirect`: `@NAME`, or a path with a query.
    /// Applications put file names there without encoding them, and join them with extra slashes.
    pub(super) fn plan_accel_step(&mut self, value: &[u8], payload: Payload) {
        if let [b'@', name @ ..] = value
            && !name.is_empty()
        {
            return self.next.set(Cause::AccelRedirect, b"", name, payload);
        }
        // No valid path begins with a question mark.
        let start: &[u8] = if value.starts_with(b"/") { b"" } else { b"?" };
        self.next.set(Cause::AccelRedirect, start, b"", payload);
        self.next.builds_query = true;
        for (at, byte) in value.iter().copied().enumerate() {
            let target = &self.next.target;
            let is_empty_segment = byte == b'/' || value[at..].starts_with(b"./");
            if is_empty_segment && target.ends_with(b"/") && !target.contains(&b'?') {
                continue;
            }
            let is_stray = byte == b'%' && route::aliases::escaped(&value[at..]).is_none();
            if byte.is_ascii_graphic() && !is_stray && !b"\"#<>\\^`{|}".contains(&byte) {
                self.next.target.push(byte);
            } else {
                let digit = |value: u8| b"0123456789ABCDEF"[usize::from(value)];
                self.next.target.extend([b'%', digit(byte >> 4), digit(byte & 15)]);
            }
        }
    }

    /// Takes the planned step: appends the head with which the request is matched again to `out`.
    /// `plan` belongs to the rule that the request leaves.
    pub(crate) fn take_step(
        &mut self,
        (bytes, head, fields): (&[u8], &RequestHead, &Fields),
        plan: &FilterPlan,
        out: &mut Vec<u8>,
    ) -> Result<(), ProxyError> {
        let Step { cause, target, is_literal, builds_query, rule, payload, .. } = &self.next;
        if let Some(denial) = self.denial().filter(|_| *cause != Cause::Error) {
            return Err(denial);
        }
        if self.steps == MAX_STEPS {
            self.ignores_errors = true;
            return Err(ProxyError::RerouteLoop);
        }
        self.steps += 1;
        let (old, new) = (RequestTarget::received(bytes, head), RequestTarget::parse(target));
        let is_valid =
            target.is_empty() || new.path.starts_with(b"/") && normal_form(new.path, out).is_some();
        out.clear();
        match cause {
            _ if is_valid => {}
            Cause::AccelRedirect => return Err(ProxyError::BadAccelRedirect),
            Cause::Filter | Cause::Error => return Err(ProxyError::BadRewrite),
        }
        if !self.is_rerouted() {
            old.write(&mut self.client_target);
            set_normalized(&mut self.resource, old, out);
        }
        self.rule_key.clear();
        if !rule.is_empty() {
            write_rule_key(&self.namespace, rule, &mut self.rule_key);
        }
        self.has_unmatched_path =
            !rule.is_empty() && (self.has_unmatched_path || !target.is_empty());
        self.is_path_literal = if target.is_empty() { self.is_path_literal } else { *is_literal };
        if !target.is_empty() {
            self.is_at_error_page = *cause == Cause::Error;
        }
        self.left_rules.push(plan.key);
        let is_other_resource = match cause {
            Cause::Filter => !target.is_empty() && self.denial.is_some(),
            Cause::Error => !target.is_empty() && (self.status.is_some() || self.denial.is_some()),
            Cause::AccelRedirect => true,
        };
        let target = if target.is_empty() { old } else { new };
        self.has_built_query |= *builds_query;
        self.has_kept_url = target == old && !payload.changes_method(head.method);
        if is_other_resource {
            set_normalized(&mut self.resource, target, out);
        }
        let change =
            HeadChange { target, payload: *payload, is_unconditional: self.status.is_some() };
        change.write((bytes, head, fields), &plan.auth, out);
        Ok(())
    }

    /// Finds the rule of a request that was routed again.
    pub(crate) fn find_rule(
        &self,
        served: &ActiveConfig,
        port: PortId,
        request: &route::Request<'_>,
        headers: &Forwarded<'_>,
    ) -> Result<RouteMatch, ProxyError> {
        let config = &served.config;
        let found = if self.is_at_named_rule() {
            route::find_named(config, port, request.host, &self.rule_key)
        } else {
            let found = served.find_rule(port, request, headers);
            Some(found.map_err(|reason| ProxyError::of_no_route(reason, config))?)
        };
        found
            .filter(|it| namespace_of(config.rule(it.rule).route_bytes()) == self.namespace)
            .ok_or(ProxyError::NoRerouteTarget)
    }
}

/// Replaces `out` by `target` with its path normalized, and leaves `scratch` empty.
fn set_normalized(out: &mut Vec<u8>, target: RequestTarget<'_>, scratch: &mut Vec<u8>) {
    let RequestTarget { path, query } = target;
    // A sidecar also forwards paths that have no normal form.
    let normalized =
        http_codec::path::validate(path).and_then(|()| http_codec::path::routable(path, scratch));
    out.clear();
    RequestTarget { path: normalized.unwrap_or(path), query }.write(out);
    scratch.clear();
}

impl Step {
    fn set(&mut self, cause: Cause, target: &[u8], rule: &[u8], payload: Payload) {
        (self.cause, self.payload, self.is_literal) = (cause, payload, true);
        self.builds_query = false;
        self.fixed_path.clear();
        target.clone_into(&mut self.target);
        rule.clone_into(&mut self.rule);
    }
}

//! The places to which a rule may hand its requests, as far as its configuration tells. They decide
//! which backends and files the rule's policies and filters protect.

#![forbid(unsafe_code)]

use super::filters::{Filter, Filters};
use super::reroute_filters::{ErrorRoute, ErrorStatus, RerouteTarget};
use super::template::Template;

/// The statuses with which a policy or a filter denies a request.
pub const DENIAL_STATUSES: [u16; 4] = [401, 403, 413, 429];

/// A place to which a rule may route a request again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Handoff {
    /// The named rule with this name.
    Named(String),
    /// Any named rule, since a script chooses the name.
    AnyNamed,
    /// The rule that matches the fixed text of the new path.
    Path(Vec<u8>),
}

impl Filters {
    /// Where the rule's filters may route a request. Error routes count only for a rule without
    /// backends, and only if they pass the request on instead of showing an error page.
    #[must_use]
    pub fn handoffs(&self, has_backends: bool) -> Vec<Handoff> {
        let mut handoffs = Vec::new();

        for filter in &self.list {
            match filter {
                Filter::ErrorRoutes(_) if has_backends => continue,
                Filter::ErrorRoutes(errors) => {
                    let routes = errors.routes.iter().filter(|route| passes_request_on(route));
                    handoffs.extend(routes.filter_map(|route| Handoff::of(&route.target)));
                    continue;
                }
                Filter::TryFiles(files) if files.reroutes => {
                    handoffs.extend(files.candidates.iter().map(|it| Handoff::of_path(&it.path)));
                }
                Filter::Lua(lua) if lua.may_reroute() => handoffs.push(Handoff::AnyNamed),
                _ => {}
            }
            handoffs.extend(filter.reroute_targets().into_iter().filter_map(Handoff::of));
        }
        handoffs
    }
}

impl Handoff {
    fn of(target: &RerouteTarget) -> Option<Self> {
        target.rule.clone().map(Self::Named).or_else(|| target.path.as_ref().map(Self::of_path))
    }

    fn of_path(template: &Template) -> Self {
        let mut path = Vec::new();
        template.write_fixed_path(&mut path);
        Self::Path(path)
    }
}

fn passes_request_on(route: &ErrorRoute) -> bool {
    route.status == ErrorStatus::Target
        && route.target.path.is_none()
        && !route.statuses.iter().all(|status| DENIAL_STATUSES.contains(status))
}

//! Warnings that concern two documents. `apply` shows them only if it changes one of the two.

use routing::config::CompiledConfig;
use routing::config::filters::{Filter, Filters};

use super::guard_warnings::{self, GuardWarning};
use super::mesh_warnings::{Ineffective, ineffective};
use super::overlaps::{Overlap, overlaps};
use super::rewrite_warnings::{Bypass, PathWarnings, path_warnings};
use crate::resources::model::{Id, Model};
use crate::resources::{Diagnostic, DocumentIndex};

#[derive(Clone, Debug)]
pub(crate) enum Conflict {
    Overlap(Overlap),
    Ineffective(Ineffective),
    Bypass(Bypass),
    Guard(GuardWarning),
    /// An AccessPolicy for a whole namespace does not apply to a TCPRoute of that namespace.
    UnprotectedTcpRoute {
        policy: Id,
        route: Id,
    },
}

pub(crate) fn conflicts(model: &Model, config: &CompiledConfig) -> Vec<Conflict> {
    let policies = model.access.iter().filter(|policy| policy.targets.is_none());
    let unprotected = policies.flat_map(|policy| {
        let routes = model.tcp_routes.iter().filter(|it| {
            it.id.namespace == policy.id.namespace && !it.parents.is_empty() && !it.is_tls
        });
        routes.map(|it| Conflict::UnprotectedTcpRoute {
            policy: policy.id.clone(),
            route: it.id.clone(),
        })
    });
    let mesh = ineffective(model).into_iter().map(Conflict::Ineffective);
    let paths =
        if has_path_filters(model) { path_warnings(config) } else { PathWarnings::default() };
    let overlaps = overlaps(config).into_iter().map(Conflict::Overlap);
    overlaps
        .chain(unprotected)
        .chain(mesh)
        .chain(paths.bypasses.into_iter().map(Conflict::Bypass))
        .chain(paths.guards.into_iter().map(Conflict::Guard))
        .collect()
}

/// Whether any rule may change or refuse a path. This is cheaper than decoding the filters of all rules.
fn has_path_filters(model: &Model) -> bool {
    let rules = model.routes.iter().flat_map(|route| &route.rules);
    let inline = rules.filter_map(|rule| rule.filters.as_ref()).flat_map(Filters::all);
    let shared = model.filters.iter().map(|document| &document.filter);

    let has_policies = !(model.access.is_empty() && model.auth.is_empty());
    has_policies
        || inline
            .chain(shared)
            .any(|filter| matches!(filter, Filter::Lua(_)) || guard_warnings::may_concern(filter))
}

impl Conflict {
    /// Returns the warning about this conflict, with the source location of one of the two
    /// documents involved. `None` if the document index `known` has neither.
    pub(crate) fn warning(&self, known: &DocumentIndex) -> Option<Diagnostic> {
        match self {
            Self::Overlap(overlap) => overlap.warning(known),
            Self::Ineffective(ineffective) => ineffective.warning(known),
            Self::Bypass(bypass) => bypass.warning(known),
            Self::Guard(guard) => guard.warning(known),
            Self::UnprotectedTcpRoute { policy, route } => {
                let location =
                    known.place("AccessPolicy", policy).or(known.place("TCPRoute", route))?;
                let text = format!(
                    "AccessPolicy {policy} applies to HTTP and gRPC only; TCPRoute {route} accepts all clients"
                );
                Some(Diagnostic::new(location, text))
            }
        }
    }
}

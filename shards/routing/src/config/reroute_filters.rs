//! The settings of the filters that route a request again. The types are stored unchanged in the
//! compiled configuration (an rkyv archive).

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

use super::extension_filters::FileAccess;
use super::filters::{Filter, Filters};
use super::header_rules::Condition;
use super::template::{Part, Template, Variable};

/// Which requests can reach a rule.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Visibility {
    /// All requests that match it.
    #[default]
    Public,
    /// Matching requests that were routed again. Clients get 404.
    Internal,
    /// Only requests that were routed again to its name. Its matches do not count.
    Named,
}

/// Where a request is routed again. At least one of `path` and `rule` is set.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct RerouteTarget {
    /// The new path. Without it, the path and the query stay.
    pub path: Option<Template>,
    /// The query that follows `path`.
    pub query: Option<Template>,
    /// The name of a [`Visibility::Named`] rule. Without it, the new path selects the rule.
    pub rule: Option<String>,
}

/// Routes a request again.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Reroute {
    /// A regular expression that must be found in the path, and whose groups `target` may use.
    pub pattern: Option<String>,
    /// Further conditions, which must all hold.
    pub when: Vec<Condition>,
    /// Where the request goes.
    pub target: RerouteTarget,
}

/// Changes the path to the first of several that exists below a directory.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TryFiles {
    /// The directory with the files.
    pub root: String,
    /// The prefix that is removed from a candidate before the file is looked up. It is normalized
    /// and has no trailing slash.
    pub strip_prefix: String,
    /// A regular expression that must be found in the path, and whose groups the templates may use.
    pub pattern: Option<String>,
    /// Further conditions, without which the filter does nothing.
    pub when: Vec<Condition>,
    /// The files that count beyond, or not among, those below the root.
    pub access: FileAccess,
    /// Whether the request keeps its path if a candidate exists.
    pub keeps_path: bool,
    /// Whether the new path keeps the repeated slashes of its candidate.
    pub keeps_slashes: bool,
    /// The paths to try, in order.
    pub candidates: Vec<Candidate>,
    /// Whether the request is routed again with the path that exists, instead of keeping its rule.
    pub reroutes: bool,
    /// What happens if no candidate exists. By default the request continues unchanged.
    pub otherwise: Option<Otherwise>,
}

/// One path of a [`TryFiles`] filter.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The path, without the slash that marks a directory.
    pub path: Template,
    /// Whether the path must be a directory, instead of a file.
    pub is_directory: bool,
}

/// The reaction of a [`TryFiles`] filter if no candidate exists.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Otherwise {
    /// The client gets this status.
    Status(u16),
    /// The request is routed again.
    Reroute(RerouteTarget),
}

/// Routes a request again after an error.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ErrorRoutes {
    /// The first route that lists the error's status is used.
    pub routes: Vec<ErrorRoute>,
    /// Whether the responses of backends count as well as the proxy's own.
    pub includes_backend_errors: bool,
    /// Whether the ErrorRoutes of the target apply to a further error.
    pub is_recursive: bool,
}

/// The target for some error statuses.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ErrorRoute {
    /// The statuses that lead to the target, from 300 to 599.
    pub statuses: Vec<u16>,
    /// Where the request goes.
    pub target: RerouteTarget,
    /// The status that the client gets with the target's response.
    pub status: ErrorStatus,
    /// Whether the request keeps its method and its body, instead of becoming a GET.
    pub keeps_method: bool,
    /// Whether the target may get a body that a backend has already received.
    pub resends_body: bool,
}

/// The status of the response from an [`ErrorRoute`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorStatus {
    /// The status of the error.
    Original,
    /// The status of the target's response.
    Target,
    /// This status.
    Fixed(u16),
}

/// The namespace of a route that is named `namespace/name`.
#[must_use]
pub fn namespace_of(route: &[u8]) -> &[u8] {
    route.split(|byte| *byte == b'/').next().unwrap_or_default()
}

/// Appends the key under which the routing table has a named rule. It stands in the place of an
/// exact path, and no request has it, since a path begins with a slash.
pub fn write_rule_key(namespace: &[u8], name: &[u8], out: &mut Vec<u8>) {
    [b"@", namespace, b"/", name].iter().for_each(|part| out.extend_from_slice(part));
}

impl RerouteTarget {
    /// Whether the new query has more than a copy of the old one.
    #[must_use]
    pub fn builds_query(&self) -> bool {
        self.query.iter().flat_map(|it| &it.0).any(|it| *it != Part::Variable(Variable::Query))
    }
}

impl Filters {
    /// Which requests can reach the rule.
    #[must_use]
    pub fn visibility(&self) -> Visibility {
        let options = self.list.iter().find_map(|filter| match filter {
            Filter::RequestOptions(options) => Some(options),
            _ => None,
        });
        options.map(|options| options.visibility).unwrap_or_default()
    }
}

impl Filter {
    /// The places to which the filter may route a request again.
    #[must_use]
    pub fn reroute_targets(&self) -> Vec<&RerouteTarget> {
        match self {
            Self::Reroute(Reroute { target, .. })
            | Self::TryFiles(TryFiles { otherwise: Some(Otherwise::Reroute(target)), .. }) => {
                vec![target]
            }
            Self::ErrorRoutes(it) => it.routes.iter().map(|route| &route.target).collect(),
            _ => Vec::new(),
        }
    }

    /// Whether the filter may route a request again. Only a rule can have such a filter.
    #[must_use]
    pub fn reroutes(&self) -> bool {
        matches!(self, Self::Reroute(_) | Self::TryFiles(_) | Self::ErrorRoutes(_))
            || matches!(self, Self::Lua(lua) if lua.may_reroute())
    }
}

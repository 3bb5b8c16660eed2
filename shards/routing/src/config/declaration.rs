//! What each filter reads of a request, and what it passes to the backend.
//!
//! Features that concern all filters, such as the response cache and the claims of the access log,
//! read these declarations and name no filter. [`Filter::declaration`] has no default
//! arm, so a new filter does not compile until it is declared.
//!
//! Declarations allocate. They are computed when a configuration is installed, never for a request.

#![forbid(unsafe_code)]

use super::enqueue::{Enqueue, IdSource};
use super::extension_filters::{HeaderTemplate, RegexRewrite};
use super::fastcgi::FastCgi;
use super::filters::{Filter, Filters};
use super::header_rules::{Condition, HeaderRule, HeaderRules};
use super::reroute_filters::{Otherwise, Reroute, RerouteTarget, TryFiles};
use super::template::{Template, Variable};

/// The effects of one filter on requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Declaration<'a> {
    /// The variables of the filter's templates and conditions. The reads of a script are recorded
    /// while it runs.
    pub reads: Vec<Variable>,
    /// Whether the backend, the file or the script that a request reaches depends on the normal
    /// form of its path.
    pub needs_normal_path: bool,
    /// The attributes of the client's request that the filter copies into the backend's.
    pub passes: Vec<Passed>,
    /// The request headers that the filter computes for each request, and that may therefore tell
    /// the backend who the caller is.
    pub computed_headers: Vec<&'a str>,
    /// The filter's part in the course of a request.
    pub action: Action<'a>,
    /// When the filter runs.
    pub order: Order,
}

/// An attribute of the client's request that reaches the backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Passed {
    /// The attribute.
    pub variable: Variable,
    /// Where the backend finds it.
    pub carrier: Carrier,
}

/// A part of the backend's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carrier {
    /// A header, which a response can name in `Vary`.
    Header,
    /// The path or the query.
    Target,
    /// A parameter of FastCGI, which `Vary` cannot name.
    Parameter,
}

/// The part that a filter has in the course of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Action<'a> {
    /// The request continues with its path.
    #[default]
    Continue,
    /// The filter fails all requests.
    Fail,
    /// The filter responds to all requests.
    Respond {
        /// The status of the response.
        status: u16,
        /// Whether the response has a body of the configuration.
        has_body: bool,
    },
    /// The filter responds to CORS preflight requests.
    RespondToPreflight,
    /// The filter may change the path or the query, and may then respond or route the request again.
    ChangeTarget {
        /// Whether the new path is that of an existing file.
        tests_files: bool,
    },
    /// The filter responds with the files of this directory, and no request reaches a backend.
    ServeFiles(&'a str),
    /// A script decides.
    RunScript,
    /// The filter finds the file that the backend runs, and sends it parameters.
    SendParameters(&'a [(String, Template)]),
}

/// The groups in which the filters of a list run. Within a group, they keep their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Order {
    /// A filter that cannot work. No other filter may respond in its place.
    Broken,
    /// Before redirects, which browsers do not follow for a preflight request.
    Early,
    /// In the order of the document.
    #[default]
    Listed,
    /// After all rewrites.
    Last,
}

impl Filters {
    /// The declarations of the filters of the rule and of its backends.
    pub fn declarations(&self) -> impl Iterator<Item = Declaration<'_>> {
        self.all().map(Filter::declaration)
    }
}

impl Filter {
    /// The filter's effects on requests.
    #[must_use]
    pub fn declaration(&self) -> Declaration<'_> {
        match self {
            // These set constants, work on responses, or leave the backend's request as it is.
            Self::RequestHeaders(_)
            | Self::ResponseHeaders(_)
            | Self::Mirror(..)
            | Self::Compression(_)
            | Self::ErrorPages(_)
            | Self::RequestOptions(_)
            | Self::Cache(_) => Declaration::default(),
            Self::Redirect(it) => {
                Declaration::of(Action::Respond { status: it.status, has_body: false })
            }
            Self::DirectResponse(it) => {
                let has_body = !it.body.is_empty();
                Declaration::of(Action::Respond { status: it.status, has_body })
            }
            Self::Cors(_) => {
                Declaration { order: Order::Early, ..Declaration::of(Action::RespondToPreflight) }
            }
            Self::Extension(_) => {
                Declaration { order: Order::Broken, ..Declaration::of(Action::Fail) }
            }
            Self::Rewrite(it) => Declaration {
                needs_normal_path: it.path.is_some(),
                ..Declaration::of(Action::ChangeTarget { tests_files: false })
            },
            Self::StaticFiles(it) => Declaration {
                needs_normal_path: true,
                action: if it.continues { Action::Continue } else { Action::ServeFiles(&it.root) },
                ..Declaration::default()
            },
            Self::ErrorRoutes(it) => Declaration {
                reads: it.routes.iter().flat_map(|route| route.target.variables()).collect(),
                needs_normal_path: true,
                ..Declaration::default()
            },
            Self::HeaderTemplate(it) => header_template(it),
            Self::HeaderRules(it) => header_rules(it),
            Self::RegexRewrite(it) => regex_rewrite(it),
            Self::Reroute(it) => reroute(it),
            Self::TryFiles(it) => try_files(it),
            Self::Enqueue(it) => enqueue(it),
            Self::Lua(_) => {
                Declaration { needs_normal_path: true, ..Declaration::of(Action::RunScript) }
            }
            Self::FastCgi(it) => fastcgi(it),
        }
    }
}

impl<'a> Declaration<'a> {
    fn of(action: Action<'a>) -> Self {
        Self { action, ..Self::default() }
    }

    fn of_rewrite(tests_files: bool) -> Self {
        Self { needs_normal_path: true, ..Self::of(Action::ChangeTarget { tests_files }) }
    }

    fn pass(&mut self, carrier: Carrier, variables: impl IntoIterator<Item = Variable>) {
        for variable in variables {
            self.reads.push(variable.clone());
            self.passes.push(Passed { variable, carrier });
        }
    }
}

impl RerouteTarget {
    fn variables(&self) -> impl Iterator<Item = Variable> {
        self.path.iter().chain(&self.query).flat_map(Template::variables)
    }
}

fn variables_of(values: &[(String, Template)]) -> impl Iterator<Item = Variable> {
    values.iter().flat_map(|(_, template)| template.variables())
}

fn header_template(filter: &HeaderTemplate) -> Declaration<'_> {
    let mut declaration = Declaration {
        reads: variables_of(&filter.response).chain(variables_of(&filter.added_response)).collect(),
        computed_headers: filter.request.iter().map(|(name, _)| name.as_str()).collect(),
        ..Declaration::default()
    };

    declaration.pass(Carrier::Header, variables_of(&filter.request));
    declaration
}

fn header_rules(filter: &HeaderRules) -> Declaration<'_> {
    let mut declaration = Declaration {
        reads: filter.response.iter().flat_map(HeaderRule::variables).collect(),
        computed_headers: filter.request.iter().map(|rule| rule.name.as_str()).collect(),
        ..Declaration::default()
    };

    declaration.pass(Carrier::Header, filter.request.iter().flat_map(HeaderRule::variables));
    declaration
}

fn regex_rewrite(filter: &RegexRewrite) -> Declaration<'_> {
    let mut declaration = Declaration::of_rewrite(false);
    let variables = filter.query.iter().chain([&filter.replacement]).flat_map(Template::variables);

    match filter.redirect {
        Some(_) => declaration.reads.extend(variables),
        None => declaration.pass(Carrier::Target, variables),
    }
    declaration
}

/// The target becomes the request of another rule, so this rule's backend gets none of it.
fn reroute(filter: &Reroute) -> Declaration<'_> {
    let tested = filter.when.iter().flat_map(Condition::variables);
    let reads = tested.chain(filter.target.variables()).collect();

    Declaration { reads, ..Declaration::of_rewrite(false) }
}

fn try_files(filter: &TryFiles) -> Declaration<'_> {
    let mut declaration = Declaration::of_rewrite(true);
    declaration.reads.extend(filter.when.iter().flat_map(Condition::variables));
    if let Some(Otherwise::Reroute(target)) = &filter.otherwise {
        declaration.reads.extend(target.variables());
    }

    let variables = filter.candidates.iter().flat_map(|candidate| candidate.path.variables());
    if filter.reroutes || filter.keeps_path {
        declaration.reads.extend(variables);
    } else {
        declaration.pass(Carrier::Target, variables);
    }
    declaration
}

fn enqueue(filter: &Enqueue) -> Declaration<'_> {
    let mut reads: Vec<_> = variables_of(&filter.parameters).collect();
    reads.extend(filter.headers.iter().cloned().map(Variable::Header));
    if let Some(IdSource::Template(id)) = &filter.id {
        reads.extend(id.variables());
    }

    Declaration { reads, ..Declaration::default() }
}

fn fastcgi(filter: &FastCgi) -> Declaration<'_> {
    let mut declaration = Declaration {
        needs_normal_path: true,
        order: Order::Last,
        ..Declaration::of(Action::SendParameters(&filter.parameters))
    };

    // `REQUEST_URI` and `SERVER_PORT`. The other standard parameters repeat what an HTTP backend gets.
    declaration.pass(Carrier::Parameter, [Variable::RequestUri, Variable::Port]);
    declaration.pass(Carrier::Parameter, variables_of(&filter.parameters));
    declaration
}

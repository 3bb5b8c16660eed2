//! The parts of cache keys that need no request: the Cache filter of a rule, and URLs.

use std::hash::{DefaultHasher, Hasher};

use routing::config::RuleView;
use routing::config::declaration::{Carrier, Passed};
use routing::config::extension_filters::{self as config, IgnoredQuery};
use routing::config::template::Variable;
use routing::route::query;

use super::headers::is_any;

/// The Cache filter of a rule.
#[derive(Debug)]
pub(crate) struct CacheRule {
    pub(super) config: config::Cache,
    /// A hash of the route rule with its backends and filters, so that its cached responses survive
    /// a reload that changes none of these.
    pub(super) fingerprint: u64,
    /// The variables that the rule's filters put into the backend's request.
    variables: Vec<Variable>,
    /// The variables whose values are part of the key, since `Vary` cannot name their carrier.
    pub(super) keyed_variables: Vec<Variable>,
}

impl CacheRule {
    pub(crate) fn new(config: config::Cache, rule: RuleView<'_>) -> Self {
        let backends: Vec<_> = rule.backend_names().collect();
        let filters = rule.filters();

        let declarations = filters.iter().flat_map(|filters| filters.declarations());
        let passed: Vec<_> = declarations.flat_map(|declaration| declaration.passes).collect();
        let keyed = passed.iter().filter(|passed| is_keyed_by_value(passed));
        let keyed_variables = keyed.map(|passed| passed.variable.clone()).collect();
        let variables = passed.into_iter().map(|passed| passed.variable).collect();

        let filters = filters.map(|filters| (filters.list, filters.backends));
        let mut hasher = DefaultHasher::new();
        hasher.write(format!("{:?}", (rule.route(), rule.name(), backends, filters)).as_bytes());
        Self { config, fingerprint: hasher.finish(), variables, keyed_variables }
    }

    /// Whether a filter copies this header of the client into the backend's request.
    pub(super) fn copies_header(&self, name: &[u8]) -> bool {
        self.variables.iter().any(|variable| {
            matches!(variable, Variable::Header(own) if own.as_bytes().eq_ignore_ascii_case(name))
        })
    }

    /// Whether a filter copies the client's whole path and query into the backend's request.
    pub(super) fn copies_uri(&self) -> bool {
        self.variables.contains(&Variable::RequestUri)
    }

    /// The variables of scripts that filters copy into the backend's request.
    pub(super) fn copied_vars(&self) -> impl Iterator<Item = &[u8]> {
        self.variables.iter().filter_map(|variable| match variable {
            Variable::Var(name) => Some(name.as_bytes()),
            _ => None,
        })
    }

    /// The query parameters of the client that filters copy into the backend's request.
    pub(super) fn copied_parameters(&self) -> impl Iterator<Item = &[u8]> {
        self.variables.iter().filter_map(|variable| match variable {
            Variable::QueryParameter(name) => Some(name.as_bytes()),
            _ => None,
        })
    }
}

/// Whether the key needs the value of a variable that a filter passes to the backend.
fn is_keyed_by_value(passed: &Passed) -> bool {
    match passed.carrier {
        // The key has the backend's target, and the headers that `Vary` names.
        Carrier::Header | Carrier::Target => return false,
        Carrier::Parameter => {}
    }

    match passed.variable {
        Variable::Header(_)
        | Variable::Claim(_)
        | Variable::Consumer
        | Variable::ClientIdentity
        | Variable::ClientCertificate(_)
        | Variable::PreviousResponse(_)
        | Variable::Port => true,
        // Other parts of the key cover these, with the exceptions of `ignoreQuery`.
        Variable::Host
        | Variable::Scheme
        | Variable::Route
        | Variable::Path
        | Variable::Query
        | Variable::Search
        | Variable::RequestUri
        | Variable::QueryParameter(_)
        | Variable::Var(_) => false,
        // Each backend gets these. GET and HEAD share their responses.
        Variable::ClientAddress | Variable::RequestId | Variable::Method => false,
    }
}

/// The parts of a URL that the cache uses.
#[derive(Clone, Copy)]
pub(super) struct Url<'a> {
    pub(super) host: &'a [u8],
    pub(super) path: &'a [u8],
    pub(super) query: Option<&'a [u8]>,
}

impl<'a> Url<'a> {
    /// Parses a URL that begins with `http://`, `https://` or `//`.
    pub(super) fn absolute(text: &'a [u8]) -> Option<Self> {
        let (scheme, rest) = text.split_at(text.iter().position(|byte| *byte == b'/')?);
        Self::without_scheme(
            rest.strip_prefix(b"//").filter(|_| is_any(scheme, &["http:", "https:", ""]))?,
        )
    }

    pub(super) fn without_scheme(text: &'a [u8]) -> Option<Self> {
        let end = text.iter().position(|byte| b"/?#".contains(byte)).unwrap_or(text.len());
        let (authority, target) = text.split_at(end);
        let port =
            authority.iter().rposition(|byte| *byte == b':').filter(|_| !authority.ends_with(b"]"));
        let is_host = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(byte);
        let host = &authority[..port.unwrap_or(end)];
        (!host.is_empty() && authority.iter().all(is_host)).then(|| Self::on_host(host, target))
    }

    pub(super) fn on_host(host: &'a [u8], target: &'a [u8]) -> Self {
        let target = target.split(|byte| *byte == b'#').next().unwrap_or_default();
        let mut parts = target.splitn(2, |byte| *byte == b'?');
        Self { host, path: parts.next().unwrap_or_default(), query: parts.next() }
    }

    /// Appends the host and the normalized path. Returns `false` if the path is invalid.
    pub(super) fn push_resource(&self, out: &mut Vec<u8>) -> bool {
        let (path, mut scratch) = (if self.path.is_empty() { b"/" } else { self.path }, Vec::new());
        let path = http_codec::path::validate(path)
            .and_then(|()| http_codec::path::routable(path, &mut scratch));
        push_host(out, self.host);
        path.map(|path| out.extend_from_slice(path)).is_ok()
    }
}

pub(super) fn push_host(out: &mut Vec<u8>, host: &[u8]) {
    out.extend(host.strip_suffix(b".").unwrap_or(host).iter().map(u8::to_ascii_lowercase));
}

/// Appends the query parameters that are part of the cache key, skipping the `ignored` ones.
pub(super) fn push_query(out: &mut Vec<u8>, query: Option<&[u8]>, ignored: &IgnoredQuery) {
    let (Some(query), IgnoredQuery::Names(names)) = (query, ignored) else { return };
    // Some backends also split at semicolons, which could hide another parameter in an ignored one.
    let is_keyed = |parameter: &&[u8]| {
        names.iter().all(|name| query::values(parameter, name.as_bytes()).next().is_none())
            || parameter.contains(&b';')
    };
    for (n, parameter) in query.split(|byte| *byte == b'&').filter(is_keyed).enumerate() {
        out.push(if n == 0 { b'?' } else { b'&' });
        out.extend_from_slice(parameter);
    }
}

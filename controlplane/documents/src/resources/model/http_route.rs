//! The parsed form of HTTPRoute and GRPCRoute documents, which differ only in their matches.

use std::collections::HashMap;

use base::time::Nanos;
use routing::config::filters::Share;
use routing::config::input::{Filters, Match, Path};
use routing::config::{RoutePathError, route_path};
use routing::route::check_pattern;

use super::{
    BackendFilters, ExtensionRef, Id, ModelReader, ServiceRef, SourceLocation, Spanned, filters,
    grpc_route, is_misspelt, mesh, named, rule_options, url_options,
};
use crate::resources::advice::{of_format, pattern_of};
use crate::resources::backend_url::BackendUrl;
use crate::resources::formats::{PATH, duration};
use crate::resources::tree::{Node, Value, shortened};

/// The kinds of documents that become an [`HttpRoute`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RouteKind {
    /// An HTTPRoute document.
    Http,
    /// A GRPCRoute document.
    Grpc,
}

impl RouteKind {
    pub(super) fn named(kind: &str) -> Self {
        if kind == "GRPCRoute" { Self::Grpc } else { Self::Http }
    }

    /// The `kind` of the document.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "HTTPRoute",
            Self::Grpc => "GRPCRoute",
        }
    }
}

/// An HTTPRoute or GRPCRoute.
#[derive(Clone, Debug)]
pub struct HttpRoute {
    /// Whether this is an HTTPRoute or a GRPCRoute. Routes of different kinds can have the same
    /// name.
    pub kind: RouteKind,
    /// The route's namespace and name.
    pub id: Id,
    /// Source location of the route's name.
    pub location: SourceLocation,
    /// `creationTimestamp` in microseconds since 1970. Of two equal matches, the older route wins.
    pub created_us: Option<i64>,
    /// The Gateways that the route attaches to.
    pub parents: Vec<ParentRef>,
    /// The Services in `parentRefs`. The sidecars of their callers apply the route.
    pub services: Vec<ServiceRef>,
    /// Whether `parentRefs` is empty, which selects the Gateway named `default`.
    pub is_default: bool,
    /// Hostnames to match; empty for any.
    pub hostnames: Vec<Spanned<String>>,
    /// Rules in order of precedence.
    pub rules: Vec<RouteRule>,
    /// Whether a backend or mirror of `rules` has a `url`. Each change of the configuration looks
    /// for URLs, and reading the rules of all routes is slow.
    pub has_urls: bool,
    /// Whether the route's rules are valid, so that references to them from policies can be
    /// checked.
    pub is_target: bool,
}

impl HttpRoute {
    /// Whether only sidecars apply the route.
    pub(crate) fn is_mesh_only(&self) -> bool {
        self.parents.is_empty() && !self.services.is_empty()
    }
}

/// A route's reference to a Gateway, or to some of its listeners.
#[derive(Clone, Debug)]
pub struct ParentRef {
    /// Field path for errors, such as `spec.parentRefs[0]`.
    pub path: String,
    /// Namespace of the Gateway; `None` for the route's own.
    pub namespace: Option<String>,
    /// The Gateway's name.
    pub name: Spanned<String>,
    /// Restricts the reference to the listener with this name.
    pub section: Option<Spanned<String>>,
    /// Restricts the reference to the listeners on this port.
    pub port: Option<Spanned<u16>>,
}

/// One rule of a route: its matches, filters and backends.
#[derive(Clone, Debug)]
pub struct RouteRule {
    /// Name by which policies select the rule.
    pub name: Option<String>,
    /// The rule's matches. A request must satisfy at least one of them.
    pub matches: Vec<Match>,
    /// Weighted backends of matching requests.
    pub backends: Vec<BackendRef>,
    /// Timeout of the whole request (`timeouts.request`).
    pub request_timeout: Option<Nanos>,
    /// Timeout of one attempt (`timeouts.backendRequest`).
    pub backend_timeout: Option<Nanos>,
    /// Modifications of requests and responses.
    pub filters: Option<Filters>,
    /// The mirror backend, and the share of requests that is copied to it.
    pub mirror: Option<(BackendRef, Share)>,
    /// The ExtensionRefs among the filters of the rule and of its backends.
    pub extensions: Vec<ExtensionRef>,
}

impl RouteRule {
    /// The backends of the rule, and all its mirrors.
    pub fn references(&self) -> impl Iterator<Item = &BackendRef> {
        let of_backends =
            self.backends.iter().filter_map(|it| it.filters.as_ref()?.mirror.as_ref());
        self.backends.iter().chain(self.mirror.iter().chain(of_backends).map(|(it, _)| it))
    }
}

/// A weighted reference to a Service port, or to a backend URL.
#[derive(Clone, Debug)]
pub struct BackendRef {
    /// Field path for errors, such as `spec.rules[0].backendRefs[0]`.
    pub path: String,
    /// Namespace of the Service; `None` for the route's own.
    pub namespace: Option<Spanned<String>>,
    /// The name of the referenced Service, or the backend's URL if the reference has a `url`.
    pub name: Spanned<String>,
    /// The Service's port; `None` if it is invalid.
    pub port: Option<Spanned<u16>>,
    /// Relative weight; 0 for no requests.
    pub weight: u32,
    /// The parsed `url`, if the reference names a backend by URL instead of a Service.
    pub url: Option<Box<BackendUrl>>,
    /// The filters for the requests to this backend, if any.
    pub filters: Option<Box<BackendFilters>>,
}

pub(super) fn read(
    kind: RouteKind,
    id: Id,
    location: SourceLocation,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<HttpRoute> {
    let spec = document.get("spec")?;
    let created_us = created(document, reader);
    let list = |field: &str| spec.get(field).map_or(&[][..], Node::items);
    let parents = list("parentRefs").iter().enumerate();
    let parents = parents.filter_map(|(n, node)| parent(n, node, reader)).collect();
    let is_default = match spec.get("parentRefs") {
        Some(node) => matches!(&node.value, Value::List(items) if items.is_empty()),
        None => !is_misspelt(spec, "parentRefs"),
    };
    let hostnames = list("hostnames").iter().map(|node| {
        let (value, location) = (node.text()?.to_owned(), reader.location(node.at));
        reader.is_valid(Some(Spanned { value, location }))
    });
    // With an invalid hostname, attachment by hostname cannot be checked.
    let hostnames = hostnames.collect::<Option<_>>().unwrap_or_default();
    reader.ensure_unique("spec.rules", "name", named(list("rules"), "name"));
    let mut rules = Vec::new();
    for (n, node) in list("rules").iter().enumerate() {
        rules.push(rule(kind, &format!("spec.rules[{n}]"), node, reader));
    }
    if rules.is_empty() {
        // The Gateway API's default rule matches everything and has no backend.
        rules.push(RouteRule {
            name: None,
            matches: Vec::new(),
            backends: Vec::new(),
            request_timeout: None,
            backend_timeout: None,
            filters: None,
            mirror: None,
            extensions: Vec::new(),
        });
    }
    let has_urls = rules.iter().flat_map(RouteRule::references).any(|it| it.url.is_some());
    Some(HttpRoute {
        services: mesh::service_refs(&id, document, "parentRefs", reader),
        kind,
        id,
        location,
        created_us,
        parents,
        is_default,
        hostnames,
        has_urls,
        rules,
        is_target: true,
    })
}

/// Reads `metadata.creationTimestamp`, which is null before Kubernetes has created the object.
fn created(document: &Node, reader: &mut ModelReader<'_>) -> Option<i64> {
    let node = document.get("metadata")?.get("creationTimestamp")?;
    let time = node.text().and_then(|text| text.parse::<jiff::Timestamp>().ok());
    if time.is_none() {
        let text = "metadata.creationTimestamp: no time as in 2026-01-31T12:00:00Z; the order of the \
                    files counts";
        reader.warnings.push(super::Diagnostic::new(&reader.location(node.at), text));
    }
    time.map(jiff::Timestamp::as_microsecond)
}

pub(super) fn parent(n: usize, node: &Node, reader: &ModelReader<'_>) -> Option<ParentRef> {
    if mesh::is_service(node) || !reader.are_valid(node, &["group", "kind", "namespace", "name"]) {
        return None;
    }
    Some(ParentRef {
        path: format!("spec.parentRefs[{n}]"),
        namespace: reader.text(node, "namespace").map(|namespace| namespace.value),
        name: reader.text(node, "name")?,
        section: reader.is_valid(reader.text(node, "sectionName")),
        port: reader.is_valid(reader.port(node, "port")),
    })
}

fn rule(kind: RouteKind, path: &str, node: &Node, reader: &mut ModelReader<'_>) -> RouteRule {
    let list = |field: &str| node.get(field).map_or(&[][..], Node::items);
    let mut matches = Vec::new();
    for (n, one) in list("matches").iter().enumerate() {
        let path = format!("{path}.matches[{n}]");
        let mut read = a_match(&path, one, reader);
        if let (RouteKind::Grpc, Some(method)) = (kind, one.get("method")) {
            read.path = grpc_route::method_path(&path, method, reader);
        }
        matches.push(read);
    }
    let mut backends = Vec::new();
    for (n, one) in list("backendRefs").iter().enumerate() {
        let Some(backend) = backend(format!("{path}.backendRefs[{n}]"), one, reader) else {
            continue;
        };
        let filters = filters::of_backend((kind, &matches, list("filters")), &backend, one, reader);
        backends.push(BackendRef { filters, ..backend });
    }
    check_weights(path, list("backendRefs"), reader);
    let timeouts = node.get("timeouts");
    let timeout = |field: &str| duration(timeouts?.get(field)?.text()?);
    let (request, backend) = (timeout("request"), timeout("backendRequest"));
    if let (Some(whole), Some(part)) = (request, backend)
        && whole.0 > 0
        && part > whole
        && let Some(node) = timeouts.and_then(|timeouts| timeouts.get("backendRequest"))
    {
        let text = format!("{path}.timeouts.backendRequest: expected at most request");
        reader.error(node.at, text);
    }
    let filters = Filters {
        list: filters::read(path, list("filters"), &matches, reader),
        retry: node.get("retry").map(|it| rule_options::retry(it, reader)),
        session: node.get("sessionPersistence").map(|it| rule_options::session(path, it, reader)),
        ..Filters::default()
    };
    RouteRule {
        name: reader.text(node, "name").map(|name| name.value),
        matches,
        backends,
        request_timeout: request,
        backend_timeout: backend,
        filters: Some(filters).filter(|filters| *filters != Filters::default()),
        mirror: filters::mirror(path, list("filters"), reader),
        extensions: filters::extension_refs(path, node, reader),
    }
}

/// Checks that the sum of a rule's weights fits in 32 bits.
pub(super) fn check_weights(path: &str, backends: &[Node], reader: &mut ModelReader<'_>) {
    let mut sum = 0u32;
    for (n, node) in backends.iter().enumerate() {
        let weight = reader.number(node, "weight").map_or(1, |weight| weight.value);
        let Some(added) = sum.checked_add(weight) else {
            let text = format!(
                "{path}.backendRefs[{n}].weight: expected weights of a rule that add up to at \
                 most {}",
                u32::MAX
            );
            return reader.error(node.get("weight").unwrap_or(node).at, text);
        };
        sum = added;
    }
}

fn a_match(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Match {
    let list = |field: &str| node.get(field).map_or(&[][..], Node::items);
    let headers = distinct_headers(&format!("{path}.headers"), list("headers"), reader);
    let parameters = named(list("queryParams"), "name");
    reader.ensure_unique(&format!("{path}.queryParams"), "name", parameters);
    let text = |node: &Node, field: &str| node.get(field).and_then(Node::text).map(str::to_owned);
    let pairs = |field: &str| -> Vec<(String, String)> {
        let pair = |node: &Node| Some((text(node, "name")?, text(node, "value")?));
        list(field).iter().filter_map(pair).collect()
    };
    for (n, one) in list("headers").iter().enumerate().filter(|(_, node)| is_pattern(node)) {
        pattern(&format!("{path}.headers[{n}].value"), one, reader);
    }
    let (patterns, plain): (Vec<_>, Vec<_>) = headers.into_iter().partition(|it| is_pattern(it));
    let headers = |list: Vec<&Node>| -> Vec<(String, String)> {
        list.into_iter()
            .filter_map(|node| Some((text(node, "name")?, text(node, "value")?)))
            .collect()
    };
    Match {
        path: node.get("path").map_or_else(Path::default, |node| a_path(path, node, reader)),
        method: text(node, "method"),
        headers: headers(plain),
        header_patterns: headers(patterns),
        params: pairs("queryParams"),
    }
}

/// Deduplicates header matches: of names that differ only in case, the Gateway API keeps only the
/// first. Our own names, such as `:query`, may be repeated.
fn distinct_headers<'n>(
    path: &str,
    items: &'n [Node],
    reader: &mut ModelReader<'_>,
) -> Vec<&'n Node> {
    let headers = named(items, "name").filter(|(.., name)| !name.starts_with(':'));
    reader.ensure_unique(path, "name", headers);
    let (mut first_of, mut distinct) = (HashMap::new(), Vec::new());
    for (n, node, name) in named(items, "name") {
        let first = *first_of.entry(name.to_ascii_lowercase()).or_insert(n);
        if first == n || name.starts_with(':') {
            distinct.push(node);
        } else {
            let text = format!("{path}[{n}] is ignored, since {path}[{first}] has the same name");
            reader.warning(node.at, text);
        }
    }
    distinct
}

fn is_pattern(node: &Node) -> bool {
    node.get("type").and_then(Node::text) == Some("RegularExpression")
}

/// Reports a value that is not a valid regular expression.
fn pattern(path: &str, node: &Node, reader: &mut ModelReader<'_>) {
    let value = reader.text(node, "value");
    if let Some(Spanned { value, location }) = &value
        && let Err(reason) = check_pattern(value)
    {
        let text = format!("{path}: '{}' is {reason}", shortened(value));
        reader.errors.push(super::Diagnostic::new(location, text));
    }
}

/// Reads the path of a route match, and checks that a request's path could ever match it.
fn a_path(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Path {
    let value = reader.text(node, "value");
    if is_pattern(node) {
        pattern(&format!("{path}.path.value"), node, reader);
        if let Some(Spanned { value, location }) = &value
            && let Some(above) = value.strip_suffix("/*")
        {
            let text = format!(
                "{path}.path.value: /* is any number of slashes in a regular expression; {above}/.* \
                 has all paths below it"
            );
            reader.warnings.push(super::Diagnostic::new(location, text));
        }
        return value.map_or_else(Path::default, |value| Path::Pattern(value.value));
    }
    let is_reported = node.get("value").is_some_and(|value| reader.misspelt.contains(&value.at));
    if let Some(Spanned { value, location }) = &value
        && let Err(reason) = route_path(value)
        && !is_reported
    {
        let (text, suggestion) = match reason {
            RoutePathError::Syntax => {
                (format!("expected {}", PATH.expect), of_format(value, &PATH))
            }
            reason => (reason.to_string(), String::new()),
        };
        let text = format!("{path}.path.value: {text}, not '{}'{suggestion}", shortened(value));
        reader.errors.push(super::Diagnostic::new(location, text));
    }
    if let Some(Spanned { value, location }) = &value
        && route_path(value).is_ok()
        && let Some(what) = ordinary(value)
    {
        let text = format!("{path}.path.value: {what}");
        reader.warnings.push(super::Diagnostic::new(location, text));
    }
    let value = value.map_or_else(|| "/".into(), |value| value.value);
    match node.get("type").and_then(Node::text) {
        Some("Exact") => Path::Exact(value),
        _ => Path::Prefix(value),
    }
}

/// A warning for a path that uses another router's wildcard syntax, which is literal here.
fn ordinary(path: &str) -> Option<String> {
    if let Some((above, _)) = path.split_once('*') {
        let above = above.trim_end_matches('/');
        let above = if above.is_empty() { "/" } else { above };
        return Some(format!(
            "* is an ordinary character here and not a wildcard; {above} with type: PathPrefix has \
             all paths below it"
        ));
    }
    let pattern = pattern_of(path)?;
    Some(format!(
        "a colon is an ordinary character here; for any text there write {pattern} with type: \
         RegularExpression"
    ))
}

pub(super) fn backend(
    path: String,
    node: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<BackendRef> {
    backend_of(false, path, node, reader)
}

/// Reads the `backendRef` of a TCP route if `is_tcp`, otherwise that of an HTTP route.
pub(super) fn backend_of(
    is_tcp: bool,
    path: String,
    node: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<BackendRef> {
    let weight = reader.number(node, "weight").map_or(1, |weight| weight.value);
    if let Some(given) = node.get("url") {
        let name = reader.is_valid(reader.text(node, "url"))?;
        let url = BackendUrl::parse(&name.value, is_tcp);
        let mut url =
            url.map_err(|reason| reader.error(given.at, format!("{path}.url: {reason}"))).ok()?;
        url_options::read(&path, node, &mut url, reader);

        return Some(BackendRef {
            path,
            namespace: None,
            name,
            port: None,
            weight,
            url: Some(url.into()),
            filters: None,
        });
    }

    url_options::reject(&path, node, reader);
    if !reader.are_valid(node, &["group", "kind", "namespace", "name"]) {
        return None;
    }

    Some(BackendRef {
        path,
        namespace: reader.text(node, "namespace"),
        name: reader.text(node, "name")?,
        port: reader.is_valid(reader.port(node, "port")),
        weight,
        url: None,
        filters: None,
    })
}

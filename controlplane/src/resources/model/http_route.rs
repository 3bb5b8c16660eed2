//! HTTPRoute, and GRPCRoute, which differs only in its matches.

use base::time::Nanos;
use routing::config::filters::Share;
use routing::config::input::{Filters, Match, Path};
use routing::config::{RoutePathError, route_path};
use routing::route::check_pattern;

use super::{
    Id, Reader, ServiceRef, SourceLocation, Spanned, filters, grpc_route, is_misspelt, mesh, named,
};
use crate::resources::advice::{of_format, pattern_of};
use crate::resources::formats::{PATH, duration};
use crate::resources::tree::{Node, Value, shortened};

/// The kinds of documents that become an [`HttpRoute`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RouteKind {
    /// HTTPRoute.
    Http,
    /// GRPCRoute.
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

/// Which requests go where.
#[derive(Clone, Debug)]
pub struct HttpRoute {
    /// The kind of its document. Routes of different kinds can have the same name.
    pub kind: RouteKind,
    /// Who it is.
    pub id: Id,
    /// Where its name stands.
    pub location: SourceLocation,
    /// When Kubernetes made it, in microseconds since 1970: of two that match alike the older wins.
    pub created_us: Option<i64>,
    /// What it attaches to.
    pub parents: Vec<ParentRef>,
    /// The Services whose callers apply it.
    pub services: Vec<ServiceRef>,
    /// Whether it names nothing to attach to, which is the Gateway named default.
    pub is_default: bool,
    /// Names it is for; none is all.
    pub hostnames: Vec<Spanned<String>>,
    /// In order of precedence.
    pub rules: Vec<RouteRule>,
    /// Whether references to its rules can be checked: it is right, or what is wrong is elsewhere.
    pub is_target: bool,
}

impl HttpRoute {
    /// Whether only sidecars apply the route.
    pub(crate) fn is_mesh_only(&self) -> bool {
        self.parents.is_empty() && !self.services.is_empty()
    }
}

/// A Gateway, or a part of it.
#[derive(Clone, Debug)]
pub struct ParentRef {
    /// As in errors: `spec.parentRefs[0]`.
    pub path: String,
    /// That of the route, where it says none.
    pub namespace: Option<String>,
    /// The Gateway's name.
    pub name: Spanned<String>,
    /// One of its listeners.
    pub section: Option<Spanned<String>>,
    /// Listeners of this port only.
    pub port: Option<Spanned<u16>>,
}

/// What happens to requests that match.
#[derive(Clone, Debug)]
pub struct RouteRule {
    /// What policies call it by.
    pub name: Option<String>,
    /// One must hold.
    pub matches: Vec<Match>,
    /// Where they go.
    pub backends: Vec<BackendRef>,
    /// For the whole request.
    pub request_timeout: Option<Nanos>,
    /// For a try at a backend.
    pub backend_timeout: Option<Nanos>,
    /// What it changes.
    pub filters: Option<Filters>,
    /// The backend that gets copies, and of which share of the requests.
    pub mirror: Option<(BackendRef, Share)>,
}

/// A port of a Service, and its share.
#[derive(Clone, Debug)]
pub struct BackendRef {
    /// As in errors: `spec.rules[0].backendRefs[0]`.
    pub path: String,
    /// That of the route, where it says none.
    pub namespace: Option<Spanned<String>>,
    /// The Service's name.
    pub name: Spanned<String>,
    /// The Service's port; none where it could not be read.
    pub port: Option<Spanned<u16>>,
    /// 0 for no requests.
    pub weight: u32,
}

pub(super) fn read(
    kind: RouteKind,
    id: Id,
    location: SourceLocation,
    document: &Node,
    reader: &mut Reader<'_>,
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
    // Where one is wrong, nobody knows which listeners they are among.
    let hostnames = hostnames.collect::<Option<_>>().unwrap_or_default();
    reader.ensure_unique("spec.rules", "name", named(list("rules"), "name"));
    let mut rules = Vec::new();
    for (n, node) in list("rules").iter().enumerate() {
        rules.push(rule(kind, &format!("spec.rules[{n}]"), node, reader));
    }
    if rules.is_empty() {
        // Gateway API's default: everything, to nobody.
        rules.push(RouteRule {
            name: None,
            matches: Vec::new(),
            backends: Vec::new(),
            request_timeout: None,
            backend_timeout: None,
            filters: None,
            mirror: None,
        });
    }
    Some(HttpRoute {
        services: mesh::service_refs(&id, document, "parentRefs", reader),
        kind,
        id,
        location,
        created_us,
        parents,
        is_default,
        hostnames,
        rules,
        is_target: true,
    })
}

/// `metadata.creationTimestamp`, which is null in what has not been made yet.
fn created(document: &Node, reader: &mut Reader<'_>) -> Option<i64> {
    let node = document.get("metadata")?.get("creationTimestamp")?;
    let time = node.text().and_then(|text| text.parse::<jiff::Timestamp>().ok());
    if time.is_none() {
        let text = "metadata.creationTimestamp: no time as in 2026-01-31T12:00:00Z; the order of the \
                    files counts";
        reader.warnings.push(super::Diagnostic::new(&reader.location(node.at), text));
    }
    time.map(jiff::Timestamp::as_microsecond)
}

pub(super) fn parent(n: usize, node: &Node, reader: &Reader<'_>) -> Option<ParentRef> {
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

fn rule(kind: RouteKind, path: &str, node: &Node, reader: &mut Reader<'_>) -> RouteRule {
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
        backends.extend(backend(format!("{path}.backendRefs[{n}]"), one, reader));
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
    let filters = filters::read(path, list("filters"), &matches, reader);
    RouteRule {
        name: reader.text(node, "name").map(|name| name.value),
        matches,
        backends,
        request_timeout: request,
        backend_timeout: backend,
        filters,
        mirror: filters::mirror(path, list("filters"), reader),
    }
}

/// Weights are summed up in 32 bits.
pub(super) fn check_weights(path: &str, backends: &[Node], reader: &mut Reader<'_>) {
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

fn a_match(path: &str, node: &Node, reader: &mut Reader<'_>) -> Match {
    let list = |field: &str| node.get(field).map_or(&[][..], Node::items);
    let headers =
        named(list("headers"), "name").map(|(n, node, name)| (n, node, name.to_lowercase()));
    reader.ensure_unique(&format!("{path}.headers"), "name", headers);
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
    let (patterns, plain): (Vec<_>, Vec<_>) = list("headers").iter().partition(|it| is_pattern(it));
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

fn is_pattern(node: &Node) -> bool {
    node.get("type").and_then(Node::text) == Some("RegularExpression")
}

/// Complains about a value that is no regular expression.
fn pattern(path: &str, node: &Node, reader: &mut Reader<'_>) {
    let value = reader.text(node, "value");
    if let Some(Spanned { value, location }) = &value
        && let Err(why) = check_pattern(value)
    {
        let text = format!("{path}: '{}' is {why}", shortened(value));
        reader.errors.push(super::Diagnostic::new(location, text));
    }
}

/// The path of a match. It must be one that a request can have.
fn a_path(path: &str, node: &Node, reader: &mut Reader<'_>) -> Path {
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
    let is_told = node.get("value").is_some_and(|value| reader.misspelt.contains(&value.at));
    if let Some(Spanned { value, location }) = &value
        && let Err(why) = route_path(value)
        && !is_told
    {
        let (text, meant) = match why {
            RoutePathError::Syntax => {
                (format!("expected {}", PATH.expect), of_format(value, &PATH))
            }
            why => (why.to_string(), String::new()),
        };
        let text = format!("{path}.path.value: {text}, not '{}'{meant}", shortened(value));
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

/// What is a wildcard to other routers and an ordinary text here, and what to write instead.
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

pub(super) fn backend(path: String, node: &Node, reader: &Reader<'_>) -> Option<BackendRef> {
    if !reader.are_valid(node, &["group", "kind", "namespace", "name"]) {
        return None;
    }
    Some(BackendRef {
        path,
        namespace: reader.text(node, "namespace"),
        name: reader.text(node, "name")?,
        port: reader.is_valid(reader.port(node, "port")),
        weight: reader.number(node, "weight").map_or(1, |weight| weight.value),
    })
}

//! Filters of HTTPRoutes.

pub use routing::config::FRAMING_HEADERS;
use routing::config::extension_filters::StaticFiles;
use routing::config::filters::{Cors, Filter, HeaderChange, PathChange, Redirect, Rewrite, Share};
use routing::config::input::{Match, Path};
use routing::config::route_path;

use super::extension_filters::{self, nginx_variable, normal_prefix};
use super::{BackendRef, ModelReader, RouteKind, Spanned, Value, http_route};
use crate::resources::tree::Node;

/// Each filter type, and the field that holds its settings.
const FIELDS: [(&str, &str); 22] = [
    ("RequestMirror", "requestMirror"),
    ("RequestHeaderModifier", "requestHeaderModifier"),
    ("ResponseHeaderModifier", "responseHeaderModifier"),
    ("RequestRedirect", "requestRedirect"),
    ("URLRewrite", "urlRewrite"),
    ("CORS", "cors"),
    ("ExtensionRef", "extensionRef"),
    ("Cache", "cache"),
    ("Compression", "compression"),
    ("DirectResponse", "directResponse"),
    ("Enqueue", "enqueue"),
    ("ErrorPages", "errorPages"),
    ("HeaderRules", "headerRules"),
    ("HeaderTemplate", "headerTemplate"),
    ("RegexRewrite", "regexRewrite"),
    ("RequestOptions", "requestOptions"),
    ("StaticFiles", "staticFiles"),
    ("Reroute", "reroute"),
    ("TryFiles", "tryFiles"),
    ("ErrorRoutes", "errorRoutes"),
    ("Lua", "lua"),
    ("FastCGI", "fastCGI"),
];

/// The filter types that may appear more than once in a list.
const REPEATABLE: [&str; 5] = ["ExtensionRef", "RegexRewrite", "Reroute", "TryFiles", "Lua"];
/// The filter types that a `backendRef` cannot have.
const ONLY_FOR_RULES: [&str; 7] =
    ["Enqueue", "RequestOptions", "Reroute", "TryFiles", "ErrorRoutes", "Lua", "FastCGI"];
/// The filter types whose settings all have defaults, and may be left out.
const WITH_DEFAULTS: [&str; 3] = ["Cache", "Compression", "DirectResponse"];
/// The filter types that a GRPCRoute supports.
const FOR_GRPC: [&str; 4] =
    ["RequestHeaderModifier", "ResponseHeaderModifier", "RequestMirror", "ExtensionRef"];

/// The filters of one `backendRef`.
#[derive(Clone, Debug)]
pub struct BackendFilters {
    /// The backend's filters, excluding the request mirror.
    pub list: Vec<Filter>,
    /// The mirror backend, and the share of requests that is copied to it.
    pub mirror: Option<(BackendRef, Share)>,
}

/// A rule's reference to an HTTPFilter.
#[derive(Clone, Debug)]
pub struct ExtensionRef {
    /// Field path for errors, such as `spec.rules[0].filters[0].extensionRef`.
    pub path: String,
    /// The HTTPFilter's name.
    pub name: Spanned<String>,
    /// Whether the reference is among the filters of a `backendRef`.
    pub is_of_backend: bool,
}

/// Reads the filters of a rule or backend, except for its mirror. `matches` are the rule's matches.
pub(super) fn read(
    path: &str,
    list: &[Node],
    matches: &[Match],
    reader: &mut ModelReader<'_>,
) -> Vec<Filter> {
    let (mut filters, mut seen) = (Vec::new(), Vec::new());
    for (n, node) in list.iter().enumerate() {
        let path = format!("{path}.filters[{n}]");
        let Some(kind) = node.get("type").and_then(Node::text) else { continue };
        if seen.contains(&kind) && !REPEATABLE.contains(&kind) {
            reader.error(node.at, format!("{path}.type: there is a {kind} already"));
            continue;
        }
        seen.extend(FIELDS.iter().map(|(its, _)| *its).find(|its| *its == kind));
        filters.extend(filter(&path, node, matches, reader));
    }
    if let Some(first) = list.first()
        && filters.iter().any(|filter| matches!(filter, Filter::Redirect(_)))
        && filters.iter().any(|filter| matches!(filter, Filter::Rewrite(_)))
    {
        let text =
            "RequestRedirect and URLRewrite exclude each other: a redirect reaches no server";
        reader.error(first.at, format!("{path}.filters: {text}"));
    }
    filters
}

/// Reads one filter: its `type` and settings. Returns `None` for a mirror, and for an invalid
/// filter.
pub(super) fn filter(
    path: &str,
    node: &Node,
    matches: &[Match],
    reader: &mut ModelReader<'_>,
) -> Option<Filter> {
    let kind = node.get("type")?.text()?;
    let (_, field) = FIELDS.iter().find(|(its, _)| *its == kind)?;
    for (other, unwanted) in FIELDS.iter().filter(|(_, its)| its != field) {
        if let Some(there) = node.get(unwanted) {
            reader.error(there.at, format!("{path}.{unwanted}: only type: {other} has it"));
        }
    }
    let (path, defaults) = (format!("{path}.{field}"), Node { at: node.at, value: Value::Null });
    let Some(node) = node.get(field).or(WITH_DEFAULTS.contains(&kind).then_some(&defaults)) else {
        reader.error(node.at, format!("{path} is required with type: {kind}"));
        return None;
    };
    Some(match *field {
        "requestHeaderModifier" => Filter::RequestHeaders(headers(&path, node, reader)),
        "responseHeaderModifier" => Filter::ResponseHeaders(headers(&path, node, reader)),
        "requestRedirect" => Filter::Redirect(redirect(&path, node, matches, reader)),
        "urlRewrite" => Filter::Rewrite(Rewrite {
            hostname: text(node, "hostname"),
            path: a_path(&path, node, matches, reader),
        }),
        "cors" => Filter::Cors(cors(node)),
        "requestMirror" => return None, // see `mirror`
        "extensionRef" => Filter::Extension(text(node, "name")?),
        _ => extension_filters::read(field, &path, node, reader)?,
    })
}

/// Reads the filters of a backend. A `file://` URL becomes a StaticFiles filter for the paths below
/// the rule's prefix, or for the whole path if a filter rewrites it.
pub(super) fn of_backend(
    (kind, matches, rule_filters): (RouteKind, &[Match], &[Node]),
    backend: &BackendRef,
    node: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<Box<BackendFilters>> {
    let (path, nodes) = (&backend.path, node.get("filters").map_or(&[][..], Node::items));
    for (n, node) in nodes.iter().enumerate() {
        let Some(name) = node.get("type").and_then(Node::text) else { continue };
        if ONLY_FOR_RULES.contains(&name) || kind == RouteKind::Grpc && !FOR_GRPC.contains(&name) {
            let text = format!("{path}.filters[{n}].type: this backend cannot have {name}");
            reader.error(node.at, text);
        }
    }
    let (mut list, mirror) = (read(path, nodes, matches, reader), mirror(path, nodes, reader));
    if let Some(root) = backend.url.as_ref().and_then(|url| url.directory()) {
        let prefix = |one: &Match| match &one.path {
            Path::Prefix(prefix) => normal_prefix(prefix).unwrap_or_default(),
            _ => String::new(),
        };
        let is_rewritten = rule_filters.iter().chain(nodes).any(rewrites_path);
        let mut prefixes = matches.iter().filter(|_| !is_rewritten).map(prefix);
        let strip_prefix = prefixes.next().unwrap_or_default();
        if prefixes.any(|other| other != strip_prefix) {
            let text = "all matches of a directory's rule need the same path prefix";
            reader.error(node.at, format!("{path}.url: {text}; or use a StaticFiles filter"));
        }
        list.push(Filter::StaticFiles(StaticFiles {
            strip_prefix,
            ..StaticFiles::new(root.into())
        }));
    }
    (!list.is_empty() || mirror.is_some()).then(|| BackendFilters { list, mirror }.into())
}

fn rewrites_path(filter: &Node) -> bool {
    filter.get("urlRewrite").is_some_and(|it| it.get("path").is_some())
        || filter.get("regexRewrite").is_some_and(|it| it.get("redirect").is_none())
}

/// Finds the ExtensionRefs of a rule and of its backends.
pub(super) fn extension_refs(
    path: &str,
    rule: &Node,
    reader: &ModelReader<'_>,
) -> Vec<ExtensionRef> {
    let backends = rule.get("backendRefs").map_or(&[][..], Node::items).iter().enumerate();
    let owners = [(None, rule)].into_iter().chain(backends.map(|(n, node)| (Some(n), node)));
    let mut references = Vec::new();
    for (backend, owner) in owners {
        for (n, filter) in owner.get("filters").map_or(&[][..], Node::items).iter().enumerate() {
            let name = filter.get("extensionRef").and_then(|it| reader.text(it, "name"));
            let Some(name) = reader.is_valid(name) else { continue };
            let owner = backend.map_or_else(String::new, |n| format!(".backendRefs[{n}]"));
            let path = format!("{path}{owner}.filters[{n}].extensionRef");
            references.push(ExtensionRef { path, name, is_of_backend: backend.is_some() });
        }
    }
    references
}

/// Reads the RequestMirror filter from a list of route filters. It is stored apart from the other
/// filters because it refers to a Service.
pub(super) fn mirror(
    path: &str,
    list: &[Node],
    reader: &mut ModelReader<'_>,
) -> Option<(BackendRef, Share)> {
    let (n, node) =
        list.iter().enumerate().find_map(|(n, it)| Some((n, it.get("requestMirror")?)))?;
    let path = format!("{path}.filters[{n}].requestMirror");
    let number = |node: &Node, field| reader.number(node, field).map_or(100, |it| it.value);
    let share = match node.get("fraction") {
        Some(it) => {
            Share { numerator: number(it, "numerator"), denominator: number(it, "denominator") }
        }
        None => Share { numerator: number(node, "percent"), denominator: 100 },
    };
    if let Some(fraction) = node.get("fraction") {
        if node.get("percent").is_some() {
            reader.error(fraction.at, format!("{path}: expected percent or fraction, not both"));
        } else if share.numerator > share.denominator {
            reader.error(
                fraction.at,
                format!("{path}.fraction.numerator: expected at most the denominator"),
            );
        }
    }
    let (path, node) = (format!("{path}.backendRef"), node.get("backendRef")?);
    let backend = http_route::backend(path.clone(), node, reader)?;
    if backend.url.as_ref().is_some_and(|url| url.directory().is_some()) {
        reader.error(node.at, format!("{path}.url: a mirror cannot be a directory"));
    }
    Some((backend, share))
}

pub(super) fn text(node: &Node, field: &str) -> Option<String> {
    node.get(field).and_then(Node::text).map(str::to_owned)
}

pub(super) fn is_true(node: &Node, field: &str) -> bool {
    matches!(node.get(field).map(|it| &it.value), Some(Value::Bool(true)))
}

pub(super) fn statuses(node: &Node, field: &str) -> Vec<u16> {
    let items = node.get(field).map_or(&[][..], Node::items);
    items.iter().filter_map(|item| u16::try_from(item.whole()?).ok()).collect()
}

pub(super) fn texts(node: &Node, field: &str) -> Vec<String> {
    let items = node.get(field).map_or(&[][..], Node::items);
    items.iter().filter_map(Node::text).map(str::to_owned).collect()
}

fn headers(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Vec<HeaderChange> {
    let mut changes = Vec::new();
    for (field, change) in
        [("set", HeaderChange::Set as fn(_, _) -> _), ("add", HeaderChange::Add as fn(_, _) -> _)]
    {
        let list = node.get(field).map_or(&[][..], Node::items);
        for (n, one) in list.iter().enumerate() {
            let (Some(name), Some(value)) = (text(one, "name"), text(one, "value")) else {
                continue;
            };
            check_name(&format!("{path}.{field}[{n}].name"), one, &name, reader);
            let variable = value.find("${").map(|at| &value[at..]).or(nginx_variable(&value));
            if let Some(variable) = variable {
                let text = format!(
                    "{path}.{field}[{n}].value: {variable} is sent as it is; a HeaderTemplate \
                     filter replaces variables such as ${{client.address}}"
                );
                reader.warning(one.get("value").unwrap_or(one).at, text);
            }
            changes.push(change(name, value));
        }
    }
    let list = node.get("remove").map_or(&[][..], Node::items);
    for (n, one) in list.iter().enumerate() {
        let Some(name) = one.text().map(str::to_owned) else { continue };
        check_name(&format!("{path}.remove[{n}]"), one, &name, reader);
        changes.push(HeaderChange::Remove(name));
    }
    changes
}

pub(super) fn check_name(path: &str, node: &Node, name: &str, reader: &mut ModelReader<'_>) {
    let is_response_via = name.eq_ignore_ascii_case("via") && path.contains(".response");
    if !is_response_via && !FRAMING_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
        return;
    }
    let instead = if name.eq_ignore_ascii_case("host") { "; URLRewrite changes it" } else { "" };
    reader.error(node.at, format!("{path}: the proxy itself writes {name}{instead}"));
}

/// Reads the status of a redirect.
pub(super) fn redirect_status(
    path: &str,
    node: &Node,
    field: &str,
    reader: &mut ModelReader<'_>,
) -> Option<u16> {
    let (at, status) = (node.get(field)?.at, reader.number(node, field)?.value as u16);
    if !matches!(status, 301 | 302 | 303 | 307 | 308) {
        reader
            .error(at, format!("{path}.{field}: expected 301, 302, 303, 307 or 308, not {status}"));
    }
    Some(status)
}

fn redirect(path: &str, node: &Node, matches: &[Match], reader: &mut ModelReader<'_>) -> Redirect {
    let status = redirect_status(path, node, "statusCode", reader).unwrap_or(302);
    Redirect {
        https: text(node, "scheme").map(|scheme| scheme == "https"),
        hostname: text(node, "hostname"),
        port: reader.port(node, "port").map(|port| port.value),
        path: a_path(path, node, matches, reader),
        status,
    }
}

/// Reads the path modifier of a redirect or rewrite filter. `ReplacePrefixMatch` replaces the
/// prefix of the rule's only match.
fn a_path(
    path: &str,
    node: &Node,
    matches: &[Match],
    reader: &mut ModelReader<'_>,
) -> Option<PathChange> {
    let node = node.get("path")?;
    let (kind, full, prefix) =
        (text(node, "type")?, text(node, "replaceFullPath"), text(node, "replacePrefixMatch"));
    let is_full = kind == "ReplaceFullPath";
    let (field, other, unwanted) = match is_full {
        true => ("replaceFullPath", "replacePrefixMatch", prefix.is_some()),
        false => ("replacePrefixMatch", "replaceFullPath", full.is_some()),
    };
    if unwanted {
        reader.error(node.at, format!("{path}.path.{other}: not with type: {kind}"));
    }
    let Some(to) = (if is_full { full } else { prefix }) else {
        reader.error(node.at, format!("{path}.path.{field} is required with type: {kind}"));
        return None;
    };
    if is_full {
        return Some(PathChange::Full(to));
    }
    let from = match matches {
        [] => "/".to_owned(),
        [Match { path: Path::Prefix(from), .. }] => from.clone(),
        _ => {
            let text =
                "expected a rule with one match, of type PathPrefix, since its prefix is replaced";
            reader.error(node.at, format!("{path}.path.type: {text}"));
            return None;
        }
    };
    let from = route_path(&from).ok()?.into_owned();
    Some(PathChange::Prefix(from, to))
}

fn cors(node: &Node) -> Cors {
    let age = node.get("maxAge").and_then(Node::whole);
    Cors {
        origins: texts(node, "allowOrigins"),
        credentials: is_true(node, "allowCredentials"),
        methods: texts(node, "allowMethods"),
        headers: texts(node, "allowHeaders"),
        exposed: texts(node, "exposeHeaders"),
        max_age_seconds: age.and_then(|age| u32::try_from(age).ok()).unwrap_or(5),
    }
}

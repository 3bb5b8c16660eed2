//! Filters of HTTPRoutes.

use routing::config::filters::{Cors, Filters, HeaderChange, PathChange, Redirect, Rewrite, Share};
use routing::config::input::{Match, Path};
use routing::config::route_path;

use super::{BackendRef, Reader, http_route};
use crate::resources::tree::Node;

/// Each filter type, and the field that holds its settings.
const FIELDS: [(&str, &str); 6] = [
    ("RequestMirror", "requestMirror"),
    ("RequestHeaderModifier", "requestHeaderModifier"),
    ("ResponseHeaderModifier", "responseHeaderModifier"),
    ("RequestRedirect", "requestRedirect"),
    ("URLRewrite", "urlRewrite"),
    ("CORS", "cors"),
];

/// Headers that frame or route a message, and that no filter may change.
const OWN_HEADERS: [&str; 11] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "max-forwards",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Reads the filters of a rule with these matches; `None` if it has none.
pub(super) fn read(
    path: &str,
    list: &[Node],
    matches: &[Match],
    reader: &mut Reader<'_>,
) -> Option<Filters> {
    let mut filters = Filters::default();
    let mut seen = Vec::new();
    for (n, node) in list.iter().enumerate() {
        let path = format!("{path}.filters[{n}]");
        let Some(kind) = node.get("type").and_then(Node::text) else { continue };
        let Some((_, field)) = FIELDS.iter().find(|(its, _)| *its == kind) else { continue };
        if seen.contains(field) {
            reader.error(node.at, format!("{path}.type: there is a {kind} already"));
            continue;
        }
        seen.push(field);
        for (other, unwanted) in FIELDS.iter().filter(|(_, its)| its != field) {
            if let Some(there) = node.get(unwanted) {
                reader.error(there.at, format!("{path}.{unwanted}: only type: {other} has it"));
            }
        }
        let path = format!("{path}.{field}");
        let Some(node) = node.get(field) else {
            reader.error(node.at, format!("{path} is required with type: {kind}"));
            continue;
        };
        match *field {
            "requestHeaderModifier" => filters.request_headers = headers(&path, node, reader),
            "responseHeaderModifier" => filters.response_headers = headers(&path, node, reader),
            "requestRedirect" => filters.redirect = Some(redirect(&path, node, matches, reader)),
            "urlRewrite" => {
                let hostname = text(node, "hostname");
                let changed = a_path(&path, node, matches, reader);
                filters.rewrite = Some(Rewrite { hostname, path: changed });
            }
            "requestMirror" => {} // see `mirror`
            _ => filters.cors = Some(cors(node)),
        }
    }
    if let (Some(first), true, true) =
        (list.first(), filters.redirect.is_some(), filters.rewrite.is_some())
    {
        let text =
            "RequestRedirect and URLRewrite exclude each other: a redirect reaches no server";
        reader.error(first.at, format!("{path}.filters: {text}"));
    }
    (!list.is_empty()).then_some(filters)
}

/// Reads the rule's RequestMirror, which is kept apart from the other filters because it refers to
/// a Service.
pub(super) fn mirror(
    path: &str,
    list: &[Node],
    reader: &mut Reader<'_>,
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
    Some((
        http_route::backend(format!("{path}.backendRef"), node.get("backendRef")?, reader)?,
        share,
    ))
}

fn text(node: &Node, field: &str) -> Option<String> {
    node.get(field).and_then(Node::text).map(str::to_owned)
}

fn texts(node: &Node, field: &str) -> Vec<String> {
    let items = node.get(field).map_or(&[][..], Node::items);
    items.iter().filter_map(Node::text).map(str::to_owned).collect()
}

fn headers(path: &str, node: &Node, reader: &mut Reader<'_>) -> Vec<HeaderChange> {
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

fn check_name(path: &str, node: &Node, name: &str, reader: &mut Reader<'_>) {
    let is_response_via = name.eq_ignore_ascii_case("via") && path.contains(".responseHeader");
    if !is_response_via && !OWN_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
        return;
    }
    let instead = if name.eq_ignore_ascii_case("host") { "; URLRewrite changes it" } else { "" };
    reader.error(node.at, format!("{path}: the proxy itself writes {name}{instead}"));
}

fn redirect(path: &str, node: &Node, matches: &[Match], reader: &mut Reader<'_>) -> Redirect {
    let status = reader.number(node, "statusCode").map_or(302, |status| status.value as u16);
    if let (false, Some(there)) =
        (matches!(status, 301 | 302 | 303 | 307 | 308), node.get("statusCode"))
    {
        let text = format!("{path}.statusCode: expected 301, 302, 303, 307 or 308, not {status}");
        reader.error(there.at, text);
    }
    Redirect {
        https: text(node, "scheme").map(|scheme| scheme == "https"),
        hostname: text(node, "hostname"),
        port: reader.port(node, "port").map(|port| port.value),
        path: a_path(path, node, matches, reader),
        status,
    }
}

/// Reads a path change. A replaced prefix is that of the rule's single match.
fn a_path(
    path: &str,
    node: &Node,
    matches: &[Match],
    reader: &mut Reader<'_>,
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
    let is =
        |field: &str| matches!(node.get(field).map(|it| &it.value), Some(super::Value::Bool(true)));
    let age = node.get("maxAge").and_then(Node::whole);
    Cors {
        origins: texts(node, "allowOrigins"),
        credentials: is("allowCredentials"),
        methods: texts(node, "allowMethods"),
        headers: texts(node, "allowHeaders"),
        exposed: texts(node, "exposeHeaders"),
        max_age_seconds: age.and_then(|age| u32::try_from(age).ok()).unwrap_or(5),
    }
}

//! Converts the method matches of a GRPCRoute to path matches. Other fields are read as in an
//! HTTPRoute.

use routing::config::input::Path;
use routing::config::route_path;
use routing::route::check_pattern;

use super::ModelReader;
use crate::resources::tree::{Node, shortened};

/// The regex that matches any gRPC service or method name.
const ANY_NAME: &str = "[^/]+";

/// Converts a gRPC method match to a path match. A call's path is `/SERVICE/METHOD`.
pub(super) fn method_path(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Path {
    let is_pattern = node.get("type").and_then(Node::text) == Some("RegularExpression");
    let errors_before = reader.errors.len();
    let [service, method] = ["service", "method"].map(|field| {
        let value = node.get(field)?;
        let text = value.text()?;
        if let Some(reason) = problem(text, is_pattern) {
            reader.error(
                value.at,
                format!("{path}.method.{field}: '{}' is {reason}", shortened(text)),
            );
        }
        Some(if is_pattern { unanchored(text) } else { text.trim_start_matches('.') })
    });
    let joined = match (service, method) {
        (None, None) => {
            reader.error(node.at, format!("{path}.method: expected service, method or both"));
            Path::default()
        }
        (Some(service), Some(method)) if !is_pattern => Path::Exact(format!("/{service}/{method}")),
        (Some(service), None) if !is_pattern => Path::Prefix(format!("/{service}")),
        (Some(service), _) => {
            Path::Pattern(format!("/(?:{service})/(?:{})", method.unwrap_or(ANY_NAME)))
        }
        // The Gateway API prefers any match of the service to one of the method alone.
        (None, Some(method)) => Path::FallbackPattern(format!("/{ANY_NAME}/(?:{method})")),
    };
    if let Path::Pattern(pattern) | Path::FallbackPattern(pattern) = &joined
        && reader.errors.len() == errors_before
        && let Err(error) = check_pattern(pattern)
    {
        reader.error(node.at, format!("{path}.method: '{}' is {error}", shortened(pattern)));
    }
    joined
}

fn problem(text: &str, is_pattern: bool) -> Option<String> {
    if is_pattern {
        return check_pattern(text).err().map(|reason| reason.to_string());
    }
    let is_name = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(&byte))
        && text.bytes().any(|byte| byte != b'.')
        && route_path(&format!("/{text}")).is_ok();
    (!is_name).then(|| "no name of letters, digits, _ and dots, as in shop.v1.Cart".into())
}

/// Strips the anchors from a pattern. They would never match inside the path, and a pattern matches
/// the complete name anyway.
fn unanchored(pattern: &str) -> &str {
    let pattern = pattern.strip_prefix('^').unwrap_or(pattern);
    pattern.strip_suffix('$').filter(|rest| !rest.ends_with('\\')).unwrap_or(pattern)
}

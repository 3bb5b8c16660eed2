//! Makes conditions see headers and query parameters as nginx and Caddy do.
//!
//! A plain match of a route ignores a header that is repeated or not forwarded, and all but the first
//! value of a query parameter. A client could use that to get past a rule which rejects it.

use documents::resources::model::FRAMING_HEADERS;

use super::model::{Matcher, Rule};
use super::path_set::escape;

/// Rewrites the header and query conditions of a finished rule, where plain matches would differ.
pub(super) fn match_as_received(Rule { matcher, action }: &mut Rule) {
    let is_guard = action.is_guard();
    let names: Vec<String> = matcher.headers.iter().map(|(name, _)| name.clone()).collect();
    for (name, _) in matcher.headers.iter_mut().filter(|(name, _)| !name.starts_with(':')) {
        let is_host = name == "host";
        // The Gateway API allows one plain match for each name.
        let has_several_matches = names.iter().filter(|it| **it == *name).count() > 1;
        if is_guard && !is_host {
            name.insert_str(0, ":any:");
        } else if has_several_matches || !is_host && is_dropped(name) {
            name.insert_str(0, ":all:");
        }
    }
    if is_guard {
        match_any_value(matcher);
    }
}

/// Whether the proxy may drop the header before it matches routes.
pub(super) fn is_dropped(name: &str) -> bool {
    name.starts_with("x-forwarded-")
        || matches!(name, "forwarded" | "x-real-ip")
        || FRAMING_HEADERS.contains(&name)
}

fn match_any_value(matcher: &mut Matcher) {
    let spellings = |byte: u8| match byte {
        b' ' => r"(?:\+|%20)".into(),
        _ if !byte.is_ascii_graphic() || b"%&+".contains(&byte) => format!("(?i:%{byte:02X})"),
        _ => format!("(?:{}|(?i:%{byte:02X}))", escape(&char::from(byte).to_string())),
    };
    let decoded = |text: &str| text.bytes().map(spellings).collect::<String>();
    matcher.query.retain(|(name, value)| {
        let regex = format!("(?:.*&)?{}={}(?:&.*)?", decoded(name), decoded(value));
        let is_valid = routing::route::check_pattern(&regex).is_ok() && regex.len() <= 4_096;
        matcher.headers.extend(is_valid.then(|| (":query".into(), regex)));
        !is_valid
    });
}

/// A regex for the queries in which nginx's `$arg_NAME` is `value`. That is the first parameter
/// with this name in any case, and it is not decoded.
pub(super) fn first_argument(name: &str, value: &str) -> String {
    first_argument_matching(name, &escape(value))
}

/// Like [`first_argument`], for the values of a `regex` that matches no ampersand.
pub(super) fn first_argument_matching(name: &str, regex: &str) -> String {
    let other = format!("{name}=").chars().rev().fold(None, |rest: Option<String>, symbol| {
        let longer = rest.map(|rest| format!("|{symbol}{rest}")).unwrap_or_default();
        Some(format!("(?:[^&{symbol}][^&]*{longer})?"))
    });
    format!("(?i:(?:{}&)*{name})=(?:{regex})(?:&.*)?", other.unwrap_or_default())
}

/// Rejects methods that nginx cannot parse, such as `delete`, where a rule restricts a method. Some
/// backends would read that as DELETE.
pub(super) fn reject_invalid_methods(rules: Vec<Rule>) -> Vec<Rule> {
    let with_rejection = |rule: Rule| {
        let Matcher { path, methods, headers, .. } = &rule.matcher;
        let tests_method = !methods.is_empty() || headers.iter().any(|(name, _)| name == ":method");
        let rejection = (tests_method && rule.action.is_guard()).then(|| {
            let headers = vec![(":method".into(), ".*[^A-Z_-].*".into())];
            Matcher { headers, ..Matcher::path(path.clone()) }.reject(400)
        });
        rejection.into_iter().flatten().chain([rule])
    };
    rules.into_iter().flat_map(with_rejection).collect()
}

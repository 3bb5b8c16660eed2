//! The source ranges of an Ingress. An unsupported access restriction denies all requests, since
//! ignoring it would publish what its owner has protected.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use documents::nginx::{self, Directive, SyntaxError};
use documents::resources::model::Id;
use routing::config::access::{Access, AccessRule, Network};

use super::annotations::{Annotations, NGINX};
use super::snippets::{self, SNIPPETS};
use super::{auth, client_auth, limits, rule, snippet_headers};

const ALLOW_LISTS: [&str; 2] = ["allowlist-source-range", "whitelist-source-range"];
const DENY_LIST: &str = "denylist-source-range";
/// Substrings that identify an Ingress annotation of any ingress controller as an access
/// restriction.
const RESTRICTIONS: [&str; 16] = [
    "auth",
    "jwt",
    "whitelist",
    "allowlist",
    "allow-list",
    "blacklist",
    "denylist",
    "deny-list",
    "inbound-cidrs",
    "security-groups",
    "middlewares",
    "plugins",
    "modsecurity",
    "owasp",
    "waf",
    "ssl-passthrough",
];
/// Words that indicate that an nginx configuration snippet in an annotation may reject requests.
const SNIPPET_RESTRICTIONS: [&str; 10] = [
    "allow",
    "deny",
    "auth",
    "return",
    "internal",
    "limit_except",
    "access",
    "ssl",
    "secure",
    "reject",
];
/// nginx directives that only change headers or configure the log. A word such as `deny` in their
/// values is no access restriction.
const HARMLESS_DIRECTIVES: [&str; 8] = [
    "add_header",
    "more_set_headers",
    "more_clear_headers",
    "proxy_hide_header",
    "proxy_cookie_flags",
    "proxy_cookie_path",
    "proxy_cookie_domain",
    "access_log",
];

/// Builds the access policy of an Ingress path. An unsupported access restriction denies all
/// requests, except on ACME challenge paths. `auth_error` describes an invalid authentication
/// annotation.
pub(super) fn policy(
    id: &Id,
    annotations: &Annotations<'_>,
    auth_error: Option<String>,
    is_challenge: bool,
) -> Option<Access> {
    let closed = Access { policy: id.to_string(), ..Access::default() };
    let is_canary = annotations.flag("canary") == Some(true);
    let deny_all = |reason: String| {
        if !is_canary {
            annotations.warn("AccessDenied", format!("{reason}; all requests get 403"));
        }
        Some(closed.clone())
    };
    let mut denied = auth_error.and_then(deny_all);
    for (key, _) in
        annotations.of_controllers().filter(|(key, value)| is_unsupported(annotations, key, value))
    {
        annotations.mark_used(key);
        if !is_challenge {
            denied = deny_all(format!("{key} restricts access, and is not supported"));
        }
    }
    let allow_list = ALLOW_LISTS.map(|name| annotations.list(name)).into_iter().flatten().next();
    let mut access = Access { allows_others: allow_list.is_none(), ..closed.clone() };
    for (list, allows) in [(annotations.list(DENY_LIST), false), (allow_list, true)] {
        let Some(list) = list.filter(|list| !list.is_empty()) else { continue };
        let Some(addresses) = list.iter().map(|it| network(it)).collect() else {
            return deny_all(format!("the source ranges {} are malformed", list.join(",")));
        };
        access.rules.push(AccessRule { allows, addresses, ..AccessRule::default() });
    }
    let has_effect = !access.rules.is_empty() || !access.allows_others;
    let access = denied.or(has_effect.then_some(access));
    let has_auth = || {
        ["auth-type", "auth-url", "auth-tls-secret"].iter().any(|it| annotations.get(it).is_some())
    };
    if is_canary && (access.is_some() || has_auth()) {
        let message = "a canary has only the access restrictions of its main Ingress";
        annotations.warn("UnsupportedAnnotation", message.into());
    }
    access
}

/// The key of an unsupported access restriction that ingress controllers apply to a whole host.
pub(super) fn host_restriction(annotations: &Annotations<'_>) -> Option<String> {
    let value_of = |name| annotations.peek(name).map(|(_, value)| value.trim());
    let is_certificate_optional = value_of("auth-tls-match-cn").is_none()
        && matches!(
            value_of("auth-tls-verify-client"),
            Some("off" | "optional" | "optional_no_ca")
        );
    let is_about_certificates = |key: &str| {
        key.ends_with("auth-tls-secret")
            || key.contains("auth-tls-") && value_of("auth-tls-secret").is_some()
    };
    let covers_host = |key: &str| {
        key.contains("server-snippet")
            || key.ends_with("ssl-passthrough")
            || is_about_certificates(key) && !is_certificate_optional
    };
    let mut all = annotations.of_controllers();
    let found =
        all.find(|(key, value)| covers_host(key) && is_unsupported(annotations, key, value));
    found.map(|(key, _)| key.into())
}

fn is_unsupported(annotations: &Annotations<'_>, key: &str, value: &str) -> bool {
    let name = key.rsplit('/').next().unwrap_or_default();
    let is_supported = key.starts_with(NGINX)
        && (ALLOW_LISTS.contains(&name)
            || name == DENY_LIST
            || limits::EXEMPT_LISTS.contains(&name)
            || client_auth::is_supported(annotations, name)
            || auth::is_supported(annotations, name));
    if is_supported || matches!(value.trim(), "" | "false" | "off" | "none") {
        return false;
    }
    let is_nginx_snippet = key.strip_prefix(NGINX).is_some_and(|name| SNIPPETS.contains(&name));
    let is_served = |statement: &Directive| {
        is_nginx_snippet
            && (rule::snippet_redirect(statement).is_some()
                || snippet_headers::is_served(name, statement))
    };
    let has_restriction = || {
        let parsed = nginx::parse(value);
        // These errors leave the rest of the snippet unread.
        let hides_rest = |error| matches!(error, SyntaxError::TooDeep | SyntaxError::UnclosedLua);
        parsed.errors.iter().any(|(_, error)| hides_rest(*error))
            || parsed.directives.iter().any(|it| !is_served(it) && it.any(&may_reject))
    };
    RESTRICTIONS.iter().any(|it| name.contains(it))
        // In Lua, `#` starts no comment.
        || name.contains("snippet") && value.contains("_by_lua") && has_restricting_word(value)
        || name.contains("snippet") && has_restriction()
}

/// Whether a directive of a snippet may reject requests, apart from those in its block.
fn may_reject(directive: &Directive) -> bool {
    match (&*directive.name, &directive.args()[..]) {
        (name, _) if HARMLESS_DIRECTIVES.contains(&name) => false,
        // The backend may trust the headers that this would have removed.
        ("more_clear_input_headers", _) => true,
        ("include", [path]) if nginx::suggests_access_rules(path) => true,
        // With a fixed name, this is a way to respond with that status.
        ("try_files", [path, status]) if !path.contains('$') && status.starts_with("=4") => true,
        (name, args) => {
            has_restricting_word(name) || args.iter().any(|it| has_restricting_word(it))
        }
    }
}

/// The keys of the snippets with an unsupported directive that decides where requests go. Such a
/// directive may or may not keep them from the backend.
pub(super) fn routing_snippets(annotations: &Annotations<'_>) -> Vec<String> {
    let routes = |directive: &Directive| match (&*directive.name, &directive.args()[..]) {
        ("include", [path]) => !nginx::is_stock_include(path),
        ("location" | "try_files" | "rewrite" | "error_page" | "js_content", _) => true,
        (name, _) => name.ends_with("_pass") || name.contains("_by_lua"),
    };
    let is_unserved = |it: &Directive| rule::snippet_redirect(it).is_none() && it.any(&routes);
    let all = SNIPPETS.into_iter().filter_map(|name| annotations.peek(name));
    let found = all.filter(|(_, snippet)| snippets::statements(snippet).iter().any(is_unserved));
    found.map(|(key, _)| key.into()).collect()
}

/// Searches all of `text`, including quoted parts, which may be a script.
fn has_restricting_word(text: &str) -> bool {
    let mut words = text.split(|it: char| it.is_whitespace() || "\"';{}".contains(it));
    words.any(|word| SNIPPET_RESTRICTIONS.iter().any(|it| word.starts_with(it)))
}

/// Parses a network. Like nginx, it ignores the address's bits beyond the prefix.
pub(super) fn network(text: &str) -> Option<Network> {
    let Some((address, length)) = text.split_once('/') else { return text.parse().ok() };
    let length: u32 = length.parse().ok()?;
    let start: IpAddr = match address.parse().ok()? {
        IpAddr::V4(ip) => {
            Ipv4Addr::from(ip.to_bits() & !u32::MAX.checked_shr(length).unwrap_or(0)).into()
        }
        IpAddr::V6(ip) => {
            Ipv6Addr::from(ip.to_bits() & !u128::MAX.checked_shr(length).unwrap_or(0)).into()
        }
    };
    format!("{start}/{length}").parse().ok()
}

//! Converts the annotations for basic and forward authentication to the policies of a rule.

use documents::resources::formats::{HEADER, HEADER_VALUE};
use documents::resources::model::{self, Id};
use routing::config::auth::{Auth, Basic, Forward, UrlPart};

use super::annotations::Annotations;
use super::variables::{before_query, url_parts};

const BASIC: [&str; 4] = ["auth-type", "auth-secret", "auth-secret-type", "auth-realm"];
const FORWARD: [&str; 7] = [
    "auth-url",
    "auth-method",
    "auth-response-headers",
    "auth-signin",
    "auth-signin-redirect-param",
    "auth-always-set-cookie",
    "auth-snippet",
];
/// Name prefixes of annotations that only tune forward authentication, and are safe to ignore.
const TUNING: [&str; 3] = ["auth-cache-", "auth-keepalive", "auth-request-redirect"];
/// The `auth-snippet` directives that are safe to ignore, because they set headers that the
/// authentication subrequest has anyway.
const DEFAULT_DIRECTIVES: [&str; 3] = [
    "proxy_set_header X-Forwarded-Method $request_method",
    "proxy_set_header X-Forwarded-Host $http_host",
    "proxy_set_header X-Forwarded-Host $host",
];

/// Whether the annotation with this name belongs to an authentication method that the Ingress
/// enables.
pub(super) fn is_supported(annotations: &Annotations<'_>, name: &str) -> bool {
    let is_forward = FORWARD.contains(&name) || TUNING.iter().any(|it| name.starts_with(it));
    BASIC.contains(&name) && annotations.get("auth-type").is_some()
        || is_forward && annotations.get("auth-url").is_some()
}

/// The authentication policies of an Ingress path, all of which must accept a request. They differ
/// by scheme if `auth-url` has `$scheme`.
#[derive(Default)]
pub(crate) struct PathAuth {
    pub(crate) http: Vec<Auth>,
    pub(crate) https: Vec<Auth>,
}

impl PathAuth {
    /// Reads the policies for the paths of `host`. An error describes an annotation that cannot be
    /// served as written.
    pub(super) fn read(
        id: &Id,
        host: Option<&str>,
        annotations: &Annotations<'_>,
    ) -> Result<Self, String> {
        let host = host.filter(|host| !host.starts_with('*'));
        let with_scheme = |scheme| policies(id, Origin { scheme, host }, annotations);
        Ok(Self { http: with_scheme("http")?, https: with_scheme("https")? })
    }
}

/// The scheme and host that all requests of a rule have.
#[derive(Clone, Copy)]
struct Origin<'a> {
    scheme: &'a str,
    /// `None` if the rule serves several hosts.
    host: Option<&'a str>,
}

fn policies(
    id: &Id,
    origin: Origin<'_>,
    annotations: &Annotations<'_>,
) -> Result<Vec<Auth>, String> {
    let policy = || Auth::denying(id.to_string());
    let basic = annotations.get("auth-type").map(|kind| basic(id, kind, annotations)).transpose();
    let forward =
        annotations.get("auth-url").map(|url| forward(url, origin, annotations)).transpose();
    let basic = basic?.map(|basic| Auth { basic: Some(basic), ..policy() });
    let forward = forward?.map(|forward| Auth { forward: Some(forward), ..policy() });
    Ok(basic.into_iter().chain(forward).collect())
}

fn basic(id: &Id, kind: &str, annotations: &Annotations<'_>) -> Result<Basic, String> {
    let [_, secret, _, realm] = BASIC.map(|name| annotations.get(name));
    if kind != "basic" {
        return Err(format!("auth-type: expected basic, not {kind}"));
    }
    let secret = secret.ok_or("auth-type needs auth-secret")?;
    let (namespace, name) = secret.split_once('/').unwrap_or((&id.namespace, secret));
    if namespace != id.namespace {
        return Err("auth-secret: expected a Secret in the namespace of the Ingress".into());
    }
    // The realm goes into a quoted string of a header.
    let realm = realm.unwrap_or("Authentication Required").replace(['"', '\\'], "");
    if !(HEADER_VALUE.accepts)(&realm) {
        return Err(format!("auth-realm: expected {}", HEADER_VALUE.expect));
    }
    Ok(Basic { secret: format!("{namespace}/{name}"), realm })
}

fn forward(
    url: &str,
    origin: Origin<'_>,
    annotations: &Annotations<'_>,
) -> Result<Forward, String> {
    let [_, method, _, sign_in, parameter, _, snippet] = FORWARD.map(|name| annotations.get(name));
    let mut directives = snippet.unwrap_or_default().split(';').map(str::trim);
    if directives.any(|it| !it.is_empty() && !DEFAULT_DIRECTIVES.contains(&it)) {
        return Err("auth-snippet is not supported".into());
    }
    let is_post = match method {
        None | Some("GET" | "HEAD") => false,
        Some("POST") => true,
        Some(other) => return Err(format!("auth-method: expected GET or POST, not {other}")),
    };
    let headers = annotations.list("auth-response-headers").unwrap_or_default();
    if !headers.iter().all(|name| (HEADER.accepts)(name)) {
        return Err(format!("auth-response-headers: expected {}", HEADER.expect));
    }
    let sign_in = sign_in.map(|url| sign_in_url(url, parameter.unwrap_or("rd"))).transpose()?;
    let service = service(url, origin, headers.into_iter().map(String::from).collect());
    let service = service.map_err(|error| format!("auth-url: {error}"))?;
    // As with ingress-nginx, the service sees the path before `rewrite-target`.
    Ok(Forward { is_post, sign_in, passes_cookies: true, is_client_path_only: true, ..service })
}

/// Parses `auth-url`. Values from the request may appear only in its path and query, since a client
/// must not choose the server that authenticates it.
fn service(
    url: &str,
    origin: Origin<'_>,
    response_headers: Vec<String>,
) -> Result<Forward, String> {
    let with_known_host = |part| match (part, origin.host) {
        (UrlPart::Host, Some(host)) => UrlPart::Text(host.into()),
        (part, _) => part,
    };
    let mut target_rest: Vec<_> = url_parts(url)?.into_iter().map(with_known_host).collect();
    let known = target_rest.iter().map_while(|part| match part {
        UrlPart::Text(text) => Some(text.as_str()),
        UrlPart::Scheme => Some(origin.scheme),
        _ => None,
    });
    let known: Vec<_> = known.collect();
    let (start, count) = (known.concat(), known.len());
    target_rest.drain(..count);
    let has_target = start.split_once("://").is_some_and(|(_, rest)| rest.contains(['/', '?']));
    let begins_with_path = match target_rest.first() {
        Some(UrlPart::Target | UrlPart::Path) => !has_target,
        Some(_) if !has_target => {
            return Err(
                "the only variable in the host is $host, in a rule with an exact host".into()
            );
        }
        _ => false,
    };
    let forward = model::forward(&start, response_headers)?;
    if !is_unambiguous(&forward.target, &target_rest) {
        return Err("expected $request_uri only at the end of the path, and $escaped_request_uri \
            or $remote_addr in the query"
            .into());
    }
    let target = if begins_with_path { String::new() } else { forward.target.clone() };
    Ok(Forward { target, target_rest, ..forward })
}

/// Whether the variables in the `rest` of `auth-url` keep a client from changing what follows or
/// precedes them. An unescaped path or method could add parameters, and a host could be `..`.
fn is_unambiguous(start: &str, rest: &[UrlPart]) -> bool {
    let mut is_in_query = start.contains('?');
    rest.iter().enumerate().all(|(index, part)| match part {
        UrlPart::Text(text) => {
            is_in_query |= text.contains('?');
            true
        }
        UrlPart::Target => !is_in_query && index + 1 == rest.len(),
        UrlPart::EscapedTarget | UrlPart::ClientAddress | UrlPart::Scheme => is_in_query,
        _ => false,
    })
}

/// Parses `auth-signin`. If the query lacks `parameter`, the parameter is added with the request's
/// URL as its value.
fn sign_in_url(url: &str, parameter: &str) -> Result<Vec<UrlPart>, String> {
    let query = url.split_once('?').map(|(_, query)| query);
    let is_set = |pair: &str| pair.split('=').next() == Some(parameter);
    let url = match query {
        Some(query) if query.split('&').any(is_set) => url.into(),
        Some(_) => format!("{url}&{parameter}=$scheme://$host$escaped_request_uri"),
        None => format!("{url}?{parameter}=$scheme://$host$escaped_request_uri"),
    };
    let parts = url_parts(&url).map_err(|error| format!("auth-signin: {error}"))?;
    // These could make the browser sign in at another host.
    let is_raw = |part: &UrlPart| matches!(part, UrlPart::Path | UrlPart::Query | UrlPart::Method);
    if before_query(&parts).any(is_raw) {
        return Err("auth-signin: $uri, $args and $request_method must be in the query".into());
    }
    if parts.iter().find(|part| !is_before_host(part)) == Some(&UrlPart::Target) {
        return Err("auth-signin: $request_uri must follow a host or a path".into());
    }
    Ok(parts)
}

/// Whether a part at the start of a URL leaves its host open, so that a path such as `//other.test`
/// could supply one.
fn is_before_host(part: &UrlPart) -> bool {
    match part {
        UrlPart::Text(text) => matches!(text.trim_matches([':', '/']), "" | "http" | "https"),
        _ => *part == UrlPart::Scheme,
    }
}

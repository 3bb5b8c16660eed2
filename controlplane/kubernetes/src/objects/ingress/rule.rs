//! Translates the annotations of an Ingress into the filters of an HTTPRoute's rule.

use base::time::Nanos;
use documents::nginx::{Directive, size};
use hyper::Uri;
use routing::route::rewrite::CapturePattern;
use serde_json::{Value, json};

use super::annotations::{Annotations, NGINX};
use super::snippets::{self, Return, SNIPPETS};
use super::variables::{host_template, redirect_replacement, rewrite_replacement};
use super::{encoded, escape, snippet_headers};
use crate::objects::Invalid;

const SESSION_COOKIE: &str = "INGRESSCOOKIE";
/// The default `proxy-read-timeout` of ingress-nginx.
const READ_TIMEOUT_SECONDS: u32 = 60;

/// Builds the HTTPRoute rule for an Ingress path from the annotations. `rewrite` has the
/// `rewrite-target` and the path as a prefix regex, if the path is rewritten. `constants` are the
/// variables of ingress-nginx that describe the path.
pub(super) fn route_rule(
    annotations: &Annotations<'_>,
    rewrite: Option<(&str, &str)>,
    constants: &[(&str, &str)],
) -> Result<Value, Invalid> {
    let mut filters = snippet_redirects(annotations);
    let mut headers = snippet_headers::read(annotations);
    if let Some(redirect) = redirect(annotations)? {
        filters.push(redirect);
        filters.extend(headers.into_filters());
        return Ok(json!({"filters": filters}));
    }
    if let Some((target, start)) = rewrite {
        // One target serves all paths of an Ingress. In nginx, a group that a path lacks is empty.
        let compiled = CapturePattern::new(start).ok();
        let missing = (1..=9)
            .filter(|n| compiled.as_ref().and_then(|it| it.group(&format!("{n}"))).is_none());
        let target = missing.fold(target.to_owned(), |it, n| it.replace(&format!("${n}"), ""));
        let (start, is_url) = (encoded::translate(start), target.contains("://"));
        let target = rewrite_replacement(&target);
        let mut rewrite = json!({"pattern": format!("(?is)^(?:{start}).*"), "replacement": target});
        if is_url {
            rewrite["redirect"] = 302.into();
            if target.split('?').next().is_some_and(|it| it.ends_with("${request.uri}")) {
                rewrite["splitRequestURI"] = true.into();
            }
        }
        filters.push(filter("RegexRewrite", "regexRewrite", rewrite));
    }
    if let Some(host) = annotations.get("upstream-vhost") {
        let host = host_template(host, constants)
            .map_err(|error| Invalid(format!("{NGINX}upstream-vhost: {error}")))?;
        headers.request.set("Host", &host);
    }
    if let Some(prefix) = annotations.get("x-forwarded-prefix") {
        headers.request.set("X-Forwarded-Prefix", literal("x-forwarded-prefix", prefix)?);
    }
    filters.extend(headers.into_filters());
    if let Some(bytes) = annotations.parse("proxy-body-size", "a size, as in 8m", size) {
        filters.push(filter("RequestOptions", "requestOptions", json!({"maxBodySize": bytes})));
    }
    let mut rule = json!({"filters": filters});
    if annotations.parse("affinity", "cookie", |kind| (kind == "cookie").then_some(())).is_some() {
        rule["sessionPersistence"] = session(annotations);
    }
    Ok(rule)
}

/// The maximum silence of a backend. nginx limits the pauses between reads and between writes
/// separately. The proxy has one timer for both, which must not end a request that nginx allows.
pub(super) fn response_timeout(annotations: &Annotations<'_>) -> Option<Nanos> {
    let [read, send] =
        ["proxy-read-timeout", "proxy-send-timeout"].map(|name| seconds(annotations, name));
    let longer = read.max(send.filter(|send| read.is_some() || *send > READ_TIMEOUT_SECONDS));
    longer.map(|seconds| Nanos(u64::from(seconds) * Nanos::SECOND.0))
}

pub(super) fn filter(kind: &str, field: &str, settings: Value) -> Value {
    json!({"type": kind, field: settings})
}

/// Returns an annotation's value, or an error if it contains an nginx variable.
fn literal<'a>(name: &str, value: &'a str) -> Result<&'a str, Invalid> {
    let error = || Invalid(format!("{NGINX}{name}: variables are not supported"));
    Some(value).filter(|value| !value.contains('$')).ok_or_else(error)
}

fn redirect(annotations: &Annotations<'_>) -> Result<Option<Value>, Invalid> {
    let given = |(name, status): (&'static str, u32)| {
        Some((
            name,
            annotations.get(name)?,
            annotations.number(&format!("{name}-code")).unwrap_or(status),
        ))
    };
    let kinds = [("temporal-redirect", 302), ("permanent-redirect", 301)];
    let Some((name, url, status)) = kinds.into_iter().find_map(given) else { return Ok(None) };
    let filter = plain_redirect(url, status)
        .map_or_else(|| redirect_filter(&Return { path: None, status, url }), Ok);
    filter.map(Some).map_err(|error| Invalid(format!("{NGINX}{name}: {error}")))
}

/// A RequestRedirect filter, which keeps the request's query. `None` if the URL needs a template.
fn plain_redirect(url: &str, status: u32) -> Option<Value> {
    let origin = url.strip_suffix("$request_uri");
    let uri =
        Some(origin.unwrap_or(url)).filter(|it| !it.contains(['$', '#']))?.parse::<Uri>().ok();
    let is_supported = |uri: &Uri| uri.query().is_none() && (origin.is_none() || uri.path() == "/");
    let uri = uri.filter(is_supported)?;
    let path =
        origin.is_none().then(|| json!({"type": "ReplaceFullPath", "replaceFullPath": uri.path()}));
    let settings = json!({
        "scheme": uri.scheme_str(),
        "hostname": uri.host(),
        "port": uri.port_u16(),
        "path": path,
        "statusCode": status,
    });
    Some(filter("RequestRedirect", "requestRedirect", settings))
}

/// The filter for a redirect whose URL may have variables, a query or a fragment.
fn redirect_filter(redirect: &Return<'_>) -> Result<Value, String> {
    // nginx merges and decodes slashes before it matches, and so may the backend.
    let any_slashes = |path: &str| escape(path).replace('/', "(?:/|%2[Ff])+");
    let pattern = format!("(?s)^{}$", redirect.path.map_or_else(|| ".*".into(), any_slashes));
    let replacement = redirect_replacement(redirect.url)?;
    let settings =
        json!({"pattern": pattern, "replacement": replacement, "redirect": redirect.status});
    Ok(filter("RegexRewrite", "regexRewrite", settings))
}

/// The filter for a statement of a snippet, if that is a redirect which can be served.
pub(super) fn snippet_redirect(statement: &Directive) -> Option<Value> {
    redirect_filter(&Return::parse(statement)?).ok()
}

/// The filters for the redirects in snippets. A snippet with a directive that is not served stays
/// marked as unused.
fn snippet_redirects(annotations: &Annotations<'_>) -> Vec<Value> {
    let mut filters = Vec::new();
    for name in SNIPPETS {
        let Some((key, snippet)) = annotations.peek(name) else { continue };
        let statements = snippets::statements(snippet);
        let redirects: Vec<_> = statements.iter().filter_map(snippet_redirect).collect();
        let headers = statements.iter().filter(|it| snippet_headers::is_served(name, it));
        if redirects.len() + headers.count() == statements.len() {
            annotations.mark_used(key);
        }
        filters.extend(redirects);
    }
    filters
}

fn session(annotations: &Annotations<'_>) -> Value {
    let name = annotations.get("session-cookie-name").unwrap_or(SESSION_COOKIE);
    let lifetimes =
        ["session-cookie-max-age", "session-cookie-expires"].map(|it| seconds(annotations, it));
    match lifetimes.into_iter().flatten().next() {
        Some(lifetime) => json!({
            "sessionName": name,
            "absoluteTimeout": duration(lifetime),
            "cookieConfig": {"lifetimeType": "Permanent"},
        }),
        None => json!({"sessionName": name}),
    }
}

fn seconds(annotations: &Annotations<'_>, name: &str) -> Option<u32> {
    let parse = |text: &str| text.trim_end_matches('s').parse().ok().filter(|it| *it > 0);
    annotations.parse(name, "a number of seconds", parse)
}

/// Formats seconds as a Gateway API duration, whose components have at most five digits.
fn duration(seconds: u32) -> String {
    format!("{}h{}s", (seconds / 3_600).min(99_999), seconds % 3_600)
}

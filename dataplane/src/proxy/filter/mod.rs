//! Applies a rule's filters, from a plan that is precomputed off the shards.
//!
//! Rate limits come first. Then the proxy either responds itself (redirect, CORS preflight) or
//! modifies the request. A response is modified by the rule that matched its request, even if the
//! configuration has changed since.

#![forbid(unsafe_code)]

pub(super) mod faults;
pub(super) mod mirror;

use routing::config::access::Access;
use routing::config::filters::{Cors, Fault, Filters, HeaderChange, Redirect, Rewrite, Share};

use crate::http::write::{Scheme, decimal};
use crate::http::{Fields, Method, RequestHead};

/// Precomputed header modifications for a request or response.
#[derive(Debug, Default)]
pub(crate) struct HeadChanges {
    /// Names of the headers to remove.
    omitted: Vec<Box<[u8]>>,
    /// Complete header lines to append.
    pub(crate) added: Vec<u8>,
    /// Whether `omitted` has one of the [`GENERATED`] headers.
    omits_generated: bool,
}

/// Request headers that the proxy generates, and that a filter may replace or remove.
const GENERATED: [&str; 6] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-request-id",
];

/// The precomputed filters and policies of one rule.
#[derive(Debug)]
pub(crate) struct FilterPlan {
    pub(crate) request: HeadChanges,
    pub(crate) response: HeadChanges,
    pub(crate) rewrite: Rewrite,
    pub(crate) access: Vec<Access>,
    pub(crate) mirror: Option<(u32, Share)>,
    pub(crate) faults: Vec<(u32, Fault)>,
    /// Whether the plan has any filter besides access policies.
    pub(crate) acts: bool,
    redirect: Option<Redirect>,
    cors: Option<CorsPlan>,
}

#[derive(Debug)]
struct CorsPlan {
    rule: Cors,
    /// The constant header lines of preflight responses. `actual` has those of other responses.
    preflight: Vec<u8>,
    actual: Vec<u8>,
}

/// The request attributes that redirects and CORS need.
pub(crate) struct FilterRequest<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) head: &'a RequestHead,
    pub(crate) fields: &'a Fields,
    /// The normalized path.
    pub(crate) path: &'a [u8],
    pub(crate) scheme: Scheme,
    /// The port that the client connected to.
    pub(crate) port: Option<u16>,
}

impl HeadChanges {
    fn of(changes: &[HeaderChange]) -> Self {
        let mut all = Self::default();
        for change in changes {
            if let HeaderChange::Set(name, _) | HeaderChange::Remove(name) = change {
                all.omitted.push(name.as_bytes().into());
                all.omits_generated |= GENERATED.iter().any(|it| it.eq_ignore_ascii_case(name));
            }
            if let HeaderChange::Set(name, value) | HeaderChange::Add(name, value) = change {
                line(&mut all.added, name, value.as_bytes());
            }
        }
        all
    }

    /// Removes the omitted headers from the header lines in `out[start..]`.
    pub(crate) fn remove_lines(&self, out: &mut Vec<u8>, start: usize) {
        self.remove_lines_before(out, start, 0);
    }

    /// Removes the omitted headers that the proxy generated from the request head in
    /// `out[start..]`. `extra` are its last header lines, which include those of the filter.
    #[inline]
    pub(crate) fn remove_generated(&self, out: &mut Vec<u8>, start: usize, extra: &[u8]) {
        if self.omits_generated {
            self.remove_lines_before(out, start, extra.len() + b"\r\n".len());
        }
    }

    /// Like [`Self::remove_lines`], but leaves the last `tail` bytes alone.
    fn remove_lines_before(&self, out: &mut Vec<u8>, mut start: usize, tail: usize) {
        while let Some(end) = out[start..out.len() - tail].iter().position(|byte| *byte == b'\n') {
            let name = out[start..].split(|byte| *byte == b':').next().unwrap_or_default();
            if self.omitted.iter().any(|omitted| omitted.eq_ignore_ascii_case(name)) {
                out.drain(start..=start + end);
            } else {
                start += end + 1;
            }
        }
    }

    /// Excludes the removed headers from forwarding.
    pub(crate) fn omit(&self, fields: &mut Fields, bytes: &[u8]) {
        for name in &self.omitted {
            fields.omit(bytes, name);
        }
    }
}

fn line(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

impl FilterPlan {
    pub(crate) fn of(filters: Filters) -> Self {
        let acts = Filters { access: Vec::new(), ..filters.clone() } != Filters::default();
        let mut response = HeadChanges::of(&filters.response_headers);
        if filters.cors.is_some() {
            // Drop the backend's own CORS headers, which would be duplicates.
            let names = ["origin", "credentials", "methods", "headers"];
            let names = names.map(|part| format!("access-control-allow-{part}"));
            let names = names.iter().map(String::as_str);
            let others = ["access-control-expose-headers", "access-control-max-age"];
            response.omitted.extend(names.chain(others).map(|name| name.as_bytes().into()));
        }
        Self {
            request: HeadChanges::of(&filters.request_headers),
            response,
            rewrite: filters.rewrite.unwrap_or_default(),
            access: filters.access,
            mirror: filters.mirror,
            faults: filters.faults,
            acts,
            redirect: filters.redirect,
            cors: filters.cors.map(CorsPlan::of),
        }
    }

    /// Appends the CORS headers for an error response to a request that the filters never saw.
    pub(crate) fn write_cors_headers(&self, request: &FilterRequest<'_>, out: &mut Vec<u8>) {
        if let Some(cors) = &self.cors {
            cors.respond(request, out);
        }
    }

    /// Appends CORS and redirect headers to `out`. Returns the status if the proxy responds itself.
    pub(crate) fn respond(&self, request: &FilterRequest<'_>, out: &mut Vec<u8>) -> Option<u16> {
        if let Some(cors) = &self.cors
            && cors.respond(request, out)
        {
            return Some(200);
        }
        let redirect = self.redirect.as_ref()?;
        location(redirect, request, out);
        Some(redirect.status)
    }
}

/// The Location of a redirect (RFC 9110 section 10.2.2). As Gateway API has it, the port stays unless the
/// redirect names a scheme; the scheme's own port is not written.
fn location(redirect: &Redirect, request: &FilterRequest<'_>, out: &mut Vec<u8>) {
    let was_https = request.scheme == Scheme::Https;
    let is_https = redirect.https.unwrap_or(was_https);
    out.extend_from_slice(if is_https { b"Location: https://" } else { b"Location: http://" });
    match &redirect.hostname {
        Some(name) => out.extend_from_slice(name.as_bytes()),
        None => out.extend_from_slice(request.head.host.of(request.bytes)),
    }
    let usual = if is_https { 443 } else { 80 };
    let kept = request.port.filter(|_| redirect.https.is_none());
    if let Some(port) = redirect.port.or(kept).filter(|port| *port != usual) {
        out.push(b':');
        decimal(out, port.into());
    }
    match &redirect.path {
        Some(change) => change.apply(request.path, out),
        None => out.extend_from_slice(request.path),
    }
    if let Some(query) = request.head.target.query {
        out.push(b'?');
        out.extend_from_slice(query.of(request.bytes));
    }
    out.extend_from_slice(b"\r\n");
}

impl CorsPlan {
    fn of(rule: Cors) -> Self {
        let (mut preflight, mut actual) = (Vec::new(), Vec::new());
        for out in [&mut preflight, &mut actual] {
            if rule.credentials {
                line(out, "Access-Control-Allow-Credentials", b"true");
            }
            if !rule.exposed.is_empty() {
                line(out, "Access-Control-Expose-Headers", rule.exposed.join(", ").as_bytes());
            }
        }
        for (name, list) in [("Methods", &rule.methods), ("Headers", &rule.headers)] {
            if !list.is_empty() && !is_all(list) {
                let name = format!("Access-Control-Allow-{name}");
                line(&mut preflight, &name, list.join(", ").as_bytes());
            }
        }
        line(&mut preflight, "Access-Control-Max-Age", rule.max_age_seconds.to_string().as_bytes());
        Self { rule, preflight, actual }
    }

    /// Appends the CORS headers and returns whether the request is a preflight. A disallowed origin
    /// gets none, so the browser blocks the response.
    fn respond(&self, request: &FilterRequest<'_>, out: &mut Vec<u8>) -> bool {
        let value = |name: &[u8]| {
            let mut lines = request.fields.named(request.bytes, name);
            lines.next().map(|value| value.of(request.bytes))
        };
        // Caches must know that the response depends on the origin.
        out.extend_from_slice(b"Vary: Origin\r\n");
        let Some(origin) = value(b"origin") else { return false };
        let method = value(b"access-control-request-method");
        let is_preflight = request.head.method == Method::Options && method.is_some();
        if !self.rule.origins.iter().any(|allowed| has_origin(allowed.as_bytes(), origin)) {
            return is_preflight;
        }
        line(out, "Access-Control-Allow-Origin", origin);
        if !is_preflight {
            out.extend_from_slice(&self.actual);
            return false;
        }
        out.extend_from_slice(&self.preflight);
        // With credentials, browsers take `*` literally, so echo the requested values.
        if let Some(method) = method.filter(|_| is_all(&self.rule.methods)) {
            line(out, "Access-Control-Allow-Methods", method);
        }
        let headers = value(b"access-control-request-headers");
        if let Some(headers) = headers.filter(|_| is_all(&self.rule.headers)) {
            line(out, "Access-Control-Allow-Headers", headers);
        }
        true
    }
}

fn is_all(list: &[String]) -> bool {
    matches!(list, [one] if one == "*")
}

/// Whether `origin` matches `allowed`, which may contain one `*`. Ignores case.
fn has_origin(allowed: &[u8], origin: &[u8]) -> bool {
    let Some(star) = allowed.iter().position(|byte| *byte == b'*') else {
        return allowed.eq_ignore_ascii_case(origin);
    };
    let (start, end) = (&allowed[..star], &allowed[star + 1..]);
    let Some(middle) = origin.len().checked_sub(start.len() + end.len()) else { return false };
    middle > 0
        && origin[..start.len()].eq_ignore_ascii_case(start)
        && origin[start.len() + middle..].eq_ignore_ascii_case(end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::{self, HeadLimits, Scan};

    /// The status and headers that the filters produce for a request.
    fn answered(filters: Filters, request: &str, scheme: Scheme) -> (Option<u16>, String) {
        let limits = HeadLimits::default();
        let (bytes, mut fields) = (request.replace('\n', "\r\n"), Fields::new(&limits));
        let bytes = bytes.as_bytes();
        let head = http::request(bytes, &mut Scan::default(), &limits, &mut fields);
        let head = head.expect("a request").expect("all of it");
        let path = head.target.path(bytes);
        let requested =
            FilterRequest { bytes, head: &head, fields: &fields, path, scheme, port: head.port };
        let mut out = Vec::new();
        let status = FilterPlan::of(filters).respond(&requested, &mut out);
        (status, String::from_utf8(out).expect("text").replace("\r\n", "\n"))
    }

    /// Gateway API's conformance tests (HTTPRouteRedirectPortAndScheme, HTTPRouteRedirectPath).
    #[test]
    fn where_redirects_lead() {
        use routing::config::filters::PathChange;
        let same = Redirect { https: None, hostname: None, port: None, path: None, status: 302 };
        let name = Some("example.org".to_owned());
        let to = Some(PathChange::Prefix("/a".into(), "/b".into()));
        for (redirect, host, scheme, expect) in [
            (same.clone(), "a.test", Scheme::Http, "http://a.test/a/x?q=1"),
            (same.clone(), "a.test:8080", Scheme::Http, "http://a.test:8080/a/x?q=1"),
            (same.clone(), "a.test:443", Scheme::Https, "https://a.test/a/x?q=1"),
            (
                Redirect { hostname: name.clone(), ..same.clone() },
                "a.test:8080",
                Scheme::Http,
                "http://example.org:8080/a/x?q=1",
            ),
            (
                Redirect { https: Some(true), ..same.clone() },
                "a.test:8080",
                Scheme::Http,
                "https://a.test/a/x?q=1",
            ),
            (
                Redirect { https: Some(true), port: Some(8443), ..same.clone() },
                "a.test",
                Scheme::Http,
                "https://a.test:8443/a/x?q=1",
            ),
            (
                Redirect { https: Some(false), ..same.clone() },
                "a.test",
                Scheme::Https,
                "http://a.test/a/x?q=1",
            ),
            (
                Redirect { port: Some(80), ..same.clone() },
                "a.test:8080",
                Scheme::Http,
                "http://a.test/a/x?q=1",
            ),
            (Redirect { path: to, ..same }, "[::1]:81", Scheme::Http, "http://[::1]:81/b/x?q=1"),
        ] {
            let filters = Filters { redirect: Some(redirect), ..Filters::default() };
            let request = format!("GET /a/x?q=1 HTTP/1.1\nHost: {host}\n\n");
            let seen = answered(filters, &request, scheme);
            assert_eq!(seen, (Some(302), format!("Location: {expect}\n")));
        }
    }

    /// Gateway API's conformance test HTTPRouteCORS.
    #[test]
    fn cors_allows_only_listed_origins() {
        let strings = |list: &[&str]| list.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
        let cors = Cors {
            origins: strings(&["https://www.foo.com", "https://*.bar.com"]),
            credentials: true,
            methods: strings(&["GET", "OPTIONS"]),
            headers: strings(&["*"]),
            exposed: strings(&["x-3", "x-4"]),
            max_age_seconds: 3_600,
        };
        let ask = |method: &str, origin: &str| {
            let request = format!(
                "{method} / HTTP/1.1\nHost: a\nOrigin: {origin}\nAccess-Control-Request-Method: GET\n\
                 Access-Control-Request-Headers: x-1, x-2\n\n"
            );
            let filters = Filters { cors: Some(cors.clone()), ..Filters::default() };
            answered(filters, &request, Scheme::Http)
        };
        let vary = "Vary: Origin\n";
        let allowed =
            "Access-Control-Allow-Credentials: true\nAccess-Control-Expose-Headers: x-3, x-4\n";
        for origin in ["https://www.foo.com", "https://a.b.bar.com"] {
            let origin_line = format!("{vary}Access-Control-Allow-Origin: {origin}\n{allowed}");
            assert_eq!(ask("GET", origin), (None, origin_line.clone()));
            let rest = "Access-Control-Allow-Methods: GET, OPTIONS\nAccess-Control-Max-Age: 3600\n\
                        Access-Control-Allow-Headers: x-1, x-2\n";
            assert_eq!(ask("OPTIONS", origin), (Some(200), origin_line + rest));
        }
        for origin in ["https://foobar.com", "https://.bar.com", "http://www.foo.com", "null"] {
            assert_eq!(ask("GET", origin), (None, vary.into()), "{origin}");
            assert_eq!(ask("OPTIONS", origin), (Some(200), vary.into()), "{origin}");
        }
    }
}

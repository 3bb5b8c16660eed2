//! Builds the cache key of a request, and its values of the headers that a response varies on.
//!
//! ```text
//! host, path and query | LF | rule, scheme, authority, rewrites, forwarding headers
//! ```
//!
//! The first part is the URL, by which responses are placed, invalidated and purged.

use std::hash::{DefaultHasher, Hasher};

use routing::config::RuleView;
use routing::config::extension_filters::{self as config, IgnoredQuery};
use routing::route::query;

use super::directives::Directives;
use super::freshness::Credentials;
use super::headers::{Headers, Lines, is_any, split_list};
use super::shared::Tables;
use crate::http::{self, KnownHeader};
use crate::proxy::filter::{Request, RequestEdits};

/// Headers besides `X-Forwarded-*` with which some backends build URLs or choose the resource.
const ROUTING_HEADERS: [&str; 9] = [
    "x-host",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-original-host",
    "x-original-uri",
    "x-original-url",
    "x-rewrite-url",
    "x-script-name",
];
/// Headers whose syntax ignores whitespace around commas and semicolons (RFC 9110 section 12.5).
const NEGOTIATION_HEADERS: [&str; 4] =
    ["accept", "accept-charset", "accept-encoding", "accept-language"];
const CREDENTIAL_HEADERS: [&str; 2] = ["authorization", "x-api-key"];

/// The Cache filter of a rule.
#[derive(Debug)]
pub(in crate::proxy) struct CacheRule {
    pub(super) config: config::Cache,
    /// A hash of the route rule with its backends and filters, so that its cached responses survive
    /// a reload that changes none of these.
    fingerprint: u64,
}

impl CacheRule {
    pub(in crate::proxy) fn new(config: config::Cache, rule: RuleView<'_>) -> Self {
        let backends: Vec<_> = rule.backend_names().collect();
        let filters = rule.filters().map(|filters| (filters.list, filters.backends));
        let mut hasher = DefaultHasher::new();
        hasher.write(format!("{:?}", (rule.route(), rule.name(), backends, filters)).as_bytes());
        Self { config, fingerprint: hasher.finish() }
    }
}

/// The parts of a URL that the cache uses.
#[derive(Clone, Copy)]
pub(super) struct Url<'a> {
    pub(super) host: &'a [u8],
    pub(super) path: &'a [u8],
    pub(super) query: Option<&'a [u8]>,
}

impl<'a> Url<'a> {
    /// Parses a URL that begins with `http://`, `https://` or `//`.
    pub(super) fn absolute(text: &'a [u8]) -> Option<Self> {
        let (scheme, rest) = text.split_at(text.iter().position(|byte| *byte == b'/')?);
        Self::without_scheme(
            rest.strip_prefix(b"//").filter(|_| is_any(scheme, &["http:", "https:", ""]))?,
        )
    }

    pub(super) fn without_scheme(text: &'a [u8]) -> Option<Self> {
        let end = text.iter().position(|byte| b"/?#".contains(byte)).unwrap_or(text.len());
        let (authority, target) = text.split_at(end);
        let port =
            authority.iter().rposition(|byte| *byte == b':').filter(|_| !authority.ends_with(b"]"));
        let is_host = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(byte);
        let host = &authority[..port.unwrap_or(end)];
        (!host.is_empty() && authority.iter().all(is_host)).then(|| Self::on_host(host, target))
    }

    pub(super) fn on_host(host: &'a [u8], target: &'a [u8]) -> Self {
        let target = target.split(|byte| *byte == b'#').next().unwrap_or_default();
        let mut parts = target.splitn(2, |byte| *byte == b'?');
        Self { host, path: parts.next().unwrap_or_default(), query: parts.next() }
    }

    /// Appends the host and the normalized path. Returns `false` if the path is invalid.
    pub(super) fn push_resource(&self, out: &mut Vec<u8>) -> bool {
        let (path, mut scratch) = (if self.path.is_empty() { b"/" } else { self.path }, Vec::new());
        let path =
            http::path::validate(path).and_then(|()| http::path::routable(path, &mut scratch));
        push_host(out, self.host);
        path.map(|path| out.extend_from_slice(path)).is_ok()
    }
}

fn push_host(out: &mut Vec<u8>, host: &[u8]) {
    out.extend(host.strip_suffix(b".").unwrap_or(host).iter().map(u8::to_ascii_lowercase));
}

/// Appends the query parameters that are part of the cache key, skipping the `ignored` ones.
pub(super) fn push_query(out: &mut Vec<u8>, query: Option<&[u8]>, ignored: &IgnoredQuery) {
    let (Some(query), IgnoredQuery::Names(names)) = (query, ignored) else { return };
    // Some backends also split at semicolons, which could hide another parameter in an ignored one.
    let is_keyed = |parameter: &&[u8]| {
        names.iter().all(|name| query::values(parameter, name.as_bytes()).next().is_none())
            || parameter.contains(&b';')
    };
    for (n, parameter) in query.split(|byte| *byte == b'&').filter(is_keyed).enumerate() {
        out.push(if n == 0 { b'?' } else { b'&' });
        out.extend_from_slice(parameter);
    }
}

/// The request data that the cache needs, kept after the request head has been released.
#[derive(Clone, Debug, Default)]
pub(super) struct CacheRequest {
    pub(super) key: Vec<u8>,
    pub(super) url_len: usize,
    pub(super) url_hash: u64,
    pub(super) credentials: Credentials,
    pub(super) directives: Directives,
    /// The request's header lines as sent to the backend. Empty until [`Self::copy_headers`] is
    /// called.
    headers: Vec<u8>,
}

/// A request with the changes that its filters have made.
#[derive(Clone, Copy)]
pub(super) struct EditedRequest<'a> {
    pub(super) request: &'a Request<'a>,
    pub(super) edits: &'a RequestEdits,
}

impl<'a> EditedRequest<'a> {
    /// The names and values of the client's forwarded headers, and of those that filters add.
    fn headers(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let (Request { fields, bytes, .. }, edits) = (self.request, &self.edits.headers);
        let own = fields.iter().filter(|field| !field.hop);
        let own = own.map(move |field| (field.name.of(bytes), field.value.of(bytes)));
        let added = Lines(edits.added())
            .iter()
            .map(|(name, line)| (name, line[name.len() + 1..].trim_ascii()));
        own.filter(move |(name, _)| !edits.removes(name)).chain(added)
    }
}

impl CacheRequest {
    pub(super) fn clear(&mut self) {
        self.key.clear();
        self.headers.clear();
    }

    /// Builds a request's cache key, and records its credentials and `Cache-Control` directives.
    /// `sent_path` is the path that the backend gets, unless a filter rewrites it.
    pub(super) fn read(
        &mut self,
        edited: EditedRequest<'_>,
        sent_path: &[u8],
        rule: &CacheRule,
        tables: &Tables,
    ) {
        let (EditedRequest { request, edits }, key) = (edited, &mut self.key);
        let (Request { head, bytes, fields, .. }, ignored) = (request, &rule.config.ignored_query);
        push_host(key, head.host.of(bytes));
        key.extend_from_slice(request.path);
        push_query(key, request.query(), ignored);
        (self.url_len, self.url_hash) = (key.len(), tables.hash(key));
        key.push(b'\n');
        key.extend_from_slice(&rule.fingerprint.to_le_bytes());
        key.push(request.scheme as u8);
        // The backend gets the authority as it was sent, and may not ignore its case.
        key.extend_from_slice(head.authority.of(bytes));
        key.push(b' ');
        key.extend_from_slice(&edits.authority);
        key.push(b' ');
        if !edits.target.is_empty() {
            let rewritten = Url::on_host(b"", &edits.target);
            key.extend_from_slice(rewritten.path);
            push_query(key, rewritten.query, ignored);
        } else if sent_path != request.path {
            key.extend_from_slice(sent_path);
        }
        self.credentials = Credentials {
            has_cookie: fields.has(KnownHeader::Cookie),
            is_authenticated: fields.has(KnownHeader::Authorization),
        };
        for (name, value) in edited.headers() {
            self.read_header(name, value);
        }
        self.directives =
            Directives::parse(fields.all(KnownHeader::CacheControl).map(|it| it.of(bytes)));
    }

    /// Appends `group` to the cache key, so that backends with different filters do not share
    /// cached responses.
    pub(super) fn push_backend_group(&mut self, group: usize) {
        self.key.extend_from_slice(&(group as u16).to_le_bytes());
    }

    fn read_header(&mut self, name: &[u8], value: &[u8]) {
        self.credentials.has_cookie |= name.eq_ignore_ascii_case(b"cookie");
        self.credentials.is_authenticated |= is_any(name, &CREDENTIAL_HEADERS);
        if name.eq_ignore_ascii_case(b"forwarded") {
            let pairs = value.split(|byte| b",;".contains(byte)).map(<[u8]>::trim_ascii);
            let is_address = |pair: &[u8]| {
                is_any(pair.split(|byte| *byte == b'=').next().unwrap_or_default(), &["for", "by"])
            };
            pairs.filter(|pair| !is_address(pair)).for_each(|pair| self.push_header(name, pair));
        } else if is_routing_header(name) {
            self.push_header(name, value);
        }
    }

    fn push_header(&mut self, name: &[u8], value: &[u8]) {
        self.key.push(b'\n');
        self.key.extend(name.iter().map(u8::to_ascii_lowercase));
        self.key.push(b':');
        self.key.extend_from_slice(value);
    }

    /// Copies the request's headers for later evaluation of `Vary` and preconditions, unless they
    /// are already copied.
    pub(super) fn copy_headers(&mut self, edited: EditedRequest<'_>) {
        if !self.headers.is_empty() {
            return;
        }
        let (request, out) = (edited.request, &mut self.headers);
        // These stand for the headers that the proxy generates for each client.
        let generated: [(&[u8], _); 4] = [
            (b"x-forwarded-for", request.client_address),
            (b"x-real-ip", request.client_address),
            (b"forwarded", request.client_address),
            (b"x-request-id", request.id),
        ];
        for (name, value) in edited.headers().chain(generated) {
            [name, b":", value, b"\n"].iter().for_each(|part| out.extend_from_slice(part));
        }
    }

    pub(super) fn headers(&self) -> Lines<'_> {
        Lines(&self.headers)
    }

    /// Writes the request's normalized values of the comma-separated headers `vary` (RFC 9111
    /// section 4.1). A missing header differs from an empty one.
    pub(super) fn write_variant(&self, vary: &[u8], out: &mut Vec<u8>) {
        out.clear();
        for name in split_list(vary) {
            let is_negotiation = is_any(name, &NEGOTIATION_HEADERS);
            for value in self.headers().values(name) {
                if is_negotiation && !value.is_empty() && !value.contains(&b'"') {
                    split_list(value).for_each(|member| push_preference(out, member));
                } else {
                    // Lines are equal to their combination with a comma and a space.
                    out.extend_from_slice(b", ");
                    out.extend_from_slice(value);
                }
            }
            out.push(b'\n');
        }
    }
}

/// Appends one list element of a content negotiation header such as `Accept`, without optional
/// whitespace, and in lower case except for parameter values.
fn push_preference(out: &mut Vec<u8>, member: &[u8]) {
    for (n, part) in member.split(|byte| *byte == b';').map(<[u8]>::trim_ascii).enumerate() {
        let (name, value) = part.split_at(part.iter().take_while(|byte| **byte != b'=').count());
        out.push(if n == 0 { b',' } else { b';' });
        out.extend(name.iter().map(u8::to_ascii_lowercase));
        out.extend_from_slice(value);
    }
}

/// Whether a backend may use this header to build URLs or choose the resource, as with
/// `X-Forwarded-Host`. Underscores count as dashes, as they do for CGI-style backends.
fn is_routing_header(name: &[u8]) -> bool {
    let mut lower = [0; 32];
    let [b'x' | b'X', b'-' | b'_', ..] = name else { return false };
    let normalized =
        name.iter().map(|byte| if *byte == b'_' { b'-' } else { byte.to_ascii_lowercase() });
    lower.iter_mut().zip(normalized).for_each(|(place, byte)| *place = byte);
    let lower = &lower[..name.len().min(lower.len())];
    lower.starts_with(b"x-forwarded-") && lower != b"x-forwarded-for"
        || is_any(lower, &ROUTING_HEADERS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variants_are_normalized_only_where_the_syntax_allows() {
        let variant = |lines: &str| {
            let request = CacheRequest { headers: lines.into(), ..CacheRequest::default() };
            let mut out = Vec::new();
            request.write_variant(b"accept,accept-language,x-a", &mut out);
            out
        };
        for (one, other, is_same) in [
            (
                "Accept-Language: de ,, EN; Q=0.5",
                "Accept-Language: de\nAccept-Language:en;q=0.5",
                true,
            ),
            ("Accept-Language: d e", "Accept-Language: de", false),
            ("Accept-Language:", "", false),
            ("Accept: A/b, c/d", "Accept: a/b,c/d", true),
            ("Accept: a/b;v=A", "Accept: a/b;v=a", false),
            ("Accept: a/b;v=\"; \"", "Accept: a/b;v=\";\"", false),
            ("X-A: 1, 2", "X-A: 1\nX-A: 2", true),
            ("X-A: a", "X-A: A", false),
        ] {
            assert_eq!(variant(one) == variant(other), is_same, "{one} and {other}");
        }
    }
}

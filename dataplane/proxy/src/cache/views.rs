//! Decides which requests may share a response: their cache key, their credentials, and the inputs
//! of their `Vary` variants.
//!
//! Filters can move the caller's identity between headers, the path and the query. All decisions
//! therefore see the request as the client sent it, the request that the backend gets, and the caller.
//!
//! ```text
//! key: host, path and query | LF | rule, backend, scheme, authority, rewrites, forwarding headers
//! ```
//!
//! The first part is the client's URL, by which responses are placed, invalidated and purged. After
//! `X-Accel-Redirect` or for an error page, it is the URL of that target.

use std::sync::Arc;

use http_codec::KnownHeader;
use http_codec::write::is_same_name;
use routing::route::query;

use super::directives::Directives;
use super::freshness::Credentials;
use super::headers::is_any;
use super::key::{CacheRule, push_host, push_query};
use crate::filter::read_variable;
use crate::views::RequestTarget;
use crate::views::{ClientRequest, Header, RequestRecord};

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
pub(super) const NEGOTIATION_HEADERS: [&str; 4] =
    ["accept", "accept-charset", "accept-encoding", "accept-language"];

/// The record of a request, and what else decides its key.
pub(super) struct RequestViews<'a> {
    pub(super) record: RequestRecord<'a>,
    /// The normalized path and the query of the URL in the key.
    pub(super) resource: RequestTarget<'a>,
    /// Whether a step to this rule has put parameters into the query.
    pub(super) has_built_query: bool,
    /// Whether the caller is known in a way that the record does not show, as by a certificate.
    pub(super) is_caller_known: bool,
    /// The spelling of the path that the backend gets, unless a filter rewrites it.
    pub(super) forwarded_path: &'a [u8],
    /// The set of the rule's backends whose responses are interchangeable for this request.
    pub(super) backend_group: usize,
    pub(super) rule: &'a Arc<CacheRule>,
    /// The name of the proxy's own cookie, if the rule has sticky sessions.
    pub(super) session_cookie: Option<&'a [u8]>,
}

impl<'a> RequestViews<'a> {
    /// The client's headers that the backend does not get, but on which its response may depend:
    /// credentials, the inputs of templates, and any that an AuthPolicy may have read. The headers
    /// of forward authentication are among them, since filters can remove those, too.
    pub(super) fn withheld_headers(&self) -> impl Iterator<Item = Header<'a>> {
        let ClientRequest { fields, bytes, identity, scripts, .. } = *self.record.client;
        let (rule, backend) = (self.rule, self.record.backend);
        let own = fields.iter().filter_map(move |field| {
            let name = field.name.of(bytes);
            let is_input = || {
                is_credential_header(name) && !rule.config.ignores_removed_headers
                    || !field.hop && rule.copies_header(name)
                    || !field.hop && scripts.is_some_and(|it| it.has_read_header(name))
                    || identity.is_authenticated() && !is_any(name, &NEGOTIATION_HEADERS)
            };
            ((field.hop || backend.lacks_client_header(name)) && is_input())
                .then(|| (name, field.value.of(bytes)))
        });
        own.chain(identity.headers.iter())
    }

    /// Appends the URL, which is the first part of the key.
    pub(super) fn write_url(&self, key: &mut Vec<u8>) {
        let client = self.record.client;
        push_host(key, client.head.host.of(client.bytes));
        key.extend_from_slice(self.resource.path);
        push_query(key, self.resource.query, &self.rule.config.ignored_query);
    }

    /// Appends the rest of the key, and returns the credentials that either view has.
    pub(super) fn write_key(&self, key: &mut Vec<u8>) -> Credentials {
        let ClientRequest { head, bytes, fields, scheme, identity, .. } = *self.record.client;
        key.push(b'\n');
        key.extend_from_slice(&self.rule.fingerprint.to_le_bytes());
        key.extend_from_slice(&(self.backend_group as u16).to_le_bytes());
        key.push(scheme as u8);
        // The backend gets the authority as it was sent, and may not ignore its case.
        key.extend_from_slice(head.authority.of(bytes));
        key.push(b' ');
        key.extend_from_slice(self.record.backend.rewritten_authority());
        key.push(b' ');
        self.write_backend_target(key);
        self.write_keyed_variables(key);
        let scripts = self.record.client.scripts;
        if let Some(scripts) = scripts {
            scripts.write_cache_key(self.rule.copied_vars(), key);
        }
        let mut credentials = Credentials {
            has_cookie: fields.has(KnownHeader::Cookie)
                && !self.rule.config.ignores_removed_headers,
            is_authenticated: self.is_caller_known || identity.is_authenticated(),
        };
        let mut note = |name: &[u8], value: &[u8]| {
            credentials.has_cookie |=
                name.eq_ignore_ascii_case(b"cookie") && !self.is_only_session(value);
            credentials.is_authenticated |= is_credential_header(name);
        };
        // `for_each` runs each part of a chain as a loop of its own, which `for` does not.
        self.record.backend.headers().for_each(|(name, value)| {
            note(name, value);
            push_if_routing(key, name, value);
        });
        self.withheld_headers().for_each(|(name, value)| {
            note(name, value);
            if self.rule.copies_header(name) || scripts.is_some_and(|it| it.has_read_header(name)) {
                push_if_routing(key, name, value);
            }
        });
        credentials
    }

    /// Whether a `Cookie` value has only the proxy's session cookie, and the rule ignores that.
    fn is_only_session(&self, cookies: &[u8]) -> bool {
        let own = self.session_cookie.filter(|_| self.rule.config.ignores_removed_headers);
        own.is_some_and(|own| {
            let mut cookies = cookies.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
            cookies.all(|it| it.strip_prefix(own).is_some_and(|rest| rest.starts_with(b"=")))
        })
    }

    /// Appends what the backend's path and query add to the client's URL. `ignoreQuery` covers the
    /// client's query, but not the values that filters add or copy from it.
    fn write_backend_target(&self, key: &mut Vec<u8>) {
        // Headers may have chosen the path of a step, and templates read it even after a rewrite.
        if self.resource.path != self.record.client.path {
            key.extend_from_slice(self.record.client.path);
            key.push(b'\t');
        }
        if let Some(rewritten) = self.record.backend.rewritten_target() {
            key.extend_from_slice(rewritten.path);
            push_query(key, rewritten.query, &self.rule.config.ignored_query);
            key.push(b' ');
            key.extend_from_slice(self.record.backend.added_query());
        } else if self.forwarded_path != self.record.client.path {
            key.extend_from_slice(self.forwarded_path);
        }
        // The client may have sent another spelling, or another URL that was routed again.
        let ClientRequest { uri, path, bytes, head, .. } = *self.record.client;
        let routed = RequestTarget::received(bytes, head);
        if self.rule.copies_uri() && (uri.path != path || uri.query != routed.query) {
            key.push(b'\r');
            key.extend_from_slice(uri.path);
            push_query(key, uri.query, &self.rule.config.ignored_query);
        }
        // `ignoreQuery` does not cover a query that a step has built, even if it equals the client's.
        if self.has_built_query || uri.query != routed.query || self.resource.query != routed.query
        {
            key.push(b' ');
            key.extend_from_slice(routed.query.unwrap_or_default());
        }
        for name in self.rule.copied_parameters() {
            let mut values = query::values(self.record.client.query.unwrap_or_default(), name);
            key.push(b' ');
            key.extend_from_slice(values.next().unwrap_or_default());
        }
    }

    /// Appends the values that the backend gets outside its headers and its target, each with its
    /// length before it.
    fn write_keyed_variables(&self, key: &mut Vec<u8>) {
        for variable in &self.rule.keyed_variables {
            key.push(0);
            let length_at = key.len();
            key.extend(0_u32.to_le_bytes());

            let start = key.len();
            read_variable(variable, self.record.client, key);
            let len = (key.len() - start) as u32;
            key[length_at..start].copy_from_slice(&len.to_le_bytes());
        }
    }

    /// Appends the names that AuthPolicies and the client's certificate give the caller.
    pub(super) fn write_caller(&self, out: &mut Vec<u8>) {
        let ClientRequest { identity, identities, .. } = *self.record.client;
        let consumer = Some(identity.consumer()).filter(|name| !name.is_empty());
        // A service that names no consumer may still tell the backend who the caller is.
        let headers = identity.headers.iter().filter(|_| consumer.is_none());
        let names = consumer.into_iter().chain(headers.flat_map(|(name, value)| [name, value]));
        for name in names.chain(identities.iter().map(|name| name.as_bytes())) {
            out.extend_from_slice(&(name.len() as u32).to_le_bytes());
            out.extend_from_slice(name);
        }
    }

    /// The `Cache-Control` of the client's request, or of the backend's with `ignoreRemovedHeaders`.
    pub(super) fn directives(&self) -> Directives {
        if self.rule.config.ignores_removed_headers {
            let lines =
                self.record.backend.headers().filter(|(name, _)| is_any(name, &["cache-control"]));
            return Directives::parse(lines.map(|(_, value)| value));
        }
        let ClientRequest { fields, bytes, .. } = *self.record.client;
        Directives::parse(fields.all(KnownHeader::CacheControl).map(|it| it.of(bytes)))
    }
}

/// Whether a header authenticates its request, with or without an AuthPolicy.
pub(super) fn is_credential_header(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"authorization") || is_same_name(name, b"x-api-key")
}

/// Whether a header has credentials or cookies.
pub(super) fn is_personal_header(name: &[u8]) -> bool {
    is_credential_header(name) || name.eq_ignore_ascii_case(b"cookie")
}

/// Appends a header to a key if backends build URLs from it, or choose the resource by it.
fn push_if_routing(key: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    let mut push = |value: &[u8]| {
        key.push(b'\n');
        key.extend(name.iter().map(u8::to_ascii_lowercase));
        key.push(b':');
        key.extend_from_slice(value);
    };
    if name.eq_ignore_ascii_case(b"forwarded") {
        let pairs = value.split(|byte| b",;".contains(byte)).map(<[u8]>::trim_ascii);
        let is_address = |pair: &[u8]| {
            is_any(pair.split(|byte| *byte == b'=').next().unwrap_or_default(), &["for", "by"])
        };
        pairs.filter(|pair| !is_address(pair)).for_each(push);
    } else if is_routing_header(name) {
        push(value);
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

//! The first phase of a request: rejects what cannot be routed, and finds the rule.

#![forbid(unsafe_code)]

use http_codec::{Fields, KnownHeader, Method, RequestHead};
use routing::config::{CompiledConfig, PortId};
use routing::route::{self, Headers, NoRoute, RouteMatch};

use super::ActiveConfig;
use super::decoded_path::PathForm;
use super::error::ProxyError;
use super::exchange::Exchange;
use super::path_readings::PathMatcher;
use super::phases::{Incoming, Routed};
use super::reroute::Trail;
use super::state::Scratch;

/// Maximum number of Corelane proxies that a request may have passed, for loop detection (RFC 9110
/// section 7.6).
pub(super) const MAX_HOPS: usize = 10;

/// Finds the rule of one request.
pub(super) struct Matcher<'m> {
    pub(super) served: &'m ActiveConfig,
    pub(super) exchange: &'m mut Exchange,
    pub(super) scratch: &'m mut Scratch,
    /// Whether the parser has left the validation of the path to us.
    pub(super) is_lenient: bool,
}

/// A request's headers as used for route matching: only those that will be forwarded.
pub(super) struct Forwarded<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) head: &'a RequestHead,
    pub(super) fields: &'a Fields,
    /// The path and query that the client has sent, if the request was routed again.
    pub(super) client_target: Option<&'a [u8]>,
}

impl Headers for Forwarded<'_> {
    /// Returns a header's value for route matching. A repeated header matches nothing, since the
    /// backend might use either line.
    fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let mut lines = self.fields.forwarded(self.bytes, name);
        let only = lines.next().filter(|_| lines.next().is_none());
        only.map(|span| span.of(self.bytes))
    }

    fn received(&self, name: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.fields.named(self.bytes, name).map(|span| span.of(self.bytes))
    }

    fn target(&self) -> Option<&[u8]> {
        if self.client_target.is_some() {
            return self.client_target;
        }
        let target = &self.head.target;
        let Some(query) = target.query else { return Some(target.path(self.bytes)) };
        self.bytes.get(target.path.start as usize..(query.start + query.len) as usize)
    }
}

impl ActiveConfig {
    #[inline]
    pub(super) fn find_rule(
        &self,
        port: PortId,
        query: &route::Request<'_>,
        headers: &Forwarded<'_>,
    ) -> Result<RouteMatch, NoRoute> {
        route::find_match(&self.config, &self.patterns, port, query, headers)
    }
}

impl ProxyError {
    /// The error for a request that matches no route of `config`.
    pub(super) fn of_no_route(reason: NoRoute, config: &CompiledConfig) -> Self {
        match reason {
            _ if config.rules() == 0 => Self::NotConfigured,
            NoRoute::Host => Self::NoHost,
            NoRoute::Path => Self::NoPath,
            NoRoute::Match => Self::NoMatch,
        }
    }
}

/// Rejects requests that cannot be routed, and drops headers that the peer may not send.
#[inline]
pub(super) fn admit(
    &Incoming { peer, bytes, head, .. }: &Incoming<'_>,
    fields: &mut Fields,
) -> Result<(), ProxyError> {
    if head.method == Method::Connect {
        return Err(ProxyError::NoConnect);
    }
    if head.max_forwards == Some(0) {
        return Err(ProxyError::MaxForwards);
    }
    if fields.has(KnownHeader::Via) && http_codec::write::own_hops(bytes, fields) >= MAX_HOPS {
        return Err(ProxyError::Loop);
    }
    if !peer.is_trusted && peer.direction.is_none() {
        fields.omit_forwarding_headers(bytes);
    }
    if peer.client_auth().is_some() {
        fields.omit_where(bytes, crate::client_auth::is_certificate_header);
    }
    Ok(())
}

impl Matcher<'_> {
    /// Normalizes the path, in `buffer` if it changes, and matches the request. Returns `None` if
    /// its listener has no routes. `reading` receives the path, if a rule takes the request with
    /// another reading of it.
    #[inline]
    pub(super) fn find_rule<'a>(
        mut self,
        &incoming: &Incoming<'a>,
        buffer: &'a mut Vec<u8>,
        reading: &'a mut Option<Vec<u8>>,
    ) -> Result<Option<Routed<'a>>, ProxyError> {
        let (Incoming { peer, bytes, head, .. }, served) = (incoming, self.served);
        let received = head.target.path(bytes);
        let checked = if self.is_lenient { http_codec::path::validate(received) } else { Ok(()) };
        let may_decode = served.may_decode(received, self.exchange.trail());
        let form = match may_decode && checked.is_ok() && peer.direction.is_none() {
            true => self.decode_path(&incoming, buffer).map_err(ProxyError::Malformed)?,
            false => PathForm::Normal,
        };
        let normalized = match form {
            PathForm::Normal => checked.and_then(|()| http_codec::path::routable(received, buffer)),
            PathForm::Decoded | PathForm::Merged => Ok(&buffer[..]),
        };
        let port = served.ports.get(usize::from(peer.listener)).copied().flatten();
        let may_match = |error| {
            let host = head.host.of(bytes);
            self.exchange.trail().is_none()
                && port.is_some_and(|it| served.may_match_unnormalized(it, host, received, error))
        };
        let path = match normalized {
            Ok(path) => path,
            Err(error) if peer.direction.is_some() || may_match(error) => received,
            Err(error) => return Err(ProxyError::Malformed(error)),
        };
        let Some(port) = port else { return Ok(None) };
        let query = route::Request {
            host: head.host.of(bytes),
            // OPTIONS for the whole server (RFC 9112 section 3.2.4) goes where `/` goes.
            path: if path == b"*" { b"/" } else { path },
            query: head.target.query.map_or(b"", |query| query.of(bytes)),
            method: head.name.of(bytes),
        };
        if peer.server_name().is_some_and(|name| {
            route::is_misdirected(&served.config, port, name.as_bytes(), query.host)
                || peer.is_verified_for_other_host(query.host)
        }) {
            return Err(ProxyError::Misdirected);
        }
        let trail = self.exchange.trail();
        let (client_target, is_rerouted) = (trail.and_then(Trail::client_target), trail.is_some());
        let headers = Forwarded { bytes, head, fields: &self.scratch.fields, client_target };
        let mut found = match trail {
            Some(trail) => trail.find_rule(served, port, &query, &headers)?,
            None => (served.find_rule(port, &query, &headers))
                .map_err(|reason| ProxyError::of_no_route(reason, &served.config))?,
        };
        let is_irregular = normalized.is_err() || path.as_ptr() != received.as_ptr();
        let is_preserved = || match normalized {
            Ok(_) => served.preserves_path(found.rule),
            Err(_) => peer.direction.is_none() && served.rule_ignores_path(found.rule),
        };
        let is_path_normalized = match form {
            PathForm::Normal => {
                is_irregular && !served.forwards_path_unchanged(peer, found) && !is_preserved()
            }
            PathForm::Decoded => false,
            PathForm::Merged => true,
        };
        let mut routed = Routed {
            incoming,
            port,
            query,
            path,
            is_path_normalized,
            rule: found.rule,
            is_rerouted,
            is_ambiguous: false,
            is_reading: false,
        };

        if served.has_guards {
            let has_readings = served.has_readings(path);
            routed.is_ambiguous = has_readings || routed.preserved_path().is_some();

            let matcher = PathMatcher { served, port, request: query, headers: &headers };
            if has_readings
                && normalized.is_ok()
                && let Some(taken) = matcher.taken_reading(found.rule, trail)
            {
                found = taken.found;
                routed.rule = found.rule;
                routed.path = reading.insert(taken.path);
                routed.query.path = routed.path;
                routed.is_path_normalized = !taken.keeps_spelling;
                routed.is_reading = true;
            }
        }

        self.exchange.routing.matched = Some((served.config.generation(), found.rule));
        self.exchange.record.set_route(served, found, (bytes, head), &mut self.scratch.text);
        if is_path_normalized {
            normalized.map_err(ProxyError::Malformed)?;
        }
        Ok(Some(routed))
    }

    /// Chooses the form of the request's path. Unless that is the normal one, it is then in `buffer`.
    #[cold]
    fn decode_path(
        &mut self,
        &Incoming { peer, bytes, head, .. }: &Incoming<'_>,
        buffer: &mut Vec<u8>,
    ) -> Result<PathForm, http_codec::ParseError> {
        let (served, trail) = (self.served, self.exchange.trail());
        let port = served.ports.get(usize::from(peer.listener)).copied().flatten();
        let Some(port) = port else { return Ok(PathForm::Normal) };
        let Scratch { fields, text, .. } = &mut *self.scratch;
        let client_target = trail.and_then(Trail::client_target);
        let headers = Forwarded { bytes, head, fields, client_target };
        let rule_of = |path: &[u8]| {
            let query = head.target.query.map_or(&b""[..], |query| query.of(bytes));
            let (host, method) = (head.host.of(bytes), head.name.of(bytes));
            let request = route::Request { host, path, query, method };
            served.rule_of(trail, port, &request, &headers)
        };
        let form = served.decode_path(head.target.path(bytes), rule_of, text, buffer);
        text.clear();
        form
    }
}

//! Matches a request by the path that nginx and Caddy see, for rules with `decodePath`: with its
//! delimiters decoded, and repeated slashes merged.

#![forbid(unsafe_code)]

use routing::config::extension_filters::PathDecoding;
use routing::config::{PortId, RuleId};
use routing::route::{self, aliases::escaped};

use super::ActiveConfig;
use super::matching::Forwarded;
use super::reroute::Trail;
use super::views::RequestTarget;
use crate::http::{self, ParseError};

impl ActiveConfig {
    /// Whether the rules may see another form of the `received` path than its normal one. A path
    /// that a rewrite has built is never decoded.
    #[inline]
    pub(super) fn may_decode(&self, received: &[u8], trail: Option<&Trail>) -> bool {
        self.has_path_decoding
            && (received.contains(&b'%') || received.windows(2).any(|two| two == b"//"))
            && (trail.and_then(Trail::client_target))
                .is_none_or(|target| RequestTarget::parse(target).path == received)
    }

    /// The rule of a request, which has a `trail` if it was routed again.
    pub(super) fn rule_of(
        &self,
        trail: Option<&Trail>,
        port: PortId,
        request: &route::Request<'_>,
        headers: &Forwarded<'_>,
    ) -> Option<RuleId> {
        let found = match trail.filter(|it| it.is_rerouted()) {
            Some(trail) => trail.find_rule(self, port, request, headers).ok(),
            None => self.find_rule(port, request, headers).ok(),
        };
        found.map(|it| it.rule)
    }

    /// Writes the decoded form of the `received` path to `out`, and returns whether the request
    /// is handled under that form. `rule_of` matches the request with a path.
    ///
    /// # Errors
    /// If the path has no normal form, or if the decoded path has none and the rule decodes.
    #[cold]
    pub(super) fn decode_path(
        &self,
        received: &[u8],
        rule_of: impl Fn(&[u8]) -> Option<RuleId>,
        scratch: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> Result<bool, ParseError> {
        let decoding = |rule| self.options(rule).map_or(PathDecoding::Never, |it| it.path_decoding);
        let plain_rule = rule_of(http::path::routable(received, out)?);
        if plain_rule.is_some_and(|rule| decoding(rule) == PathDecoding::Never) {
            return Ok(false);
        }
        // Slashes are merged before dot segments are resolved, so `/a//../b` is `/b`.
        write_decoded(received, scratch);
        match http::path::routable(scratch, out).map(|path| path == &scratch[..]) {
            Ok(true) => out.clone_from(scratch),
            Ok(false) => {}
            Err(_) if plain_rule.is_none() => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(rule_of(out).is_some_and(|rule| match decoding(rule) {
            PathDecoding::Never => false,
            PathDecoding::ForMatching => Some(rule) != plain_rule,
            PathDecoding::Always => true,
        }))
    }
}

fn write_decoded(mut path: &[u8], out: &mut Vec<u8>) {
    out.clear();
    while let [first, ..] = path {
        let delimiter = escaped(path).filter(|byte| b"/!$&'()*+,;=:@".contains(byte));
        let (byte, len) = delimiter.map_or((*first, 1), |byte| (byte, 3));
        path = &path[len..];
        if byte != b'/' || out.last() != Some(&b'/') {
            out.push(byte);
        }
    }
}

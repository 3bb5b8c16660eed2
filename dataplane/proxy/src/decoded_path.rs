//! Matches a request by the path that nginx and Caddy see, for rules with `decodePath`: with its
//! delimiters decoded, and repeated slashes merged.

#![forbid(unsafe_code)]

use http_codec::ParseError;
use routing::config::extension_filters::PathDecoding;
use routing::config::{PortId, RuleId};
use routing::route;
use routing::route::aliases::{escaped_delimiter, has_decoded_form, has_escaped_delimiter};

use super::ActiveConfig;
use super::matching::Forwarded;
use super::reroute::Trail;
use super::views::RequestTarget;

/// The form of a request's path that its rule sees.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PathForm {
    Normal,
    /// The backend still gets the received spelling.
    Decoded,
    /// The backend gets the merged slashes, too, since the received spelling would need the
    /// authentication of another rule.
    Merged,
}

impl ActiveConfig {
    /// Whether the rules may see another form of the `received` path than its normal one. A path
    /// that a rewrite has built is never decoded.
    #[inline]
    pub(super) fn may_decode(&self, received: &[u8], trail: Option<&Trail>) -> bool {
        self.has_path_decoding
            && has_decoded_form(received)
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

    /// Writes the decoded form of the `received` path to `out`, and returns the form that the
    /// request's rule sees. `rule_of` matches the request with a path.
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
    ) -> Result<PathForm, ParseError> {
        let decoding = |rule| self.options(rule).map_or(PathDecoding::Never, |it| it.path_decoding);
        let plain_rule = rule_of(http_codec::path::routable(received, out)?);
        if plain_rule.is_some_and(|rule| decoding(rule) == PathDecoding::Never) {
            return Ok(PathForm::Normal);
        }
        // Slashes are merged before dot segments are resolved, so `/a//../b` is `/b`.
        write_decoded(received, scratch);
        match http_codec::path::routable(scratch, out).map(|path| path == &scratch[..]) {
            Ok(true) => out.clone_from(scratch),
            Ok(false) => {}
            Err(_) if plain_rule.is_none() => return Ok(PathForm::Normal),
            Err(error) => return Err(error),
        }
        let Some(rule) = rule_of(out) else { return Ok(PathForm::Normal) };
        let needs_other_auth = |plain: RuleId| {
            self.auth(plain).is_some_and(|it| it.missing_in(self.auth(rule), false).count() > 0)
                && self.share_backend(rule, plain)
        };
        Ok(match decoding(rule) {
            PathDecoding::Never => PathForm::Normal,
            PathDecoding::ForMatching if Some(rule) == plain_rule => PathForm::Normal,
            _ if plain_rule.is_some_and(needs_other_auth) && !has_escaped_delimiter(received) => {
                PathForm::Merged
            }
            _ => PathForm::Decoded,
        })
    }
}

fn write_decoded(mut path: &[u8], out: &mut Vec<u8>) {
    out.clear();
    while let [first, ..] = path {
        let (byte, len) = escaped_delimiter(path).map_or((*first, 1), |byte| (byte, 3));
        path = &path[len..];
        if byte != b'/' || out.last() != Some(&b'/') {
            out.push(byte);
        }
    }
}

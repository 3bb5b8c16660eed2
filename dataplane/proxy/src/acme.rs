//! Answers HTTP-01 challenges, and redirects plain HTTP for the names that have a certificate. Both
//! come before routes and policies.

#![forbid(unsafe_code)]

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use http_codec::write::Scheme;
use http_codec::{Fields, KnownHeader};

use super::HttpProxy;
use super::exchange::Exchange;
use super::phases::Incoming;
use super::views::RequestTarget;

const CHALLENGE_PATH: &[u8] = b"/.well-known/acme-challenge/";
/// Maximum length of a host name (RFC 1035 section 2.3.4).
const MAX_HOST_BYTES: usize = 253;

/// The data with which a node with `--acme` answers plain HTTP requests before routing: HTTP-01
/// challenge responses, and redirects to HTTPS.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AcmeResponses {
    /// The key authorization for each ACME HTTP-01 challenge token.
    pub challenges: HashMap<Box<[u8]>, Arc<[u8]>>,
    /// The lowercase host names whose plain HTTP requests are redirected to HTTPS. A leading `*.`
    /// matches one label.
    pub redirected: HashSet<Box<[u8]>>,
    /// The listener number of `--http`, whose requests are redirected to HTTPS.
    pub redirecting_listener: Option<u16>,
}

impl AcmeResponses {
    /// Whether a request is redirected to HTTPS.
    fn needs_https(
        &self,
        &Incoming { peer, bytes, head, .. }: &Incoming<'_>,
        fields: &Fields,
    ) -> bool {
        let reported = fields.all(KnownHeader::XForwardedProto).next().filter(|_| peer.is_trusted);
        peer.scheme == Scheme::Http
            && self.redirecting_listener == Some(peer.listener)
            && reported.is_none_or(|scheme| scheme.of(bytes) != b"https")
            && head.target.path(bytes).starts_with(b"/")
            && self.redirects(head.host.of(bytes))
    }

    fn redirects(&self, host: &[u8]) -> bool {
        let (host, mut buffer) = (host.strip_suffix(b".").unwrap_or(host), [0; MAX_HOST_BYTES]);
        let Some(name) = buffer.get_mut(..host.len()) else { return false };
        name.copy_from_slice(host);
        name.make_ascii_lowercase();
        if self.redirected.contains(&*name) {
            return true;
        }
        let Some(star) =
            name.iter().position(|byte| *byte == b'.').and_then(|dot| dot.checked_sub(1))
        else {
            return false;
        };
        name[star] = b'*';
        self.redirected.contains(&name[star..])
    }
}

impl HttpProxy {
    /// Responds to an ACME challenge, or redirects to HTTPS. Returns `false` if neither applies.
    #[inline]
    pub(super) fn respond_for_acme(&mut self, incoming: &Incoming<'_>) -> bool {
        let Some(acme) = &self.served.get().acme else { return false };
        let Incoming { id, bytes, head, .. } = *incoming;
        let target = RequestTarget::received(bytes, head);
        // Also over TLS, since the CA follows the redirect of a proxy in front.
        let token = target.path.strip_prefix(CHALLENGE_PATH);
        let proof = token.and_then(|token| acme.challenges.get(token)).cloned();
        if proof.is_none() && !acme.needs_https(incoming, &self.scratch.fields) {
            return false;
        }
        let Some(mut responder) = self.responder(id) else { return false };
        let Exchange { response, record, .. } = responder.exchange;
        if proof.is_some() {
            response.status = 200;
        } else {
            response.status = 308;
            response.extra_headers.extend_from_slice(b"Location: https://");
            response.extra_headers.extend_from_slice(head.host.of(bytes));
            target.write(&mut response.extra_headers);
            response.extra_headers.extend_from_slice(b"\r\n");
            record.omit_query(target.path);
        }
        let status = response.status;
        responder.write_text(Ok(status), proof.as_deref().unwrap_or_default());
        self.response_sent(id);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_match_in_any_case_and_wildcards_one_label() {
        let redirected = ["a.com", "*.b.com"].map(|name| name.as_bytes().into()).into();
        let acme = AcmeResponses { redirected, ..AcmeResponses::default() };
        for host in ["a.com", "A.Com.", "www.b.com"] {
            assert!(acme.redirects(host.as_bytes()), "{host}");
        }
        for host in ["", "x.a.com", "b.com", ".b.com", "x.y.b.com", &"a".repeat(300)] {
            assert!(!acme.redirects(host.as_bytes()), "{host}");
        }
    }
}

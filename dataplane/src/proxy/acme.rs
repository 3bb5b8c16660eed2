//! Answers HTTP-01 challenges, and redirects plain HTTP for the names that have a certificate. Both
//! come before routes and policies.

#![forbid(unsafe_code)]

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::HttpProxy;
use super::phases::Incoming;
use crate::http::KnownHeader;
use crate::http::write::Scheme;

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
        self.served.get().acme.is_some() && self.answer_or_redirect(incoming)
    }

    fn answer_or_redirect(&mut self, &Incoming { id, peer, bytes, head }: &Incoming<'_>) -> bool {
        let (Some(acme), Some(exchange)) = (&self.served.get().acme, self.exchanges.get(id)) else {
            return false;
        };
        let (host, path) = (head.host.of(bytes), head.target.path(bytes));
        // Also over TLS, since the CA follows the redirect of a proxy in front.
        if let Some(proof) =
            path.strip_prefix(CHALLENGE_PATH).and_then(|token| acme.challenges.get(token))
        {
            let proof = proof.clone();
            exchange.response.status = 200;
            self.write_local_text(id, Ok(200), &proof);
            self.response_sent(id);
            return true;
        }
        let mut reported = self.scratch.fields.all(KnownHeader::XForwardedProto);
        if peer.scheme != Scheme::Http
            || acme.redirecting_listener != Some(peer.listener)
            || peer.is_trusted && reported.next().is_some_and(|scheme| scheme.of(bytes) == b"https")
            || !path.starts_with(b"/")
            || !acme.redirects(host)
        {
            return false;
        }
        drop(reported);
        let query = head.target.query.map_or([&b""[..]; 2], |query| [b"?", query.of(bytes)]);
        for part in [b"Location: https://", host, path, query[0], query[1], b"\r\n"] {
            exchange.response.extra_headers.extend_from_slice(part);
        }
        self.record_without_query(id, path);
        self.respond_locally(id, Ok(308));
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

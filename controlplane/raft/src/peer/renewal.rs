//! Renewal of a node certificate that has expired, or is not valid yet.
//!
//! TLS rejects such a certificate, so the node connects without one, as it does to join. That
//! connection can otherwise only join. The request proves what the handshake would have, except
//! for the dates. Replaying it yields a certificate for a key that only the node has.

use std::time::Duration;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use rustls::pki_types::{CertificateDer, UnixTime};
use serde::{Deserialize, Serialize};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use super::certificate::{NodeKey, node_of};
use super::tls::Identity;
use crate::NodeId;

/// Keeps the signature from being valid for any other purpose.
const CONTEXT: &[u8] = b"corelane node renewal\0";

/// Why a renewal is not requested or not granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RenewalError {
    /// The certificate is not that of a node, or its CA is not trusted now.
    #[error("the certificate is not that of a node of this cluster, or its CA was replaced")]
    Untrusted,
    /// The request is not signed with the certificate's key.
    #[error("the request is not signed with the key of the certificate")]
    WrongKey,
}

/// A node's request for a new certificate, signed with the key of its old one.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RenewalRequest {
    certificate: Vec<u8>,
    /// The expiry of `certificate` in Unix milliseconds. The chain is verified as of this time.
    until_ms: u64,
    /// The key to certify.
    pub public_key: Vec<u8>,
    signature: Vec<u8>,
}

impl RenewalRequest {
    /// Requests a certificate for `key`.
    ///
    /// # Errors
    /// If the identity's key cannot sign.
    pub fn new(identity: &Identity, key: &NodeKey) -> Result<Self, RenewalError> {
        let public_key = key.public();
        let old_key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &identity.key)
            .map_err(|_| RenewalError::WrongKey)?;
        let signature = old_key
            .sign(&SystemRandom::new(), &[CONTEXT, &public_key].concat())
            .map_err(|_| RenewalError::WrongKey)?;

        Ok(Self {
            certificate: identity.certificate.clone(),
            until_ms: identity.until_ms,
            public_key,
            signature: signature.as_ref().to_vec(),
        })
    }

    /// Returns the node that has made the request. `authorities` are the trusted CAs in DER.
    ///
    /// # Errors
    /// See [`RenewalError`].
    pub fn verify(&self, authorities: &[Vec<u8>]) -> Result<NodeId, RenewalError> {
        let der = CertificateDer::from(&self.certificate[..]);
        let certificate = EndEntityCert::try_from(&der).map_err(|_| RenewalError::Untrusted)?;

        let roots: Vec<_> = authorities.iter().map(|it| CertificateDer::from(&it[..])).collect();
        let anchors: Vec<_> = roots.iter().flat_map(anchor_from_trusted_cert).collect();
        let algorithms =
            rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all;
        let time = UnixTime::since_unix_epoch(Duration::from_millis(self.until_ms));
        certificate
            .verify_for_usage(algorithms, &anchors, &[], time, KeyUsage::client_auth(), None, None)
            .map_err(|_| RenewalError::Untrusted)?;

        let message = [CONTEXT, &self.public_key].concat();
        let is_signed = algorithms
            .iter()
            .any(|it| certificate.verify_signature(*it, &message, &self.signature).is_ok());
        if !is_signed {
            return Err(RenewalError::WrongKey);
        }

        node_of(&der).ok_or(RenewalError::Untrusted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::Authority;
    use crate::peer::tests::identity;

    #[test]
    fn a_renewal_needs_a_trusted_node_certificate_and_its_key() {
        let authority = Authority::create().unwrap();
        let trusted = [authority.certificate().to_vec()];
        let node = identity(&authority, 4);
        let request = |identity: &Identity| {
            RenewalRequest::new(identity, &NodeKey::create().unwrap()).unwrap()
        };

        assert_eq!(request(&node).verify(&trusted), Ok(4));
        assert!(max_json_len(&request(&node)) < 4 << 10, "it fits an unauthenticated call");

        let foreign = identity(&Authority::create().unwrap(), 4);
        assert_eq!(request(&foreign).verify(&trusted), Err(RenewalError::Untrusted));

        let stolen = Identity { key: foreign.key, ..node.clone() };
        assert_eq!(request(&stolen).verify(&trusted), Err(RenewalError::WrongKey));

        let other_key = NodeKey::create().unwrap();
        let altered = RenewalRequest { public_key: other_key.public(), ..request(&node) };
        assert_eq!(altered.verify(&trusted), Err(RenewalError::WrongKey));

        let names = ("spiffe://example.org/shop", &[][..]);
        let (certificate, until_ms) =
            authority.sign_names(names, "shop", &other_key.public()).unwrap();
        let workload = Identity { certificate, until_ms, key: other_key.to_der(), ..node };
        assert_eq!(request(&workload).verify(&trusted), Err(RenewalError::Untrusted));
    }

    /// An upper bound of the request's length as JSON, in which a byte takes four characters.
    fn max_json_len(request: &RenewalRequest) -> usize {
        100 + 4 * (request.certificate.len() + request.public_key.len() + request.signature.len())
    }
}

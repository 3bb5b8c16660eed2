//! The subject alternative names of a certificate (RFC 5280 section 4.2.1.6).
//!
//! Each function parses the certificate, so callers use them once per handshake, not per request.

#![forbid(unsafe_code)]

use x509_parser::extensions::GeneralName;

/// Iterates over a certificate's subject alternative names. A certificate that does not parse has
/// none.
fn names(certificate: &[u8]) -> impl Iterator<Item = GeneralName<'_>> {
    let parse = || {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        Some(parsed.subject_alternative_name().ok()??.value.general_names.clone())
    };
    parse().into_iter().flatten()
}

/// Whether a certificate has this DNS name, URI (such as a SPIFFE ID) or email address.
pub(crate) fn has_name(certificate: &[u8], wanted: &[u8]) -> bool {
    names(certificate).any(|name| match name {
        GeneralName::DNSName(name) => name.as_bytes().eq_ignore_ascii_case(wanted),
        GeneralName::URI(name) | GeneralName::RFC822Name(name) => name.as_bytes() == wanted,
        _ => false,
    })
}

/// The DNS names, URIs and email addresses in a certificate.
pub fn identities(certificate: &[u8]) -> impl Iterator<Item = Box<str>> {
    names(certificate).filter_map(|name| match name {
        GeneralName::DNSName(name) | GeneralName::URI(name) | GeneralName::RFC822Name(name) => {
            Some(name.into())
        }
        _ => None,
    })
}

/// The DNS names in a certificate, including wildcards.
pub(super) fn dns_names(certificate: &[u8]) -> impl Iterator<Item = &str> {
    names(certificate).filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::certificate::tests::localhost;

    #[test]
    fn names_of_a_certificate() {
        let (der, _) = localhost();
        assert!(has_name(&der, b"LocalHost") && !has_name(&der, b"local") && !has_name(&der, b""));
        assert_eq!(dns_names(&der).collect::<Vec<_>>(), ["localhost"]);
        assert_eq!(identities(&der).collect::<Vec<_>>(), ["localhost".into()]);
        for len in 0..der.len() {
            assert!(!has_name(&der[..len], b"localhost"), "cut at {len}");
        }
    }
}

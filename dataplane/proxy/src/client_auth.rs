//! The outcome of a TLS handshake with a host that has its own client CAs.

use driver::tls::DistinguishedNames;
use routing::config::access::ClientAuthId;
use routing::config::template::CertificateField;

/// The start of the names of the headers that describe a client's certificate to backends.
const HEADER_PREFIX: &[u8] = b"ssl-client-";

/// The settings that have verified a connection, and its certificate as text for headers.
#[derive(Debug)]
pub(crate) struct ClientAuth {
    pub(crate) id: ClientAuthId,
    names: DistinguishedNames,
    /// Empty without a certificate.
    escaped_pem: String,
}

impl ClientAuth {
    pub(crate) fn new(id: ClientAuthId, certificate: Option<&[u8]>) -> Self {
        Self {
            id,
            names: certificate.and_then(DistinguishedNames::of).unwrap_or_default(),
            escaped_pem: certificate.map(credentials::escaped_pem).unwrap_or_default(),
        }
    }

    pub(crate) fn field(&self, field: CertificateField) -> &str {
        match field {
            CertificateField::Verification if self.escaped_pem.is_empty() => "NONE",
            CertificateField::Verification => "SUCCESS",
            CertificateField::Subject => &self.names.subject,
            CertificateField::Issuer => &self.names.issuer,
            CertificateField::EscapedPem => &self.escaped_pem,
        }
    }
}

/// Whether a backend could take a header for one of `ssl-client-*`. CGI treats `_` as `-`.
pub(crate) fn is_certificate_header(name: &[u8]) -> bool {
    let normal = |byte: &u8| if *byte == b'_' { b'-' } else { byte.to_ascii_lowercase() };
    name.iter().take(HEADER_PREFIX.len()).map(normal).eq(HEADER_PREFIX.iter().copied())
}

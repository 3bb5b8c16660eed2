//! Classifies TLS handshake failures for metrics and logs.

#![forbid(unsafe_code)]

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, OtherError};
use store::stats::Counter;

use crate::telemetry::TlsStats;

/// The text of rustls' error when the resolver finds no certificate. It has no variant of its own.
const NO_CERTIFICATE: &str = "no server certificate chain resolved";

/// The cause of a failed TLS handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandshakeFailure {
    /// The handshake timed out.
    Timeout,
    /// The peer closed the connection during the handshake.
    Closed,
    /// The peer's data is not TLS.
    NotTls,
    /// The peers share no TLS version, cipher or ALPN protocol, or there is no certificate for the
    /// requested server name.
    Incompatible,
    /// The peer's certificate is not accepted, or it has none.
    Certificate,
    /// The peer sent an alert, usually about our certificate.
    Refused,
    /// The peer violated the TLS protocol.
    Protocol,
}

impl HandshakeFailure {
    pub(super) fn of(error: &Error) -> Self {
        match error {
            Error::InvalidMessage(
                InvalidMessage::InvalidContentType
                | InvalidMessage::UnknownProtocolVersion
                | InvalidMessage::MessageTooLarge,
            ) => Self::NotTls,
            Error::PeerIncompatible(_) | Error::NoApplicationProtocol => Self::Incompatible,
            Error::General(text) if text == NO_CERTIFICATE => Self::Incompatible,
            Error::InvalidCertificate(_) | Error::NoCertificatesPresented => Self::Certificate,
            Error::AlertReceived(_) => Self::Refused,
            _ => Self::Protocol,
        }
    }

    pub(super) fn counter(self, stats: &TlsStats) -> &Counter {
        match self {
            Self::Timeout => &stats.failed_timeout,
            Self::Closed => &stats.failed_closed,
            Self::NotTls => &stats.failed_not_tls,
            Self::Incompatible => &stats.failed_incompatible,
            Self::Certificate => &stats.failed_certificate,
            Self::Refused => &stats.failed_refused,
            Self::Protocol => &stats.failed_protocol,
        }
    }
}

/// Describes a handshake error for the log.
pub(super) fn described(error: &Error) -> String {
    match error {
        Error::AlertReceived(
            alert @ (AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateExpired),
        ) => format!("the peer does not accept our certificate ({alert:?})"),
        Error::AlertReceived(alert) => format!("the peer has ended it ({alert:?})"),
        error if HandshakeFailure::of(error) == HandshakeFailure::NotTls => {
            "what the peer sends is no TLS".into()
        }
        Error::General(text) if text == NO_CERTIFICATE => {
            "no listener has a certificate for the server name (SNI) that it asks for".into()
        }
        Error::NoCertificatesPresented => "the peer has no certificate, and needs one here".into(),
        error if crate::tls::is_version_1(error) => {
            "the peer's certificate has X.509 version 1, and TLS needs version 3; \
             `openssl x509 -req` makes one with -extfile FILE"
                .into()
        }
        error if format!("{error:?}").contains("UnsupportedCriticalExtension") => {
            "a certificate in the peer's chain has an unsupported critical extension, such as \
             certificatePolicies or policyConstraints; if it is a CA, add it to the trusted ones"
                .into()
        }
        error if format!("{error:?}").contains("NameConstraintViolation") => {
            "the peer's certificate violates a name constraint of its CA, or that CA constrains \
             directory names, which is not supported"
                .into()
        }
        // Show the verifier's own message, which rustls omits.
        Error::InvalidCertificate(CertificateError::Other(OtherError(reason))) => {
            format!("invalid peer certificate: {reason}")
        }
        error => error.to_string(),
    }
}

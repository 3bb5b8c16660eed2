//! How the certificate of a TLS backend is verified, and the syntax of a certificate's fingerprint.

use std::fmt;
use std::str::FromStr;

/// The check of a backend's certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verification {
    /// A trusted CA must have issued it for the backend's name.
    #[default]
    Authorities,
    /// It must have this fingerprint.
    Pinned(Fingerprint),
    /// Any certificate is accepted.
    Skipped,
}

/// The SHA-256 hash of a certificate in DER form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint(pub [u8; 32]);

/// The error for a text that is no [`Fingerprint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected 64 hexadecimal digits, as from openssl x509 -noout -fingerprint -sha256")]
pub struct InvalidFingerprint;

/// Parses hexadecimal digits in either case, and ignores colons and the label that openssl prints.
impl FromStr for Fingerprint {
    type Err = InvalidFingerprint;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.split_once(" Fingerprint=").map_or(text, |(_, digits)| digits);
        let digits = text.chars().filter(|it| *it != ':').map(|it| it.to_digit(16));
        let digits: Vec<u32> = digits.collect::<Option<_>>().ok_or(InvalidFingerprint)?;
        if digits.len() != 64 {
            return Err(InvalidFingerprint);
        }

        Ok(Self(std::array::from_fn(|n| (16 * digits[2 * n] + digits[2 * n + 1]) as u8)))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_are_read_as_openssl_prints_them() {
        let parsed = ["0A"; 32].join(":").parse::<Fingerprint>();
        assert_eq!(parsed, Ok(Fingerprint([10; 32])));
        assert_eq!(Fingerprint([10; 32]).to_string(), "0a".repeat(32));

        for text in [String::new(), "a".repeat(63), "a".repeat(65), "g".repeat(64)] {
            assert_eq!(text.parse::<Fingerprint>(), Err(InvalidFingerprint), "{text}");
        }
    }
}

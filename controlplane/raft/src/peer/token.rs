//! Join tokens for new nodes. They are not stored: any holder of the CA key can verify them.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::hmac;

use super::certificate::{Authority, SKEW};
use super::tls::{Fingerprint, fingerprint};

/// Lifetime of a join token.
const VALID_HOURS: u32 = 24;
/// Length of a token's signature, in bytes.
const SIGNATURE: usize = 16;
/// Length of an encoded token, in bytes.
const LENGTH: usize = 4 + SIGNATURE + 32;

/// A token that lets a node join a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct JoinToken {
    /// The expiry, in hours since the Unix epoch.
    until: u32,
    signature: [u8; SIGNATURE],
    /// The fingerprint of the CA that signed the token.
    pub authority: Fingerprint,
}

/// The reason that a join token is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenError {
    /// The token has expired.
    Expired,
    /// The token would be valid for too long, since a clock was far ahead at its creation.
    Premature,
    /// The token is from another cluster or CA, or was modified.
    Unknown,
}

impl fmt::Display for TokenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Expired => {
                "the token is older than a day: `corelane cluster token` makes a new one"
            }
            Self::Premature => {
                "the token was made while a clock was ahead: `corelane cluster token` makes a new one"
            }
            Self::Unknown => {
                "the token is not of this cluster, or is from before its CA was replaced: `corelane \
                 cluster token` makes a new one"
            }
        })
    }
}

impl JoinToken {
    /// Creates a token that is valid for a day.
    pub fn create(authority: &Authority, now_ms: u64) -> Self {
        let until = hours(now_ms) + VALID_HOURS;
        let fingerprint = fingerprint(&authority.certificate());
        Self { until, signature: sign(authority, until), authority: fingerprint }
    }

    /// Verifies the token's signature and expiry.
    ///
    /// # Errors
    /// If the token has expired or `authority` did not sign it.
    pub fn check(&self, authority: &Authority, now_ms: u64) -> Result<(), TokenError> {
        let expected = sign(authority, self.until);
        let differ = expected.iter().zip(&self.signature).fold(0, |sum, (a, b)| sum | (a ^ b));
        match () {
            () if differ != 0 => Err(TokenError::Unknown),
            () if hours(now_ms) > self.until => Err(TokenError::Expired),
            () if self.until - hours(now_ms) > VALID_HOURS + SKEW.whole_hours() as u32 => {
                Err(TokenError::Premature)
            }
            () => Ok(()),
        }
    }
}

fn hours(now_ms: u64) -> u32 {
    u32::try_from(now_ms / 3_600_000).unwrap_or(u32::MAX - VALID_HOURS)
}

fn sign(authority: &Authority, until: u32) -> [u8; SIGNATURE] {
    let key = hmac::Key::new(hmac::HMAC_SHA256, authority.secret());
    let message = [b"join until ", &until.to_le_bytes()[..]].concat();
    let mut signature = [0; SIGNATURE];
    signature.copy_from_slice(&hmac::sign(&key, &message).as_ref()[..SIGNATURE]);
    signature
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [&self.until.to_be_bytes()[..], &self.signature, &self.authority];
        f.write_str(&hex::encode(parts.concat()))
    }
}

/// Hides the signature from logs.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken until hour {}", self.until)
    }
}

impl FromStr for JoinToken {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut bytes = [0; LENGTH];
        hex::decode_to_slice(text, &mut bytes)
            .map_err(|_| "expected the token as `corelane cluster token` prints it".to_owned())?;
        let (until, rest) = bytes.split_at(4);
        let (signature, authority) = rest.split_at(SIGNATURE);
        let mut token = Self { until: 0, signature: [0; SIGNATURE], authority: [0; 32] };
        token.until = until.iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
        token.signature.copy_from_slice(signature);
        token.authority.copy_from_slice(authority);
        Ok(token)
    }
}

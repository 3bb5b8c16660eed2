//! JSON Web Key Sets (RFC 7517), and the signature algorithms that each type of key allows.

use aws_lc_rs::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

/// Maximum number of keys that are kept of one set.
const MAX_KEYS: usize = 256;
/// The sizes of RSA moduli that are accepted: 2,048 to 8,192 bits.
const RSA_BYTES: std::ops::RangeInclusive<usize> = 256..=1_024;

/// The public keys of one issuer.
#[derive(Debug, Default)]
pub struct KeySet {
    keys: Vec<Jwk>,
    /// The key set's JSON; `None` for the empty placeholder that is used until the first fetch.
    pub(crate) json: Option<String>,
}

/// Error for a text that is not a JSON Web Key Set.
#[derive(Debug, thiserror::Error)]
#[error("expected a JSON object with the list \"keys\"")]
pub struct KeySetError;

/// One public key for signatures.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Jwk {
    id: Option<String>,
    /// The only algorithm that the key is for, if it names one.
    algorithm: Option<Algorithm>,
    material: Material,
}

#[derive(Debug, PartialEq, Eq)]
enum Material {
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// An elliptic curve public key, with the signature algorithm of its curve.
    Point(Algorithm, Vec<u8>),
}

/// A signature algorithm (RFC 7518 section 3.1, RFC 8037). There is no `none` and no HMAC, so a token
/// cannot turn a public key into a shared secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
    Es512,
    Ed25519,
}

impl Algorithm {
    pub(crate) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "RS256" => Self::Rs256,
            "RS384" => Self::Rs384,
            "RS512" => Self::Rs512,
            "PS256" => Self::Ps256,
            "PS384" => Self::Ps384,
            "PS512" => Self::Ps512,
            "ES256" => Self::Es256,
            "ES384" => Self::Es384,
            "ES512" => Self::Es512,
            "EdDSA" | "Ed25519" => Self::Ed25519,
            _ => return None,
        })
    }

    fn rsa(self) -> Option<&'static signature::RsaParameters> {
        Some(match self {
            Self::Rs256 => &signature::RSA_PKCS1_2048_8192_SHA256,
            Self::Rs384 => &signature::RSA_PKCS1_2048_8192_SHA384,
            Self::Rs512 => &signature::RSA_PKCS1_2048_8192_SHA512,
            Self::Ps256 => &signature::RSA_PSS_2048_8192_SHA256,
            Self::Ps384 => &signature::RSA_PSS_2048_8192_SHA384,
            Self::Ps512 => &signature::RSA_PSS_2048_8192_SHA512,
            Self::Es256 | Self::Es384 | Self::Es512 | Self::Ed25519 => return None,
        })
    }

    fn curve(self) -> Option<&'static dyn signature::VerificationAlgorithm> {
        Some(match self {
            Self::Es256 => &signature::ECDSA_P256_SHA256_FIXED,
            Self::Es384 => &signature::ECDSA_P384_SHA384_FIXED,
            Self::Es512 => &signature::ECDSA_P521_SHA512_FIXED,
            Self::Ed25519 => &signature::ED25519,
            _ => return None,
        })
    }
}

impl KeySet {
    /// Reads a key set. Keys that cannot verify signatures are ignored (RFC 7517 section 5).
    ///
    /// # Errors
    /// The text is no key set.
    pub fn parse(json: &[u8]) -> Result<Self, KeySetError> {
        let set: Value =
            serde_json::from_slice(crate::without_bom(json)).map_err(|_| KeySetError)?;
        let keys = set["keys"].as_array().ok_or(KeySetError)?;
        let keys = keys.iter().filter_map(Jwk::parse).take(MAX_KEYS).collect();
        Ok(Self { keys, json: Some(set.to_string()) })
    }

    /// Whether the set has no usable key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether the set has all keys of `other`.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.keys.iter().all(|key| self.keys.contains(key))
    }

    /// Whether the set has a key with this ID.
    pub(crate) fn has(&self, id: &str) -> bool {
        self.keys.iter().any(|key| key.id.as_deref() == Some(id))
    }

    /// The keys that may have signed a token with this `kid` and `alg`.
    pub(crate) fn candidates(
        &self,
        id: Option<&str>,
        algorithm: Algorithm,
    ) -> impl Iterator<Item = &Jwk> {
        self.keys.iter().filter(move |key| {
            key.id.as_deref().zip(id).is_none_or(|(own, id)| own == id) && key.allows(algorithm)
        })
    }
}

impl Jwk {
    fn parse(key: &Value) -> Option<Self> {
        let operations = key["key_ops"].as_array();
        if key["use"].as_str().is_some_and(|it| it != "sig")
            || operations.is_some_and(|all| !all.iter().any(|it| it == "verify"))
        {
            return None;
        }
        let bytes =
            |name| URL_SAFE_NO_PAD.decode(key.get(name)?.as_str()?.trim_end_matches('=')).ok();
        let number =
            |name| Some(bytes(name)?.into_iter().skip_while(|it| *it == 0).collect::<Vec<_>>());
        // SEC 1 section 2.3.3: the uncompressed form. Some issuers omit leading zeros.
        let point = |algorithm, len: usize| {
            let mut point = vec![4];
            for coordinate in [number("x")?, number("y")?] {
                point.resize(point.len() + len.checked_sub(coordinate.len())?, 0);
                point.extend(coordinate);
            }
            Some(Material::Point(algorithm, point))
        };
        let material = match (key["kty"].as_str()?, key["crv"].as_str()) {
            ("RSA", _) => Material::Rsa {
                modulus: number("n").filter(|it| RSA_BYTES.contains(&it.len()))?,
                exponent: number("e")?,
            },
            ("EC", Some("P-256")) => point(Algorithm::Es256, 32)?,
            ("EC", Some("P-384")) => point(Algorithm::Es384, 48)?,
            ("EC", Some("P-521")) => point(Algorithm::Es512, 66)?,
            ("OKP", Some("Ed25519")) => Material::Point(Algorithm::Ed25519, bytes("x")?),
            _ => return None,
        };
        let algorithm = match key["alg"].as_str() {
            Some(name) => Some(Algorithm::named(name)?),
            None => None,
        };
        Some(Self { id: key["kid"].as_str().map(String::from), algorithm, material })
    }

    fn allows(&self, algorithm: Algorithm) -> bool {
        self.algorithm.is_none_or(|own| own == algorithm)
            && match &self.material {
                Material::Rsa { .. } => algorithm.rsa().is_some(),
                Material::Point(own, _) => *own == algorithm,
            }
    }

    pub(crate) fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        match &self.material {
            Material::Rsa { modulus, exponent } => algorithm.rsa().is_some_and(|parameters| {
                let key = RsaPublicKeyComponents { n: modulus, e: exponent };
                key.verify(parameters, message, signature).is_ok()
            }),
            Material::Point(own, point) => own.curve().is_some_and(|curve| {
                UnparsedPublicKey::new(curve, point).verify(message, signature).is_ok()
            }),
        }
    }
}

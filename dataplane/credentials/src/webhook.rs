//! Verifies the signatures of webhooks, in the formats of GitHub, Stripe and Standard Webhooks, or in
//! a configured one.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use aws_lc_rs::{constant_time, hmac};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use routing::config::enqueue::{HmacFormat, SignatureEncoding, SignatureScheme, SignedPart};

/// Maximum number of entries in a Secret. Each one hashes the whole body.
const MAX_KEYS: usize = 16;
/// Maximum distance between a signed time and the node's clock.
const TOLERANCE_SECONDS: u64 = 300;

/// Signing keys by the `namespace/name` of their Secret, and by their scheme.
pub type SigningKeysByName = HashMap<(String, SignatureScheme), Arc<SigningKeys>>;

/// The keys in one Secret. Any of them may have signed a request, which allows rotation.
#[derive(Default)]
pub struct SigningKeys {
    keys: Vec<hmac::Key>,
    has_padded_key: bool,
}

/// Why a Secret cannot verify signatures. The messages contain no key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SigningKeyError {
    /// The Secret has no entry, or too many.
    #[error("expected 1 to {MAX_KEYS} entries")]
    Count,
    /// The entry with this name is empty.
    #[error("the entry {} is empty", .0.escape_debug())]
    Empty(String),
    /// The entry with this name is no key of Standard Webhooks.
    #[error("the entry {}: expected base64 after whsec_", .0.escape_debug())]
    NotBase64(String),
}

/// What the headers of a request claim about its body.
#[derive(Debug, Default)]
pub struct WebhookSignature {
    /// The signed text that precedes the body.
    prefix: Vec<u8>,
    /// The signed text that follows the body.
    suffix: Vec<u8>,
    /// The HMACs, of which one must be right.
    tags: Vec<Vec<u8>>,
}

impl SigningKeys {
    /// Reads the entries of a Secret. A final line break is not part of a key.
    ///
    /// # Errors
    /// For the first entry that is no key of this scheme.
    pub fn read(
        entries: &BTreeMap<String, Vec<u8>>,
        scheme: &SignatureScheme,
    ) -> Result<Self, SigningKeyError> {
        if !(1..=MAX_KEYS).contains(&entries.len()) {
            return Err(SigningKeyError::Count);
        }

        let keys = entries.iter().map(|(name, value)| read_key(name, value, scheme));
        let mut values = entries.values().map(|value| without_line_break(value));

        Ok(Self {
            keys: keys.collect::<Result<_, _>>()?,
            has_padded_key: values.any(|value| value.trim_ascii() != value),
        })
    }

    /// Whether a key begins or ends with white space, which is rarely intended.
    #[must_use]
    pub fn has_padded_key(&self) -> bool {
        self.has_padded_key
    }

    /// Whether one of the keys has signed `body`. Compares in constant time.
    #[must_use]
    pub fn verify(&self, signature: &WebhookSignature, body: &[u8]) -> bool {
        self.keys.iter().any(|key| {
            let mut context = hmac::Context::with_key(key);
            context.update(&signature.prefix);
            context.update(body);
            context.update(&signature.suffix);

            let expected = context.sign();
            let is_expected = |tag: &Vec<u8>| {
                constant_time::verify_slices_are_equal(expected.as_ref(), tag).is_ok()
            };
            signature.tags.iter().any(is_expected)
        })
    }
}

impl fmt::Debug for SigningKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKeys(***)")
    }
}

fn without_line_break(value: &[u8]) -> &[u8] {
    let value = value.strip_suffix(b"\n").unwrap_or(value);
    value.strip_suffix(b"\r").unwrap_or(value)
}

fn read_key(
    name: &str,
    value: &[u8],
    scheme: &SignatureScheme,
) -> Result<hmac::Key, SigningKeyError> {
    let value = without_line_break(value);

    let key = match scheme {
        SignatureScheme::GitHub | SignatureScheme::Stripe | SignatureScheme::Hmac(_) => {
            value.to_vec()
        }
        SignatureScheme::StandardWebhooks => {
            let letters = value.strip_prefix(b"whsec_").unwrap_or(value);
            let key = STANDARD.decode(letters).or_else(|_| STANDARD_NO_PAD.decode(letters));
            key.map_err(|_| SigningKeyError::NotBase64(name.into()))?
        }
    };

    if key.is_empty() {
        return Err(SigningKeyError::Empty(name.into()));
    }
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &key))
}

impl WebhookSignature {
    /// Reads the signature of a request, whose headers `header` returns by their lowercase names.
    /// `None` if there is none, or if its time is too far from `now`, in Unix seconds.
    pub fn read<'a>(
        scheme: &SignatureScheme,
        header: impl Fn(&[u8]) -> Option<&'a [u8]>,
        now: u64,
    ) -> Option<Self> {
        let text = |name: &[u8]| str::from_utf8(header(name)?).ok();
        let is_recent =
            |time: &&str| time.parse().is_ok_and(|time| now.abs_diff(time) <= TOLERANCE_SECONDS);

        let signature = match scheme {
            SignatureScheme::GitHub => {
                let digits = text(b"x-hub-signature-256")?.strip_prefix("sha256=")?;
                Self { tags: vec![hex::decode(digits).ok()?], ..Self::default() }
            }
            SignatureScheme::Stripe => {
                let items = text(b"stripe-signature")?.split(',').map(str::trim);
                let time = items.clone().find_map(|it| it.strip_prefix("t=")).filter(is_recent)?;
                let tags = items.filter_map(|it| hex::decode(it.strip_prefix("v1=")?).ok());
                Self { prefix: format!("{time}.").into(), tags: tags.collect(), ..Self::default() }
            }
            SignatureScheme::StandardWebhooks => {
                // Svix, where the format comes from, still sends its own names.
                let id = text(b"webhook-id").or_else(|| text(b"svix-id"))?;
                let time = text(b"webhook-timestamp").or_else(|| text(b"svix-timestamp"));
                let time = time.filter(is_recent)?;
                let items = text(b"webhook-signature").or_else(|| text(b"svix-signature"));
                let items = items?.split(' ');
                let tags = items.filter_map(|it| STANDARD.decode(it.strip_prefix("v1,")?).ok());
                Self {
                    prefix: format!("{id}.{time}.").into(),
                    tags: tags.collect(),
                    ..Self::default()
                }
            }
            SignatureScheme::Hmac(format) => {
                if let Some(name) = &format.timestamp_header {
                    text(name.as_bytes()).filter(is_recent)?;
                }
                Self::read_hmac(format, &header)?
            }
        };
        (!signature.tags.is_empty()).then_some(signature)
    }

    fn read_hmac<'a>(
        format: &HmacFormat,
        header: impl Fn(&[u8]) -> Option<&'a [u8]>,
    ) -> Option<Self> {
        let encoded = header(format.header.as_bytes())?.strip_prefix(format.prefix.as_bytes())?;
        let tag = match format.encoding {
            SignatureEncoding::Hex => hex::decode(encoded).ok()?,
            SignatureEncoding::Base64 => {
                STANDARD.decode(encoded).or_else(|_| STANDARD_NO_PAD.decode(encoded)).ok()?
            }
        };

        let render = |parts: &[SignedPart]| {
            let mut text = Vec::new();
            for part in parts {
                text.extend_from_slice(match part {
                    SignedPart::Text(fixed) => fixed.as_bytes(),
                    SignedPart::Header(name) => header(name.as_bytes())?,
                });
            }
            Some(text)
        };

        Some(Self {
            prefix: render(&format.before_body)?,
            suffix: render(&format.after_body)?,
            tags: vec![tag],
        })
    }
}

#[cfg(test)]
mod tests {
    use SignatureScheme::{GitHub, StandardWebhooks, Stripe};

    use super::*;

    const NOW: u64 = 1_700_000_000;
    const BODY: &str = r#"{"id":"evt_1"}"#;

    fn keys(scheme: SignatureScheme, values: &[&str]) -> Result<SigningKeys, SigningKeyError> {
        let entries = values.iter().zip(0..).map(|(it, n)| (format!("k{n}"), it.as_bytes().into()));
        SigningKeys::read(&entries.collect(), &scheme)
    }

    fn accepts(scheme: SignatureScheme, key: &str, headers: &[(&str, &str)], now: u64) -> bool {
        let header = |name: &[u8]| {
            let found = headers.iter().find(|(own, _)| own.as_bytes() == name);
            found.map(|(_, value)| value.as_bytes())
        };
        let keys = keys(scheme.clone(), &["b3RoZXI=", key]).unwrap();

        WebhookSignature::read(&scheme, header, now).is_some_and(|signature| {
            assert!(!keys.verify(&signature, b"another body"));
            keys.verify(&signature, BODY.as_bytes())
        })
    }

    // The tags in these tests come from `openssl dgst -sha256 -hmac secret`.
    #[test]
    fn github_signs_the_body() {
        let tag = "sha256=16abb10adb33ff9cff34f6a57fc2c0b902c11ea19fe73dae86f2940c235e7ed5";

        assert!(accepts(GitHub, "secret\n", &[("x-hub-signature-256", tag)], 0));
        assert!(!accepts(GitHub, "Secret", &[("x-hub-signature-256", tag)], 0));
        assert!(!accepts(GitHub, "secret", &[("x-hub-signature-256", &tag[..69])], 0));
        assert!(!accepts(GitHub, "secret", &[("x-hub-signature-256", "sha256=")], 0));
        assert!(!accepts(GitHub, "secret", &[], 0));
    }

    #[test]
    fn stripe_signs_a_recent_time() {
        let tag = "af784f27423c462e20039559cd4264140f7b7ed4c9090e26fd663faa5eeb8dda";
        let check =
            |value: &str, now| accepts(Stripe, "secret", &[("stripe-signature", value)], now);
        let valid = format!("t={NOW},v1=00,v1={tag},v0=11");

        assert_eq!([NOW - 300, NOW + 300].map(|now| check(&valid, now)), [true; 2]);
        assert_eq!([NOW - 301, NOW + 301].map(|now| check(&valid, now)), [false; 2]);
        assert!(!check(&format!("t={NOW},v0={tag}"), NOW));
        assert!(!check(&format!("t={},t={NOW},v1={tag}", NOW + 1_000), NOW + 1_000));
    }

    #[test]
    fn standard_webhooks_sign_the_id_and_a_recent_time() {
        let tags = "v1a,AAAA v1,AAAA v1,YUfPXMF+CtIN7o27jpSHYkV94hGGA4aYI7iZEJOj90g=";
        let check = |id, now| {
            let headers = [
                ("webhook-id", id),
                ("webhook-timestamp", "1700000000"),
                ("webhook-signature", tags),
            ];
            accepts(StandardWebhooks, "whsec_c2VjcmV0", &headers, now)
        };

        assert!(check("msg_1", NOW));
        assert!(!check("msg_2", NOW));
        assert!(!check("msg_1", NOW + 301));

        let svix =
            [("svix-id", "msg_1"), ("svix-timestamp", "1700000000"), ("svix-signature", tags)];
        assert!(accepts(StandardWebhooks, "whsec_c2VjcmV0", &svix, NOW));
    }

    #[test]
    fn a_configured_format_signs_its_parts_in_order() {
        // The signed text is that of Stripe's test.
        let tag = "v0=af784f27423c462e20039559cd4264140f7b7ed4c9090e26fd663faa5eeb8dda";
        let format = HmacFormat {
            header: "signature".into(),
            prefix: "v0=".into(),
            encoding: SignatureEncoding::Hex,
            timestamp_header: Some("time".into()),
            before_body: vec![SignedPart::Header("time".into()), SignedPart::Text(".".into())],
            after_body: Vec::new(),
        };
        let check = |format: &HmacFormat, headers: &[(&str, &str)], now| {
            accepts(SignatureScheme::Hmac(format.clone()), "secret", headers, now)
        };
        let headers = [("signature", tag), ("time", "1700000000")];

        assert!(check(&format, &headers, NOW));
        assert!(!check(&format, &headers, NOW + 301));
        assert!(!check(&format, &headers[..1], NOW));
        assert!(!check(&format, &[("signature", &tag[3..]), headers[1]], NOW));

        let after_body = vec![SignedPart::Text("x".into())];
        assert!(!check(&HmacFormat { after_body, ..format }, &headers, NOW));
    }

    #[test]
    fn white_space_around_a_key_is_noticed() {
        let is_padded = |value| keys(GitHub, &["a", value]).unwrap().has_padded_key();

        assert_eq!(["b\r\n", "b \n", " b"].map(is_padded), [false, true, true]);
    }

    #[test]
    fn unusable_keys_are_errors() {
        let error = |scheme, values: &[&str]| keys(scheme, values).unwrap_err();

        assert_eq!(error(GitHub, &[]), SigningKeyError::Count);
        assert_eq!(error(GitHub, &["a", "\n"]), SigningKeyError::Empty("k1".into()));
        assert_eq!(error(StandardWebhooks, &["whsec_"]), SigningKeyError::Empty("k0".into()));
        assert_eq!(error(StandardWebhooks, &["a b"]), SigningKeyError::NotBase64("k0".into()));
    }
}

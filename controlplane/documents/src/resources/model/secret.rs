//! The parsed form of a Secret document.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use credentials::{Credentials, EntryError};

use super::{Id, ModelReader, SourceLocation};
use crate::resources::tree::Node;

/// The type of Secrets that have a certificate.
const TLS: &str = "kubernetes.io/tls";

/// Values for jobs, credentials for AuthPolicies, or a certificate and its key.
#[derive(Clone)]
pub struct Secret {
    /// The Secret's namespace and name.
    pub id: Id,
    /// Source location of the Secret's name.
    pub location: SourceLocation,
    /// `tls.crt` and `tls.key`; none for a Secret of another type.
    pub pair: Option<(Vec<u8>, Vec<u8>)>,
    /// All values by key. Entries of `data` that are not base64 are left out.
    pub values: Arc<BTreeMap<String, Vec<u8>>>,
    /// The keys of the `data` entries that are not valid base64.
    undecodable: Vec<String>,
    credentials: OnceLock<Arc<Credentials>>,
}

impl Secret {
    /// Returns a copy of this Secret with a different source location.
    pub(in crate::resources) fn relocated(&self, location: SourceLocation) -> Self {
        Self { location, ..self.clone() }
    }

    /// The Secret's API keys and users, hashed once and shared by all configurations that contain
    /// this document.
    pub(crate) fn credentials(&self) -> &Arc<Credentials> {
        self.credentials.get_or_init(|| {
            let mut credentials = Credentials::read(&self.values);
            let errors = self.undecodable.iter().cloned().map(EntryError::NotBase64);
            credentials.key_errors.extend(errors.clone());
            if credentials.users.is_empty() {
                credentials.user_errors.splice(..0, errors);
            }
            credentials.into()
        })
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Secret({}, ***)", self.id)
    }
}

pub(super) fn read(
    id: Id,
    location: SourceLocation,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<Secret> {
    let values = Arc::new(values(document));
    let encoded =
        document.get("data").map_or(&[][..], Node::entries).iter().map(|entry| &entry.key);
    let undecodable = encoded.filter(|key| !values.contains_key(*key)).cloned().collect();
    if document.get("type").and_then(Node::text) != Some(TLS) {
        return Some(Secret {
            id,
            location,
            pair: None,
            values,
            undecodable,
            credentials: OnceLock::new(),
        });
    }
    let mut part = |name: &str| {
        let text = |field: &str| document.get(field)?.get(name);
        if let Some(plain) = text("stringData") {
            return plain.text().map(|text| text.as_bytes().to_vec());
        }
        let Some(encoded) = text("data") else {
            reader.error(document.at, format!("data.{name} is required with type: {TLS}"));
            return None;
        };
        let letters: String = encoded.text()?.split_ascii_whitespace().collect();
        let bytes = STANDARD.decode(letters);
        if bytes.is_err() {
            let text = format!("data.{name}: expected base64; stringData has plain text");
            reader.error(encoded.at, text);
        }
        bytes.ok()
    };
    let (certificate, key) = (part("tls.crt"), part("tls.key"));
    Some(Secret {
        id,
        location,
        pair: Some((certificate?, key?)),
        values,
        undecodable,
        credentials: OnceLock::new(),
    })
}

fn values(document: &Node) -> BTreeMap<String, Vec<u8>> {
    let texts = |field: &str| {
        let entries = document.get(field).map_or(&[][..], Node::entries).iter();
        entries.filter_map(|entry| Some((entry.key.clone(), entry.value.text()?)))
    };
    let decoded = texts("data").filter_map(|(key, text)| {
        let letters: String = text.split_ascii_whitespace().collect();
        Some((key, STANDARD.decode(letters).ok()?))
    });
    decoded.chain(texts("stringData").map(|(key, text)| (key, text.into()))).collect()
}

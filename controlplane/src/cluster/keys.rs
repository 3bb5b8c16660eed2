//! The requests and responses of the key browser.

use schemars::JsonSchema;
use serde::Serialize;

/// The error for a shard that does not respond in time.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "a shard is loading its keys, serves no slots, or is too busy; try again, or ask the primary"
)]
pub struct ShardStalled;

/// Selects the keys of a [`KeyPage`].
#[derive(Clone, Debug)]
pub struct KeySearch {
    /// The number of the database.
    pub db: u8,
    /// The glob pattern that keys must match.
    pub pattern: String,
    /// The position from which to scan; 0 at the start.
    pub cursor: u64,
    /// The number of keys to find.
    pub limit: usize,
    /// Whether to scan on until the time is up, and keep the largest keys.
    pub is_by_size: bool,
}

/// Response of `GET /api/v1/cache/keys`.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub struct KeyPage {
    /// The keys that were found. A page can be empty before the scan has ended.
    pub keys: Vec<KeyEntry>,
    /// The number of keys that this request has examined.
    pub scanned: usize,
    /// The `cursor` of the next request; 0 once the scan has ended.
    pub cursor: u64,
}

/// A key and its metadata.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyEntry {
    /// The key as text, shortened, and with unprintable bytes escaped.
    pub key: String,
    /// The first 1,024 bytes of the key in hexadecimal.
    pub hex: String,
    /// The key's type, as TYPE names it.
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// The memory of the key and its value.
    pub bytes: usize,
    /// The expiry in milliseconds since 1970, if the key has one.
    pub expires_at_ms: Option<u64>,
}

/// Response of `GET /api/v1/cache/value`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct KeyValue {
    /// The key.
    #[serde(flatten)]
    pub entry: KeyEntry,
    /// The first elements as pairs: a field and its value, a member and its score, or an empty name
    /// and a string.
    pub elements: Vec<[String; 2]>,
    /// Whether a part of the value is missing.
    pub truncated: bool,
}

//! The API keys of one Secret, indexed by their SHA-256 digests.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;
use std::ops::Range;

use sha2::{Digest, Sha256};

use crate::EntryError;

/// The prefix that marks a Secret's value as the SHA-256 digest of an API key.
const DIGEST_PREFIX: &str = "sha256:";

/// The SHA-256 digest of an API key. Comparing digests reveals nothing about a key through timing.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeyDigest([u8; 32]);

/// Maps API keys to the names of their consumers.
#[derive(Default)]
pub struct ApiKeys {
    consumers: HashMap<KeyDigest, Range<u32>, rapidhash::fast::RandomState>,
    /// All consumer names in one buffer, so that dropping a large table frees one allocation
    /// instead of one per name.
    names: String,
}

impl KeyDigest {
    /// Hashes a key.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        Self(Sha256::digest(key).into())
    }

    fn from_hex(digits: &[u8]) -> Option<Self> {
        hex::FromHex::from_hex(digits).ok().map(Self)
    }
}

/// Writes `sha256:HEX`, as a Secret accepts it.
impl fmt::Display for KeyDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{DIGEST_PREFIX}{}", hex::encode(self.0))
    }
}

impl ApiKeys {
    pub(crate) fn with_capacity(keys: usize) -> Self {
        let mut empty = Self::default();
        empty.consumers.reserve(keys);
        empty
    }

    /// The name of the consumer that has the key with this digest.
    #[must_use]
    pub fn consumer(&self, key: &KeyDigest) -> Option<&str> {
        self.consumers.get(key).map(|range| self.name(range))
    }

    /// All consumers with the digests of their keys, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &KeyDigest)> {
        self.consumers.iter().map(|(key, range)| (self.name(range), key))
    }

    fn name(&self, range: &Range<u32>) -> &str {
        &self.names[range.start as usize..range.end as usize]
    }

    /// Adds an entry of a Secret, whose `value` is a key or `sha256:HEX`.
    pub(crate) fn insert(&mut self, consumer: &str, value: &[u8]) -> Result<(), EntryError> {
        // A value that comes from a file often ends with a line break, which no header has.
        let value = crate::without_bom(value).trim_ascii();
        let prefixed = value.split_at_checked(DIGEST_PREFIX.len());
        let hex =
            prefixed.filter(|(prefix, _)| prefix.eq_ignore_ascii_case(DIGEST_PREFIX.as_bytes()));
        let digest = match (value, hex) {
            (_, Some((_, hex))) => {
                KeyDigest::from_hex(hex).ok_or_else(|| EntryError::Digest(consumer.into()))?
            }
            ([], None) => return Err(EntryError::EmptyKey(consumer.into())),
            (key, None) => KeyDigest::of(key),
        };
        let start = self.names.len() as u32;
        match self.consumers.entry(digest) {
            Entry::Vacant(entry) => {
                self.names.push_str(consumer);
                entry.insert(start..self.names.len() as u32);
                Ok(())
            }
            Entry::Occupied(entry) => {
                let first = entry.get().clone();
                Err(EntryError::SharedKey(self.name(&first).into(), consumer.into()))
            }
        }
    }
}

//! The bytes of a compiled configuration, validated once and then read in place.
//!
//! Uses `unsafe` to access the rkyv archive without validating it each time. The only mutation sets
//! the configuration's version number (generation) in a private copy.

#![allow(unsafe_code)]

use std::fmt;
use std::ops::Deref;

use rkyv::munge::munge;
use rkyv::util::AlignedVec;

use super::tables::{ArchivedConfig, Config};

/// An immutable configuration. It derefs to the tables.
#[derive(Clone)]
pub struct CompiledConfig(AlignedVec);

/// Why bytes are not a valid compiled configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvalidConfig {
    /// rkyv's layout validation failed.
    Layout(String),
    /// A table has an out-of-range reference.
    Content(&'static str),
}

impl CompiledConfig {
    /// Validates the bytes and keeps them.
    ///
    /// # Errors
    /// If the layout is invalid or a reference is out of range.
    pub fn from_bytes(bytes: AlignedVec) -> Result<Self, InvalidConfig> {
        let root = rkyv::access::<ArchivedConfig, rkyv::rancor::Error>(&bytes)
            .map_err(|reason| InvalidConfig::Layout(reason.to_string()))?;
        root.check().map_err(InvalidConfig::Content)?;
        Ok(Self(bytes))
    }

    pub(super) fn of(config: &Config) -> Result<Self, InvalidConfig> {
        let bytes = rkyv::to_bytes::<rkyv::rancor::Error>(config)
            .map_err(|reason| InvalidConfig::Layout(reason.to_string()))?;
        Self::from_bytes(bytes)
    }

    /// Returns a copy of the configuration with another version number (generation).
    #[must_use]
    pub fn with_generation(&self, generation: u64) -> Self {
        let mut bytes = self.0.clone();
        // SAFETY: these are the bytes that `from_bytes` has validated as this very type. The number
        // may be any, and nothing else is written.
        let root = unsafe { rkyv::access_unchecked_mut::<ArchivedConfig>(&mut bytes) };
        munge!(let ArchivedConfig { generation: number, .. } = root);
        *number.unseal() = generation.into();
        Self(bytes)
    }

    /// The serialized configuration, as accepted by [`CompiledConfig::from_bytes`].
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl Deref for CompiledConfig {
    type Target = ArchivedConfig;

    fn deref(&self) -> &ArchivedConfig {
        // SAFETY: every `CompiledConfig` holds bytes that `from_bytes` has validated as this type,
        // and they are immutable.
        unsafe { rkyv::access_unchecked::<ArchivedConfig>(&self.0) }
    }
}

impl fmt::Debug for CompiledConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("bytes", &self.0.len()).finish_non_exhaustive()
    }
}

impl fmt::Display for InvalidConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Layout(reason) => write!(f, "the bytes are no compiled configuration: {reason}"),
            Self::Content(what) => write!(f, "the compiled configuration is inconsistent: {what}"),
        }
    }
}

impl std::error::Error for InvalidConfig {}

const _: () = {
    const fn shared_by_threads<T: Send + Sync>() {}
    shared_by_threads::<CompiledConfig>();
};

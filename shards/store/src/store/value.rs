//! String values and key metadata in the store's interface.

#![forbid(unsafe_code)]

use base::time::UnixMs;

use super::memory::blob::Blob;
use super::types::object::Kind;

/// A stored string.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// A string of up to about 16 KiB, stored in its entry.
    Inline(&'a [u8]),
    /// A large, reference-counted string.
    Blob(&'a Blob),
}

impl<'a> Value<'a> {
    /// The string's bytes.
    pub fn bytes(self) -> &'a [u8] {
        match self {
            Self::Inline(bytes) => bytes,
            Self::Blob(blob) => blob.bytes(),
        }
    }
}

impl Value<'_> {
    /// Converts to an owned value, copying an inline string and sharing a blob.
    pub fn to_owned(self) -> OwnedValue {
        match self {
            Self::Inline(bytes) => OwnedValue::Bytes(bytes.into()),
            Self::Blob(blob) => OwnedValue::Blob(blob.clone()),
        }
    }
}

/// A value or key that does not borrow the store.
#[derive(Clone, Debug)]
pub enum OwnedValue {
    /// A copy of an inline string.
    Bytes(Box<[u8]>),
    /// A shared reference to a large string.
    Blob(Blob),
}

impl OwnedValue {
    /// Borrows the value.
    pub fn as_value(&self) -> Value<'_> {
        match self {
            Self::Bytes(bytes) => Value::Inline(bytes),
            Self::Blob(blob) => Value::Blob(blob),
        }
    }
}

/// A value to store.
#[derive(Clone, Debug)]
pub enum NewValue<'a> {
    /// Bytes that the store copies.
    Bytes(&'a [u8]),
    /// A blob that the store keeps without copying.
    Blob(Blob),
}

/// The effect of a write on the key's expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// Keep the current expiry.
    Keep,
    /// Clear the expiry.
    Never,
    /// Expire at this time.
    At(UnixMs),
}

/// The metadata of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryInfo {
    /// The value's type.
    pub kind: Kind,
    /// The key's expiry time, if any.
    pub expiry: Option<UnixMs>,
    /// Seconds since the key was last read or written.
    pub idle_seconds: u64,
    /// The LFU counter, after decay.
    pub uses: u8,
    /// A flag that affects `OBJECT ENCODING`. For a string: whether APPEND or SETRANGE modified it.
    /// For a small set: whether it ever held a non-integer.
    pub modified: bool,
    /// Memory used by the key and value, including overhead.
    pub bytes: usize,
}

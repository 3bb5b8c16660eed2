//! The form in which a value moves to the store of another thread.

#![forbid(unsafe_code)]

use base::time::UnixMs;

use super::{BlobSource, Kind, MovedEntry, MovedItem, MovedValue, Object, SendBlob};

/// A [`MovedEntry`] in transit between threads.
#[derive(Debug)]
pub struct SendEntry {
    value: SendValue,
    expiry: Option<UnixMs>,
    kind: Kind,
    marked: bool,
    item: MovedItem,
}

#[derive(Debug)]
enum SendValue {
    Bytes(Vec<u8>),
    Long(SendBlob),
    Object(Object),
}

impl SendEntry {
    /// Detaches `entry` from the store that `blobs` belongs to.
    pub fn pack(entry: MovedEntry, blobs: &BlobSource) -> Self {
        let MovedEntry { value, expiry, kind, marked, item } = entry;
        let value = match value {
            MovedValue::Bytes(bytes) => SendValue::Bytes(bytes),
            MovedValue::Blob(blob) => SendValue::Long(blobs.detach(blob)),
            MovedValue::Object(object) => SendValue::Object(object),
        };
        Self { value, expiry, kind, marked, item }
    }

    /// Charges the entry to the store that `blobs` belongs to.
    pub fn unpack(self, blobs: &BlobSource) -> MovedEntry {
        let Self { value, expiry, kind, marked, item } = self;
        let value = match value {
            SendValue::Bytes(bytes) => MovedValue::Bytes(bytes),
            SendValue::Long(detached) => MovedValue::Blob(blobs.adopt(detached)),
            SendValue::Object(object) => MovedValue::Object(object),
        };
        MovedEntry { value, expiry, kind, marked, item }
    }
}

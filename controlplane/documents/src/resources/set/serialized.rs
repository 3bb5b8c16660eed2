//! The serialized form of documents in files and snapshots. Documents borrow from the input until
//! they are compressed, since there may be a million jobs.

use std::borrow::Cow;

use serde::Deserialize;

use super::document::Key;
use crate::resources::{ReadOnce, Stored};

/// A form of a document's [`Key`] (kind, namespace and name) that borrows its strings, for
/// serialization without copies.
#[derive(Deserialize)]
pub(crate) struct SerializedKey<'a> {
    #[serde(borrow)]
    pub(crate) kind: Cow<'a, str>,
    #[serde(borrow)]
    pub(crate) namespace: Cow<'a, str>,
    #[serde(borrow)]
    pub(crate) name: Cow<'a, str>,
}

/// A form of a stored document ([`Stored`]) that borrows its text, for serialization without
/// copies.
#[derive(Deserialize)]
pub(crate) struct SerializedDocument<'a> {
    #[serde(borrow)]
    pub(crate) text: Cow<'a, str>,
    pub(crate) created: u64,
    pub(crate) changed: u64,
}

impl<'a> From<&'a Key> for SerializedKey<'a> {
    fn from(Key { kind, namespace, name }: &'a Key) -> Self {
        Self { kind: kind.into(), namespace: namespace.into(), name: name.into() }
    }
}

impl From<SerializedKey<'_>> for Key {
    fn from(SerializedKey { kind, namespace, name }: SerializedKey<'_>) -> Self {
        Self { kind: kind.into(), namespace: namespace.into(), name: name.into() }
    }
}

impl<'a> From<&'a Stored> for SerializedDocument<'a> {
    fn from(Stored { text, created, changed, .. }: &'a Stored) -> Self {
        Self { text: (&**text).into(), created: *created, changed: *changed }
    }
}

impl From<SerializedDocument<'_>> for Stored {
    fn from(SerializedDocument { text, created, changed }: SerializedDocument<'_>) -> Self {
        Self { text: text.into(), created, changed, read: ReadOnce::default() }
    }
}

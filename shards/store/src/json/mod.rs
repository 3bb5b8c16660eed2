//! JSON values with ordered objects: their text and binary forms, and the paths that select parts.
//!
//! `serde_json` parses the text and `jsonpath-rust` the paths. A part of a value is addressed by its
//! [`Location`], which is also what the journal records.
#![forbid(unsafe_code)]

pub(crate) mod cbor;
mod dialect;
mod elements;
mod filter;
mod members;
mod path;
mod select;
mod string;
#[cfg(test)]
mod tests;
mod text;
mod text_parts;

pub use elements::Elements;
pub use members::Members;
pub use path::{Path, Step, follow};
pub use select::Match;
pub use string::JsonString;
pub use text::{Style, TextWriter};
pub(crate) use text_parts::TextCursor;

use crate::heap::allocation;
use crate::pace;

/// Maximum nesting of arrays and objects, which is also that of `serde_json`.
pub const MAX_DEPTH: usize = 127;
/// Maximum memory of a JSON document. It is limited because a command may read or copy a document
/// all at once.
pub const MAX_BYTES: usize = 128 << 20;
/// Maximum length of the text that one command returns.
pub const MAX_TEXT_BYTES: usize = 512 << 20;

/// The address of a value in a JSON document: the index of each element or member on the way from
/// the root.
pub type Location = Vec<u32>;

/// A JSON value.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Json {
    /// `null`.
    #[default]
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number without a fraction or an exponent.
    Integer(i64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
    /// A finite number that is not a 64-bit integer.
    Float(f64),
    /// A string.
    String(JsonString),
    /// An array.
    Array(Elements),
    /// An object.
    Object(Members),
}

const _: () = assert!(size_of::<Json>() == 24, "each element of an array has this size");

/// Why a text, a path or a change is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    /// The text is not JSON. The message has the line and column.
    #[error("{0}")]
    Syntax(String),
    /// The path is not valid.
    #[error("JSON Path error: {0}")]
    Path(&'static str),
    /// The document would be nested deeper than [`MAX_DEPTH`].
    #[error("recursion limit exceeded")]
    TooDeep,
    /// The document would exceed [`MAX_BYTES`], or a text [`MAX_TEXT_BYTES`].
    #[error("a JSON document is limited to 128 MiB, and a reply to 512 MiB")]
    TooLarge,
    /// The node has no room for the matches of a path, or for a text.
    #[error("not enough memory")]
    NoRoom,
}

impl Json {
    /// The name that JSON.TYPE reports.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "boolean",
            Self::Integer(_) | Self::Unsigned(_) => "integer",
            Self::Float(_) => "number",
            Self::String(_) => "string",
            Self::Array(_) => "array",
            Self::Object(_) => "object",
        }
    }

    /// The value as a float, if it is a number.
    pub fn as_f64(&self) -> Option<f64> {
        match *self {
            Self::Integer(number) => Some(number as f64),
            Self::Unsigned(number) => Some(number as f64),
            Self::Float(number) => Some(number),
            _ => None,
        }
    }

    /// The array element, or the value of the object member, at index `position`.
    pub(crate) fn child(&self, position: usize) -> Option<&Self> {
        match self {
            Self::Array(items) => items.get(position),
            Self::Object(members) => members.value(position),
            _ => None,
        }
    }

    /// The elements of an array, or the values of an object.
    pub(crate) fn children(&self) -> impl Iterator<Item = &Self> {
        let (items, members) = match self {
            Self::Array(items) => (&**items, None),
            Self::Object(members) => (&[][..], Some(members)),
            _ => (&[][..], None),
        };
        items.iter().chain(members.into_iter().flat_map(Members::iter).map(|(_, value)| value))
    }

    pub(crate) fn at(&self, location: &[u32]) -> Option<&Self> {
        location.iter().try_fold(self, |value, position| value.child(*position as usize))
    }

    pub(crate) fn at_mut(&mut self, location: &[u32]) -> Option<&mut Self> {
        location.iter().try_fold(self, |value, position| match value {
            Self::Array(items) => items.get_mut(*position as usize),
            Self::Object(members) => members.value_mut(*position as usize),
            _ => None,
        })
    }

    /// The maximum nesting depth of arrays and objects in this value.
    pub(crate) fn depth(&self) -> usize {
        pace::item();

        match self {
            Self::Array(_) | Self::Object(_) => {
                1 + self.children().map(Self::depth).max().unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Estimated heap memory of the value.
    pub fn content_bytes(&self) -> usize {
        pace::item();

        let inner_bytes = match self {
            Self::Array(items) => items.iter().map(Self::content_bytes).sum(),
            Self::Object(members) => {
                members.iter().map(|(name, value)| name.heap_bytes() + value.content_bytes()).sum()
            }
            _ => 0,
        };
        self.own_bytes() + inner_bytes
    }

    /// Heap memory of the value, without that of its children and their names.
    pub(crate) fn own_bytes(&self) -> usize {
        match self {
            Self::String(text) => text.heap_bytes(),
            Self::Array(items) => Elements::heap_bytes_for(items.len()),
            Self::Object(members) => Members::heap_bytes_for(members.len()),
            _ => 0,
        }
    }
}

impl From<u64> for Json {
    fn from(number: u64) -> Self {
        i64::try_from(number).map_or(Self::Unsigned(number), Self::Integer)
    }
}

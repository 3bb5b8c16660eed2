//! JSON values with ordered objects: their text and binary forms, and the paths that select parts.
//!
//! `serde_json` parses the text and `jsonpath-rust` the paths. A part of a value is addressed by its
//! [`Location`], which is also what the journal records.
#![forbid(unsafe_code)]

pub(crate) mod cbor;
mod dialect;
mod filter;
mod path;
mod select;
#[cfg(test)]
mod tests;
mod text;

use indexmap::IndexMap;

pub use path::Path;
pub(crate) use path::{Step, follow};
pub use select::Match;
pub use text::Style;
pub(crate) use text::TextWriter;

/// Maximum nesting of arrays and objects, which is also that of `serde_json`.
pub const MAX_DEPTH: usize = 127;
/// Maximum memory of a JSON document. It is limited because a snapshot must serialize a document
/// all at once.
pub const MAX_BYTES: usize = 128 << 20;
/// Maximum length of the text that one command returns.
pub const MAX_TEXT_BYTES: usize = 512 << 20;

/// Memory of an empty JSON object.
const OBJECT_BYTES: usize = size_of::<Members>() + 64;
const MEMBER_BYTES: usize = size_of::<(u64, Box<str>, Json)>() + 16;

/// The members of an object, in the order of their insertion.
pub type Members = IndexMap<Box<str>, Json, rapidhash::fast::RandomState>;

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
    String(String),
    /// An array.
    Array(Vec<Json>),
    /// An object.
    Object(Box<Members>),
}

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
}

/// Memory of a heap allocation, with the allocator's overhead.
pub(crate) fn allocation(len: usize) -> usize {
    if len == 0 { 0 } else { (len + 8).next_multiple_of(16).max(32) }
}

/// The memory that a member called `name` adds to a JSON object, excluding the heap memory of its
/// value.
pub(crate) fn member_bytes(name: &str) -> usize {
    MEMBER_BYTES + allocation(name.len())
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

    pub(crate) fn as_f64(&self) -> Option<f64> {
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
            Self::Object(members) => members.get_index(position).map(|(_, value)| value),
            _ => None,
        }
    }

    /// The elements of an array, or the values of an object.
    pub(crate) fn children(&self) -> impl Iterator<Item = &Self> {
        (0..).map_while(|position| self.child(position))
    }

    pub(crate) fn at_mut(&mut self, location: &[u32]) -> Option<&mut Self> {
        location.iter().try_fold(self, |value, position| match value {
            Self::Array(items) => items.get_mut(*position as usize),
            Self::Object(members) => members.get_index_mut(*position as usize).map(|it| it.1),
            _ => None,
        })
    }

    /// The maximum nesting depth of arrays and objects in this value.
    pub(crate) fn depth(&self) -> usize {
        match self {
            Self::Array(_) | Self::Object(_) => {
                1 + self.children().map(Self::depth).max().unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Estimated heap memory of the value.
    pub fn content_bytes(&self) -> usize {
        self.own_bytes() + self.children().map(Self::content_bytes).sum::<usize>()
    }

    /// Heap memory of the value, without the content of its children.
    fn own_bytes(&self) -> usize {
        match self {
            Self::String(text) => allocation(text.len()),
            Self::Array(items) => size_of_val(items.as_slice()),
            Self::Object(members) => {
                OBJECT_BYTES + members.keys().map(|it| member_bytes(it)).sum::<usize>()
            }
            _ => 0,
        }
    }
}

impl From<u64> for Json {
    fn from(number: u64) -> Self {
        i64::try_from(number).map_or(Self::Unsigned(number), Self::Integer)
    }
}

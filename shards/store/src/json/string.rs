//! The strings and member names of JSON values. Most are short, and need no allocation.

use std::borrow::Borrow;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

use serde::de::{self, Deserialize, Deserializer, Visitor};

use super::allocation;

/// Maximum length of a string without an allocation.
const INLINE_BYTES: usize = 22;
/// A byte that is never valid in UTF-8.
const PLACEHOLDER_MARK: u8 = 0xff;

/// A UTF-8 string of 24 bytes.
#[derive(Clone)]
pub struct JsonString(Repr);

#[derive(Clone)]
enum Repr {
    Inline(u8, [u8; INLINE_BYTES]),
    Heap(Box<str>),
}

impl JsonString {
    fn inline(text: &[u8]) -> Self {
        let mut bytes = [0; INLINE_BYTES];
        bytes[..text.len()].copy_from_slice(text);
        Self(Repr::Inline(text.len() as u8, bytes))
    }

    /// A key that differs from all names, and from the placeholders with other numbers.
    pub(super) fn placeholder(number: u32) -> Self {
        let [a, b, c, d] = number.to_le_bytes();
        Self::inline(&[PLACEHOLDER_MARK, a, b, c, d])
    }

    pub(super) fn is_placeholder(&self) -> bool {
        self.bytes().first() == Some(&PLACEHOLDER_MARK)
    }

    /// The content, without the check of UTF-8 that `deref` needs.
    pub(super) fn bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Repr::Heap(text) => text.as_bytes(),
        }
    }

    /// The heap memory of a string of `len` bytes.
    pub(crate) fn heap_bytes_for(len: usize) -> usize {
        if len <= INLINE_BYTES { 0 } else { allocation(len) }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        Self::heap_bytes_for(self.bytes().len())
    }

    pub(crate) fn push_str(&mut self, tail: &str) {
        let Repr::Heap(text) = &mut self.0 else {
            *self = [&**self, tail].concat().as_str().into();
            return;
        };
        let mut longer = std::mem::take(text).into_string();
        longer.reserve_exact(tail.len());
        longer.push_str(tail);
        *text = longer.into();
    }
}

impl From<&str> for JsonString {
    fn from(text: &str) -> Self {
        match text.len() {
            ..=INLINE_BYTES => Self::inline(text.as_bytes()),
            _ => Self(Repr::Heap(text.into())),
        }
    }
}

impl Deref for JsonString {
    type Target = str;

    fn deref(&self) -> &str {
        match &self.0 {
            // Only a placeholder is invalid.
            Repr::Inline(..) => str::from_utf8(self.bytes()).unwrap_or_default(),
            Repr::Heap(text) => text,
        }
    }
}

impl Borrow<[u8]> for JsonString {
    fn borrow(&self) -> &[u8] {
        self.bytes()
    }
}

impl PartialEq for JsonString {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for JsonString {}

impl Hash for JsonString {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes().hash(state);
    }
}

impl fmt::Debug for JsonString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl<'de> Deserialize<'de> for JsonString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct StringVisitor;

        impl Visitor<'_> for StringVisitor {
            type Value = JsonString;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<JsonString, E> {
                Ok(text.into())
            }
        }

        deserializer.deserialize_str(StringVisitor)
    }
}

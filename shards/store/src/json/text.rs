//! Parses and writes JSON text.

use std::fmt;

use base::room;
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};

use super::members::Member;
use super::{Json, JsonError, JsonString, MAX_BYTES, MAX_TEXT_BYTES};
use crate::pace;

/// The white space of JSON.GET's options INDENT, NEWLINE and SPACE.
#[derive(Clone, Copy, Debug, Default)]
pub struct Style<'a> {
    /// The indentation, written once per nesting level at the start of a line.
    pub indent: &'a [u8],
    /// The text written at the end of each line.
    pub newline: &'a [u8],
    /// The text written after the colon of an object member.
    pub space: &'a [u8],
}

/// Builds a value from the events of `serde_json`.
#[derive(Default)]
struct Builder<'a> {
    /// The JSON text after the last parsed float, from which the next float is parsed again for
    /// exactness.
    rest: &'a [u8],
    /// Number of integers that `serde_json` has reported since the last float, which must be
    /// skipped to find the next float in the text.
    integers: usize,
    bytes: usize,
    /// The children so far of all open arrays and objects. Each container is allocated once, when its
    /// size is known.
    items: Vec<Json>,
    members: Vec<Member>,
}

impl Builder<'_> {
    /// Parses the next float again from the text, because `serde_json` can be off in the last digit.
    fn exact_float(&mut self) -> Option<f64> {
        let mut token: &[u8] = &[];
        for _ in 0..=std::mem::take(&mut self.integers) {
            let (mut in_string, mut is_escaped) = (false, false);
            let start = pace::each(self.rest).position(|byte| {
                in_string ^= *byte == b'"' && !is_escaped;
                is_escaped = *byte == b'\\' && !is_escaped;
                !in_string && matches!(byte, b'-' | b'0'..=b'9')
            })?;
            let len = self.rest[start..]
                .iter()
                .take_while(|byte| b"+-.0123456789eE".contains(byte))
                .count();
            (token, self.rest) = self.rest[start..].split_at(len);
        }
        str::from_utf8(token).ok()?.parse().ok().filter(|number: &f64| number.is_finite())
    }

    /// Counts a finished array or object, of which `charged` bytes have been counted already.
    fn finish<E: de::Error>(&mut self, container: Json, charged: usize) -> Result<Json, E> {
        self.charge(container.own_bytes().saturating_sub(charged)).map(|()| container)
    }

    fn charge<E: de::Error>(&mut self, bytes: usize) -> Result<(), E> {
        pace::lookup();
        pace::bytes(bytes);

        self.bytes += bytes;
        if self.bytes > MAX_BYTES { Err(E::custom(JsonError::TooLarge)) } else { Ok(()) }
    }
}

impl<'de> DeserializeSeed<'de> for &mut Builder<'_> {
    type Value = Json;

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<Json, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Builder<'_> {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Bool(value))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Json, E> {
        self.integers += 1;
        Ok(Json::Integer(number))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Json, E> {
        self.integers += 1;
        Ok(number.into())
    }

    fn visit_f64<E>(self, number: f64) -> Result<Json, E> {
        Ok(Json::Float(self.exact_float().unwrap_or(number)))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Json, E> {
        self.charge(JsonString::heap_bytes_for(text.len()))?;
        Ok(Json::String(text.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Json, A::Error> {
        let start = self.items.len();
        while let Some(item) = input.next_element_seed(&mut *self)? {
            self.charge(size_of::<Json>())?;
            pace::push(&mut self.items, item);
        }
        let items: Vec<Json> = pace::each(self.items.drain(start..)).collect();
        let charged = size_of_val(&*items);
        self.finish(Json::Array(items.into()), charged)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Json, A::Error> {
        let start = self.members.len();
        while let Some(name) = input.next_key::<JsonString>()? {
            self.charge(size_of::<Member>() + name.heap_bytes())?;
            let value = input.next_value_seed(&mut *self)?;
            pace::push(&mut self.members, (name, value));
        }
        let members: Vec<Member> = pace::each(self.members.drain(start..)).collect();
        let charged = size_of_val(&*members);
        self.finish(Json::Object(members.into()), charged)
    }
}

impl Json {
    /// Parses a text.
    ///
    /// # Errors
    /// If the text is not JSON, or exceeds a limit.
    pub fn parse(text: &[u8]) -> Result<Self, JsonError> {
        let mut input = serde_json::Deserializer::from_slice(text);
        let mut builder = Builder { rest: text, ..Builder::default() };
        let value = (&mut builder).deserialize(&mut input);
        pace::free(builder.items);
        pace::free(builder.members);

        value
            .and_then(|value| input.end().map(|()| value))
            .map_err(|error| JsonError::Syntax(error.to_string()))
    }

    /// Serializes the value as compact JSON text.
    pub fn to_text(&self) -> Vec<u8> {
        let mut writer = TextWriter { max_len: usize::MAX, ..TextWriter::new(Style::default()) };
        let written = writer.value(self);
        debug_assert!(written.is_ok(), "the length is not limited");
        writer.out
    }
}

/// An upper bound of the length of `text` with its escapes.
fn max_escaped_len(text: &str) -> usize {
    let added = |byte: &u8| 5 * u32::from(*byte < b' ') + u32::from(matches!(byte, b'"' | b'\\'));
    let added_to = |piece: &[u8]| piece.iter().map(added).sum::<u32>() as usize;

    text.len() + pace::pieces(text.as_bytes()).map(added_to).sum::<usize>()
}

/// Writes JSON text, including arrays and objects assembled from borrowed values.
pub struct TextWriter<'a> {
    /// The text written so far.
    pub out: Vec<u8>,
    style: Style<'a>,
    depth: usize,
    max_len: usize,
}

impl<'a> TextWriter<'a> {
    /// Creates a writer with empty output.
    pub fn new(style: Style<'a>) -> Self {
        Self { out: Vec::with_capacity(128), style, depth: 0, max_len: MAX_TEXT_BYTES }
    }

    /// Appends a value.
    pub fn value(&mut self, value: &Json) -> Result<(), JsonError> {
        match value {
            Json::Null => self.scalar(&()),
            Json::Bool(value) => self.scalar(value),
            Json::Integer(number) => self.scalar(number),
            Json::Unsigned(number) => self.scalar(number),
            Json::Float(number) => self.scalar(number),
            Json::String(text) => self.string(text),
            Json::Array(items) => self.array(items.iter()),
            Json::Object(members) => {
                self.object(members.iter().map(|(name, value)| (&**name, value)), Self::value)
            }
        }
    }

    /// Appends an array of these values.
    pub fn array<'v>(
        &mut self,
        items: impl IntoIterator<Item = &'v Json>,
    ) -> Result<(), JsonError> {
        self.container(*b"[]", items, Self::value)
    }

    /// Appends an object with these members.
    pub fn object<'n, T>(
        &mut self,
        members: impl IntoIterator<Item = (&'n str, T)>,
        mut write: impl FnMut(&mut Self, T) -> Result<(), JsonError>,
    ) -> Result<(), JsonError> {
        self.container(*b"{}", members, |this, (name, value)| {
            this.string(name)?;
            this.out.push(b':');
            this.white_space(this.style.space)?;
            write(this, value)
        })
    }

    fn container<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T) -> Result<(), JsonError>,
    ) -> Result<(), JsonError> {
        let mut is_empty = true;
        self.out.push(open);
        self.depth += 1;
        for item in items {
            pace::lookup();
            self.ask(size_of::<Json>())?;
            pace::keep_room(&mut self.out);
            self.out.extend((!std::mem::take(&mut is_empty)).then_some(b','));
            self.new_line()?;
            write(self, item)?;
        }
        self.depth -= 1;
        if !is_empty {
            self.new_line()?;
        }
        self.raw(&[close])
    }

    /// Asks for room before a long text of a reply grows by about `len` bytes.
    #[inline]
    fn ask(&self, len: usize) -> Result<(), JsonError> {
        let is_exempt = self.out.len() + len < room::STEP_BYTES || self.max_len == usize::MAX;

        if is_exempt || room::take(len + pace::growth_copy(&self.out, len)) {
            Ok(())
        } else {
            Err(JsonError::NoRoom)
        }
    }

    fn new_line(&mut self) -> Result<(), JsonError> {
        self.white_space(self.style.newline)?;
        let levels = if self.style.indent.is_empty() { 0 } else { self.depth };
        (0..levels).try_for_each(|_| self.white_space(self.style.indent))
    }

    #[inline]
    fn white_space(&mut self, bytes: &[u8]) -> Result<(), JsonError> {
        if bytes.is_empty() {
            return Ok(());
        }

        self.ask(bytes.len())?;
        self.raw(bytes)
    }

    #[inline]
    fn string(&mut self, text: &str) -> Result<(), JsonError> {
        /// The length of the longest escape of one byte.
        const MAX_ESCAPE_BYTES: usize = 6;

        // Counting the escapes takes time, so it is left out if they fit in any case.
        let escapes_fit = text.len() < room::STEP_BYTES
            || self.max_len == usize::MAX
            || room::has(room::Need::Work, MAX_ESCAPE_BYTES * text.len());
        let len = if escapes_fit { text.len() } else { max_escaped_len(text) };

        self.ask(len)?;
        self.scalar(text)
    }

    fn raw(&mut self, bytes: &[u8]) -> Result<(), JsonError> {
        self.out.extend_from_slice(bytes);
        if self.out.len() > self.max_len { Err(JsonError::TooLarge) } else { Ok(()) }
    }

    fn scalar(&mut self, value: &(impl serde::Serialize + ?Sized)) -> Result<(), JsonError> {
        let start = self.out.len();
        serde_json::to_writer(&mut self.out, value)
            .map_err(|error| JsonError::Syntax(error.to_string()))?;

        pace::bytes(self.out.len() - start);
        self.raw(&[])
    }
}

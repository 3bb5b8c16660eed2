//! Encodes Lua values as JSON.

#![forbid(unsafe_code)]

use std::io::Write;
use std::ops::ControlFlow;

use base::room::STEP_BYTES;
use store::number::write_general;

use super::{DEPTH_MAX, InvalidNumbers, Options};
use crate::script::arguments::Failed;
use crate::script::engine::{NO_MEMORY, is_too_large, lacks_room_for_copy};
use crate::script::stack::{Item, TableRef};
use crate::script::steps;

/// Appends a Lua value to `out` as JSON.
pub(super) fn encode(value: Item<'_>, options: Options, out: &mut Vec<u8>) -> Result<(), Failed> {
    Writer { out, options }.value(value, 0)
}

struct Writer<'a> {
    out: &'a mut Vec<u8>,
    options: Options,
}

fn refused(value: Item<'_>, reason: &str) -> Failed {
    Failed::Message(format!("Cannot serialise {}: {reason}", value.type_name()))
}

impl Writer<'_> {
    fn value(&mut self, value: Item<'_>, depth: u32) -> Result<(), Failed> {
        if is_too_large(self.out.len()) {
            return Err("not enough memory".into());
        }
        match value {
            Item::Nil | Item::Null => self.out.extend_from_slice(b"null"),
            Item::Boolean(true) => self.out.extend_from_slice(b"true"),
            Item::Boolean(false) => self.out.extend_from_slice(b"false"),
            Item::Number(number) => self.number(number)?,
            Item::String(text) => self.string(text)?,
            Item::Table(table) => self.table(table, depth + 1)?,
            Item::Other(_) => return Err(refused(value, "type not supported")),
        }
        Ok(())
    }

    fn table(&mut self, table: TableRef<'_>, depth: u32) -> Result<(), Failed> {
        if depth > self.options.encode_depth.min(DEPTH_MAX) {
            return Err(format!("Cannot serialise, excessive nesting ({depth})").into());
        }
        match self.array_len(table)? {
            0 => self.object(table, depth),
            len => self.array(table, len, depth),
        }
    }

    /// The length of a Lua table that is to be encoded as a JSON array, which is its highest index;
    /// 0 if it is to be encoded as an object.
    fn array_len(&self, table: TableRef<'_>) -> Result<u64, Failed> {
        let (mut max, mut items) = (0, 0_u64);
        table.for_each(|key, _| {
            let Some(index @ 1..) = key.integer() else {
                max = 0;
                return Ok(ControlFlow::Break(()));
            };
            (max, items) = (max.max(index as u64), items + 1);
            Ok(ControlFlow::Continue(()))
        })?;
        let Options { sparse_convert, sparse_ratio, sparse_safe, .. } = self.options;
        let ratio = u64::from(sparse_ratio);
        if ratio > 0 && max > items * ratio && max > u64::from(sparse_safe) {
            if !sparse_convert {
                return Err(refused(Item::Table(table), "excessively sparse array"));
            }
            return Ok(0);
        }
        Ok(max)
    }

    fn array(&mut self, table: TableRef<'_>, len: u64, depth: u32) -> Result<(), Failed> {
        let mut separator = b'[';
        table.for_each_element(len, |value| {
            self.out.push(std::mem::replace(&mut separator, b','));
            self.value(value, depth)
        })?;
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, table: TableRef<'_>, depth: u32) -> Result<(), Failed> {
        self.out.push(b'{');
        let mut separator = None;
        table.for_each(|key, value| {
            self.out.extend(separator.replace(b','));
            match key {
                Item::String(text) => self.string(text)?,
                Item::Number(number) => {
                    self.out.push(b'"');
                    self.number(number)?;
                    self.out.push(b'"');
                }
                _ => return Err(refused(key, "table key must be a number or string")),
            }
            self.out.push(b':');
            self.value(value, depth).map(ControlFlow::Continue)
        })?;
        self.out.push(b'}');
        Ok(())
    }

    fn number(&mut self, number: f64) -> Result<(), Failed> {
        steps::charge(steps::VALUE);
        match self.options.encode_invalid {
            _ if number.is_finite() => write_general(self.out, number, self.options.precision),
            InvalidNumbers::Refused => {
                return Err(refused(Item::Number(number), "must not be NaN or Inf"));
            }
            InvalidNumbers::Null => self.out.extend_from_slice(b"null"),
            InvalidNumbers::Written if number.is_nan() => self.out.extend_from_slice(b"nan"),
            InvalidNumbers::Written if number > 0.0 => self.out.extend_from_slice(b"inf"),
            InvalidNumbers::Written => self.out.extend_from_slice(b"-inf"),
        }
        Ok(())
    }

    fn string(&mut self, mut text: &[u8]) -> Result<(), Failed> {
        self.out.push(b'"');

        // Escapes make a string up to six times as long, so a long one asks as it grows.
        while let Some((piece, rest)) = text.split_at_checked(STEP_BYTES) {
            if lacks_room_for_copy(self.out.len()) {
                return Err(NO_MEMORY.into());
            }
            self.escape(piece);
            text = rest;
        }

        self.escape(text);
        self.out.push(b'"');
        Ok(())
    }

    fn escape(&mut self, mut text: &[u8]) {
        let is_escaped = |byte: &u8| matches!(byte, 0..32 | b'"' | b'/' | b'\\' | 127);
        steps::charge(steps::of_bytes(text.len()));
        while let Some(at) = text.iter().position(is_escaped) {
            steps::charge(2);
            self.out.extend_from_slice(&text[..at]);
            match text[at] {
                same @ (b'"' | b'\\' | b'/') => self.out.extend([b'\\', same]),
                8 => self.out.extend(b"\\b"),
                b'\t' => self.out.extend(b"\\t"),
                b'\n' => self.out.extend(b"\\n"),
                12 => self.out.extend(b"\\f"),
                b'\r' => self.out.extend(b"\\r"),
                // Writing to a vector cannot fail.
                byte => _ = write!(self.out, "\\u{byte:04x}"),
            }
            text = &text[at + 1..];
        }
        self.out.extend_from_slice(text);
    }
}

//! From Lua's values to JSON.

#![forbid(unsafe_code)]

use std::io::Write;

use mlua::{Table, Value};

use super::{DEPTH_MAX, InvalidNumbers, Options};
use crate::script::arguments::{Failed, type_name};
use crate::script::engine::MAX_RESULT_BYTES;

/// Writes a value.
pub(super) fn encode(value: &Value, options: Options) -> Result<Vec<u8>, Failed> {
    let mut writer = Writer { out: Vec::new(), options };
    writer.value(value, 0)?;
    Ok(writer.out)
}

struct Writer {
    out: Vec<u8>,
    options: Options,
}

fn refused(value: &Value, why: &str) -> Failed {
    Failed::Said(format!("Cannot serialise {}: {why}", type_name(value)))
}

impl Writer {
    fn value(&mut self, value: &Value, depth: u32) -> Result<(), Failed> {
        if self.out.len() > MAX_RESULT_BYTES {
            return Err("not enough memory".into());
        }
        match value {
            Value::Nil => self.out.extend_from_slice(b"null"),
            Value::LightUserData(pointer) if pointer.0.is_null() => {
                self.out.extend_from_slice(b"null");
            }
            Value::Boolean(true) => self.out.extend_from_slice(b"true"),
            Value::Boolean(false) => self.out.extend_from_slice(b"false"),
            Value::Integer(number) => self.number(value, *number as f64)?,
            Value::Number(number) => self.number(value, *number)?,
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(table) => self.table(value, table, depth + 1)?,
            _ => return Err(refused(value, "type not supported")),
        }
        Ok(())
    }

    fn table(&mut self, value: &Value, table: &Table, depth: u32) -> Result<(), Failed> {
        if depth > self.options.encode_depth.min(DEPTH_MAX) {
            return Err(format!("Cannot serialise, excessive nesting ({depth})").into());
        }
        match self.array_len(value, table)? {
            Some(len) if len > 0 => self.array(table, len, depth),
            _ => self.object(table, depth),
        }
    }

    /// The highest index of a table that has nothing but indices.
    fn array_len(&self, value: &Value, table: &Table) -> Result<Option<u64>, Failed> {
        let (mut max, mut items) = (0, 0_u64);
        for pair in table.pairs::<Value, Value>() {
            match pair?.0 {
                Value::Integer(index) if index >= 1 => max = max.max(index as u64),
                _ => return Ok(None),
            }
            items += 1;
        }
        let Options { sparse_convert, sparse_ratio, sparse_safe, .. } = self.options;
        let ratio = u64::from(sparse_ratio);
        if ratio > 0 && max > items * ratio && max > u64::from(sparse_safe) {
            if !sparse_convert {
                return Err(refused(value, "excessively sparse array"));
            }
            return Ok(None);
        }
        Ok(Some(max))
    }

    fn array(&mut self, table: &Table, len: u64, depth: u32) -> Result<(), Failed> {
        self.out.push(b'[');
        for index in 1..=len {
            if index > 1 {
                self.out.push(b',');
            }
            self.value(&table.raw_get(index as i64)?, depth)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, table: &Table, depth: u32) -> Result<(), Failed> {
        self.out.push(b'{');
        let mut first = true;
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            if !std::mem::replace(&mut first, false) {
                self.out.push(b',');
            }
            match &key {
                Value::String(text) => self.string(&text.as_bytes()),
                Value::Integer(_) | Value::Number(_) => {
                    self.out.push(b'"');
                    self.value(&key, depth)?;
                    self.out.push(b'"');
                }
                _ => return Err(refused(&key, "table key must be a number or string")),
            }
            self.out.push(b':');
            self.value(&value, depth)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    fn number(&mut self, value: &Value, number: f64) -> Result<(), Failed> {
        match self.options.encode_invalid {
            _ if number.is_finite() => general(number, self.options.precision, &mut self.out),
            InvalidNumbers::Refused => return Err(refused(value, "must not be NaN or Inf")),
            InvalidNumbers::Null => self.out.extend_from_slice(b"null"),
            InvalidNumbers::Written if number.is_nan() => self.out.extend_from_slice(b"nan"),
            InvalidNumbers::Written if number > 0.0 => self.out.extend_from_slice(b"inf"),
            InvalidNumbers::Written => self.out.extend_from_slice(b"-inf"),
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) {
        self.out.push(b'"');
        for byte in text {
            let escaped: &[u8] = match byte {
                b'"' => b"\\\"",
                b'\\' => b"\\\\",
                b'/' => b"\\/",
                8 => b"\\b",
                b'\t' => b"\\t",
                b'\n' => b"\\n",
                12 => b"\\f",
                b'\r' => b"\\r",
                0..32 | 127 => {
                    // Writing to a vector cannot fail.
                    let _ = write!(self.out, "\\u{byte:04x}");
                    continue;
                }
                _ => std::slice::from_ref(byte),
            };
            self.out.extend_from_slice(escaped);
        }
        self.out.push(b'"');
    }
}

/// A finite number with so many digits, as C's `%.*g` writes it.
fn general(number: f64, digits: u32, out: &mut Vec<u8>) {
    if number == 0.0 {
        out.extend_from_slice(if number.is_sign_negative() { b"-0" } else { b"0" });
        return;
    }
    let scientific = format!("{number:.*e}", digits as usize - 1);
    let (digits_text, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let strip = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_string(),
        false => text.to_string(),
    };
    let text = if (-4..digits as i32).contains(&exponent) {
        let decimals = (digits as i32 - 1 - exponent).max(0) as usize;
        strip(&format!("{number:.decimals$}"))
    } else {
        let sign = if exponent < 0 { '-' } else { '+' };
        format!("{}e{sign}{:02}", strip(digits_text), exponent.unsigned_abs())
    };
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What printf writes.
    #[test]
    fn numbers() {
        let check = |number: f64, digits, expect: &str| {
            let mut out = Vec::new();
            general(number, digits, &mut out);
            assert_eq!(String::from_utf8(out).unwrap(), expect);
        };
        check(1.0, 14, "1");
        check(0.1, 14, "0.1");
        check(-12.5, 14, "-12.5");
        check(1e14, 14, "1e+14");
        check(12_345_678_901_234.0, 14, "12345678901234");
        check(0.000_1, 14, "0.0001");
        check(0.000_01, 14, "1e-05");
        check(1.0 / 3.0, 3, "0.333");
        check(9.99e100, 2, "1e+101");
        check(99.99, 3, "100");
    }
}

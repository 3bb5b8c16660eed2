//! The `struct` library: binary packing compatible with Roberto Ierusalimschy's lstruct, with the
//! limits that Redis adds.
//!
//! ```text
//! > <     big, little endian                 b/B h/H l/L T i[n]/I[n]   integers
//! ![n]    alignment                          f d   numbers    s c[n]   strings    x   a zero byte
//! ```

#![forbid(unsafe_code)]

use mlua::{Lua, MultiValue, Table, Value};

use super::arguments::{Arguments, Failed, finish};
use super::steps;

/// Maximum size of an integer item, in bytes.
const MAX_INTEGER_BYTES: usize = 32;
const NATIVE_ALIGNMENT: usize = 8;

/// Parser of a format string of Lua's `struct.pack` and `struct.unpack`.
struct Format<'a> {
    rest: &'a [u8],
    big: bool,
    align: usize,
    /// Name of the calling Lua function, for error messages.
    function: &'static str,
}

/// One item of a format string: its letter and its size in bytes.
struct Item {
    letter: u8,
    size: usize,
}

impl<'a> Format<'a> {
    fn new(text: &'a [u8], function: &'static str) -> Self {
        // The format ends at the first NUL, like a C string.
        let end = text.iter().position(|byte| *byte == 0).unwrap_or(text.len());
        Self { rest: &text[..end], big: false, align: 1, function }
    }

    fn number(&mut self, none: usize) -> Result<usize, Failed> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        if digits == 0 {
            return Ok(none);
        }
        let (text, rest) = self.rest.split_at(digits);
        self.rest = rest;
        let number = store::number::integer(text).filter(|number| *number <= i32::MAX.into());
        Ok(number.ok_or("integral size overflow")? as usize)
    }

    /// Returns the next data item, applying any endianness and alignment options before it.
    fn next(&mut self) -> Result<Option<Item>, Failed> {
        while let Some((letter, rest)) = self.rest.split_first() {
            steps::spend(steps::VALUE)?;
            self.rest = rest;
            let size = match letter {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'l' | b'L' | b'T' | b'd' => 8,
                b'f' => 4,
                b'c' => self.number(1)?,
                b's' => 0,
                b'i' | b'I' => {
                    let size = self.number(4)?;
                    if size > MAX_INTEGER_BYTES {
                        let reason = "is larger than limit of";
                        return Err(
                            format!("integral size {size} {reason} {MAX_INTEGER_BYTES}").into()
                        );
                    }
                    size
                }
                _ => {
                    self.control(*letter)?;
                    continue;
                }
            };
            return Ok(Some(Item { letter: *letter, size }));
        }
        Ok(None)
    }

    fn control(&mut self, letter: u8) -> Result<(), Failed> {
        match letter {
            b' ' => {}
            b'>' => self.big = true,
            b'<' => self.big = false,
            b'!' => {
                self.align = self.number(NATIVE_ALIGNMENT)?;
                if !self.align.is_power_of_two() {
                    return Err(format!("alignment {} is not a power of 2", self.align).into());
                }
            }
            _ => {
                let letter = char::from(letter);
                return Err(Failed::Message(format!(
                    "bad argument #1 to '{}' (invalid format option '{letter}')",
                    self.function
                )));
            }
        }
        Ok(())
    }

    /// Alignment padding before an item at offset `at`.
    fn padding(&self, at: usize, item: &Item) -> usize {
        if item.size == 0 || item.letter == b'c' {
            return 0;
        }
        let size = item.size.min(self.align);
        size.wrapping_sub(at & size.wrapping_sub(1)) & size.wrapping_sub(1)
    }

    fn ordered<const N: usize>(&self, little: [u8; N]) -> [u8; N] {
        let mut bytes = little;
        if self.big {
            bytes.reverse();
        }
        bytes
    }
}

fn pack(arguments: &Arguments<'_>) -> Result<Vec<u8>, Failed> {
    let format = arguments.text(1)?;
    let format = format.as_bytes();
    let mut format = Format::new(&format, "pack");
    let (mut out, mut argument) = (Vec::new(), 2);
    while let Some(item) = format.next()? {
        out.resize(out.len() + format.padding(out.len(), &item), 0);
        match item.letter {
            b'x' => out.push(0),
            b'f' => {
                let bytes = (arguments.number(argument)? as f32).to_le_bytes();
                out.extend(format.ordered(bytes));
            }
            b'd' => out.extend(format.ordered(arguments.number(argument)?.to_le_bytes())),
            b'c' | b's' => {
                let text = arguments.text(argument)?;
                let text = text.as_bytes();
                let size = if item.size == 0 { text.len() } else { item.size };
                let part = text.get(..size);
                let part = part.ok_or_else(|| arguments.wrong(argument + 1, "string too short"))?;
                super::engine::append(&mut out, part)?;
                if item.letter == b's' {
                    out.push(0);
                }
            }
            _ => {
                let number = arguments.number(argument)?;
                let value = if number < 0.0 { number as i64 as u64 } else { number as u64 };
                let mut bytes = [0; MAX_INTEGER_BYTES];
                bytes[..8].copy_from_slice(&value.to_le_bytes());
                let bytes = &mut bytes[..item.size];
                if format.big {
                    bytes.reverse();
                }
                out.extend_from_slice(bytes);
            }
        }
        argument += usize::from(item.letter != b'x');
        if super::engine::is_too_large(out.len()) {
            return Err("not enough memory".into());
        }
    }
    Ok(out)
}

/// Decodes an integer, keeping its low 64 bits.
fn integer(bytes: &[u8], big: bool, signed: bool) -> f64 {
    let join = |value: u64, byte: &u8| value << 8 | u64::from(*byte);
    let value = if big { bytes.iter().fold(0, join) } else { bytes.iter().rev().fold(0, join) };
    if !signed {
        return value as f64;
    }
    let unused = 64 - 8 * bytes.len().min(8) as u32;
    if unused == 64 { 0.0 } else { ((value << unused) as i64 >> unused) as f64 }
}

fn unpack(lua: &Lua, arguments: &Arguments<'_>) -> Result<MultiValue, Failed> {
    let (format, data) = (arguments.text(1)?, arguments.text(2)?);
    let (format, data) = (format.as_bytes(), data.as_bytes());
    let mut format = Format::new(&format, "unpack");
    let at = arguments.integer_or(3, 1)?;
    let at = usize::try_from(at).ok().and_then(|at| at.checked_sub(1));
    let mut at = at.ok_or_else(|| arguments.wrong(3, "offset must be 1 or greater"))?;
    let mut found: Vec<Value> = Vec::new();
    while let Some(mut item) = format.next()? {
        at += format.padding(at, &item);
        let too_short = || arguments.wrong(2, "data string too short");
        if item.letter == b'c' && item.size == 0 {
            item.size = match found.pop() {
                Some(Value::Integer(size)) => usize::try_from(size).map_err(|_| too_short())?,
                Some(Value::Number(size)) if size >= 0.0 => size as usize,
                _ => return Err("format 'c0' needs a previous size".into()),
            };
        }
        let end = at.checked_add(item.size).filter(|end| *end <= data.len());
        let bytes = &data[at..end.ok_or_else(too_short)?];
        match item.letter {
            b'x' => {}
            b'f' => {
                let bytes = bytes.try_into().map_err(|_| too_short())?;
                found.push(Value::Number(f32::from_le_bytes(format.ordered(bytes)).into()));
            }
            b'd' => {
                let bytes = bytes.try_into().map_err(|_| too_short())?;
                found.push(Value::Number(f64::from_le_bytes(format.ordered(bytes))));
            }
            b'c' => found.push(Value::String(lua.create_string(bytes)?)),
            b's' => {
                let end = data[at..].iter().position(|byte| *byte == 0);
                let len = end.ok_or("unfinished string in data")?;
                found.push(Value::String(lua.create_string(&data[at..at + len])?));
                item.size = len + 1;
            }
            letter => {
                let number = integer(bytes, format.big, letter.is_ascii_lowercase());
                found.push(Value::Number(number));
            }
        }
        at += item.size;
        if found.len() > 7_000 {
            return Err("too many results".into());
        }
    }
    found.push(Value::Integer(at as i64 + 1));
    Ok(MultiValue::from_vec(found))
}

fn size(arguments: &Arguments<'_>) -> Result<Value, Failed> {
    let format = arguments.text(1)?;
    let format = format.as_bytes();
    let (mut format, mut at) = (Format::new(&format, "size"), 0_usize);
    while let Some(item) = format.next()? {
        at += format.padding(at, &item);
        if item.letter == b's' {
            return Err(arguments.wrong(1, "option 's' has no fixed size"));
        }
        if item.letter == b'c' && item.size == 0 {
            return Err(arguments.wrong(1, "option 'c0' has no fixed size"));
        }
        at = at.saturating_add(item.size);
    }
    Ok(Value::Integer(at as i64))
}

/// Builds the `struct` table.
pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let pack = lua.create_function(|lua, values: MultiValue| {
        let packed = pack(&Arguments::new(lua, "pack", values));
        let packed = packed.and_then(|bytes| Ok(lua.create_string(bytes)?));
        finish(lua, packed)
    })?;
    let unpack = lua.create_function(|lua, values: MultiValue| {
        finish(lua, unpack(lua, &Arguments::new(lua, "unpack", values)))
    })?;
    let size = lua.create_function(|lua, values: MultiValue| {
        finish(lua, size(&Arguments::new(lua, "size", values)))
    })?;
    table.raw_set("pack", pack)?;
    table.raw_set("unpack", unpack)?;
    table.raw_set("size", size)?;
    Ok(table)
}

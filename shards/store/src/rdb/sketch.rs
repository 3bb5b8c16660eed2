//! Bloom filters and Count-Min sketches in RDB data: module values that hold one string.
//!
//! The module names are Corelane's own, because other servers hash items differently.

use std::io::Read;

use super::read::{Outcome, RdbReader};
use super::{Value, kind, put_length, put_string, seal_payload};
use crate::sketch::count_min::Counters;
use crate::store::{Kind, MAX_SKETCH_BYTES};

pub(super) const OPCODE_END: u64 = 0;
pub(super) const OPCODE_STRING: u64 = 5;

/// The RDB module ID of a sketch type: a name of nine 6-bit characters, and a 10-bit version.
fn module_id(sketch: Kind) -> u64 {
    let name = if sketch == Kind::Bloom { b"CorelanBF" } else { b"CorelanCM" };
    let digit =
        |letter: &u8| if letter.is_ascii_uppercase() { letter - b'A' } else { letter - b'a' + 26 };
    name.iter().fold(0, |id, letter| id << 6 | u64::from(digit(letter))) << 10 | 1
}

pub(crate) fn put_sketch(out: &mut Vec<u8>, sketch: Kind, buffer: &[u8]) {
    put_length(out, module_id(sketch));
    put_length(out, OPCODE_STRING);
    put_string(out, buffer);
    put_length(out, OPCODE_END);
}

/// The payload from which RESTORE creates a filter or sketch.
pub fn sketch_payload(sketch: Kind, buffer: &[u8]) -> Vec<u8> {
    let mut payload = vec![kind::MODULE];
    put_sketch(&mut payload, sketch, buffer);
    seal_payload(payload)
}

impl<R: Read> RdbReader<R> {
    /// Reads a module value. Values of modules other than Corelane's are skipped.
    pub(super) fn module_value(&mut self) -> Outcome<Value> {
        let id = self.length()?;
        if id >> 10 == super::json::MODULE_NAME {
            return self.json_value(id & 0x3ff);
        }
        let Some(sketch) =
            [Kind::Bloom, Kind::CountMin].into_iter().find(|it| module_id(*it) == id)
        else {
            self.skip_module()?;
            return Ok(Value::Foreign("value of a module"));
        };
        let (opcode, buffer, end) = (self.length()?, self.string()?, self.length()?);
        // A filter can be incomplete, between two calls of BF.LOADCHUNK.
        let is_valid = (opcode, end) == (OPCODE_STRING, OPCODE_END)
            && (1..=MAX_SKETCH_BYTES).contains(&buffer.len())
            && (sketch == Kind::Bloom || Counters::open(&buffer).is_some());
        if is_valid { Ok(Value::Sketch(sketch, buffer)) } else { Err(self.damaged()) }
    }
}

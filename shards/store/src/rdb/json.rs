//! JSON documents in RDB data, encoded as values of the module `ReJSON-RL` so that Redis can load
//! them.
//!
//! Versions 2 and 3 of the module's encoding hold the text, and version 4 holds CBOR.

use std::io::Read;

use super::read::Outcome;
use super::sketch::{OPCODE_END, OPCODE_STRING};
use super::{RdbReader, Value, kind, put_length, put_string, seal_payload};
use crate::journal::Bytes;
use crate::json::{Json, cbor};

/// The module name `ReJSON-RL`, encoded as nine 6-bit characters. The RDB module ID adds a 10-bit
/// version.
pub(super) const MODULE_NAME: u64 = {
    let (digits, mut name, mut n) = ([17, 30, 9, 18, 14, 13, 62, 17, 11], 0, 0);
    while n < digits.len() {
        (name, n) = (name << 6 | digits[n], n + 1);
    }
    name
};
const TEXT_VERSION: u64 = 3;
const CBOR_VERSION: u64 = 4;

pub(crate) fn put_json(out: &mut Vec<u8>, value: &Json) {
    put_length(out, MODULE_NAME << 10 | TEXT_VERSION);
    put_length(out, OPCODE_STRING);
    put_string(out, &value.to_text());
    put_length(out, OPCODE_END);
}

/// The payload from which RESTORE creates a document.
pub fn json_payload(value: &Json) -> Vec<u8> {
    let mut payload = vec![kind::MODULE];
    put_json(&mut payload, value);
    seal_payload(payload)
}

impl<R: Read> RdbReader<R> {
    /// Reads a JSON document from RDB data, in the given `version` of RedisJSON's encoding.
    pub(super) fn json_value(&mut self, version: u64) -> Outcome<Value> {
        if !(2..=CBOR_VERSION).contains(&version) {
            return self.skip_module().map(|()| Value::Foreign("JSON in an unknown format"));
        }
        let (opcode, bytes) = (self.length()?, self.string()?);
        self.skip_module()?;
        let value = match version {
            _ if opcode != OPCODE_STRING => return Err(self.damaged()),
            CBOR_VERSION => cbor::decode(&mut Bytes(&bytes)),
            _ => Json::parse(&bytes).ok(),
        };
        self.charge(value.as_ref().map_or(0, Json::content_bytes))?;
        Ok(value.map_or(Value::Foreign("JSON that is invalid or nested too deeply"), Value::Json))
    }
}

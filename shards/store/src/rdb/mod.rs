//! Reads and writes RDB, the snapshot format of Redis and Valkey.
//!
//! The reader accepts the files of all their releases, and the writer's files open in all
//! supported ones. RDB serves only for import and export, not for the node's own storage.
//! This module opens no files.
//!
//! ```text
//! magic and version | [database | [expiry] type key value ...] ... | end | checksum
//! ```

#![forbid(unsafe_code)]

pub mod aof;
mod groups;
mod item;
mod json;
mod lzf;
mod packed;
mod part;
mod payload;
mod read;
mod sketch;
mod stream;
#[cfg(test)]
mod tests;
mod write;

pub(crate) use item::put_meta;
pub use json::json_payload;
pub(crate) use json::{JsonCursor, put_json, put_json_part};
pub(crate) use part::PartWriter;
pub use payload::{
    PayloadError, import_libraries, import_libraries_within, import_payload, is_newer_payload,
    libraries_payload, parse_libraries, parse_payload, parse_payload_within, seal_payload,
    stream_commands, stream_payload, value_payload,
};
pub use read::{RdbError, RdbReader};
pub use sketch::sketch_payload;
pub(crate) use sketch::{put_sketch, put_sketch_part};
pub(crate) use stream::{StreamCursor, put_stream, put_stream_part};
pub(crate) use write::put_length;
pub use write::{Dialect, Envelope, RdbWriter, put_string};

use base::time::UnixMs;

use crate::json::Json;
use crate::store::ItemMeta;
use crate::store::{KeyUsage, Kind, Stream};

/// A key with its database, expiry and value.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The logical database.
    pub db: u32,
    /// The key's name.
    pub key: Vec<u8>,
    /// The key's expiry time, if any.
    pub expires: Option<UnixMs>,
    /// The key's idle time or LFU counter, if the source has stored one.
    pub usage: Option<KeyUsage>,
    /// The key's value.
    pub value: Value,
}

/// A field of a hash: its name, its value, and when it expires.
pub type Field = (Vec<u8>, Vec<u8>, Option<UnixMs>);

/// A decoded RDB value.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A string.
    String(Vec<u8>),
    /// A string with memcached flags or a CAS token.
    Item(Vec<u8>, ItemMeta),
    /// List elements, in order.
    List(Vec<Vec<u8>>),
    /// Set members.
    Set(Vec<Vec<u8>>),
    /// Sorted set members with their scores.
    SortedSet(Vec<(f64, Vec<u8>)>),
    /// Hash fields.
    Hash(Vec<Field>),
    /// A stream's entries and consumer groups.
    Stream(Box<Stream>),
    /// The serialized form of a Bloom filter or Count-Min sketch, in Corelane's own format.
    Sketch(Kind, Vec<u8>),
    /// A JSON document.
    Json(Json),
    /// An unsupported value, with the name of its type.
    Foreign(&'static str),
}

/// RDB opcodes, which precede or separate the keys in a file.
pub(crate) mod mark {
    pub(crate) const SLOT_INFO: u8 = 0xF4;
    pub(crate) const FUNCTION: u8 = 0xF5;
    pub(crate) const MODULE_DATA: u8 = 0xF7;
    pub(crate) const IDLE: u8 = 0xF8;
    pub(crate) const FREQUENCY: u8 = 0xF9;
    pub(crate) const NOTE: u8 = 0xFA;
    pub(crate) const SIZES: u8 = 0xFB;
    pub(crate) const EXPIRES_MS: u8 = 0xFC;
    pub(crate) const EXPIRES_S: u8 = 0xFD;
    pub(crate) const DATABASE: u8 = 0xFE;
    pub(crate) const END: u8 = 0xFF;
}

/// RDB value type codes.
pub(crate) mod kind {
    pub(crate) const STRING: u8 = 0;
    pub(crate) const LIST: u8 = 1;
    pub(crate) const SET: u8 = 2;
    pub(crate) const SORTED_SET_TEXT: u8 = 3;
    pub(crate) const HASH: u8 = 4;
    pub(crate) const SORTED_SET: u8 = 5;
    pub(crate) const MODULE: u8 = 7;
    pub(crate) const LIST_ZIPLIST: u8 = 10;
    pub(crate) const SET_INTSET: u8 = 11;
    pub(crate) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(crate) const HASH_ZIPLIST: u8 = 13;
    pub(crate) const LIST_OF_ZIPLISTS: u8 = 14;
    pub(crate) const STREAM: u8 = 15;
    pub(crate) const HASH_LISTPACK: u8 = 16;
    pub(crate) const SORTED_SET_LISTPACK: u8 = 17;
    pub(crate) const LIST_OF_LISTPACKS: u8 = 18;
    pub(crate) const STREAM_2: u8 = 19;
    pub(crate) const SET_LISTPACK: u8 = 20;
    pub(crate) const STREAM_3: u8 = 21;
    /// Valkey's hash with an expiry after each field.
    pub(crate) const HASH_EXPIRING: u8 = 22;
    /// Redis's hash with field expiries relative to the earliest one.
    pub(crate) const HASH_EXPIRING_REDIS: u8 = 24;
    pub(crate) const HASH_EXPIRING_LISTPACK: u8 = 25;
    /// A stream with the state of idempotent producers (Redis 8.6).
    pub(crate) const STREAM_4: u8 = 26;
    /// The RDB type of a stream whose consumer groups also list the entries released by XNACK
    /// (Redis 8.8).
    pub(crate) const STREAM_5: u8 = 27;
    pub(crate) const ARRAY: u8 = 28;
}

/// The CRC-64 algorithm of the checksum at the end of an RDB file.
static SUM: crc::Crc<u64, crc::Table<16>> =
    crc::Crc::<u64, crc::Table<16>>::new(&crc::CRC_64_REDIS);
/// A running checksum.
type Digest = crc::Digest<'static, u64, crc::Table<16>>;

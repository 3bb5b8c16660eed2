//! RDB, the files in which Redis and Valkey store their keys.
//!
//! Owns both directions: what their releases write is read, and what is written here opens in all
//! that are in use. Nothing of the node's own is stored this way; it serves for moving in and out.
//! Never opens a file.
//!
//! ```text
//! magic and version | [database | [expiry] type key value ...] ... | end | checksum
//! ```

#![forbid(unsafe_code)]

mod lzf;
mod packed;
mod payload;
mod read;
mod sketch;
mod stream;
#[cfg(test)]
mod tests;
mod write;

pub(crate) use payload::libraries_payload;
pub use payload::{
    PayloadError, parse_libraries, parse_payload, parse_payload_within, seal_payload,
    stream_payload,
};
pub use read::{RdbError, Reader};
pub(crate) use sketch::put_sketch;
pub use sketch::sketch_payload;
pub(crate) use stream::put_stream;
pub use write::{Envelope, Writer};
pub(crate) use write::{put_length, put_string};

use crate::store::{Kind, Stream};
use crate::time::UnixMs;

/// A key and all that is kept of it.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The logical database.
    pub db: u32,
    /// Its name.
    pub key: Vec<u8>,
    /// When it expires, if it does.
    pub expires: Option<UnixMs>,
    /// What it holds.
    pub value: Value,
}

/// A field of a hash: its name, its value, and when it expires.
pub type Field = (Vec<u8>, Vec<u8>, Option<UnixMs>);

/// What a key holds.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A string.
    String(Vec<u8>),
    /// Elements, the first one first.
    List(Vec<Vec<u8>>),
    /// Members.
    Set(Vec<Vec<u8>>),
    /// Members with their scores.
    SortedSet(Vec<(f64, Vec<u8>)>),
    /// Fields.
    Hash(Vec<Field>),
    /// Entries and consumer groups.
    Stream(Box<Stream>),
    /// The buffer of a Bloom filter or Count-Min sketch of Corelane.
    Sketch(Kind, Vec<u8>),
    /// Something that only other servers have, by its name.
    Foreign(&'static str),
}

/// What stands between the keys, and before the values that have a type of their own.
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

/// Types of values, by how they are written.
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
    /// Valkey's, with an expiry behind each field.
    pub(crate) const HASH_EXPIRING: u8 = 22;
    /// Redis', with expiries relative to the first.
    pub(crate) const HASH_EXPIRING_REDIS: u8 = 24;
    pub(crate) const HASH_EXPIRING_LISTPACK: u8 = 25;
    /// A stream with the state of idempotent producers (Redis 8.6).
    pub(crate) const STREAM_4: u8 = 26;
    /// A stream whose groups list their released entries (XNACK, Redis 8.8).
    pub(crate) const STREAM_5: u8 = 27;
    pub(crate) const ARRAY: u8 = 28;
}

/// The checksum at the end of a file.
static SUM: crc::Crc<u64, crc::Table<16>> =
    crc::Crc::<u64, crc::Table<16>>::new(&crc::CRC_64_REDIS);
/// A checksum that is being made.
type Digest = crc::Digest<'static, u64, crc::Table<16>>;

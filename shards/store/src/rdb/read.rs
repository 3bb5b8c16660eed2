//! Reads the RDB files of Redis and Valkey.
//!
//! Any version is accepted, because a new encoding always gets a new type code.
//! Memory is allocated as bytes arrive, never for a length that the file merely claims.

#![forbid(unsafe_code)]

use std::fmt;
use std::io::{self, Read};

use base::time::UnixMs;

use super::item;
use super::lzf::decompress;
use super::{Digest, Entry, Field, SUM, Value, kind, mark, packed};
use crate::pace;
use crate::store::KeyUsage;

/// Estimated memory overhead of a decoded item, in addition to its bytes.
const ITEM_BYTES: usize = 32;
/// The newest RDB version of Redis whose types are all known.
pub(super) const REDIS: u32 = 14;
/// The first RDB version that is specific to Valkey.
pub(super) const VALKEY: u32 = 80;
/// Type codes count up from 0, and opcodes down from 255. An unknown code from here on is an opcode.
const FIRST_OPCODE: u8 = 0x80;

/// Why an RDB file cannot be read.
#[derive(Debug)]
pub enum RdbError {
    /// An I/O error, or the file is truncated.
    Io(io::Error),
    /// The input is not an RDB file.
    NotRdb,
    /// A key has an unknown type. RDB values have no length, so the rest of the file is unreadable.
    UnknownKey {
        /// The key's database.
        db: u32,
        /// The key's name.
        key: Vec<u8>,
        /// The unknown RDB type code.
        kind: u8,
    },
    /// The data contains an unknown opcode, or a value of an unknown type without a key.
    Unknown {
        /// The unknown RDB type code.
        kind: u8,
        /// The byte offset of the unknown type code in the file.
        at: u64,
    },
    /// The file is corrupt.
    Damaged {
        /// The byte offset at which the corruption was detected.
        at: u64,
    },
    /// The checksum does not match.
    Checksum,
}

impl fmt::Display for RdbError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                f.write_str("the file ends too early: it was not written to its end")
            }
            Self::Io(error) => error.fmt(f),
            Self::NotRdb => f.write_str("this is no RDB file"),
            Self::UnknownKey { db, key, kind } => write!(
                f,
                "the key \"{}\" of database {db} has the unknown type {kind}, so the rest of the file \
                 cannot be read: import from the running server instead, as in redis://HOST:PORT",
                key.escape_ascii()
            ),
            Self::Unknown { kind, at } => write!(
                f,
                "byte {at}: type {kind} is not known: import from the running server instead, as \
                 in redis://HOST:PORT"
            ),
            Self::Damaged { at } => write!(f, "the file is damaged before byte {at}"),
            Self::Checksum => f.write_str("the file does not match its checksum"),
        }
    }
}

impl std::error::Error for RdbError {}

impl From<io::Error> for RdbError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

pub(super) type Outcome<T> = Result<T, RdbError>;

/// A length, or the tag of an integer-encoded or compressed string.
enum Length {
    Plain(u64),
    Special(u8),
}

/// A streaming decoder of RDB data.
pub struct RdbReader<R> {
    input: R,
    sum: Digest,
    at: u64,
    version: u32,
    db: u32,
    stream_db: u32,
    libraries: Vec<Vec<u8>>,
    module_bytes: u64,
    /// Remaining bytes of memory that decoded strings may use.
    pub(super) budget: usize,
    /// Maximum decompressed length. A string that claims to be longer counts as corrupt.
    pub(super) max_decompressed_bytes: usize,
}

impl<R: Read> RdbReader<R> {
    /// Reads the header. `input` should be buffered.
    ///
    /// # Errors
    /// If the input is not an RDB file.
    pub fn new(input: R) -> Outcome<Self> {
        let mut reader = Self::without_header(input, 0);
        let head = reader.array::<9>().map_err(|error| match error {
            RdbError::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => error.into(),
            _ => RdbError::NotRdb,
        })?;
        let version = head.strip_prefix(b"REDIS").or(head.strip_prefix(b"VALKEY"));
        let version = std::str::from_utf8(version.ok_or(RdbError::NotRdb)?);
        let version = version.map_err(|_| RdbError::NotRdb)?;
        reader.version = version.parse().map_err(|_| RdbError::NotRdb)?;
        if reader.version == 0 {
            return Err(RdbError::NotRdb);
        }
        Ok(reader)
    }

    pub(super) fn without_header(input: R, version: u32) -> Self {
        let (sum, max_decompressed_bytes) = (SUM.digest(), usize::MAX);
        Self {
            input,
            sum,
            at: 0,
            version,
            db: 0,
            stream_db: 0,
            libraries: Vec::new(),
            module_bytes: 0,
            budget: usize::MAX,
            max_decompressed_bytes,
        }
    }

    /// Bytes read so far.
    pub fn position(&self) -> u64 {
        self.at
    }

    /// The database that is selected in the replication stream after this file (`repl-stream-db`).
    pub fn stream_db(&self) -> u32 {
        self.stream_db
    }

    /// The size of the skipped data that modules keep beside the keys, such as search indexes.
    pub fn module_bytes(&self) -> u64 {
        self.module_bytes
    }

    /// Takes the source code of the Redis Functions libraries that have been read so far.
    pub fn take_libraries(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.libraries)
    }

    /// Deducts `bytes` from the memory budget for decoded RDB data, and fails if the budget is
    /// exceeded.
    pub(super) fn charge(&mut self, bytes: usize) -> Outcome<()> {
        self.budget = self.budget.checked_sub(bytes).ok_or_else(|| self.damaged())?;
        Ok(())
    }

    /// Reads an RDB string that holds a listpack or a similar container. Guards against
    /// decompression bombs: a highly compressed one is rejected if decoding its items could exceed
    /// the memory budget.
    pub(super) fn packed_string(&mut self) -> Outcome<Vec<u8>> {
        let (start, bytes) = (self.at, self.string()?);
        let is_dense = bytes.len() as u64 > 4 * (self.at - start);
        if is_dense && bytes.len() / 2 * ITEM_BYTES > self.budget {
            return Err(self.damaged());
        }
        Ok(bytes)
    }

    /// Returns the underlying reader, positioned after the end of the RDB data.
    pub fn into_rest(self) -> R {
        self.input
    }

    /// The next key; `None` at the end, after the checksum has been verified.
    ///
    /// # Errors
    /// If the file is corrupt or cannot be read.
    pub fn next_entry(&mut self) -> Outcome<Option<Entry>> {
        self.next_entry_with(Self::value)
    }

    /// Like [`Self::next_entry`], without holding a plain list, set, sorted set or hash. `visit` gets
    /// each item as a value of its own, and the entry's value is empty.
    ///
    /// # Errors
    /// If the file is corrupt or cannot be read.
    pub fn next_entry_by_items(&mut self, mut visit: impl FnMut(Value)) -> Outcome<Option<Entry>> {
        self.next_entry_with(|file, kind| {
            let empty = match kind {
                kind::LIST => Value::List(Vec::new()),
                kind::SET => Value::Set(Vec::new()),
                kind::SORTED_SET => Value::SortedSet(Vec::new()),
                kind::HASH => Value::Hash(Vec::new()),
                _ => return file.value(kind),
            };

            for _ in 0..file.length()? {
                let name = file.string()?;
                visit(match kind {
                    kind::LIST => Value::List(vec![name]),
                    kind::SET => Value::Set(vec![name]),
                    kind::HASH => Value::Hash(vec![(name, file.string()?, None)]),
                    _ => Value::SortedSet(vec![(f64::from_le_bytes(file.array()?), name)]),
                });
            }
            Ok(empty)
        })
    }

    fn next_entry_with(
        &mut self,
        mut read_value: impl FnMut(&mut Self, u8) -> Outcome<Value>,
    ) -> Outcome<Option<Entry>> {
        let (mut expires, mut meta) = (None, None);
        let mut usage = None;
        loop {
            match self.byte()? {
                mark::END => return self.end().map(|()| None),
                mark::DATABASE => {
                    self.db = u32::try_from(self.length()?).map_err(|_| self.damaged())?;
                }
                mark::SIZES => self.skip_lengths(2)?,
                mark::SLOT_INFO => self.skip_lengths(3)?,
                mark::IDLE => usage = Some(KeyUsage::Idle(self.length()?)),
                mark::FREQUENCY => usage = Some(KeyUsage::Frequency(self.byte()?)),
                mark::FUNCTION => {
                    let code = self.string()?;
                    self.libraries.push(code);
                }
                mark::NOTE => {
                    let (name, value) = (self.string()?, self.string()?);
                    if name == item::FIELD {
                        meta = Some(item::parse_meta(&value).ok_or_else(|| self.damaged())?);
                    } else if name == b"repl-stream-db" {
                        let db = crate::number::integer(&value).and_then(|db| db.try_into().ok());
                        self.stream_db = db.unwrap_or(0);
                    }
                }
                mark::MODULE_DATA => {
                    self.skip_lengths(3)?;
                    let start = self.at;
                    self.skip_module()?;
                    self.module_bytes += self.at - start;
                }
                mark::EXPIRES_S => {
                    let seconds = u32::from_le_bytes(self.array()?);
                    expires = Some(UnixMs(u64::from(seconds) * 1_000));
                }
                mark::EXPIRES_MS => expires = Some(UnixMs(u64::from_le_bytes(self.array()?))),
                kind @ FIRST_OPCODE.. => return Err(RdbError::Unknown { kind, at: self.at }),
                kind => {
                    let db = self.db;
                    let key = self.string()?;

                    let value = match (read_value(self, kind), meta) {
                        (Ok(Value::String(bytes)), Some(meta)) if !meta.is_empty() => {
                            Value::Item(bytes, meta)
                        }
                        (Err(RdbError::Unknown { .. }), _) => {
                            return Err(RdbError::UnknownKey { db, key, kind });
                        }
                        (value, _) => value?,
                    };
                    return Ok(Some(Entry { db, key, expires, usage, value }));
                }
            }
        }
    }

    fn end(&mut self) -> Outcome<()> {
        if self.version < 5 {
            return Ok(());
        }
        let expected = self.sum.clone().finalize();
        match u64::from_le_bytes(self.array()?) {
            // The server ran with `rdbchecksum no`.
            0 => Ok(()),
            sum if sum == expected => Ok(()),
            _ => Err(RdbError::Checksum),
        }
    }

    pub(super) fn value(&mut self, kind: u8) -> Outcome<Value> {
        // Since their fork, Redis and Valkey assign type codes independently.
        if self.version > VALKEY && kind > kind::HASH_EXPIRING {
            return Err(RdbError::Unknown { kind, at: self.at });
        }

        Ok(match kind {
            kind::STRING => Value::String(self.string()?),
            kind::LIST => Value::List(self.strings()?),
            kind::SET => Value::Set(self.strings()?),
            kind::SORTED_SET_TEXT => Value::SortedSet(self.many(|file| {
                let member = file.string()?;
                Ok((file.text_score()?, member))
            })?),
            kind::SORTED_SET => Value::SortedSet(self.many(|file| {
                let member = file.string()?;
                Ok((f64::from_le_bytes(file.array()?), member))
            })?),
            kind::HASH => {
                Value::Hash(self.many(|file| Ok((file.string()?, file.string()?, None)))?)
            }
            kind::LIST_ZIPLIST => Value::List(self.packed(packed::ziplist)?),
            kind::SET_INTSET => Value::Set(self.packed(packed::intset)?),
            kind::SET_LISTPACK => Value::Set(self.packed(packed::listpack)?),
            kind::SORTED_SET_ZIPLIST => self.packed_scores(packed::ziplist)?,
            kind::SORTED_SET_LISTPACK => self.packed_scores(packed::listpack)?,
            kind::HASH_ZIPLIST => Value::Hash(self.packed_fields(packed::ziplist)?),
            kind::HASH_LISTPACK => Value::Hash(self.packed_fields(packed::listpack)?),
            kind::LIST_OF_ZIPLISTS => {
                Value::List(flatten(self.many(|file| file.packed(packed::ziplist))?))
            }
            kind::LIST_OF_LISTPACKS => Value::List(flatten(self.many(Self::node_of_list)?)),
            kind::HASH_EXPIRING | kind::HASH_EXPIRING_REDIS | kind::HASH_EXPIRING_LISTPACK => {
                Value::Hash(self.expiring_fields(kind)?)
            }
            kind::STREAM | kind::STREAM_2 | kind::STREAM_3 | kind::STREAM_4 | kind::STREAM_5 => {
                Value::Stream(Box::new(self.stream(kind)?))
            }
            kind::ARRAY => {
                self.skip_array()?;
                Value::Foreign("array")
            }
            kind::MODULE => self.module_value()?,
            kind => return Err(RdbError::Unknown { kind, at: self.at }),
        })
    }

    /// Reads a quicklist node: one large element, or a listpack.
    fn node_of_list(&mut self) -> Outcome<Vec<Vec<u8>>> {
        match self.length()? {
            1 => Ok(vec![self.string()?]),
            2 => self.packed(packed::listpack),
            _ => Err(self.damaged()),
        }
    }

    fn expiring_fields(&mut self, kind: u8) -> Outcome<Vec<Field>> {
        if kind == kind::HASH_EXPIRING {
            if self.version < VALKEY {
                // A release candidate of Redis has used the same number.
                return Err(RdbError::Unknown { kind, at: self.at });
            }
            return self.many(|file| {
                let (field, value) = (file.string()?, file.string()?);
                let at = i64::from_le_bytes(file.array()?);
                Ok((field, value, u64::try_from(at).ok().map(UnixMs)))
            });
        }
        let first = u64::from_le_bytes(self.array()?);
        if kind == kind::HASH_EXPIRING_REDIS {
            return self.many(|file| {
                let after = file.length()?;
                let at = after.checked_sub(1).map(|after| UnixMs(first.saturating_add(after)));
                Ok((file.string()?, file.string()?, at))
            });
        }
        let items = self.packed(packed::listpack)?;
        let mut fields = Vec::with_capacity(items.len() / 3);
        for item in items.chunks(3) {
            let [field, value, at] = item else { return Err(self.damaged()) };
            let at = std::str::from_utf8(at).ok().and_then(|at| at.parse().ok());
            let at: u64 = at.ok_or_else(|| self.damaged())?;
            fields.push((field.clone(), value.clone(), (at != 0).then_some(UnixMs(at))));
        }
        Ok(fields)
    }

    fn packed(&mut self, unpack: fn(&[u8]) -> Option<Vec<Vec<u8>>>) -> Outcome<Vec<Vec<u8>>> {
        let items = unpack(&self.packed_string()?).ok_or_else(|| self.damaged())?;
        self.charge(items.len() * ITEM_BYTES)?;
        Ok(items)
    }

    fn packed_pairs(
        &mut self,
        unpack: fn(&[u8]) -> Option<Vec<Vec<u8>>>,
    ) -> Outcome<Vec<[Vec<u8>; 2]>> {
        let mut items = self.packed(unpack)?.into_iter();
        let mut pairs = Vec::with_capacity(items.len() / 2);
        while let Some(first) = items.next() {
            pairs.push([first, items.next().ok_or_else(|| self.damaged())?]);
        }
        Ok(pairs)
    }

    fn packed_fields(&mut self, unpack: fn(&[u8]) -> Option<Vec<Vec<u8>>>) -> Outcome<Vec<Field>> {
        let pairs = self.packed_pairs(unpack)?;
        Ok(pairs.into_iter().map(|[field, value]| (field, value, None)).collect())
    }

    fn packed_scores(&mut self, unpack: fn(&[u8]) -> Option<Vec<Vec<u8>>>) -> Outcome<Value> {
        let pairs = self.packed_pairs(unpack)?.into_iter();
        let score = |[member, score]: [Vec<u8>; 2]| Some((number(&score)?, member));
        let members: Option<_> = pairs.map(score).collect();
        members.map(Value::SortedSet).ok_or_else(|| self.damaged())
    }

    fn text_score(&mut self) -> Outcome<f64> {
        match self.byte()? {
            254 => Ok(f64::INFINITY),
            255 => Ok(f64::NEG_INFINITY),
            253 => Err(self.damaged()),
            len => {
                let text = self.bytes(len.into())?;
                number(&text).ok_or_else(|| self.damaged())
            }
        }
    }

    fn many<T>(&mut self, mut one: impl FnMut(&mut Self) -> Outcome<T>) -> Outcome<Vec<T>> {
        let (count, mut all) = (self.length()?, Vec::new());
        for _ in 0..count {
            pace::push(&mut all, one(self)?);
        }
        Ok(all)
    }

    fn strings(&mut self) -> Outcome<Vec<Vec<u8>>> {
        self.many(Self::string)
    }

    pub(super) fn string(&mut self) -> Outcome<Vec<u8>> {
        match self.length_or_mark()? {
            Length::Plain(len) => self.bytes(len),
            Length::Special(0) => Ok(i8::from_le_bytes(self.array()?).to_string().into()),
            Length::Special(1) => Ok(i16::from_le_bytes(self.array()?).to_string().into()),
            Length::Special(2) => Ok(i32::from_le_bytes(self.array()?).to_string().into()),
            Length::Special(3) => {
                let (packed, len) = (self.length()?, self.length()?);
                let packed = self.bytes(packed)?;
                let len =
                    usize::try_from(len).ok().filter(|len| *len <= self.max_decompressed_bytes);
                self.charge(len.unwrap_or(0))?;
                len.and_then(|len| decompress(&packed, len)).ok_or_else(|| self.damaged())
            }
            Length::Special(_) => Err(self.damaged()),
        }
    }

    pub(super) fn length(&mut self) -> Outcome<u64> {
        match self.length_or_mark()? {
            Length::Plain(len) => Ok(len),
            Length::Special(_) => Err(self.damaged()),
        }
    }

    fn length_or_mark(&mut self) -> Outcome<Length> {
        let first = self.byte()?;
        let low = first & 0x3F;
        Ok(match first {
            0..0x40 => Length::Plain(low.into()),
            0x40..0x80 => Length::Plain(u64::from(low) << 8 | u64::from(self.byte()?)),
            0x80 => Length::Plain(u32::from_be_bytes(self.array()?).into()),
            0x81 => Length::Plain(u64::from_be_bytes(self.array()?)),
            0xC0.. => Length::Special(low),
            _ => return Err(self.damaged()),
        })
    }

    fn skip_lengths(&mut self, count: usize) -> Outcome<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Skips module data: tagged numbers and strings, up to an end tag.
    pub(super) fn skip_module(&mut self) -> Outcome<()> {
        loop {
            match self.length()? {
                0 => return Ok(()),
                1 | 2 => self.skip_lengths(1)?,
                3 => drop(self.array::<4>()?),
                4 => drop(self.array::<8>()?),
                5 => drop(self.string()?),
                _ => return Err(self.damaged()),
            }
        }
    }

    /// Skips the settings, recent message IDs and counters of a stream's idempotent producers.
    pub(super) fn skip_producers(&mut self) -> Outcome<()> {
        self.skip_lengths(2)?;
        for _ in 0..self.length()? {
            self.string()?;
            for _ in 0..self.length()? {
                self.string()?;
                self.skip_lengths(2)?;
            }
        }
        self.skip_lengths(2)
    }

    /// Skips an array value: an optional insert position, and elements with their indexes.
    fn skip_array(&mut self) -> Outcome<()> {
        let (count, has_insert_position) = (self.length()?, self.length()? != 0);
        self.skip_lengths(has_insert_position.into())?;
        for _ in 0..count {
            self.skip_lengths(1)?;
            match self.length()? {
                0 | 3 => drop(self.string()?),
                1 | 2 => drop(self.array::<8>()?), // an integer or a double
                _ => return Err(self.damaged()),
            }
        }
        Ok(())
    }

    pub(super) fn damaged(&self) -> RdbError {
        RdbError::Damaged { at: self.at }
    }

    fn byte(&mut self) -> Outcome<u8> {
        self.array().map(|[byte]| byte)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Outcome<[u8; N]> {
        pace::item();

        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        self.sum.update(&bytes);
        self.at += N as u64;
        Ok(bytes)
    }

    fn bytes(&mut self, len: u64) -> Outcome<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len.min(4096) as usize);
        while let left @ 1.. = len - bytes.len() as u64 {
            let start = bytes.len();
            let wanted = left.min(pace::PIECE_BYTES as u64);
            // The length is only claimed, so this reserves no more than has arrived.
            pace::reserve(&mut bytes, start.min(wanted as usize));
            let read = self.input.by_ref().take(wanted).read_to_end(&mut bytes)?;
            if read as u64 != wanted {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }

            self.sum.update(&bytes[start..]);
            pace::lookup();
            pace::hashed_bytes(read);
        }

        self.at += len;
        Ok(bytes)
    }
}

/// Parses a score, rejecting NaN.
fn number(text: &[u8]) -> Option<f64> {
    let number: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    (!number.is_nan()).then_some(number)
}

fn flatten(nodes: Vec<Vec<Vec<u8>>>) -> Vec<Vec<u8>> {
    let mut items = Vec::with_capacity(nodes.iter().map(Vec::len).sum());
    items.extend(pace::each(nodes.into_iter().flatten()));
    items
}

//! Encodes replies in RESP2 or RESP3.
//!
//! Large values are referenced between the encoded bytes, not copied. Types follow
//! <https://github.com/redis/redis-specifications/blob/master/protocol/RESP3.md>. RESP2 gets
//! arrays, bulk strings and integers in place of maps, sets, doubles and booleans.

#![forbid(unsafe_code)]

use std::fmt::Display;
use std::io::Write;
use std::ops::Range;

use base::room::{self, Need};
use store::pace;
use store::{Blob, Value};

/// Length above which a slice of a value is referenced instead of copied. Copying this much takes
/// 10 us, while a reference keeps the whole value alive.
const SPLICED_FROM: usize = 64 << 10;
/// Length from which a buffer asks for room as it grows.
pub(crate) const LONG_BYTES: usize = 128 << 10;

/// The size below which a script or transaction gets a reply, a copy or Lua memory even without room.
/// All of these together must fit into the last two units of the node's memory.
pub(crate) fn small_work_bytes() -> usize {
    room::unit() / 4
}

/// `text` without its leading and trailing line breaks.
pub(crate) fn trim_line_breaks(text: &[u8]) -> &[u8] {
    let line_end = |byte: &u8| matches!(byte, b'\r' | b'\n');
    let start = text.iter().position(|byte| !line_end(byte)).unwrap_or(text.len());
    let end = text.iter().rposition(|byte| !line_end(byte)).map_or(start, |at| at + 1);

    &text[start..end]
}

/// Whether `bytes` fit into the room of work and its [reserve](room::with_reserve). Claims do not count.
fn fits_reserve(bytes: usize) -> bool {
    room::current().is_none_or(|it| it.above(Need::Work) + (it.unit / 2) as i64 >= bytes as i64)
}

/// Who reads a [`Reply`]. A script copies it into Lua, which takes memory once more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Recipient {
    /// A client's connection.
    #[default]
    Client,
    /// A script that has not called a write.
    Script,
    /// A script that has called a write, so that its failure may lose data.
    WritingScript,
}

impl Recipient {
    /// Whether work that adds `total_bytes` in all may allocate `bytes` without room.
    pub(crate) fn may_overdraw(self, total_bytes: usize, bytes: usize) -> bool {
        self.admits_small_work(total_bytes, bytes) || self.may_complete(total_bytes, bytes)
    }

    /// Like [`Self::may_overdraw`], for at most [`small_work_bytes`]. A script that has not written
    /// stops at the end of the reserve: what it frees stays resident until a trim, on each shard.
    pub(crate) fn admits_small_work(self, total_bytes: usize, bytes: usize) -> bool {
        total_bytes <= small_work_bytes() && (self != Self::Script || fits_reserve(bytes))
    }

    /// Like [`Self::may_overdraw`], for the whole unit that a script may add once it has written. Those
    /// of several shards would together exceed the two units that are left, so none may take the last.
    pub(crate) fn may_complete(self, total_bytes: usize, bytes: usize) -> bool {
        self == Self::WritingScript
            && total_bytes <= room::unit()
            && room::has(Need::Completion, bytes)
    }
}

/// The wire protocol of a client: a RESP version, or a memcached protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// RESP2, the default of a new connection.
    #[default]
    Resp2,
    /// RESP3, selected by `HELLO 3`.
    Resp3,
    /// The text protocol of memcached, with its meta commands.
    Memcached,
    /// The binary protocol of memcached.
    MemcachedBinary,
}

impl Protocol {
    /// Whether the client has connected to the memcached port.
    #[inline]
    pub fn is_memcached(self) -> bool {
        matches!(self, Self::Memcached | Self::MemcachedBinary)
    }
}

/// A buffer of encoded replies for one client.
#[derive(Debug, Default)]
pub struct Reply {
    /// The encoded replies, without the bytes of large values.
    pub bytes: Vec<u8>,
    /// Large values that are referenced instead of copied, each with the offset in `bytes` at which
    /// it is inserted.
    pub blobs: Vec<(usize, Blob)>,
    /// The RESP version in which the next reply is encoded.
    pub protocol: Protocol,
    /// Whether the reply in progress may be given up for lack of memory.
    pub guard: Guard,
    /// Who reads the reply.
    pub recipient: Recipient,
}

/// Whether a [`Reply`] asks for room. Only code that checks for [`Guard::Cut`] afterwards turns it on,
/// so no client gets half of a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Guard {
    /// The reply never asks.
    #[default]
    Off,
    /// The reply asks once it is long.
    On,
    /// Like [`Self::On`], but the reply may [overdraw](Recipient::may_overdraw), so that a small script
    /// or transaction never fails halfway.
    Lenient,
    /// There was no room, and further elements are dropped.
    Cut,
}

/// A position in a [`Reply`]. See [`Reply::rewind`].
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    bytes: usize,
    blobs: usize,
}

impl Mark {
    /// The position before the first byte of a reply.
    pub const START: Self = Self { bytes: 0, blobs: 0 };
}

impl Reply {
    /// Appends a stored value without any framing. A large one is referenced, not copied.
    #[inline]
    pub(crate) fn raw_value(&mut self, value: Value<'_>) {
        match value {
            Value::Inline(bytes) => self.bytes.extend_from_slice(bytes),
            Value::Blob(blob) => self.blobs.push((self.bytes.len(), blob.clone())),
        }
    }

    /// Creates an empty reply buffer that encodes in `protocol`.
    pub fn new(protocol: Protocol) -> Self {
        Self { protocol, ..Self::default() }
    }

    /// Whether nothing has been encoded.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Total size in bytes, including large values.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len() + self.large_value_bytes()
    }

    /// The total length of the large values that the reply refers to.
    #[inline]
    pub fn large_value_bytes(&self) -> usize {
        self.blobs.iter().map(|(_, blob)| blob.len()).sum()
    }

    /// The current position, for [`Self::rewind`].
    pub fn mark(&self) -> Mark {
        Mark { bytes: self.bytes.len(), blobs: self.blobs.len() }
    }

    /// Bytes encoded since `mark`, including large values.
    #[inline]
    pub fn len_since(&self, mark: Mark) -> usize {
        let bytes = self.bytes.len() - mark.bytes;
        if self.blobs.len() == mark.blobs {
            return bytes;
        }
        bytes + self.blobs[mark.blobs..].iter().map(|(_, blob)| blob.len()).sum::<usize>()
    }

    /// Bytes encoded since `mark`, without large values.
    pub(crate) fn copied_since(&self, mark: Mark) -> usize {
        self.bytes.len() - mark.bytes
    }

    /// Discards everything that was encoded since the mark.
    pub fn rewind(&mut self, mark: Mark) {
        self.bytes.truncate(mark.bytes);
        self.blobs.truncate(mark.blobs);
    }

    /// Inserts an aggregate header at `mark`, for elements whose number was not known in advance.
    pub(crate) fn insert_at(&mut self, mark: Mark, encode: impl FnOnce(&mut Self)) {
        let end = self.bytes.len();
        encode(self);
        if self.guard == Guard::Cut {
            return;
        }

        let added = self.bytes.len() - end;
        let mut header = [0; MAX_NUMBER_BYTES];
        header[..added].copy_from_slice(&self.bytes[end..]);

        // Moves the elements from the back, so that no piece overwrites a later one.
        for start in (mark.bytes..end).step_by(pace::PIECE_BYTES).rev() {
            let piece = start..end.min(start + pace::PIECE_BYTES);
            pace::bytes(piece.len());
            self.bytes.copy_within(piece, start + added);
        }
        self.bytes[mark.bytes..][..added].copy_from_slice(&header[..added]);
        self.blobs[mark.blobs..].iter_mut().for_each(|(at, _)| *at += added);
    }

    /// Clears the buffer and keeps its capacity.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.blobs.clear();
    }

    /// Copies large values into `bytes`, for readers that need one contiguous slice.
    pub fn flatten(&mut self) {
        if self.blobs.is_empty() {
            return;
        }
        let (mut whole, mut from) = (Vec::with_capacity(self.len()), 0);
        for (at, blob) in self.blobs.drain(..) {
            pace::extend(&mut whole, &self.bytes[from..at]);
            pace::extend(&mut whole, blob.bytes());
            from = at;
        }
        pace::extend(&mut whole, &self.bytes[from..]);
        self.bytes = whole;
    }

    /// Whether the output since the mark begins with an error.
    pub fn is_error_since(&self, mark: Mark) -> bool {
        self.bytes.get(mark.bytes) == Some(&b'-')
    }

    /// The text of the error that begins at `mark`, and all bytes after it.
    pub fn error_since(&self, mark: Mark) -> Option<&[u8]> {
        self.bytes.get(mark.bytes..)?.strip_prefix(b"-")
    }

    fn resp3(&self) -> bool {
        self.protocol == Protocol::Resp3
    }

    /// The yield point before an element. Returns `false` if the element must be dropped.
    #[inline(always)]
    fn begin_element(&mut self) -> bool {
        pace::item();
        self.bytes.len() < LONG_BYTES || self.extend_long(MAX_NUMBER_BYTES)
    }

    /// Asks for the room of an element of `len` bytes whose encoder does not, such as a simple string
    /// or an error. Returns `false` if the element must be dropped.
    #[inline]
    pub(crate) fn admits(&mut self, len: usize) -> bool {
        self.bytes.len() + len < LONG_BYTES || self.extend_long(len)
    }

    /// Prepares a long buffer for `len` more bytes. Returns `false` if the reply is cut.
    #[inline(never)]
    fn extend_long(&mut self, len: usize) -> bool {
        /// Covers the short string that may follow without a question.
        const SHORT_STRING_BYTES: usize = 108;
        let len = len + SHORT_STRING_BYTES;

        if self.guard != Guard::Off {
            let growth = len + pace::growth_copy(&self.bytes, len);
            let is_exempt = || {
                self.guard == Guard::Lenient
                    && self.recipient.may_overdraw(self.bytes.len() + growth, growth)
            };

            let has_room = self.guard != Guard::Cut && (room::take(growth) || is_exempt());
            if !has_room {
                self.guard = Guard::Cut;
                return false;
            }
        }

        pace::keep_room(&mut self.bytes);
        true
    }

    /// Replaces all since `mark` by an error.
    #[cold]
    pub(crate) fn replace_by_error(&mut self, mark: Mark, text: &str) {
        let is_long = self.bytes.len() - mark.bytes >= LONG_BYTES;

        self.rewind(mark);
        if is_long {
            self.bytes.shrink_to(mark.bytes + LONG_BYTES);
        }
        self.error(text.as_bytes());
    }

    fn number(&mut self, kind: u8, n: i64) {
        if !self.begin_element() {
            return;
        }

        let mut text = [0; MAX_NUMBER_BYTES];
        let len = spell(&mut text, kind, n);
        self.bytes.extend_from_slice(&text[..len]);
    }

    /// Appends a RESP array of at most five integers to the reply, in one copy.
    pub fn integers<const N: usize>(&mut self, values: [i64; N]) {
        const { assert!(N <= 5, "they fit the text") };
        let mut text = [0; 6 * MAX_NUMBER_BYTES];
        let mut end = spell(&mut text, b'*', N as i64);
        for n in values {
            end += spell(&mut text[end..], b':', n);
        }
        self.bytes.extend_from_slice(&text[..end]);
    }

    /// Appends `+OK`.
    pub fn ok(&mut self) {
        self.bytes.extend_from_slice(b"+OK\r\n");
    }

    /// Appends a simple string. `text` must not contain a line break.
    pub fn simple(&mut self, text: &str) {
        debug_assert!(!text.contains(['\r', '\n']), "a simple string is one line");
        self.bytes.push(b'+');
        self.bytes.extend_from_slice(text.as_bytes());
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Appends an error whose first word is its code. Leading and trailing line breaks are removed,
    /// and others become spaces.
    pub fn error(&mut self, text: &[u8]) {
        let text = trim_line_breaks(text);
        match self.protocol {
            Protocol::Resp2 | Protocol::Resp3 => self.bytes.push(b'-'),
            Protocol::Memcached => self.bytes.extend_from_slice(b"SERVER_ERROR "),
            Protocol::MemcachedBinary => {
                // The header of an "internal error". The request's opcode is not known here.
                self.bytes.extend_from_slice(&[0x81, 0, 0, 0, 0, 0, 0, 0x84]);
                self.bytes.extend_from_slice(&(text.len() as u32 + 2).to_be_bytes());
                self.bytes.extend_from_slice(&[0; 12]);
            }
        }
        let clean = text.iter().map(|b| if matches!(b, b'\r' | b'\n') { b' ' } else { *b });
        self.bytes.extend(clean);
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Appends an integer.
    pub fn integer(&mut self, n: i64) {
        self.number(b':', n);
    }

    /// Appends a count as an integer. It must be below 2^63.
    pub fn count(&mut self, n: usize) {
        self.number(b':', n as i64);
    }

    /// Appends a bulk string.
    pub fn bulk(&mut self, bytes: &[u8]) {
        if self.begin_element() {
            self.put_bulk(bytes);
        }
    }

    /// Like [`Self::bulk`], without a yield point for a short string.
    #[inline(always)]
    fn put_bulk(&mut self, bytes: &[u8]) {
        if bytes.len() >= 100 {
            return self.long_bulk(bytes);
        }
        // The buffer of a new reply grows once, not for each piece.
        self.bytes.reserve(bytes.len() + b"$99\r\n\r\n".len());

        // A header of a fixed size needs no call of `memcpy`.
        let digit = |n: usize| b'0' + n as u8;
        match bytes.len() {
            len @ 0..10 => self.bytes.extend_from_slice(&[b'$', digit(len), b'\r', b'\n']),
            len => {
                self.bytes.extend_from_slice(&[
                    b'$',
                    digit(len / 10),
                    digit(len % 10),
                    b'\r',
                    b'\n',
                ]);
            }
        }

        self.bytes.extend_from_slice(bytes);
        self.bytes.extend_from_slice(b"\r\n");
    }

    #[inline(never)]
    fn long_bulk(&mut self, bytes: &[u8]) {
        if self.bytes.len() + bytes.len() >= LONG_BYTES && !self.extend_long(bytes.len()) {
            return;
        }

        self.number(b'$', bytes.len() as i64);
        pace::reserve(&mut self.bytes, bytes.len() + 2);
        pace::extend(&mut self.bytes, bytes);
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Appends a stored value as a bulk string. A large one is referenced, not copied.
    #[inline(always)]
    pub fn value(&mut self, value: Value<'_>) {
        match value {
            Value::Inline(bytes) => self.put_bulk(bytes),
            Value::Blob(blob) => self.shared_bulk(blob),
        }
    }

    #[inline(never)]
    fn shared_bulk(&mut self, blob: &Blob) {
        self.number(b'$', blob.len() as i64);
        self.blobs.push((self.bytes.len(), blob.clone()));
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Appends a bulk string of `len` bytes without those bytes, and returns the offset for them.
    pub(crate) fn bulk_frame(&mut self, len: usize) -> usize {
        self.number(b'$', len as i64);
        let offset = self.bytes.len();

        if self.guard != Guard::Cut {
            self.bytes.extend_from_slice(b"\r\n");
        }
        offset
    }

    /// Appends a slice of a stored value as a bulk string. A large one is referenced, not copied.
    pub fn part(&mut self, value: Value<'_>, range: Range<usize>) {
        match value {
            Value::Blob(blob) if range.len() > SPLICED_FROM => {
                self.value(Value::Blob(&blob.slice(range)));
            }
            value => self.bulk(&value.bytes()[range]),
        }
    }

    /// Appends a stored value, or null.
    #[inline(always)]
    pub fn value_or_null(&mut self, value: Option<Value<'_>>) {
        match value {
            Some(value) => self.value(value),
            None => self.null(),
        }
    }

    /// Appends a bulk string with the `Display` output of `text`.
    pub fn text(&mut self, text: impl Display) {
        let start = self.bytes.len();
        // Writing to a vector cannot fail.
        let _ = write!(self.bytes, "{text}");
        let body = self.bytes.split_off(start);
        self.bulk(&body);
    }

    /// Appends a floating-point number, which must not be NaN.
    pub fn double(&mut self, value: f64) {
        self.double_text(store::number::double(value).as_bytes());
    }

    /// Appends a floating-point number that is already formatted.
    pub(crate) fn double_text(&mut self, text: &[u8]) {
        pace::lookup();

        if !self.resp3() {
            self.bulk(text);
        } else if self.guard != Guard::Cut {
            self.bytes.push(b',');
            self.bytes.extend_from_slice(text);
            self.bytes.extend_from_slice(b"\r\n");
        }
    }

    /// Appends a null, which is a null bulk string in RESP2.
    pub fn null(&mut self) {
        if self.begin_element() {
            self.bytes.extend_from_slice(if self.resp3() { b"_\r\n" } else { b"$-1\r\n" });
        }
    }

    /// Appends a null, which is a null array in RESP2.
    pub fn null_array(&mut self) {
        self.bytes.extend_from_slice(if self.resp3() { b"_\r\n" } else { b"*-1\r\n" });
    }

    /// Appends the header of an array of `len` elements.
    pub fn array(&mut self, len: usize) {
        self.number(b'*', len as i64);
    }

    /// Appends the header of a map of `len` pairs.
    pub fn map(&mut self, len: usize) {
        if self.resp3() { self.number(b'%', len as i64) } else { self.array(len * 2) }
    }

    /// Appends the header of an array of `len` members, each followed by its value or score if
    /// `with` is set. RESP2 flattens the pairs, and RESP3 nests each in an array.
    pub fn pairs(&mut self, len: usize, with: bool) {
        self.array(if with && !self.resp3() { len * 2 } else { len });
    }

    /// Starts one entry of an array begun by [`Reply::pairs`]. `with` says whether the member is
    /// followed by its value or score, in which case RESP3 nests the two in an array.
    pub fn pair(&mut self, with: bool) {
        if with && self.resp3() {
            self.array(2);
        }
    }

    /// Appends the header of a set of `len` members.
    pub fn set(&mut self, len: usize) {
        self.number(if self.resp3() { b'~' } else { b'*' }, len as i64);
    }

    /// Appends the header of a push message, which is an array in RESP2.
    pub fn push(&mut self, len: usize) {
        self.number(if self.resp3() { b'>' } else { b'*' }, len as i64);
    }

    /// Appends a verbatim plain-text string, which is a bulk string in RESP2.
    pub fn verbatim(&mut self, text: &[u8]) {
        if !self.resp3() {
            return self.bulk(text);
        }
        self.number(b'=', text.len() as i64 + 4);
        self.bytes.extend_from_slice(b"txt:");
        pace::extend(&mut self.bytes, text);
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Appends a copy of `other`. Large values are shared.
    pub fn append_copy(&mut self, other: &Reply) {
        let offset = self.bytes.len();
        pace::extend(&mut self.bytes, &other.bytes);
        self.blobs.extend(other.blobs.iter().map(|(at, blob)| (at + offset, blob.clone())));
    }

    /// Appends the replies of `other`.
    pub fn append(&mut self, mut other: Reply) {
        if self.bytes.capacity() == 0 && self.blobs.is_empty() {
            (self.bytes, self.blobs) = (other.bytes, other.blobs);
            return;
        }
        self.take_from(&mut other);
    }

    /// Moves the replies of `other` here. It keeps its capacity.
    #[inline]
    pub(crate) fn take_from(&mut self, other: &mut Reply) {
        let offset = self.bytes.len();

        pace::transfer(&mut self.bytes, &mut other.bytes);
        other.bytes.clear();
        if !other.blobs.is_empty() {
            self.blobs.extend(other.blobs.drain(..).map(|(at, blob)| (at + offset, blob)));
        }
    }
}

/// Maximum size of a RESP line that holds a number: the type byte, the digits and CRLF.
pub(crate) const MAX_NUMBER_BYTES: usize = 23;

/// Writes a RESP line into `text`: the type byte `kind`, the number `n` and CRLF. Returns its
/// length.
#[inline]
fn spell(text: &mut [u8], kind: u8, n: i64) -> usize {
    let digit = |n: i64| b'0' + n as u8;
    match n {
        0..10 => {
            text[..4].copy_from_slice(&[kind, digit(n), b'\r', b'\n']);
            4
        }
        -9..100 => {
            let first = if n < 0 { b'-' } else { digit(n / 10) };
            let last = digit(if n < 0 { -n } else { n % 10 });
            text[..5].copy_from_slice(&[kind, first, last, b'\r', b'\n']);
            5
        }
        _ => {
            let mut digits = [0; 20];
            let digits = store::number::decimal(n, &mut digits);
            let end = 1 + digits.len();
            text[0] = kind;
            text[1..end].copy_from_slice(digits);
            text[end..end + 2].copy_from_slice(b"\r\n");
            end + 2
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(encode: fn(&mut Reply), resp2: &str, resp3: &str) {
        for (protocol, expect) in [(Protocol::Resp2, resp2), (Protocol::Resp3, resp3)] {
            let mut reply = Reply::new(protocol);
            encode(&mut reply);
            assert_eq!(String::from_utf8(reply.bytes).unwrap(), expect);
        }
    }

    #[test]
    fn types() {
        check(|r| r.ok(), "+OK\r\n", "+OK\r\n");
        check(|r| r.error(b"ERR a\r\nb\r\n"), "-ERR a  b\r\n", "-ERR a  b\r\n");
        check(|r| r.integer(i64::MIN), ":-9223372036854775808\r\n", ":-9223372036854775808\r\n");
        check(|r| r.bulk(b"hello world"), "$11\r\nhello world\r\n", "$11\r\nhello world\r\n");
        check(|r| r.null(), "$-1\r\n", "_\r\n");
        check(|r| r.null_array(), "*-1\r\n", "_\r\n");
        check(|r| r.map(2), "*4\r\n", "%2\r\n");
        check(|r| r.set(12), "*12\r\n", "~12\r\n");
        check(|r| r.verbatim(b"hi"), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n");
        check(|r| r.text(42), "$2\r\n42\r\n", "$2\r\n42\r\n");
    }

    #[test]
    fn integers_one_by_one_and_at_once() {
        let all: Vec<i64> =
            [i64::MIN, -12_345].into_iter().chain(-110..=110).chain([i64::MAX]).collect();
        for five in all.windows(5) {
            let (mut at_once, mut one_by_one) = (Reply::default(), Reply::default());
            at_once.integers(<[i64; 5]>::try_from(five).unwrap());
            one_by_one.array(5);
            five.iter().for_each(|n| one_by_one.integer(*n));
            let expect: String = five.iter().map(|n| format!(":{n}\r\n")).collect();
            assert_eq!(String::from_utf8(at_once.bytes).unwrap(), format!("*5\r\n{expect}"));
            assert_eq!(String::from_utf8(one_by_one.bytes).unwrap(), format!("*5\r\n{expect}"));
        }
    }
}

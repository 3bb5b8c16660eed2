//! Fills in the placeholders of compiled requests. It allocates only while its buffers grow.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use fastrand::Rng;

use super::escape::Column;
use crate::arrivals::SequenceShare;

/// A stretch of a compiled request.
#[derive(Clone, Debug)]
pub(super) enum Part {
    Text(Vec<u8>),
    Seq,
    Uuid,
    Random(RangeInclusive<i128>),
    Column(Arc<Column>),
    BodyLength,
}

/// A compiled request with placeholders.
#[derive(Clone, Debug)]
pub(crate) struct Template {
    head: Vec<Part>,
    body: Vec<Part>,
    /// The number of rows of `--data`, if the request uses a column.
    rows: Option<usize>,
}

impl Template {
    pub(super) fn new(head: Vec<Part>, body: Vec<Part>) -> Self {
        let rows = head.iter().chain(&body).find_map(|part| match part {
            Part::Column(column) => Some(column.rows()),
            _ => None,
        });
        Self { head, body, rows }
    }
}

/// The numbers from which all values of one request follow, so that a retry can repeat them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Draw {
    seq: u64,
    row: usize,
}

/// How many sequence numbers and rows the earlier runs of a load have used. A search makes many runs
/// against one server, which must not get the same ID twice. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cursor {
    seq: Arc<AtomicUsize>,
    row: Arc<AtomicUsize>,
}

/// One thread's share of a count that all threads of all agents divide among them.
struct Counter {
    lane: SequenceShare,
    /// The first number that no thread has used, if all are as far as this one.
    base: usize,
    /// Receives `base` at the end of the run.
    shared: Arc<AtomicUsize>,
}

impl Counter {
    fn new(shared: &Arc<AtomicUsize>, lane: SequenceShare) -> Self {
        Self { lane, base: shared.load(Ordering::Relaxed), shared: shared.clone() }
    }

    fn advance(&mut self) -> usize {
        let number = self.base + self.lane.index;
        self.base += self.lane.count;
        number
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.shared.fetch_max(self.base, Ordering::Relaxed);
    }
}

/// Generates the requests of one load thread from their templates.
pub(crate) struct Renderer {
    seq: Counter,
    row: Counter,
    seed: u64,
    /// Independent of the seed, because a second run must not repeat the UUIDs of the first.
    uuid_key: [u64; 2],
    /// Reused buffer for the body, whose length has to be known before the head is written.
    body: Vec<u8>,
}

impl Default for Renderer {
    fn default() -> Self {
        Self::new(&Cursor::default(), SequenceShare::WHOLE, 0)
    }
}

impl Renderer {
    /// Creates the renderer of the thread that has the given share of the sequence numbers and of
    /// the rows. All renderers of a run must exist before the first one is dropped.
    pub(crate) fn new(cursor: &Cursor, lane: SequenceShare, seed: u64) -> Self {
        // Each `RandomState` has another key, which derives from the operating system's randomness.
        let random = |n: u8| std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), n);
        Self {
            seq: Counter::new(&cursor.seq, lane),
            row: Counter::new(&cursor.row, lane),
            seed: mix(seed),
            uuid_key: [0, 1].map(random),
            body: Vec::new(),
        }
    }

    /// Takes the next sequence number, and the next row if `template` needs one.
    pub(crate) fn draw(&mut self, template: &Template) -> Draw {
        let row = template.rows.map_or(0, |rows| self.row.advance() % rows);
        Draw { seq: self.seq.advance() as u64, row }
    }

    /// Appends the head of a request to `head`, and returns its body.
    pub(crate) fn render(&mut self, template: &Template, draw: Draw, head: &mut Vec<u8>) -> &[u8] {
        let rng = Rng::with_seed(mix(self.seed ^ draw.seq));
        let mut values = Values { draw, uuid_key: self.uuid_key, rng, body_length: 0 };
        self.body.clear();
        values.write(&template.body, &mut self.body);
        values.body_length = self.body.len();
        values.write(&template.head, head);
        &self.body
    }
}

/// The sources of one request's values.
struct Values {
    draw: Draw,
    uuid_key: [u64; 2],
    rng: Rng,
    body_length: usize,
}

impl Values {
    fn write(&mut self, parts: &[Part], out: &mut Vec<u8>) {
        for part in parts {
            match part {
                Part::Text(text) => out.extend_from_slice(text),
                Part::Column(column) => out.extend_from_slice(column.value(self.draw.row)),
                Part::Seq => write_decimal(self.draw.seq, out),
                Part::BodyLength => write_decimal(self.body_length as u64, out),
                Part::Uuid => {
                    write_uuid(self.uuid_key.map(|key| mix(key.wrapping_add(self.draw.seq))), out);
                }
                Part::Random(range) => {
                    let offset = self.rng.u64(..=(range.end() - range.start()) as u64);
                    let number = range.start() + i128::from(offset);
                    if number < 0 {
                        out.push(b'-');
                    }
                    write_decimal(number.unsigned_abs() as u64, out);
                }
            }
        }
    }
}

/// Maps distinct numbers to distinct ones that look random (the finalizer of SplitMix64).
fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

fn write_decimal(number: u64, out: &mut Vec<u8>) {
    out.extend_from_slice(number.format_into(&mut core::fmt::NumBuffer::new()).as_bytes());
}

/// Writes random bits as a UUID of version 4 (RFC 9562 section 5.4).
fn write_uuid([high, low]: [u64; 2], out: &mut Vec<u8>) {
    const OFFSETS: [usize; 16] = [0, 2, 4, 6, 9, 11, 14, 16, 19, 21, 24, 26, 28, 30, 32, 34];
    const HEX: &[u8; 16] = b"0123456789abcdef";
    let mut bytes = (u128::from(high) << 64 | u128::from(low)).to_be_bytes();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    let mut text = [b'-'; 36];
    for (byte, offset) in bytes.into_iter().zip(OFFSETS) {
        text[offset] = HEX[usize::from(byte >> 4)];
        text[offset + 1] = HEX[usize::from(byte & 0x0f)];
    }
    out.extend_from_slice(&text);
}

//! Round trips and corruption detection of records, frames and batches.

mod collections;

use base::ids::{DbId, SlotId};
use base::time::UnixMs;
use proptest::prelude::*;

use super::*;
use crate::store::Kind;

const SEED: u64 = 0x5a17;

fn slot(number: u16) -> SlotId {
    SlotId::new(number % base::ids::SLOTS).unwrap()
}

#[derive(Clone, Debug)]
struct Parts {
    kind: u8,
    db: u8,
    slots: (u16, u16),
    key: Vec<u8>,
    value: Vec<u8>,
    at: Option<u64>,
    modified: bool,
}

fn parts() -> impl Strategy<Value = Parts> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..40);
    let at = prop::option::of(1..u64::MAX);
    (0..9u8, any::<u8>(), any::<(u16, u16)>(), bytes(), bytes(), at, any::<bool>()).prop_map(
        |(kind, db, slots, key, value, at, modified)| Parts {
            kind,
            db,
            slots,
            key,
            value,
            at,
            modified,
        },
    )
}

impl Parts {
    fn record(&self) -> Record<'_> {
        let (db, one, other) = (DbId(self.db), slot(self.slots.0), slot(self.slots.1));
        let (slots, slot, key) = (one.min(other)..=one.max(other), one, &self.key[..]);
        let expires = self.at.map(UnixMs);
        match self.kind {
            0 => Record::Emptied { db, slots },
            1 => Record::Swapped { db, with: DbId(self.key.len() as u8), slots },
            2 => {
                let (value, modified) = (&self.value[..], self.modified);
                Record::Set { db, slot, key, value, expires, modified }
            }
            3 => Record::Removed { db, slot, key },
            4 => Record::Expiry { db, slot, key, expires },
            5 => Record::Part { db, slot, key, part: Part::TakenOut, items: &self.value },
            6 => {
                let (items, kind) = (&self.value[..], Kind::List);
                Record::Collection { db, slot, key, kind, items, expires }
            }
            7 => {
                let (source_db, is_kept) = (DbId(self.db ^ 1), self.modified);
                let source =
                    TransferSource { db: source_db, slot: other, key: &self.value, is_kept };
                Record::Transferred { db, slot, key, source }
            }
            _ => Record::Written { db, slot, key, offset: self.db.into(), bytes: &self.value },
        }
    }
}

proptest! {
    #[test]
    fn records_round_trip(all in prop::collection::vec(parts(), 0..8)) {
        let mut bytes = Vec::new();
        all.iter().for_each(|parts| parts.record().encode(&mut bytes));
        let mut rest = &bytes[..];
        for parts in &all {
            prop_assert_eq!(Record::next(&mut rest), Ok(Some(parts.record())));
        }
        prop_assert_eq!(Record::next(&mut rest), Ok(None));
    }

    #[test]
    fn truncated_record_is_an_error(parts in parts(), cut in 0..100usize) {
        let mut bytes = Vec::new();
        parts.record().encode(&mut bytes);
        let cut = 1 + cut % (bytes.len() - 1);
        prop_assert_eq!(Record::next(&mut &bytes[..cut]), Err(RecordError::Malformed { kind: 0 }));
    }
}

#[test]
fn unknown_kinds_types_and_flags_are_rejected() {
    let mut bytes = Vec::new();
    let (db, slot, key) = (DbId(0), slot(7), &b"k"[..]);
    Record::Set { db, slot, key, value: b"v", expires: None, modified: false }.encode(&mut bytes);
    for (at, byte) in [(4, 200), (12, 200), (13, 4), (14, 1)] {
        let mut newer = bytes.clone();
        newer[at] = byte;
        let error = Record::next(&mut &newer[..]).unwrap_err();
        assert_eq!(error, RecordError::Unknown { kind: newer[4] }, "byte {at}");
    }
}

/// The bytes of a journal segment, in the format that the journal writer thread produces.
#[derive(Default)]
struct Segment {
    bytes: Vec<u8>,
    frames: Vec<usize>,
}

impl Segment {
    /// Appends a frame. `synced` is the last frame that was durable when it was written.
    fn frame(&mut self, sequence: u64, synced: u64, position: u64, payload: &[u8]) {
        let start = self.bytes.len();
        self.frames.push(start);
        self.bytes.resize(start + FRAME_HEAD_BYTES, 0);
        self.bytes.extend_from_slice(payload);
        let (len, position) = (payload.len() as u32, Position(position));
        let head = FrameHead { len, sequence, synced, position, batch_at: 0 };
        head.seal(&mut self.bytes[start..], Salt::new(SEED));
        self.bytes.resize(start + head.frame_bytes(), 0);
    }
}

/// Flips a bit in one of three frames and scans them. Returns the next frame number and whether the
/// end is torn, or the offset of the corruption.
fn harmed(synced: u64, frame: usize, byte: usize) -> Result<(u64, bool), usize> {
    let mut segment = Segment::default();
    let payload = [7; 5000];
    segment.frame(4, 3, 1, &payload);
    segment.frame(5, 3, 2, &payload);
    segment.frame(6, synced, 3, &payload);
    let at = segment.frames[frame] + byte;
    segment.bytes[at] ^= 1;
    segment.bytes.resize(1 << 16, 0);
    let mut scan = SegmentScan::new(&segment.bytes, Salt::new(SEED), 4, None);
    loop {
        match scan.step() {
            Scanned::Frame(..) => {}
            Scanned::End(ScanEnd::End { torn, .. }) => return Ok((scan.next_frame(), torn)),
            Scanned::End(ScanEnd::Damaged { at, .. }) => return Err(at),
        }
    }
}

#[test]
fn torn_write_is_distinguished_from_corruption() {
    for byte in [0, 20, 39, 40, 5039] {
        assert_eq!(harmed(5, 2, byte), Ok((6, true)), "the last frame was under way");
        assert_eq!(harmed(3, 1, byte), Ok((5, true)), "the last two were, in any order");
        assert_eq!(harmed(5, 1, byte), Err(8192), "the last frame knows the one before");
        assert_eq!(harmed(4, 0, byte), Err(0));
    }
}

#[test]
fn segment_ends_at_the_first_frame_of_the_next() {
    let mut segment = Segment::default();
    (1..4).for_each(|n| segment.frame(n, n - 1, n, b"x"));
    let count = |end| {
        let mut scan = SegmentScan::new(&segment.bytes, Salt::new(SEED), 1, Some(end));
        let mut frames = 0;
        while let Scanned::Frame(..) = scan.step() {
            frames += 1;
        }
        (frames, scan.step())
    };
    let end = |at| Scanned::End(ScanEnd::End { at, torn: false });
    assert_eq!(count(3), (2, end(8192)), "the third is void");
    assert_eq!(count(4), (3, end(12288)));
    let missing = ScanEnd::Damaged { at: 12288, valid_at: 12288 };
    assert_eq!(count(5), (3, Scanned::End(missing)), "the fourth had been there");
}

#[test]
fn a_value_cannot_pose_as_a_frame() {
    let mut forged = Segment::default();
    forged.frame(9, 8, 9, b"forged");
    let mut segment = Segment::default();
    let mut payload = vec![0; BLOCK_BYTES - FRAME_HEAD_BYTES];
    payload.extend_from_slice(&forged.bytes);
    segment.frame(1, 0, 1, &payload);
    segment.bytes[50] ^= 1; // tear the frame; the forged one is block-aligned
    let other = Salt::new(1);
    let end = Scanned::End(ScanEnd::End { at: 0, torn: true });
    assert_eq!(SegmentScan::new(&segment.bytes, other, 1, None).step(), end);
}

fn records_of(batch: super::Replayed<'_>) -> Vec<u8> {
    let super::Replayed::Records(records) = batch else { panic!("a long batch") };
    records.to_vec()
}

/// Splits batches into frames of `size` bytes, drops the last `lost` bytes, and replays the rest.
fn replayed(lens: &[usize], size: usize, lost: usize) -> Vec<(u64, Vec<u8>)> {
    let (mut stream, mut starts) = (Vec::new(), Vec::new());
    for (len, byte) in lens.iter().zip(1u8..) {
        starts.push(stream.len());
        stream.extend_from_slice(&BatchHead(*len as u64).encode());
        stream.extend(std::iter::repeat_n(byte, *len));
    }
    stream.truncate(stream.len().saturating_sub(lost));
    let (mut replay, mut seen) = (Replay::new(Position(1)), Vec::new());
    for (number, payload) in stream.chunks(size).enumerate() {
        let from = number * size;
        let next = starts.partition_point(|start| *start < from);
        let begins = starts.get(next).filter(|start| **start < from + payload.len());
        let head = FrameHead {
            len: payload.len() as u32,
            position: Position(next as u64 + 1),
            batch_at: begins.map_or(payload.len(), |start| start - from) as u32,
            ..FrameHead::default()
        };
        replay
            .frame(&head, payload, &mut |at, batch| seen.push((at.0, records_of(batch))))
            .unwrap();
    }
    seen
}

proptest! {
    #[test]
    fn only_complete_batches_are_replayed(
        lens in prop::collection::vec(0..300usize, 1..9), size in 1..200usize, lost in 0..400usize,
    ) {
        let all = replayed(&lens, size, 0);
        let expected: Vec<_> =
            lens.iter().zip(1u8..).map(|(len, n)| (u64::from(n), vec![n; *len])).collect();
        prop_assert_eq!(&all, &expected);
        let some = replayed(&lens, size, lost);
        prop_assert_eq!(&some[..], &expected[..some.len()], "nothing but whole ones, in order");
        prop_assert!(lost == 0 || some.len() < all.len());
    }
}

#[test]
fn unfinished_batch_is_continued_or_discarded() {
    let payload = [&BatchHead(10).encode()[..], b"abc"].concat();
    let head = FrameHead { len: 11, position: Position(1), ..FrameHead::default() };
    let started = || {
        let mut replay = Replay::new(Position(1));
        replay.frame(&head, &payload, &mut |_, _| panic!("not whole")).unwrap();
        replay
    };
    let mut continues = started();
    continues.begin_segment(Position(2)).unwrap();
    let rest = FrameHead { len: 7, position: Position(2), batch_at: 7, ..FrameHead::default() };
    let mut seen = Vec::new();
    continues
        .frame(&rest, b"defghij", &mut |at, batch| seen.push((at, records_of(batch))))
        .unwrap();
    assert_eq!(seen, [(Position(1), b"abcdefghij".to_vec())]);

    let mut void = started();
    void.begin_segment(Position(1)).unwrap();
    let other = [&BatchHead(1).encode()[..], b"x"].concat();
    let head = FrameHead { len: 9, position: Position(1), ..FrameHead::default() };
    void.frame(&head, &other, &mut |_, batch| assert_eq!(records_of(batch), b"x")).unwrap();
    assert_eq!(void.next(), Position(2));
    assert_eq!(
        started().begin_segment(Position(3)),
        Err(Gap { expected: Position(1), found: Position(3) })
    );
}

/// Checks that a script that yields moves only its own records out of the current journal batch.
#[test]
fn records_are_divided_at_a_mark() {
    let removed = |key: &'static [u8]| Record::Removed { db: DbId(0), slot: slot(1), key };
    let (mut records, mut expect) = (Records::default(), Records::default());
    records.push(&removed(b"before"));
    let mark = records.mark();
    for key in [&b"a"[..], b"b"] {
        records.push(&removed(key));
        expect.push(&removed(key));
    }
    let since = records.split_off(mark);
    assert_eq!(since.bytes(), expect.bytes());
    assert_eq!(records.mark(), mark);
}

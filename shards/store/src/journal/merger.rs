//! Merges the batches and fragments of all shards in the order of their positions.
//!
//! Each shard has a *lane* of buffers whose positions grow. A table that is indexed by position has a
//! bit for each lane whose next fragment belongs there. So the cost of a fragment does not grow with
//! the number of shards. The journal thread and the replication thread each have a merger.
//!
//! ```text
//! lane 0  | 41 | 44 |        row 41: lanes 0, 2
//! lane 1  | 42 | 43 |        row 42: lane 1
//! lane 2  | 41 |
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use super::{Batches, Position};

/// Number of rows in the table. Positions that are a multiple of it apart share a row.
const ROWS: usize = 256;
const WORD_BITS: usize = u64::BITS as usize;

/// The place of a fragment in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FragmentPlace {
    /// The position of the fragment's batch.
    pub position: Position,
    /// Number of shards that each record a fragment of the batch; 1 if this is all of it.
    pub fragments: u16,
}

/// A buffer with consecutive fragments of one shard.
pub trait FragmentBuffer {
    /// The place of the fragment `index`, or `None` behind the last one.
    fn place(&self, index: usize) -> Option<FragmentPlace>;
}

impl FragmentBuffer for Batches {
    #[inline]
    fn place(&self, index: usize) -> Option<FragmentPlace> {
        let mark = self.marks().get(index)?;
        Some(FragmentPlace { position: mark.position, fragments: mark.fragments })
    }
}

struct Lane<B> {
    buffers: VecDeque<Box<B>>,
    /// The index of the next fragment in the first buffer.
    index: usize,
    /// The place of that fragment, under which the lane is in the table.
    front: Option<FragmentPlace>,
}

/// Finds the fragments of each position among the buffers of all shards.
///
/// A buffer without fragments keeps its place in its lane, and holds up the later ones until
/// [`Self::take_empty_if`] removes it.
pub struct Merger<B> {
    lanes: Vec<Lane<B>>,
    /// [`ROWS`] rows of `row_words` words, with one bit for each lane.
    table: Box<[u64]>,
    row_words: usize,
    /// The lanes with the fragments of the selected batch, in ascending order.
    selected: Vec<usize>,
    /// Buffers whose fragments have all been passed, each with its lane.
    finished: VecDeque<(usize, Box<B>)>,
}

impl<B: FragmentBuffer> Merger<B> {
    /// Creates a merger with `lanes` empty lanes.
    pub fn new(lanes: usize) -> Self {
        let lane = |_| Lane { buffers: VecDeque::new(), index: 0, front: None };
        let row_words = lanes.div_ceil(WORD_BITS);

        Self {
            lanes: (0..lanes).map(lane).collect(),
            table: vec![0; ROWS * row_words].into(),
            row_words,
            selected: Vec::with_capacity(lanes),
            finished: VecDeque::new(),
        }
    }

    /// Number of lanes.
    pub fn lanes(&self) -> usize {
        self.lanes.len()
    }

    /// Whether no lane has a buffer.
    pub fn is_empty(&self) -> bool {
        self.lanes.iter().all(|lane| lane.buffers.is_empty())
    }

    /// Appends a buffer to a lane.
    pub fn push(&mut self, lane: usize, buffer: Box<B>) {
        self.lanes[lane].buffers.push_back(buffer);
        if self.lanes[lane].buffers.len() == 1 {
            self.update_front(lane);
        }
    }

    /// The buffers of all lanes, each with the index of its first fragment that has not been passed.
    pub fn unread(&self) -> impl Iterator<Item = (&B, usize)> {
        self.lanes.iter().flat_map(|lane| {
            let indexes = std::iter::once(lane.index).chain(std::iter::repeat(0));
            lane.buffers.iter().map(|buffer| &**buffer).zip(indexes)
        })
    }

    /// Selects the batch at `position`. Returns `false`, and selects nothing, unless each of its
    /// fragments is the next one of its lane.
    pub fn select(&mut self, position: Position) -> bool {
        self.selected.clear();
        let row = self.row_start(position);

        for (place, mut word) in self.table[row..row + self.row_words].iter().copied().enumerate() {
            while word != 0 {
                let lane = place * WORD_BITS + word.trailing_zeros() as usize;
                word &= word - 1;

                let front = self.lanes[lane].front.filter(|front| front.position == position);
                let Some(front) = front else { continue };
                self.selected.push(lane);
                if self.selected.len() == usize::from(front.fragments) {
                    return true;
                }
            }
        }

        self.selected.clear();
        false
    }

    /// The fragments of the selected batch in the order of their lanes, each as its buffer and its
    /// index there.
    pub fn selected(&self) -> impl Iterator<Item = (&B, usize)> + Clone {
        self.selected.iter().map(|lane| {
            let lane = &self.lanes[*lane];
            (&*lane.buffers[0], lane.index)
        })
    }

    /// The buffer of the selected batch, if that has only one fragment. The caller must not change
    /// the places in it.
    pub fn only_buffer_mut(&mut self) -> Option<&mut B> {
        let [lane] = self.selected[..] else { return None };
        self.lanes[lane].buffers.front_mut().map(|buffer| &mut **buffer)
    }

    /// Passes the selected batch.
    pub fn advance(&mut self) {
        for index in 0..self.selected.len() {
            self.pass_fragment(self.selected[index]);
        }
        self.selected.clear();
    }

    /// Passes the next fragments of a lane that precede `position`. Returns whether there were any.
    pub fn discard_before(&mut self, lane: usize, position: Position) -> bool {
        self.selected.clear();

        let mut has_discarded = false;
        while self.lanes[lane].front.is_some_and(|front| front.position < position) {
            self.pass_fragment(lane);
            has_discarded = true;
        }
        has_discarded
    }

    /// Takes the first buffer of a lane, if it has no fragments and `is_due` accepts it.
    pub fn take_empty_if(
        &mut self,
        lane: usize,
        is_due: impl FnOnce(&B) -> bool,
    ) -> Option<Box<B>> {
        let Lane { buffers, front, .. } = &mut self.lanes[lane];
        if front.is_some() || !is_due(buffers.front()?) {
            return None;
        }

        let buffer = buffers.pop_front();
        self.update_front(lane);
        buffer
    }

    /// Takes a buffer whose fragments have all been passed, with its lane.
    pub fn pop_finished(&mut self) -> Option<(usize, Box<B>)> {
        self.finished.pop_front()
    }

    fn pass_fragment(&mut self, number: usize) {
        let lane = &mut self.lanes[number];
        lane.index += 1;

        if lane.buffers[0].place(lane.index).is_none() {
            self.finished.extend(lane.buffers.pop_front().map(|buffer| (number, buffer)));
            lane.index = 0;
        }
        self.update_front(number);
    }

    /// Moves a lane to the row of its next fragment.
    fn update_front(&mut self, number: usize) {
        let lane = &mut self.lanes[number];
        let front = lane.buffers.front().and_then(|buffer| buffer.place(lane.index));
        let previous = std::mem::replace(&mut lane.front, front);

        let bit: u64 = 1 << (number % WORD_BITS);
        if let Some(previous) = previous {
            let word = self.row_start(previous.position) + number / WORD_BITS;
            self.table[word] &= !bit;
        }
        if let Some(front) = front {
            let word = self.row_start(front.position) + number / WORD_BITS;
            self.table[word] |= bit;
        }
    }

    fn row_start(&self, position: Position) -> usize {
        (position.0 % ROWS as u64) as usize * self.row_words
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::journal::Fragments;

    /// Lanes in both words of a row.
    const LANES: [usize; 4] = [0, 1, 63, 69];

    fn buffer(positions: &[u64]) -> Box<Batches> {
        let mut batches = Box::<Batches>::default();
        positions.iter().for_each(|position| batches.end(Position(*position)));
        batches
    }

    /// Takes all complete batches from `next` on, in file format.
    fn drain(merger: &mut Merger<Batches>, next: &mut Position, out: &mut Vec<u8>) {
        while merger.select(*next) {
            let mut bytes = vec![0; Fragments(merger.selected()).file_bytes()];
            Fragments(merger.selected()).copy(0, &mut bytes);
            out.extend(bytes);

            merger.advance();
            *next = next.next();
        }
    }

    proptest! {
        /// Each batch has a mask of its lanes, the length of its fragments, and a mask of the lanes
        /// that send their buffer after it.
        #[test]
        #[ignore = "ci: slow"]
        fn any_order_of_arrival_gives_the_same_bytes(
            batches in prop::collection::vec((1..16u8, 0..3usize, 0..16u8), 1..600),
            arrivals in prop::collection::vec(0..LANES.len(), 0..600),
        ) {
            let mut expected: Vec<u8> = Vec::new();
            let mut open: [Box<Batches>; 4] = Default::default();
            let mut sent: [VecDeque<Box<Batches>>; 4] = Default::default();
            for (number, &(mask, len, senders)) in batches.iter().enumerate() {
                let fragments = mask.count_ones() as u16;
                expected.extend((u64::from(fragments) * len as u64).to_le_bytes());

                for shard in 0..LANES.len() {
                    if (mask >> shard) & 1 == 1 {
                        let records = vec![(4 * number + shard) as u8; len];
                        open[shard].records().push_encoded(&records);
                        open[shard].end_fragment(Position(number as u64 + 1), fragments);
                        expected.extend(records);
                    }
                    let sends = (senders >> shard) & 1 == 1 || number + 1 == batches.len();
                    if sends && !open[shard].is_empty() {
                        sent[shard].push_back(std::mem::take(&mut open[shard]));
                    }
                }
            }
            let buffers: usize = sent.iter().map(VecDeque::len).sum();

            let mut merger = Merger::<Batches>::new(70);
            let mut next = Position(1);
            let mut merged = Vec::new();
            let rest = (0..LANES.len()).flat_map(|shard| std::iter::repeat_n(shard, batches.len()));
            for shard in arrivals.into_iter().chain(rest) {
                if let Some(buffer) = sent[shard].pop_front() {
                    merger.push(LANES[shard], buffer);
                    drain(&mut merger, &mut next, &mut merged);
                }
            }

            prop_assert_eq!(merged, expected);
            prop_assert!(merger.is_empty());
            prop_assert_eq!(std::iter::from_fn(|| merger.pop_finished()).count(), buffers);
        }
    }

    #[test]
    fn positions_of_one_row_stay_apart() {
        let mut merger = Merger::new(2);
        merger.push(0, buffer(&[1 + ROWS as u64]));
        assert!(!merger.select(Position(1)));

        merger.push(1, buffer(&[1]));
        assert!(merger.select(Position(1)));
        merger.advance();

        assert_eq!(merger.pop_finished().map(|(lane, _)| lane), Some(1));
        assert!(merger.select(Position(1 + ROWS as u64)));
    }

    #[test]
    fn a_buffer_without_fragments_keeps_its_place() {
        let mut merger = Merger::new(1);
        for positions in [&[1, 2][..], &[], &[3]] {
            merger.push(0, buffer(positions));
        }
        assert!(merger.take_empty_if(0, |_| true).is_none());

        assert!(merger.discard_before(0, Position(3)));
        assert!(merger.take_empty_if(0, |_| false).is_none());
        assert!(!merger.select(Position(3)));

        assert!(merger.take_empty_if(0, |_| true).is_some());
        assert!(merger.select(Position(3)));
    }
}

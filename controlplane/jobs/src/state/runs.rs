//! All runs by their numbers. Most have ended, and are packed into bytes, since a million jobs have
//! millions of them.
//!
//! Whether a run is packed depends only on its fields, so equal sets of runs compare equal.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use documents::packed_map::{put_number, take_number};

use super::packed_run::{pack, unpack};
use super::run::{Cause, Run, RunId};

/// Number of consecutive run numbers in one chunk. A read scans a chunk, and a write copies it.
const CHUNK_RUNS: u64 = 32;
/// The memory of a chunk or of an unpacked run besides its content: its allocations and its entry.
const OVERHEAD_BYTES: usize = 96;
/// The measured peak on a leader for each run that `job cancel --all` ends, besides its data.
const CANCEL_BYTES: usize = 1 << 10;
/// The copies of a run's item and parameters at that peak: packed in two states, and in replaced chunks.
const CANCEL_COPIES: usize = 3;

/// Clones share their data, and copy it on write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Runs {
    unpacked: BTreeMap<RunId, Arc<Run>>,
    /// By the number of a run, divided by [`CHUNK_RUNS`]. A chunk has the remainder, the length and
    /// the bytes of each of its runs, in order. None is empty.
    chunks: BTreeMap<u64, Arc<[u8]>>,
    chunk_bytes: usize,
    /// The sum of [`cancel_bytes`] of the unpacked runs.
    needed_for_cancel: usize,
}

/// The further memory while a run is cancelled together with all others. Tasks have a reserve of their
/// own, and a schedule builds no backlog.
fn cancel_bytes(run: &Run) -> usize {
    let is_finished = run.ending().is_some() && !run.open;
    if is_finished || run.task.is_some() || run.cause == Cause::Schedule {
        return 0;
    }

    CANCEL_BYTES + CANCEL_COPIES * run.input_bytes()
}

/// A run in a chunk.
struct Entry<'a> {
    id: RunId,
    packed: &'a [u8],
    /// The position of the whole entry in its chunk.
    range: Range<usize>,
}

fn entries(number: u64, chunk: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    let mut rest = chunk;

    std::iter::from_fn(move || {
        let start = chunk.len() - rest.len();
        let id = RunId(number * CHUNK_RUNS + u64::from(*rest.split_off_first()?));
        let length = take_number(&mut rest) as usize;
        let packed = rest.split_off(..length)?;

        Some(Entry { id, packed, range: start..chunk.len() - rest.len() })
    })
}

impl Runs {
    pub(super) fn get(&self, id: RunId) -> Option<Cow<'_, Run>> {
        match self.unpacked.get(&id) {
            Some(run) => Some(Cow::Borrowed(run)),
            None => unpack(self.packed(id)?).map(Cow::Owned),
        }
    }

    pub(super) fn contains(&self, id: RunId) -> bool {
        self.unpacked.contains_key(&id) || self.packed(id).is_some()
    }

    /// The run with this number, unless it is packed.
    pub(super) fn get_unpacked(&self, id: RunId) -> Option<&Run> {
        self.unpacked.get(&id).map(|run| &**run)
    }

    pub(super) fn unpacked(&self) -> impl Iterator<Item = (RunId, &Run)> {
        self.unpacked.iter().map(|(id, run)| (*id, &**run))
    }

    pub(super) fn range(&self, range: Range<RunId>) -> RunRange<'_> {
        RunRange { runs: self, rest: range }
    }

    /// The approximate memory use.
    pub(super) fn bytes(&self) -> usize {
        let unpacked = self.unpacked.len() * (size_of::<Run>() + OVERHEAD_BYTES);
        unpacked + self.chunk_bytes + self.chunks.len() * OVERHEAD_BYTES
    }

    /// The memory that must stay free so that all unfinished runs can be cancelled.
    pub(super) fn needed_for_cancel(&self) -> usize {
        self.needed_for_cancel
    }

    /// Adds or replaces a run.
    pub(super) fn insert(&mut self, id: RunId, run: Run) {
        let packed = pack(&run);
        self.set_packed(id, packed.as_deref());

        let replaced = match packed {
            Some(_) => self.unpacked.remove(&id),
            None => {
                self.needed_for_cancel += cancel_bytes(&run);
                self.unpacked.insert(id, run.into())
            }
        };
        self.needed_for_cancel -= replaced.map_or(0, |run| cancel_bytes(&run));
    }

    pub(super) fn remove(&mut self, id: RunId) {
        match self.unpacked.remove(&id) {
            Some(run) => self.needed_for_cancel -= cancel_bytes(&run),
            None => self.set_packed(id, None),
        }
    }

    /// Changes a run, if it exists.
    pub(super) fn update<T>(&mut self, id: RunId, change: impl FnOnce(&mut Run) -> T) -> Option<T> {
        let Some(run) = self.unpacked.get_mut(&id).map(Arc::make_mut) else {
            let mut run = unpack(self.packed(id)?)?;
            let result = change(&mut run);
            self.insert(id, run);
            return Some(result);
        };

        self.needed_for_cancel -= cancel_bytes(run);
        let result = change(run);

        match pack(run) {
            Some(packed) => {
                self.unpacked.remove(&id);
                self.set_packed(id, Some(&packed));
            }
            None => self.needed_for_cancel += cancel_bytes(run),
        }
        Some(result)
    }

    /// Lets a run share its memory with that in `equal`, which has the same contents.
    pub(super) fn share(&mut self, equal: &Self, id: RunId) {
        if let Some((own, theirs)) = self.unpacked.get_mut(&id).zip(equal.unpacked.get(&id)) {
            debug_assert_eq!(own, theirs, "both states have applied the same changes");
            own.clone_from(theirs);
        }

        let number = id.0 / CHUNK_RUNS;
        let chunks = self.chunks.get_mut(&number).zip(equal.chunks.get(&number));
        if let Some((own, theirs)) = chunks.filter(|(own, theirs)| **own == **theirs) {
            own.clone_from(theirs);
        }
    }

    fn packed(&self, id: RunId) -> Option<&[u8]> {
        let number = id.0 / CHUNK_RUNS;
        entries(number, self.chunks.get(&number)?).find(|it| it.id == id).map(|it| it.packed)
    }

    /// Adds, replaces or removes a packed run.
    fn set_packed(&mut self, id: RunId, packed: Option<&[u8]>) {
        let number = id.0 / CHUNK_RUNS;
        let old = self.chunks.get(&number).map_or(&[][..], |chunk| chunk);
        let replaced = match entries(number, old).find(|entry| entry.id >= id) {
            Some(entry) if entry.id == id => entry.range,
            _ if packed.is_none() => return,
            Some(next) => next.range.start..next.range.start,
            None => old.len()..old.len(),
        };

        let mut new = Vec::with_capacity(old.len() + packed.map_or(0, <[u8]>::len) + 8);
        new.extend_from_slice(&old[..replaced.start]);
        if let Some(packed) = packed {
            new.push((id.0 % CHUNK_RUNS) as u8);
            put_number(packed.len() as u64, &mut new);
            new.extend_from_slice(packed);
        }
        new.extend_from_slice(&old[replaced.end..]);

        self.chunk_bytes = self.chunk_bytes + new.len() - old.len();
        if new.is_empty() {
            self.chunks.remove(&number);
        } else {
            self.chunks.insert(number, new.into());
        }
    }
}

/// The runs in a range of numbers, packed or not.
pub(super) struct RunRange<'a> {
    runs: &'a Runs,
    rest: Range<RunId>,
}

impl<'a> RunRange<'a> {
    /// The packed runs in the rest of the range, chunk by chunk.
    fn chunks(&self) -> impl DoubleEndedIterator<Item = impl Iterator<Item = RunId>> {
        let numbers = self.rest.start.0 / CHUNK_RUNS..=self.rest.end.0 / CHUNK_RUNS;

        self.runs.chunks.range(numbers).map(|(number, chunk)| {
            entries(*number, chunk).map(|entry| entry.id).filter(|id| self.rest.contains(id))
        })
    }

    fn with_run(&self, id: RunId) -> Option<(RunId, Cow<'a, Run>)> {
        Some((id, self.runs.get(id)?))
    }
}

impl<'a> Iterator for RunRange<'a> {
    type Item = (RunId, Cow<'a, Run>);

    fn next(&mut self) -> Option<Self::Item> {
        let rest = Some(self.rest.clone()).filter(|rest| !rest.is_empty())?;
        let unpacked = self.runs.unpacked.range(rest).next().map(|(id, _)| *id);
        let id = self.chunks().find_map(|mut ids| ids.next()).into_iter().chain(unpacked).min()?;

        self.rest.start = RunId(id.0 + 1);
        self.with_run(id)
    }
}

impl DoubleEndedIterator for RunRange<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let rest = Some(self.rest.clone()).filter(|rest| !rest.is_empty())?;
        let unpacked = self.runs.unpacked.range(rest).next_back().map(|(id, _)| *id);
        let id = self.chunks().rev().find_map(Iterator::last).max(unpacked)?;

        self.rest.end = id;
        self.with_run(id)
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::state::{Cause, Ending, Phase};

    #[test]
    fn behaves_like_a_map_of_unpacked_runs() {
        let mut rng = fastrand::Rng::with_seed(3);
        let mut runs = Runs::default();
        let mut model = BTreeMap::new();

        for step in 0..2_000 {
            let id = RunId(rng.u64(..200));
            let phases = [Phase::Running, Phase::Ended(Ending::Failed, Timestamp::UNIX_EPOCH)];
            let phase = phases[rng.usize(..2)];

            match rng.u8(..3) {
                0 => {
                    let mut run = Run::new("a".into(), Timestamp::UNIX_EPOCH, Cause::Request);
                    run.phase = phase;
                    run.detail = "x".repeat(rng.usize(..200));
                    runs.insert(id, run.clone());
                    model.insert(id, run);
                }
                1 => {
                    runs.update(id, |run| run.phase = phase);
                    model.entry(id).and_modify(|run| run.phase = phase);
                }
                _ => {
                    runs.remove(id);
                    model.remove(&id);
                }
            }
            assert_eq!(runs.get(id).as_deref(), model.get(&id));

            if step % 50 == 0 {
                let range = id..RunId(id.0 + rng.u64(..100));
                let expected = model.range(range.clone()).map(|(id, it)| (*id, Cow::Borrowed(it)));
                assert!(runs.range(range.clone()).eq(expected.clone()));
                assert!(runs.range(range).rev().eq(expected.rev()));
            }
        }

        let mut rebuilt = Runs::default();
        model.into_iter().for_each(|(id, run)| rebuilt.insert(id, run));
        assert_eq!(rebuilt, runs);
        assert!(runs.unpacked().all(|(_, run)| run.phase == Phase::Running));
    }
}

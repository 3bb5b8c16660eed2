//! The sorted set type, with lookup by member, score and rank.
//!
//! A small set is stored inline in order and searched linearly. A large set keeps its members in an
//! arena (`members`), with two indexes of their IDs:
//!
//! ```text
//! by hash  = u32 hash of the name | u32 ID
//! in order = f64 score            | u32 ID
//! ```

#![forbid(unsafe_code)]

use std::ops::Range;

use base::time::UnixMs;

use super::field_names::FieldNames;
use super::members::Members;
use super::object::{Collection, Kind, PACKED_BYTES, PackedValue, in_object};
use super::ranking::{self, Small, place_of, seek};
use super::sequence::{Items, Place, Sequence, SequenceRef};
use crate::journal::{Part, put_string};
use crate::pace;
use crate::store::{Change, Hasher, Packing, View};

pub use super::ranking::{Edge, sort as sort_members};

/// Reads `N` bytes of an item at offset `at`.
fn bytes<const N: usize>(item: &[u8], at: usize) -> [u8; N] {
    let mut part = [0; N];
    part.copy_from_slice(&item[at..at + N]);
    part
}

/// The B+ tree leaf layout of a large sorted set's index by member hash.
#[derive(Clone, Debug)]
struct ByHash;

impl Items for ByHash {
    type Low = u32;
    const LOW_DECIDES: bool = true;
    const LEAF_BYTES: usize = (1 << 10) - 8;
    const SIZE: usize = 8;

    #[inline]
    fn low(item: &[u8]) -> u32 {
        u32::from_le_bytes(bytes(item, 0))
    }

    #[inline]
    fn end(_: &[u8], at: usize) -> usize {
        at + 8
    }

    fn inseparable(a: u32, b: u32) -> bool {
        a == b
    }
}

/// The B+ tree leaf layout of a large sorted set's index by score.
#[derive(Clone, Debug)]
struct InOrder;

impl Items for InOrder {
    type Low = f64;
    const LEAF_BYTES: usize = (1 << 10) - 8;
    const TWO_WAY: bool = true;
    const SIZE: usize = 12;

    #[inline]
    fn low(item: &[u8]) -> f64 {
        f64::from_le_bytes(bytes(item, 0))
    }

    #[inline]
    fn end(_: &[u8], at: usize) -> usize {
        at + 12
    }

    fn start(_: &[u8], end: usize) -> usize {
        end - 12
    }
}

/// A Redis sorted set.
#[derive(Clone, Debug)]
pub struct SortedSet(Form);

#[derive(Clone, Debug)]
enum Form {
    Small {
        order: Sequence<Small>,
        /// Whether the set has had a member longer than `zset-max-listpack-value`.
        beyond: bool,
    },
    Large(Large),
}

#[derive(Clone, Debug)]
struct Large {
    members: Members,
    by_hash: Sequence<ByHash>,
    order: Sequence<InOrder>,
    /// Whether the set has exceeded the `zset-max-listpack-*` limits.
    beyond: bool,
}

/// A borrowed sorted set, either packed into its key's entry or stored separately.
#[derive(Clone, Copy, Debug)]
pub struct SortedSetRef<'a>(FormRef<'a>);

#[derive(Clone, Copy, Debug)]
enum FormRef<'a> {
    Small { order: SequenceRef<'a, Small>, beyond: bool },
    Large(&'a Large),
}

impl Large {
    /// Builds the member arena and both indexes from distinct, sorted members.
    fn of(hasher: &Hasher, members: &[(f64, &[u8])], beyond: bool) -> Self {
        let mut order = Vec::with_capacity(members.len() * InOrder::SIZE);
        let mut hashed = Vec::with_capacity(members.len());
        for (number, (score, name)) in (0_u32..).zip(pace::each(members)) {
            order.extend_from_slice(&score.to_le_bytes());
            order.extend_from_slice(&number.to_le_bytes());
            hashed.push(u64::from(hasher.part(name)) << 32 | u64::from(number));
        }
        pace::sort_unstable_by(&mut hashed, u64::cmp);
        let by_hash: Vec<_> =
            pace::each(hashed).map(|it| it.rotate_left(32).to_le_bytes()).collect();
        let (mut by_hash, mut order) =
            (Sequence::packed(by_hash.into_flattened()), Sequence::packed(order));
        by_hash.spread();
        order.spread();
        Self { members: Members::of(members), by_hash, order, beyond }
    }

    /// Resolves an item of the score index to its score and name.
    fn read(&self, item: &[u8]) -> (f64, &[u8]) {
        self.members.get(u32::from_le_bytes(bytes(item, 8)))
    }

    /// Returns a member's position or insertion point in the hash index, and its ID and score if it
    /// exists.
    fn find(&self, hash: u32, name: &[u8]) -> (Place, Option<(u32, f64)>) {
        let by_hash = self.by_hash.by_ref();
        let mut place = by_hash.seek(|low| low.cmp(&hash), |item| ByHash::low(item).cmp(&hash));
        while let Some(item) = by_hash.item(place).filter(|item| ByHash::low(item) == hash) {
            let number = u32::from_le_bytes(bytes(item, 4));
            let (score, other) = self.members.get(number);
            if other == name {
                return (place, Some((number, score)));
            }
            place = by_hash.after(place);
        }
        (place, None)
    }

    fn place_of(&self, score: f64, name: &[u8]) -> Place {
        place_of(self.order.by_ref(), |item| self.read(item), score, name)
    }

    /// Sets a member's score and returns the old one.
    fn set(&mut self, hasher: &Hasher, name: &[u8], score: f64) -> Option<f64> {
        let hash = hasher.part(name);
        let (place, found) = self.find(hash, name);
        let number = match found {
            Some((_, old)) if old == score => return Some(old),
            Some((number, old)) => {
                let place = self.place_of(old, name);
                self.order.remove(place);
                self.members.set_score(number, score, name);
                number
            }
            None => {
                let number = self.members.add(score, name);
                self.by_hash.insert(place, &[&hash.to_le_bytes(), &number.to_le_bytes()]);
                number
            }
        };
        let place = self.place_of(score, name);
        self.order.insert(place, &[&score.to_le_bytes(), &number.to_le_bytes()]);
        found.map(|(_, old)| old)
    }

    fn remove(&mut self, hasher: &Hasher, name: &[u8]) -> Option<f64> {
        let (place, found) = self.find(hasher.part(name), name);
        let (number, score) = found?;
        self.by_hash.remove(place);
        let place = self.place_of(score, name);
        self.order.remove(place);
        self.members.remove(number);
        Some(score)
    }

    fn remove_ranks(&mut self, hasher: &Hasher, ranks: Range<usize>) {
        let (order, mut numbers) = (self.order.by_ref(), Vec::with_capacity(ranks.len()));
        order.walk(order.at(ranks.start), |item| {
            numbers.push(u32::from_le_bytes(bytes(item, 8)));
            numbers.len() < ranks.len()
        });
        self.order.remove_range(ranks.start, ranks.len());
        for number in numbers {
            let name = self.members.get(number).1;
            let (place, _) = self.find(hasher.part(name), name);
            self.by_hash.remove(place);
            self.members.remove(number);
        }
    }
}

impl SortedSet {
    /// The packed form of a large sorted set, if that fits into an entry.
    pub(super) fn repacked(&self, hasher: &Hasher) -> Option<PackedValue> {
        let Form::Large(large) = &self.0 else { return None };
        let view = self.view(hasher);

        let mut bytes = Vec::new();
        let mut fits = true;
        view.walk(0..view.len(), false, |name, score| {
            if name.len() > PACKED_BYTES {
                fits = false;
                return false;
            }

            ranking::append(&mut bytes, score, name);
            fits = bytes.len() <= PACKED_BYTES;
            fits
        });
        fits.then_some(PackedValue { kind: Kind::SortedSet, bytes, marked: large.beyond })
    }
}

impl Collection for SortedSet {
    const KIND: Kind = Kind::SortedSet;
    type Ref<'a> = SortedSetRef<'a>;

    fn packed_ref<'a>(bytes: &'a [u8], beyond: bool, _: &'a FieldNames) -> SortedSetRef<'a> {
        SortedSetRef(FormRef::Small { order: SequenceRef::packed(bytes), beyond })
    }

    fn by_ref(&self) -> SortedSetRef<'_> {
        match &self.0 {
            Form::Small { order, beyond } => {
                SortedSetRef(FormRef::Small { order: order.by_ref(), beyond: *beyond })
            }
            Form::Large(large) => SortedSetRef(FormRef::Large(large)),
        }
    }

    fn unpack(bytes: Vec<u8>, beyond: bool) -> Self {
        Self(Form::Small { order: Sequence::packed(bytes), beyond })
    }

    fn pack(self) -> Result<(Vec<u8>, bool), Self> {
        match self.0 {
            Form::Small { order, beyond } => match order.into_packed() {
                Ok(bytes) => Ok((bytes, beyond)),
                Err(order) => Err(Self(Form::Small { order, beyond })),
            },
            Form::Large(_) => Err(self),
        }
    }

    fn is_empty(&self) -> bool {
        match &self.0 {
            Form::Small { order, .. } => order.by_ref().is_empty(),
            Form::Large(large) => large.order.by_ref().is_empty(),
        }
    }

    fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.0 {
                Form::Small { order, .. } => order.bytes(),
                Form::Large(Large { members, by_hash, order, .. }) => {
                    members.bytes() + by_hash.bytes() + order.bytes()
                }
            }
    }

    fn free_step(&mut self) -> bool {
        match &mut self.0 {
            Form::Small { order, .. } => order.drop_leaf() > 0,
            Form::Large(Large { members, by_hash, order, .. }) => {
                members.free_step() || by_hash.drop_leaf() > 0 || order.drop_leaf() > 0
            }
        }
    }

    in_object!(SortedSet);
}

/// Evaluates an expression with a sorted set's members in score order and their decoder, for both
/// the small and the large form.
macro_rules! ordered {
    ($value:expr, ($order:ident, $read:ident) => $do:expr) => {
        match $value {
            FormRef::Small { order: $order, .. } => {
                let $read = ranking::read;
                $do
            }
            FormRef::Large(large) => {
                let $order = large.order.by_ref();
                let $read = |item| large.read(item);
                $do
            }
        }
    };
}

impl<'a> View<'a, SortedSet> {
    /// Number of members.
    #[expect(clippy::len_without_is_empty, reason = "an empty collection is deleted")]
    pub fn len(self) -> usize {
        ordered!(self.value.0, (order, _read) => order.len())
    }

    /// The name that OBJECT ENCODING reports.
    pub fn encoding(self) -> &'static str {
        let beyond = matches!(
            self.value.0,
            FormRef::Large(Large { beyond: true, .. }) | FormRef::Small { beyond: true, .. }
        );
        if beyond { "skiplist" } else { "listpack" }
    }

    /// The score of a member.
    pub fn score(self, name: &[u8]) -> Option<f64> {
        match self.value.0 {
            FormRef::Small { order, .. } => {
                let mut found = None;
                order.walk(Place::default(), |item| {
                    let (score, other) = ranking::read(item);
                    found = (other == name).then_some(score);
                    found.is_none()
                });
                found
            }
            FormRef::Large(large) => {
                large.find(self.hasher.part(name), name).1.map(|(_, score)| score)
            }
        }
    }

    /// The rank of a member, the lowest score first, and its score.
    pub fn rank(self, name: &[u8]) -> Option<(usize, f64)> {
        let score = self.score(name)?;
        let rank = ordered!(self.value.0, (order, read) => {
            order.rank(place_of(order, read, score, name))
        });
        Some((rank, score))
    }

    /// Number of members before a range bound.
    pub fn before(self, edge: Edge<'_>) -> usize {
        match edge {
            Edge::First => 0,
            Edge::Last => self.len(),
            edge => ordered!(self.value.0, (order, read) => order.rank(seek(order, read, edge))),
        }
    }

    /// Visits the members in `ranks` with their scores, in reverse if `backwards`, until `visit`
    /// returns `false`.
    pub fn walk(
        self,
        ranks: Range<usize>,
        backwards: bool,
        mut visit: impl FnMut(&'a [u8], f64) -> bool,
    ) {
        let mut left = ranks.len();
        if left == 0 {
            return;
        }
        ordered!(self.value.0, (order, read) => {
            let visit = |item| {
                let (score, name) = read(item);
                left -= 1;
                visit(name, score) && left > 0
            };
            if backwards {
                order.walk_back(order.at(ranks.end), visit);
            } else {
                order.walk(order.at(ranks.start), visit);
            }
        });
    }

    /// Like [`Self::scan`], with cursors of its own. It visits at most `count` members of a large set, since
    /// a snapshot may have room for only one.
    pub(crate) fn export(self, cursor: u64, count: usize, visit: impl FnMut(&'a [u8], f64)) -> u64 {
        match self.value.0 {
            FormRef::Large(large) => large.members.scan_ids(cursor, count, visit),
            FormRef::Small { .. } => self.scan(cursor, count, visit),
        }
    }

    /// Visits about `count` members from `cursor`, and returns the next cursor; 0 is both start and
    /// end. A member that exists throughout is visited once. A small set is scanned in one call.
    pub fn scan(self, cursor: u64, count: usize, mut visit: impl FnMut(&'a [u8], f64)) -> u64 {
        match self.value.0 {
            FormRef::Large(large) => large.members.scan(cursor, count, visit),
            FormRef::Small { order, .. } => {
                order.walk(Place::default(), |item| {
                    let (score, name) = ranking::read(item);
                    visit(name, score);
                    true
                });
                0
            }
        }
    }
}

/// Write operations on a sorted set.
impl Change<'_, SortedSet> {
    /// Sets a member's score. Returns the old score, or `None` if the member is new.
    pub fn set(&mut self, name: &[u8], score: f64) -> Option<f64> {
        let old = match &mut self.value.0 {
            Form::Large(large) => large.set(self.hasher, name, score),
            // Converting afterwards would copy a long name once more.
            Form::Small { .. } if name.len() > PACKED_BYTES => {
                self.enlarge();
                return self.set(name, score);
            }
            Form::Small { .. } => self.view().score(name),
        };
        if old == Some(score) {
            return old;
        }
        self.changed = true;
        self.note(Part::ScoresSet, |out| {
            out.extend_from_slice(&score.to_le_bytes());
            put_string(out, name);
        });
        if let Form::Small { order, .. } = &mut self.value.0 {
            if let Some(old) = old {
                let place = place_of(order.by_ref(), ranking::read, old, name);
                order.remove(place);
            }
            ranking::insert(order, score, name);
        }
        if old.is_none() {
            self.outgrow(name.len());
        }
        old
    }

    /// Fills a set that is being built, and is still empty, with distinct members in any order.
    pub fn fill(&mut self, mut members: Vec<(f64, &[u8])>) {
        debug_assert!(self.log.is_none() && self.value.is_empty(), "nothing is journalled");
        ranking::sort(&mut members);
        if members.len() as u64 > self.packing.sorted_set_entries {
            self.value.0 = Form::Large(Large::of(self.hasher, &members, true));
            pace::free(members);
        } else {
            members.into_iter().for_each(|(score, name)| _ = self.set(name, score));
        }
    }

    /// Converts the set to the large form if it has exceeded a limit. `added` is the new member's
    /// length.
    fn outgrow(&mut self, added: usize) {
        let limits = self.packing;
        let beyond = || {
            added as u64 > limits.sorted_set_value
                || self.view().len() as u64 > limits.sorted_set_entries
        };
        match &self.value.0 {
            Form::Large(Large { beyond: true, .. }) => {}
            Form::Large(_) => {
                let passed = beyond();
                if let Form::Large(large) = &mut self.value.0 {
                    large.beyond = passed;
                }
            }
            Form::Small { .. } => {
                let passed = beyond();
                let has_too_many = passed && self.view().len() as u64 > limits.sorted_set_entries;
                let Form::Small { order, beyond } = &mut self.value.0 else { return };
                *beyond |= passed;

                if has_too_many || order.packed_bytes() > Some(PACKED_BYTES) {
                    self.enlarge();
                }
            }
        }
    }

    fn enlarge(&mut self) {
        let Form::Small { order, beyond } = &self.value.0 else { return };

        let mut members = Vec::new();
        order.by_ref().walk(Place::default(), |item| {
            members.push(ranking::read(item));
            true
        });
        self.value.0 = Form::Large(Large::of(self.hasher, &members, *beyond));
    }

    /// Removes a member and returns its score, if it existed.
    pub fn remove(&mut self, name: &[u8]) -> Option<f64> {
        let score = match &mut self.value.0 {
            Form::Large(large) => large.remove(self.hasher, name)?,
            Form::Small { .. } => {
                let (rank, score) = self.view().rank(name)?;
                if let Form::Small { order, .. } = &mut self.value.0 {
                    order.remove_range(rank, 1);
                }
                score
            }
        };
        self.changed = true;
        self.note(Part::ScoresRemoved, |out| put_string(out, name));
        Some(score)
    }

    /// Removes the members in the rank range `ranks`.
    pub fn remove_ranks(&mut self, ranks: Range<usize>) {
        /// A record for each member would repeat the key, and often be several times as long.
        const MEMBERS_PER_RECORD: usize = 16;

        self.changed |= !ranks.is_empty();
        if let Some(log) = &mut self.log {
            let view = self.value.view(self.hasher);

            for first in ranks.clone().step_by(MEMBERS_PER_RECORD) {
                let members = first..ranks.end.min(first + MEMBERS_PER_RECORD);
                *log.changes += members.len() as u64 - 1;

                log.note(Part::ScoresRemoved, |out| {
                    view.walk(members, false, |name, _| {
                        pace::lookup();
                        put_string(out, name);
                        true
                    });
                });
            }
        }
        match &mut self.value.0 {
            _ if ranks.is_empty() => {}
            Form::Large(large) => large.remove_ranks(self.hasher, ranks),
            Form::Small { order, .. } => order.remove_range(ranks.start, ranks.len()),
        }
    }
}

/// Access to a sorted set embedded in another collection, such as a hash's field expiries.
impl SortedSet {
    /// Borrows the set for reading.
    pub(in crate::store) fn view<'a>(&'a self, hasher: &'a Hasher) -> View<'a, Self> {
        View { value: self.by_ref(), hasher, now: UnixMs(0) }
    }

    /// Borrows the set for changes, which are not journaled.
    pub(in crate::store) fn edit<'a>(
        &'a mut self,
        hasher: &'a Hasher,
        packing: &'a Packing,
    ) -> Change<'a, Self> {
        Change { value: self, hasher, packing, now: UnixMs(0), changed: false, log: None }
    }

    /// The lowest score.
    pub(in crate::store) fn first_score(&self) -> Option<f64> {
        ordered!(self.by_ref().0, (order, read) => {
            order.item(Place::default()).map(|item| read(item).0)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A bulk-filled sorted set can be searched and changed. The largest tested size needs three
    /// levels of B+ tree nodes.
    #[test]
    #[ignore = "ci: slow"]
    fn a_filled_set_can_be_searched_and_changed() {
        let (hasher, packing) = (Hasher::new(1), Packing::default());
        for len in [0, 1, 128, 129, 3_000, 140_000] {
            let names: Vec<String> = (0..len).map(|n| format!("{n:06}")).collect();
            let members =
                names.iter().enumerate().rev().map(|(n, it)| ((n / 3) as f64, it.as_bytes()));
            let mut set = SortedSet::unpack(Vec::new(), false);
            let mut set = set.edit(&hasher, &packing);
            set.fill(members.collect());
            assert_eq!(set.view().encoding(), if len > 128 { "skiplist" } else { "listpack" });
            assert_eq!(set.set(b"added", -1.0), None);
            for (n, name) in names.iter().enumerate().step_by(7) {
                assert_eq!(set.view().rank(name.as_bytes()), Some((n + 1, (n / 3) as f64)));
            }
            set.remove_ranks(1..len + 1);
            assert_eq!((set.view().len(), set.view().score(b"added")), (1, Some(-1.0)));
        }
    }
}

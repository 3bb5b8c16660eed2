//! Storage of large hashes and sets: a sequence of fields sorted by their hash.
//!
//! A scan can therefore resume at a hash value regardless of later changes, and picking by rank is
//! uniform. Fields with equal hashes share a leaf.
//!
//! ```text
//! item = u32 hash | field | value       (packed::string)
//! item = u32 hash | member              without values, in sets
//! ```

#![forbid(unsafe_code)]

use super::packed::{Length, string, string_end};
use super::sequence::{Items, Place, Sequence};
use crate::store::Hasher;

const HASH_BYTES: usize = 4;

/// The layout of a large Redis hash's fields or set's members in a B+ tree leaf: sorted by their
/// hash codes, with values if `VALUES` is set.
#[derive(Clone, Debug)]
pub(in crate::store) struct ByHash<const VALUES: bool>;

impl<const VALUES: bool> Items for ByHash<VALUES> {
    type Low = u32;
    const LOW_DECIDES: bool = true;
    // Smaller than other leaves, because a lookup scans its leaf linearly.
    const LEAF_BYTES: usize = (1 << 9) - 8;

    #[inline]
    fn low(item: &[u8]) -> u32 {
        let mut hash = [0; HASH_BYTES];
        hash.copy_from_slice(&item[..HASH_BYTES]);
        u32::from_le_bytes(hash)
    }

    #[inline]
    fn end(leaf: &[u8], at: usize) -> usize {
        let field = string_end(leaf, at + HASH_BYTES);
        if VALUES { string_end(leaf, field) } else { field }
    }

    fn inseparable(a: u32, b: u32) -> bool {
        a == b
    }
}

impl<const VALUES: bool> ByHash<VALUES> {
    /// Splits one encoded entry of a large Redis hash into its field name and value.
    #[inline]
    fn pair(item: &[u8]) -> (&[u8], &[u8]) {
        let (field, value) = string(item, HASH_BYTES);
        (field, if VALUES { string(item, value).0 } else { b"" })
    }
}

/// A map from fields to values, ordered by field hash. Without `VALUES` it is a set.
#[derive(Clone, Debug)]
pub(in crate::store) struct Fields<const VALUES: bool>(Sequence<ByHash<VALUES>>);

impl<const VALUES: bool> Fields<VALUES> {
    pub(in crate::store) fn new() -> Self {
        let mut fields = Sequence::packed(Vec::new());
        fields.spread();
        Self(fields)
    }

    pub(in crate::store) fn len(&self) -> usize {
        self.0.by_ref().len()
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.0.by_ref().is_empty()
    }

    pub(in crate::store) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// Returns a field's position or insertion point, and its value if it exists.
    #[inline]
    fn find(&self, hash: u32, field: &[u8]) -> (Place, Option<&[u8]>) {
        let (fields, low) = (self.0.by_ref(), ByHash::<VALUES>::low);
        let mut place = fields.seek(|low| low.cmp(&hash), |item| low(item).cmp(&hash));
        while let Some(item) = fields.item(place).filter(|item| low(item) == hash) {
            let (other, value) = ByHash::<VALUES>::pair(item);
            if other == field {
                return (place, Some(value));
            }
            place = fields.after(place);
        }
        (place, None)
    }

    /// The value of a field.
    pub(in crate::store) fn get(&self, hasher: &Hasher, field: &[u8]) -> Option<&[u8]> {
        self.find(hasher.part(field), field).1
    }

    /// Sets a field. Returns `true` if it is new.
    pub(in crate::store) fn put(&mut self, hasher: &Hasher, field: &[u8], value: &[u8]) -> bool {
        let hash = hasher.part(field);
        let (place, old) = self.find(hash, field);
        // Nothing to write, as when a set member is added again.
        if old == Some(value) {
            return false;
        }
        let is_new = old.is_none();
        let (before, between) = (Length::before(field.len()), Length::before(value.len()));
        let hash = hash.to_le_bytes();
        let item = [&hash[..], before.bytes(), field, between.bytes(), value];
        let item = if VALUES { &item[..] } else { &item[..3] };
        if is_new {
            self.0.insert(place, item);
        } else {
            self.0.replace(place, item);
        }
        is_new
    }

    /// Removes a field. Returns `false` if it did not exist.
    pub(in crate::store) fn remove(&mut self, hasher: &Hasher, field: &[u8]) -> bool {
        let (place, old) = self.find(hasher.part(field), field);
        let was_there = old.is_some();
        if was_there {
            self.0.remove(place);
        }
        was_there
    }

    /// The field and value at position `rank` in hash order.
    pub(in crate::store) fn nth(&self, rank: usize) -> Option<(&[u8], &[u8])> {
        let fields = self.0.by_ref();
        fields.item(fields.at(rank)).map(ByHash::<VALUES>::pair)
    }

    /// Visits the fields and values until `visit` returns `false`.
    pub(in crate::store) fn walk<'a>(&'a self, mut visit: impl FnMut(&'a [u8], &'a [u8]) -> bool) {
        self.0.by_ref().walk(Place::default(), |item| {
            let (field, value) = ByHash::<VALUES>::pair(item);
            visit(field, value)
        });
    }

    /// Visits the fields that `other` also has, until `visit` returns `false`. Both must have the same
    /// hasher. They are then sorted alike, so one pass over each replaces all lookups.
    pub(in crate::store) fn walk_common<'a>(
        &'a self,
        other: &Self,
        mut visit: impl FnMut(&'a [u8]) -> bool,
    ) {
        let hash_of = ByHash::<VALUES>::low;
        let mut candidates = other.0.by_ref().in_order().peekable();

        self.0.by_ref().walk(Place::default(), |item| {
            let hash = hash_of(item);
            while candidates.next_if(|candidate| hash_of(candidate) < hash).is_some() {}

            let Some(&first) = candidates.peek() else { return false };
            if hash_of(first) != hash {
                return true;
            }

            // Fields with equal hashes are in no particular order, so they all stay candidates.
            let field = ByHash::<VALUES>::pair(item).0;
            let has_field = |candidate: &[u8]| ByHash::<VALUES>::pair(candidate).0 == field;
            let is_common = has_field(first)
                || candidates.clone().take_while(|it| hash_of(it) == hash).any(has_field);

            !is_common || visit(field)
        });
    }

    /// Visits about `count` fields from `cursor`, and returns the next cursor; 0 is both start and
    /// end. A field that exists throughout the scan is visited once.
    pub(in crate::store) fn scan<'a>(
        &'a self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&'a [u8], &'a [u8]),
    ) -> u64 {
        let Ok(from) = u32::try_from(cursor) else { return 0 };
        let (fields, low) = (self.0.by_ref(), ByHash::<VALUES>::low);
        let place = fields.seek(|low| low.cmp(&from), |item| low(item).cmp(&from));
        let (mut left, mut last, mut next) = (count, None, 0);
        fields.walk(place, |item| {
            let hash = low(item);
            if left == 0 && last != Some(hash) {
                next = hash.into();
                return false;
            }
            left = left.saturating_sub(1);
            last = Some(hash);
            let (field, value) = ByHash::<VALUES>::pair(item);
            visit(field, value);
            true
        });
        next
    }

    /// Frees one leaf of the tree, for incremental freeing. Returns `false` when nothing is left.
    pub(in crate::store) fn free_step(&mut self) -> bool {
        self.0.drop_leaf() > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn multiples(hasher: &Hasher, step: usize) -> Fields<false> {
        let mut members = Fields::new();
        for number in (0..6_000).step_by(step) {
            members.put(hasher, number.to_string().as_bytes(), b"");
        }
        members
    }

    #[test]
    fn one_pass_finds_the_same_members_as_lookups() {
        // The second mask leaves 256 hashes, so that most members collide.
        for mask in [u64::MAX, 0xff << 56] {
            let mut hasher = Hasher::new(1);
            hasher.hash_mask = mask;

            let thirds = multiples(&hasher, 3);
            let halves = multiples(&hasher, 2);

            let mut looked_up = Vec::new();
            thirds.walk(|member, _| {
                if halves.get(&hasher, member).is_some() {
                    looked_up.push(member);
                }
                true
            });

            let mut common = Vec::new();
            thirds.walk_common(&halves, |member| {
                common.push(member);
                true
            });
            assert_eq!(common.len(), 1_000);
            assert_eq!(common, looked_up);

            let mut visits = 0;
            thirds.walk_common(&halves, |_| {
                visits += 1;
                visits < 5
            });
            assert_eq!(visits, 5);

            thirds.walk_common(&Fields::new(), |_| panic!("an empty set has no member"));
        }
    }
}

//! The elements of a JSON array, in two words.

use std::ops::{Deref, DerefMut};

use super::{Json, allocation};

/// Length up to which an array has no spare capacity.
const MAX_EXACT_LEN: usize = 32;

/// The elements of an array.
#[derive(Clone, Debug)]
pub struct Elements(Repr);

#[derive(Clone, Debug)]
enum Repr {
    Exact(Box<[Json]>),
    /// A long array that has been edited, with room to grow.
    #[expect(clippy::box_collection, reason = "a third word would enlarge each JSON value")]
    Growing(Box<Vec<Json>>),
}

impl Elements {
    /// The heap memory of an array of `len` elements, without that of their content.
    pub(crate) fn heap_bytes_for(len: usize) -> usize {
        allocation(len * size_of::<Json>())
    }

    /// Inserts or removes elements.
    pub(crate) fn edit<T>(&mut self, edit: impl FnOnce(&mut Vec<Json>) -> T) -> T {
        let mut items = match std::mem::take(self).0 {
            Repr::Exact(items) => Box::new(items.into_vec()),
            Repr::Growing(items) => items,
        };
        let result = edit(&mut items);
        if items.len() <= MAX_EXACT_LEN {
            *self = (*items).into();
            return result;
        }
        if items.capacity() > 4 * items.len() {
            items.shrink_to(2 * items.len());
        }
        self.0 = Repr::Growing(items);
        result
    }
}

impl Default for Elements {
    fn default() -> Self {
        Vec::new().into()
    }
}

impl From<Vec<Json>> for Elements {
    fn from(items: Vec<Json>) -> Self {
        Self(Repr::Exact(items.into()))
    }
}

impl FromIterator<Json> for Elements {
    fn from_iter<I: IntoIterator<Item = Json>>(items: I) -> Self {
        Self(Repr::Exact(items.into_iter().collect()))
    }
}

impl Deref for Elements {
    type Target = [Json];

    fn deref(&self) -> &[Json] {
        match &self.0 {
            Repr::Exact(items) => items,
            Repr::Growing(items) => items,
        }
    }
}

impl DerefMut for Elements {
    fn deref_mut(&mut self) -> &mut [Json] {
        match &mut self.0 {
            Repr::Exact(items) => items,
            Repr::Growing(items) => items,
        }
    }
}

impl PartialEq for Elements {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

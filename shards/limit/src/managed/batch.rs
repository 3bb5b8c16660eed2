//! A list of values that each belong to a named bucket.

/// A list of (bucket name, `T`) pairs, stored without an allocation per pair.
#[derive(Debug)]
pub struct Batch<T> {
    names: Vec<u8>,
    items: Vec<(usize, T)>,
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Self { names: Vec::new(), items: Vec::new() }
    }
}

impl<T: Copy> Batch<T> {
    /// Appends an item for the bucket `name`.
    pub fn push(&mut self, name: &[u8], item: T) {
        self.names.extend_from_slice(name);
        self.items.push((name.len(), item));
    }

    /// Whether the batch has no items.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Empties the batch, and keeps its memory.
    pub fn clear(&mut self) {
        self.names.clear();
        self.items.clear();
    }

    /// Iterates over the bucket names and items in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], T)> {
        self.items.iter().scan(0, |end, &(len, item)| {
            *end += len;
            Some((&self.names[*end - len..*end], item))
        })
    }
}

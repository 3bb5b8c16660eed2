//! The table of a server's connections.
//!
//! A connection is taken out of the table while it is processed, so that the rest of the server can
//! be borrowed.

#![forbid(unsafe_code)]

use crate::driver::{ConnKey, make_room};

/// Boxed connections, indexed by [`ConnKey::index`].
#[derive(Debug)]
pub struct Table<T>(Vec<Option<Box<T>>>);

/// A connection that knows its own key in the I/O driver's connection table.
pub trait Keyed {
    /// The connection's key in the driver.
    fn key(&self) -> ConnKey;
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Keyed> Table<T> {
    /// The connection with this key, unless it has been closed.
    #[inline]
    pub fn get(&mut self, key: ConnKey) -> Option<&mut T> {
        self.0.get_mut(key.index as usize)?.as_deref_mut().filter(|conn| conn.key() == key)
    }

    /// Like [`Self::get`], but read-only.
    #[inline]
    pub fn peek(&self, key: ConnKey) -> Option<&T> {
        self.0.get(key.index as usize)?.as_deref().filter(|conn| conn.key() == key)
    }

    /// Whether the table has the connection with this key.
    #[inline]
    pub fn has(&self, key: ConnKey) -> bool {
        self.peek(key).is_some()
    }

    /// Adds a connection, whose index must be free.
    #[inline]
    pub fn put(&mut self, conn: Box<T>) {
        let index = conn.key().index as usize;
        if self.0.len() <= index {
            self.grow(index + 1);
        }
        let there = self.0[index].replace(conn);
        debug_assert!(there.is_none(), "the index is free");
    }

    #[cold]
    fn grow(&mut self, len: usize) {
        make_room(&mut self.0, len);
        self.0.resize_with(len, || None);
    }

    /// Takes a connection out of the table. The caller puts it back unless it closes.
    #[inline]
    pub fn take(&mut self, key: ConnKey) -> Option<Box<T>> {
        self.0.get_mut(key.index as usize)?.take_if(|conn| conn.key() == key)
    }

    /// Takes a connection out of the table if it matches `is`.
    #[inline]
    pub fn take_if(&mut self, key: ConnKey, is: impl Fn(&T) -> bool) -> Option<Box<T>> {
        self.0.get_mut(key.index as usize)?.take_if(|conn| conn.key() == key && is(conn))
    }

    /// All connections.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flatten().map(|conn| &**conn)
    }

    /// The connections whose index is `first` plus a multiple of `step`.
    pub fn iter_every(&self, first: usize, step: usize) -> impl Iterator<Item = &T> {
        self.0.iter().skip(first).step_by(step).flatten().map(|conn| &**conn)
    }

    /// All connections, mutably.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut().flatten().map(|conn| &mut **conn)
    }
}

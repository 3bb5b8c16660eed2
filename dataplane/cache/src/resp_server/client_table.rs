//! The table of a shard's Redis clients, with cached sums for INFO.
//!
//! Clients are divided into groups by their index. Every mutable access marks a group, and INFO
//! visits only the marked ones, so idle clients cost it nothing.

#![forbid(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::ops::Deref;

use driver::ConnKey;
use driver::conn::{Keyed, Table};
use shards::command::ClientTotals;

use super::conn::Conn;

const GROUPS: usize = 256;

/// A [`Table`] that knows which of its connections may have changed.
pub(super) struct ClientTable<T = Conn> {
    table: Table<T>,
    is_outdated: [Cell<bool>; GROUPS],
    /// The sums of each group. Empty until the first INFO.
    totals: RefCell<Vec<ClientTotals>>,
}

impl<T> Default for ClientTable<T> {
    fn default() -> Self {
        let is_outdated = [const { Cell::new(false) }; GROUPS];
        Self { table: Table::default(), is_outdated, totals: RefCell::default() }
    }
}

impl<T> Deref for ClientTable<T> {
    type Target = Table<T>;

    #[inline]
    fn deref(&self) -> &Table<T> {
        &self.table
    }
}

impl<T: Keyed> ClientTable<T> {
    #[inline]
    fn mark(&self, key: ConnKey) {
        self.is_outdated[key.index as usize % GROUPS].set(true);
    }

    #[inline]
    pub(super) fn get(&mut self, key: ConnKey) -> Option<&mut T> {
        self.mark(key);
        self.table.get(key)
    }

    #[inline]
    pub(super) fn put(&mut self, conn: Box<T>) {
        self.mark(conn.key());
        self.table.put(conn);
    }

    #[inline]
    pub(super) fn take(&mut self, key: ConnKey) -> Option<Box<T>> {
        self.mark(key);
        self.table.take(key)
    }

    #[inline]
    pub(super) fn take_if(&mut self, key: ConnKey, is: impl Fn(&T) -> bool) -> Option<Box<T>> {
        self.mark(key);
        self.table.take_if(key, is)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.is_outdated.fill(Cell::new(true));
        self.table.iter_mut()
    }

    /// The sums over all connections. `add` is called only for groups that may have changed.
    pub(super) fn totals(&self, add: impl Fn(&mut ClientTotals, &T)) -> ClientTotals {
        let mut groups = self.totals.borrow_mut();
        groups.resize(GROUPS, ClientTotals::default());

        let mut all = ClientTotals::default();
        for (number, group) in groups.iter_mut().enumerate() {
            if self.is_outdated[number].take() {
                *group = ClientTotals::default();
                self.table.iter_every(number, GROUPS).for_each(|conn| add(group, conn));
            }
            all.merge(group);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use shards::command::ConnStats;
    use shards::ids::ClientId;
    use shards::session::Session;
    use shards::time::Now;

    use super::*;

    struct Client(u32, ConnStats);

    impl Keyed for Client {
        fn key(&self) -> ConnKey {
            ConnKey { index: self.0, generation: 0 }
        }
    }

    /// Checks the cached sums, and returns how many clients were visited for them.
    fn visits(table: &ClientTable<Client>) -> usize {
        let session = Session::new(ClientId(1), true, Now::default());
        let mut expected = ClientTotals::default();
        table.iter().for_each(|client| expected.add(&session, client.1));

        let visits = Cell::new(0);
        let totals = table.totals(|totals, client| {
            visits.set(visits.get() + 1);
            totals.add(&session, client.1);
        });

        assert_eq!(totals, expected);
        visits.get()
    }

    #[test]
    fn only_groups_with_a_change_are_visited_again() {
        let key = ConnKey { index: 700, generation: 0 };
        let mut table = ClientTable::default();
        for index in 0..10 * GROUPS as u32 {
            table.put(Box::new(Client(index, ConnStats::default())));
        }
        assert_eq!(visits(&table), 10 * GROUPS);
        assert_eq!(visits(&table), 0);

        table.get(key).unwrap().1.unsent = 5;
        assert_eq!(visits(&table), 10);

        table.take(key);
        assert_eq!(visits(&table), 9);

        table.iter_mut().for_each(|client| client.1.blocked = true);
        assert_eq!(visits(&table), 10 * GROUPS - 1);
    }
}

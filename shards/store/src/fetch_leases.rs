//! Leases that let one client at a time refresh a key (CL.FETCH).
//!
//! A lease ends when its key gets a new value, or at its deadline. Leases are not persisted. After
//! a restart, or above the limit, two clients may refresh the same key.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::ops::Range;

use base::ids::DbId;
use base::time::Nanos;

use crate::store::Key;

/// Maximum number of CL.FETCH leases, each of which lets one client refresh a key, on one shard.
/// Granting another one ends the oldest.
const MAX_LEASES: usize = 65_536;
/// The memory of a lease besides its key. Without room for it, the oldest one ends, too.
const LEASE_BYTES: usize = 192;

/// Identifies the key of a CL.FETCH lease by its database and hash, so that writes can look up a
/// lease without allocating.
type LeaseId = (DbId, u64);

#[derive(Debug)]
struct Lease {
    /// The full key, which rules out hash collisions.
    key: Box<[u8]>,
    deadline: Nanos,
    /// The lease's sequence number, under which it is stored in `by_age`.
    number: u64,
}

/// The CL.FETCH lease of a key that is moving to another shard.
#[derive(Debug)]
pub(crate) struct MovedLease(LeaseId, Lease);

/// A shard's active CL.FETCH leases, each of which lets one client at a time refresh a key.
#[derive(Debug, Default)]
pub struct Refreshes {
    leases: BTreeMap<LeaseId, Lease>,
    /// The leases in the order in which they were granted.
    by_age: BTreeMap<u64, LeaseId>,
}

impl Refreshes {
    /// Grants the lease of a key for `duration`.
    ///
    /// # Errors
    /// The deadline of the lease that another client holds.
    pub fn take(
        &mut self,
        db: DbId,
        key: Key<'_>,
        duration: Nanos,
        now: Nanos,
    ) -> Result<(), Nanos> {
        let id = (db, key.at.short());
        if let Some(lease) = self.get(db, key).filter(|lease| lease.deadline > now) {
            return Err(lease.deadline);
        }
        self.remove(id);

        let lacks_memory = !base::room::take_unless_exhausted(LEASE_BYTES + key.bytes.len());
        // Removing up to two for each new lease shrinks the table at a constant cost.
        for _ in 0..2 {
            let Some(&oldest) = self.by_age.values().next() else { break };
            if lacks_memory
                || self.leases.len() >= MAX_LEASES
                || self.leases[&oldest].deadline <= now
            {
                self.remove(oldest);
            }
        }
        self.insert(id, key.bytes.into(), now.after(duration));
        Ok(())
    }

    fn insert(&mut self, id: LeaseId, key: Box<[u8]>, deadline: Nanos) {
        let number = self.by_age.last_key_value().map_or(0, |(newest, _)| newest + 1);
        self.by_age.insert(number, id);
        self.leases.insert(id, Lease { key, deadline, number });
    }

    /// Removes and returns the CL.FETCH leases of the keys whose hashes (`KeyHash::short`) are in
    /// `hashes`, oldest first, so that they can move to another shard.
    pub(crate) fn hand_over(&mut self, hashes: &Range<u64>) -> Vec<MovedLease> {
        let mut moved = Vec::new();
        self.by_age.retain(|_, id| {
            let lease = hashes.contains(&id.1).then(|| self.leases.remove(id)).flatten();
            moved.extend(lease.map(|lease| MovedLease(*id, lease)));
            !hashes.contains(&id.1)
        });
        moved
    }

    /// Adds a CL.FETCH lease whose key has moved here from another shard.
    pub(crate) fn take_over(&mut self, MovedLease(id, lease): MovedLease) {
        self.remove(id);
        self.insert(id, lease.key, lease.deadline);
    }

    /// Ends the CL.FETCH lease on a key, because the key has been given a new value.
    #[inline]
    pub fn end(&mut self, db: DbId, key: Key<'_>) {
        if !self.leases.is_empty() {
            self.end_if_leased(db, key);
        }
    }

    #[inline(never)]
    fn end_if_leased(&mut self, db: DbId, key: Key<'_>) {
        if self.get(db, key).is_some() {
            self.remove((db, key.at.short()));
        }
    }

    fn get(&self, db: DbId, key: Key<'_>) -> Option<&Lease> {
        self.leases.get(&(db, key.at.short())).filter(|lease| *lease.key == *key.bytes)
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(lease) = self.leases.remove(&id) {
            self.by_age.remove(&lease.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Hasher;

    fn take(leases: &mut Refreshes, db: u8, key: &str, now: u64) -> Result<(), Nanos> {
        leases.take(DbId(db), Hasher::new(1).key(key.as_bytes()), Nanos(10), Nanos(now))
    }

    #[test]
    fn a_lease_is_exclusive_until_it_ends() {
        let mut leases = Refreshes::default();
        assert_eq!(take(&mut leases, 0, "k", 5), Ok(()));
        assert_eq!(take(&mut leases, 0, "k", 14), Err(Nanos(15)));
        assert_eq!(take(&mut leases, 1, "k", 14), Ok(()));
        assert_eq!(take(&mut leases, 0, "k", 15), Ok(()));
        leases.end(DbId(0), Hasher::new(1).key(b"k"));
        assert_eq!(take(&mut leases, 0, "k", 16), Ok(()));
    }

    #[test]
    #[ignore = "ci: slow"]
    fn a_full_table_drops_its_oldest_lease() {
        let mut leases = Refreshes::default();
        for n in 0..=MAX_LEASES {
            assert_eq!(take(&mut leases, 0, &n.to_string(), 0), Ok(()));
        }
        assert_eq!((leases.leases.len(), leases.by_age.len()), (MAX_LEASES, MAX_LEASES));
        assert_eq!(take(&mut leases, 0, &MAX_LEASES.to_string(), 1), Err(Nanos(10)));
        assert_eq!(take(&mut leases, 0, "0", 1), Ok(()));
        assert_eq!(take(&mut leases, 0, "late", 10), Ok(()));
        assert_eq!(leases.leases.len(), MAX_LEASES - 1, "expired leases are removed");
    }
}

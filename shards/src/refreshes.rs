//! Leases that let one client at a time refresh a key (CL.FETCH).
//!
//! Leases are not persisted. After a restart, or above the limit, two clients may refresh the same
//! key.

#![forbid(unsafe_code)]

use std::collections::HashMap;

use crate::ids::DbId;
use crate::time::Nanos;

/// Maximum number of leases. Expired ones are removed when it is reached.
const MOST: usize = 65_536;

/// The expiry time of each key's refresh lease.
#[derive(Debug, Default)]
pub struct Refreshes(HashMap<(DbId, Box<[u8]>), Nanos>);

impl Refreshes {
    /// Takes the lease of a key for the duration `lease`.
    ///
    /// # Errors
    /// The expiry time of another client's active lease.
    pub fn take(
        &mut self,
        (db, key): (DbId, &[u8]),
        lease: Nanos,
        now: Nanos,
    ) -> Result<(), Nanos> {
        let key = (db, Box::from(key));
        if let Some(until) = self.0.get(&key).filter(|until| **until > now) {
            return Err(*until);
        }
        if self.0.len() >= MOST {
            self.0.retain(|_, until| *until > now);
        }
        if self.0.len() < MOST {
            self.0.insert(key, now.after(lease));
        }
        Ok(())
    }

    /// Ends the lease of a key that has been refreshed.
    pub fn end(&mut self, db: DbId, key: &[u8]) {
        if !self.0.is_empty() {
            self.0.remove(&(db, Box::from(key)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_exclusive_until_it_expires() {
        let (mut refreshes, key) = (Refreshes::default(), (DbId(0), &b"k"[..]));
        assert_eq!(refreshes.take(key, Nanos(10), Nanos(5)), Ok(()));
        assert_eq!(refreshes.take(key, Nanos(10), Nanos(14)), Err(Nanos(15)));
        assert_eq!(refreshes.take((DbId(1), b"k"), Nanos(10), Nanos(14)), Ok(()));
        assert_eq!(refreshes.take(key, Nanos(10), Nanos(15)), Ok(()));
        refreshes.end(DbId(0), b"k");
        assert_eq!(refreshes.take(key, Nanos(10), Nanos(16)), Ok(()));
    }

    #[test]
    fn the_number_of_leases_is_bounded() {
        let mut refreshes = Refreshes::default();
        for n in 0..MOST as u32 + 10 {
            let key = n.to_be_bytes();
            assert_eq!(refreshes.take((DbId(0), &key), Nanos(10), Nanos(0)), Ok(()));
        }
        assert_eq!(refreshes.0.len(), MOST);
        assert_eq!(refreshes.take((DbId(0), b"late"), Nanos(10), Nanos(10)), Ok(()));
        assert_eq!(refreshes.0.len(), 1, "those that have ended make room");
    }
}

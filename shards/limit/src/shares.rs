//! Keeps one limit with very many keys from locking out the clients of other limits.
//!
//! A single limit may fill the bucket table. Beyond its capacity the table has a reserve, which is
//! divided equally among the configured limits, with one more share for all buckets that only
//! CL.THROTTLE defines. While the table is full, a limit gets new buckets only if it holds fewer
//! than its share.

use std::collections::BTreeMap;

use super::policy::limit_name;

/// The number of buckets that each rate limit holds. Once the bucket table is full, each limit may
/// still use an equal share of a reserve.
#[derive(Debug)]
pub(super) struct Shares {
    reserve: u32,
    share: u32,
    /// The number of buckets by limit name. A deleted limit stays while it has buckets.
    limits: BTreeMap<Box<[u8]>, u32>,
    unnamed: u32,
}

impl Shares {
    pub(super) fn new(reserve: u32) -> Self {
        Self { reserve, share: reserve, limits: BTreeMap::new(), unnamed: 0 }
    }

    /// Buckets that the table may hold beyond its capacity.
    pub(super) fn reserve(&self) -> u32 {
        self.reserve
    }

    /// Divides the reserve among the limits of a new configuration.
    pub(super) fn set_limits<'a>(&mut self, names: impl Iterator<Item = &'a [u8]>) {
        self.limits.retain(|_, buckets| *buckets > 0);
        for name in names {
            self.limits.entry(name.into()).or_default();
        }
        self.share = self.reserve.div_ceil(self.limits.len() as u32 + 1);
    }

    /// Whether the rate limit that `bucket` belongs to may still add a bucket once the table is
    /// full: it must hold fewer than its equal share of the spare entries.
    pub(super) fn has_room(&self, bucket: &[u8]) -> bool {
        *self.limits.get(limit_name(bucket)).unwrap_or(&self.unnamed) < self.share
    }

    /// Counts a new bucket, and returns whether it belongs to a configured limit.
    pub(super) fn add(&mut self, bucket: &[u8]) -> bool {
        let limit = self.limits.get_mut(limit_name(bucket));
        let is_of_limit = limit.is_some();
        *limit.unwrap_or(&mut self.unnamed) += 1;
        is_of_limit
    }

    /// Stops counting a removed bucket. `is_of_limit` is the result that [`Self::add`] returned for
    /// it.
    pub(super) fn remove(&mut self, bucket: &[u8], is_of_limit: bool) {
        let limit = self.limits.get_mut(limit_name(bucket)).filter(|_| is_of_limit);
        *limit.unwrap_or(&mut self.unnamed) -= 1;
    }
}

//! The duty of one request to fetch a response for which other requests may wait.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::rc::Rc;

use super::shard::{Grant, Message, ShardCache};

/// Identifies a fetch for which requests may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClaimId {
    /// A hash of the cache key, its variant, and the purges that preceded the request.
    pub(super) response: u64,
    /// A hash of the request's credentials; 0 if it has none, or if the response is known to be shared.
    pub(super) audience: u64,
}

/// The fetch that a request asks to wait for, or else to make.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClaimRequest {
    pub(super) id: ClaimId,
    /// Whether the response is known to be shared, so that the fetch of any audience will do. The
    /// fetch that has just shown this still has its caller's audience, and its response may not have
    /// reached the home shard yet.
    pub(super) is_shared: bool,
}

impl ClaimRequest {
    /// The fetches that can serve the request.
    pub(super) fn accepted(self) -> RangeInclusive<ClaimId> {
        let last = if self.is_shared { ClaimId { audience: u64::MAX, ..self.id } } else { self.id };
        self.id..=last
    }
}

/// A request's claim on a fetch, which the URL's home shard has granted. If it is dropped without
/// [`ShardCache::release`], the waiting requests search the cache again, and one of them takes over.
#[derive(Debug)]
pub(crate) struct Claim {
    url_hash: u64,
    id: ClaimId,
    /// `None` once the claim is released.
    dropped: Option<DroppedClaims>,
}

/// The URL hashes and IDs of a shard's dropped claims, until their home shards are notified.
#[derive(Clone, Debug, Default)]
pub(super) struct DroppedClaims(Rc<RefCell<Vec<(u64, ClaimId)>>>);

impl Claim {
    pub(super) fn id(&self) -> ClaimId {
        self.id
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(DroppedClaims(list)) = &self.dropped {
            list.borrow_mut().push((self.url_hash, self.id));
        }
    }
}

impl DroppedClaims {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    fn pop(&self) -> Option<(u64, ClaimId)> {
        self.0.borrow_mut().pop()
    }
}

impl ShardCache {
    /// Takes ownership of the claim that a grant confers, if any. Call it once for each grant.
    pub(crate) fn claim_of(&self, grant: &Grant) -> Option<Claim> {
        let Grant::Fetch { url_hash, claim } = *grant else { return None };
        Some(Claim { url_hash, id: claim, dropped: Some(self.dropped_claims.clone()) })
    }

    /// Ends a fetch, and resumes the requests that wait for it. `grant` tells them how to continue.
    pub(super) fn release(&mut self, claim: Option<Claim>, grant: Grant) {
        if let Some(mut claim) = claim {
            claim.dropped = None;
            self.tell_home(claim.url_hash, Message::Release(claim.id, grant));
        }
    }

    pub(super) fn release_dropped_claims(&mut self) {
        while let Some((url_hash, id)) = self.dropped_claims.pop() {
            self.tell_home(url_hash, Message::Release(id, Grant::Retry));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base::ids::ShardId;

    use super::*;
    use crate::cache::shard::Lookup;
    use crate::exchange::ExchangeId;

    /// Reports the miss of the request `index` to the home shard.
    fn miss(home: &mut ShardCache, index: u32, (response, audience): (u64, u64), is_shared: bool) {
        let claim = Some(ClaimRequest { id: ClaimId { response, audience }, is_shared });
        let exchange = ExchangeId { index, generation: 0 };
        home.tell_home(0, Message::Lookup(Lookup { url_hash: 0, version: 0, claim, exchange }));
    }

    /// The requests that may continue, each with its claim if it is to fetch.
    fn resumed(home: &mut ShardCache) -> Vec<(u32, Option<Claim>)> {
        let resumed = std::mem::take(&mut home.resumed);
        resumed.iter().map(|(id, grant)| (id.index, home.claim_of(grant))).collect()
    }

    fn fetchers(resumed: &[(u32, Option<Claim>)]) -> Vec<(u32, bool)> {
        resumed.iter().map(|(index, claim)| (*index, claim.is_some())).collect()
    }

    /// A user's fetch marks its key as shared at once, but its response and its release reach the
    /// home shard later. Another user's miss may arrive in between.
    #[test]
    fn a_miss_for_a_shared_response_waits_for_the_fetch_of_any_user() {
        let home = &mut ShardCache::new(Arc::default(), ShardId(0), 1, 1);
        miss(home, 0, (7, 100), false);
        let mut first = resumed(home);
        assert_eq!(fetchers(&first), [(0, true)]);

        miss(home, 1, (7, 0), true);
        miss(home, 2, (7, 200), false);
        miss(home, 3, (6, 0), true);
        miss(home, 4, (8, 0), true);
        let others = resumed(home);
        assert_eq!(fetchers(&others), [(2, true), (3, true), (4, true)]);

        home.release(first[0].1.take(), Grant::Retry);
        assert_eq!(fetchers(&resumed(home)), [(1, false)]);
    }
}

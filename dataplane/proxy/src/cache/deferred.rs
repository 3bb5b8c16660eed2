//! Keeps a lookup from overtaking a new response on its way to the URL's home shard.
//!
//! A client gets a response while the message that stores it is still queued. The client's next
//! request may reach the home through another shard, and would fetch the response again.

use base::ids::ShardId;

use super::shard::{Lookup, ShardCache};
use super::shared::stripe_of;

/// The lookups that wait at their home shard for new responses.
#[derive(Debug, Default)]
pub(super) struct DeferredLookups(Vec<DeferredLookup>);

#[derive(Debug)]
struct DeferredLookup {
    from: ShardId,
    lookup: Lookup,
    /// Number of responses that must still arrive for the URL's stripe. Responses that are announced
    /// later do not add to it, so a busy stripe cannot starve the lookup.
    awaited_stores: u32,
}

impl ShardCache {
    /// Answers a lookup, once the responses that are in flight for its stripe have arrived.
    pub(super) fn answer_or_defer(&mut self, from: ShardId, lookup: Lookup) {
        match self.tables().stripe(lookup.url_hash).stores_in_flight() {
            0 => self.home_lookup(from, lookup),
            awaited_stores => {
                self.home.deferred.0.push(DeferredLookup { from, lookup, awaited_stores });
            }
        }
    }

    /// Counts the arrival of a new response, and answers the lookups that have waited for it.
    pub(super) fn store_arrived(&mut self, url_hash: u64) {
        self.tables().stripe(url_hash).end_store();

        let mut deferred = std::mem::take(&mut self.home.deferred);
        let ready = deferred.0.extract_if(.., |waiting| {
            if stripe_of(waiting.lookup.url_hash) == stripe_of(url_hash) {
                waiting.awaited_stores -= 1;
            }
            waiting.awaited_stores == 0
        });
        for DeferredLookup { from, lookup, .. } in ready {
            self.home_lookup(from, lookup);
        }
        self.home.deferred = deferred;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cache::shard::Message;
    use crate::exchange::ExchangeId;

    const URL: u64 = 1;
    const OTHER_URL: u64 = 2;

    fn look_up(home: &mut ShardCache, url_hash: u64) {
        let exchange = ExchangeId { index: url_hash as u32, generation: 0 };
        let lookup = Lookup { url_hash, version: 0, claim: None, exchange };
        home.tell_home(url_hash, Message::Lookup(lookup));
    }

    /// The URLs whose lookups have been answered since the last call.
    fn answered(home: &mut ShardCache) -> Vec<u64> {
        home.handle_own_messages();
        home.resumed.drain(..).map(|(exchange, _)| exchange.index.into()).collect()
    }

    #[test]
    fn a_lookup_waits_for_as_many_responses_as_were_in_flight_for_its_stripe() {
        let home = &mut ShardCache::new(Arc::default(), ShardId(0), 1, 1);
        home.tables().stripe(URL).begin_store();
        look_up(home, URL);
        look_up(home, OTHER_URL);
        assert_eq!(answered(home), [OTHER_URL]);

        home.tables().stripe(OTHER_URL).begin_store();
        home.store_arrived(OTHER_URL);
        assert!(answered(home).is_empty());

        home.tables().stripe(URL).begin_store();
        home.store_arrived(URL);
        assert_eq!(answered(home), [URL]);
    }
}

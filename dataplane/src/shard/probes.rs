//! Reads and steers a shard from outside its turns, for draining, simulations and leak checks.

#![forbid(unsafe_code)]

use driver::Driver;
use limit::managed::{Operation, Outcome, Waiter};

use super::{EventLoop, Outstanding};

impl<D: Driver> EventLoop<D> {
    /// Counts the shard's unfinished work.
    pub fn outstanding(&self) -> Outstanding {
        let mut all = self.cache.outstanding();
        all.clients += self.front.borrow().acceptor.waiting();
        self.front.read_links(|links| {
            all.batches += links.batches_in_flight();
            all.messages += links.queued_messages();
        });
        all
    }

    /// Number of accepted connections that await admission.
    pub(super) fn waiting_clients(&self) -> usize {
        self.front.borrow().acceptor.waiting() + self.cache.waiting_clients()
    }

    /// Memory used by the shard's data, in bytes.
    pub fn memory_used(&self) -> usize {
        self.cache.shard.store.memory_used()
    }

    /// The shard's keys, for a simulation to check after the shard has stopped serving them.
    pub fn store(&self) -> &store::Store {
        &self.cache.shard.store
    }

    /// Decides the queued operations of the proxy on managed rate limits with `decide`. It stands in
    /// for the buckets in a simulation, which must wake the shard if this returns `true`.
    pub fn decide_limits(&mut self, mut decide: impl FnMut(&[u8], Operation) -> Outcome) -> bool {
        self.front.enter(self.now, |front, cx| {
            let Some(batch) = cx.proxy.limiter.take_unsent() else { return false };
            for (name, caller) in batch.iter() {
                let outcome = decide(name, caller.operation);
                let outcome = cx.proxy.limiter.complete(name, caller, outcome, cx.proxy.now.mono);
                if let (Waiter::Http(_), Some(proxies)) = (caller.waiter, &mut front.proxies) {
                    proxies.http.wake().limit_decided(name, caller, outcome);
                }
            }
            true
        })
    }

    /// Keeps reads of several shards in the order of the journal, as a node with replicas does.
    pub fn order_reads(&mut self) {
        self.cache.shard.orders_reads = true;
    }

    /// Injects failures into the next `requests` allocations. Returns how many earlier injected
    /// failures were still pending.
    pub fn refuse_memory(&self, requests: u32) -> u32 {
        self.cache.shard.store.refuse_memory(requests)
    }
}

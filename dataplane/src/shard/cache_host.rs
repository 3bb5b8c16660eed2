//! Serves the cache's calls into the front.

#![forbid(unsafe_code)]

use cache::shard::ShardHost;
use driver::{Driver, Owner};
use host_info::descriptors::Supply;
use scripting::ScriptWaiter;
use shards::command::Shard;
use shards::time::{Nanos, Now};
use store::tap::{TapBatch, TapPoll};

use super::front::{Front, Proxies};
use super::pause::SharedFront;
use super::shortage;
use super::stalls::TurnPhase;

impl<D: Driver> ShardHost for SharedFront<D> {
    fn admits_client(&self, supply: Supply, now: Now) -> bool {
        if supply != Supply::Ample {
            self.enter_proxies(now, Proxies::free_descriptors);
        }

        let has_routes = self.borrow().proxies.as_ref().is_some_and(Proxies::has_routes);
        shortage::check(&self.node, Owner::Resp, supply, has_routes).is_none()
    }

    #[inline]
    fn begin_script_group(&self, now: Now) -> bool {
        self.enter_proxies(now, |proxies, cx| proxies.begin_script_group(cx)) == Some(true)
    }

    #[inline]
    fn end_commands(&self, waiters: impl Iterator<Item = ScriptWaiter>) -> bool {
        let Some(proxies) = &mut self.borrow().proxies else { return false };

        let mut has_replies = false;
        for waiter in waiters {
            proxies.http.wake().command_ended(waiter);
            has_replies = true;
        }
        has_replies
    }

    #[inline]
    fn resume_requests(&self, now: Now) {
        self.enter_proxies(now, |proxies, cx| proxies.http.wake().resume_requests(&mut cx.proxy));
    }

    #[inline]
    fn run_deferred(&self, now: Now) {
        self.enter(now, Front::run_deferred);
    }

    #[inline]
    fn run_http(&self, now: Now) {
        self.enter_proxies(now, |proxies, cx| proxies.run_http(cx));
    }

    #[inline]
    fn begin_store_phase(&self, now: Nanos) {
        self.enter_phase(TurnPhase::Store, now);
    }

    fn apply_settings(&self, driver: &mut impl Driver, shard: &Shard) {
        self.borrow().acceptor.follow_addresses(driver, shard, &self.node[0].new_addresses);
        self.follow_settings(&shard.settings);
    }

    fn members_changed(&self) {
        self.borrow().limit_port.iter_mut().for_each(|port| port.members_changed());
    }

    fn pending_messages(&self) -> usize {
        self.read_links(|links| links.batches_in_flight() + links.queued_messages()).unwrap_or(0)
    }

    fn poll_http_tap(&self, poll: &TapPoll, now: Nanos) -> Option<TapBatch> {
        Some(self.borrow().proxies.as_mut()?.http.get_mut().taps().poll(poll, now))
    }
}

//! The response cache's work in each event loop iteration.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use base::time::Nanos;
use driver::Driver;

use super::body::{Phase, Progress};
use super::shard::{Message, ShardCache};
use crate::Context;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::{Exchange, ExchangeId, Wakeup};
use crate::heavy::Visit;
use crate::resuming;

/// How often a backend response that is being written into the cache, and is paused, checks whether
/// the clients that read it on any shard have caught up.
const POLL_INTERVAL: Nanos = Nanos(2 * Nanos::MILLISECOND.0);

fn address(progress: &Arc<Progress>) -> u64 {
    Arc::as_ptr(progress).addr() as u64
}

impl ShardCache {
    /// Whether [`HttpProxy::advance_cache`] has anything to do.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        self.is_busy() || !self.transfers.watched.is_empty() || self.must_shrink()
    }

    /// Notifies the shards that read the bodies to which this shard has written.
    fn publish_progress(&mut self) {
        while let Some(progress) = self.transfers.written.pop() {
            for shard in progress.subscribers(self.shards) {
                self.post(shard, Message::Progressed(progress.clone()));
            }
        }
        self.handle_own_messages();
    }

    /// Registers an exchange to be scheduled whenever the body that it reads grows or ends.
    pub(super) fn follow(&mut self, id: ExchangeId, progress: &Arc<Progress>) {
        progress.subscribe(self.id);
        if progress.phase() == Phase::Filling {
            self.transfers.followers.entry(address(progress)).or_default().push(id);
        }
    }
}

impl HttpProxy {
    /// Handles messages, evicts and purges, and continues the requests and responses that have
    /// waited for the cache.
    pub(crate) fn advance_cache<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.cache.handle_received();
        self.cache.release_dropped_claims();
        self.cache.purge();
        self.cache.evict();
        self.watch_fills(cx);
        self.cache.publish_progress();
        while let Some(progress) = self.cache.transfers.readable.pop() {
            self.wake_followers(cx, &progress);
        }

        // Thousands may wait for one response, so they stay out of the queue of other requests.
        let mut visit = Visit::of_queue();
        for _ in 0..self.cache.resumed.len() {
            if visit.is_over() {
                break;
            }
            let Some((id, grant)) = self.cache.resumed.pop_front() else { break };
            resuming::wake(self, cx, id, Wakeup::Cache(grant));
        }
    }

    fn wake_followers<D: Driver>(&mut self, cx: &mut Context<'_, D>, progress: &Arc<Progress>) {
        let Some(mut followers) = self.cache.transfers.followers.remove(&address(progress)) else {
            return;
        };
        let is_filling = progress.phase() == Phase::Filling;
        followers.retain(|id| {
            let Some(exchange) = self.exchanges.get(*id) else { return false };
            match exchange.stream().and_then(|it| it.cached()).map(|it| it.is_left_behind()) {
                Some(false) => self.streams.schedule(*id, exchange),
                Some(true) => self.abort_exchange(cx, *id, ProxyError::SlowReader),
                None => return false,
            }
            true
        });
        if is_filling && !followers.is_empty() {
            self.cache.transfers.followers.insert(address(progress), followers);
        }
    }

    /// Aborts the backend responses being written into the cache that are no longer needed, and
    /// resumes paused ones whose readers have caught up.
    fn watch_fills<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.cache.transfers.next_poll = None;
        for id in take(&mut self.cache.transfers.watched) {
            let progress = self.exchanges.peek(id).and_then(Exchange::fill_progress);
            let progress = progress.filter(|it| it.followers.load(Relaxed) > 0);
            match progress.map(Progress::is_ahead) {
                Some(true) => {
                    self.cache.transfers.next_poll = Some(self.now.mono.after(POLL_INTERVAL))
                }
                Some(false) => self.resume_backend(cx, id, 0),
                None => {
                    self.detach_upstream(cx, id);
                    self.close_fill(id);
                    continue;
                }
            }
            self.cache.transfers.watched.push(id);
        }
    }
}

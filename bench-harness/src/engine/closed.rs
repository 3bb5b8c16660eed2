//! The closed loop: each connection sends its next requests as soon as it has its replies.
//!
//! This finds a server's maximum throughput. Its latencies suffer from coordinated omission.

use dataplane::driver::{Driver, Wait, clock};
use shards::time::Nanos;

use super::Engine;
use crate::clients::Client;
use crate::record::Record;

impl<D: Driver, C: Client> Engine<'_, D, C> {
    /// Keeps `batch` requests in flight on each connection, from `start` for the duration `span`.
    pub(crate) fn run_closed(
        mut self,
        batch: usize,
        start: Nanos,
        span: Nanos,
    ) -> Result<Record, String> {
        self.start = start;
        let end = start.after(span);
        let mut events = Vec::new();
        let mut idle = Vec::new();
        loop {
            let now = clock::monotonic();
            let over = self.stopped() || now >= end;
            if over && (self.outstanding == 0 || now > end.after(self.share.timeout)) {
                return Ok(self.finish());
            }
            if !over && now >= start && self.client.router().is_some() {
                // A batch is split among the nodes, so only the total in flight is fixed.
                while self.outstanding as usize + batch <= self.share.connections * batch {
                    self.send_routed(batch, clock::monotonic());
                }
            } else if !over && now >= start {
                // Like redis-benchmark, send a batch only when the previous one is complete. HTTP/2
                // streams are independent, so each is replaced as soon as it ends.
                while let Some(index) = self.next_ready() {
                    if C::IS_MULTIPLEXED || self.links[index].waiting.is_empty() {
                        idle.push(index);
                    }
                }
                self.driver.hint_sends(idle.len());
                for index in idle.drain(..) {
                    let now = clock::monotonic();
                    let link = &self.links[index];
                    for _ in link.waiting.len()..batch.min(C::capacity(&link.reader)) {
                        if !self.client.is_stopped() {
                            self.write(index, None, now)?;
                        }
                    }
                    self.flush(index);
                }
            }
            let left = if over { end.after(self.share.timeout) } else { end }.since(now);
            self.turn(Wait::AtMost(left.0.clamp(1, super::CHECK_INTERVAL.0)), &mut events)?;
        }
    }
}

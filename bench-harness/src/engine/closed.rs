//! The closed loop: each connection sends its next requests as soon as it has its replies.
//!
//! This finds a server's maximum throughput. Its latencies suffer from coordinated omission.

use driver::{Driver, Wait, clock};
use shards::time::Nanos;

use super::Engine;
use super::turns::{TurnGate, Turns};
use crate::clients::Client;
use crate::record::Record;

impl<D: Driver, C: Client> Engine<'_, D, C> {
    /// Runs a closed-loop benchmark, which keeps `batch` requests in flight on each connection,
    /// from `start` for the duration `span`. With a `count`, it ends once that many requests have
    /// been sent after the warmup. With `turns`, it sends only during those.
    pub(crate) fn run_closed(
        mut self,
        batch: usize,
        count: Option<u64>,
        start: Nanos,
        span: Nanos,
        turns: Option<Turns>,
    ) -> Result<Record, String> {
        self.start = start;
        self.start_pause_detector();
        let (end, measured_from) = (start.after(span), start.after(self.record.measured.from));
        let (mut events, mut idle) = (Vec::new(), Vec::new());
        let (mut left, mut drain_deadline) = (count.unwrap_or(u64::MAX), None);
        let mut gate = turns.map(TurnGate::new);
        loop {
            let now = clock::monotonic();
            if count.is_some() && drain_deadline.is_none() && self.is_stalled(now) {
                self.record.counts.unsent += std::mem::take(&mut left);
            }
            let wake_at = if self.stopped() || now >= end || left == 0 {
                let planned = drain_deadline.unwrap_or(now.min(end).after(self.share.timeout));
                let deadline = *drain_deadline.insert(self.share.drain_deadline(planned, now));
                if self.outstanding == 0 || now > deadline {
                    let mut record = self.finish();
                    // With a fixed count, other threads may run long after this one.
                    record.counts.downtime.is_served &= count.is_none();
                    return Ok(record);
                }
                deadline
            } else if now < start {
                start
            } else if let Some(gate) = &mut gate
                && let Some(wait) = gate.time_until_turn(now.since(start), self.outstanding)
            {
                now.after(wait).min(end)
            } else {
                let is_measured = now >= measured_from;
                let sent =
                    self.refill(batch, if is_measured { left } else { u64::MAX }, &mut idle)?;
                left = left.saturating_sub(if is_measured { sent } else { 0 });
                end
            };
            let sleep = wake_at.since(now).0.clamp(1, super::CHECK_INTERVAL.0);
            self.turn(Wait::AtMost(sleep), &mut events)?;
        }
    }

    /// Sends up to `limit` requests on the connections that have no outstanding replies, and
    /// returns the number sent. `idle` is a reused buffer.
    fn refill(&mut self, batch: usize, limit: u64, idle: &mut Vec<usize>) -> Result<u64, String> {
        let mut sent = 0;
        if self.client.router().is_some() {
            // A batch is split among the nodes, so only the total in flight is fixed.
            while sent < limit
                && self.outstanding as usize + batch <= self.share.connections * batch
            {
                let count = (limit - sent).min(batch as u64);
                self.send_routed(count as usize, clock::monotonic());
                sent += count;
            }
            return Ok(sent);
        }
        // Like redis-benchmark, send a batch only when the previous one is complete. HTTP/2 streams
        // are independent, so each is replaced as soon as it ends.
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
                if sent < limit && !self.client.is_stopped() {
                    sent += self.write(index, None, now)? as u64;
                }
            }
            self.flush(index);
        }
        Ok(sent)
    }
}

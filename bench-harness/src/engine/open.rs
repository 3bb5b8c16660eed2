//! The open loop: sends each request at its scheduled time, regardless of earlier replies.

use std::iter::Peekable;

use driver::{Driver, DriverKind, Wait, clock};
use shards::time::Nanos;

use super::Engine;
use crate::clients::Client;
use crate::record::{Finished, Record};

/// Time before a due request at which the loop starts spinning, because a kernel sleep overshoots
/// by 14 to 70 us.
const AWAKE_BEFORE: Nanos = Nanos(100_000);
/// Time after a send during which the loop spins. A wakeup takes about 16 us and would count as
/// server latency, which matters only for fast replies.
const AWAKE_AFTER: Nanos = Nanos(2_000_000);
/// Time after the end of the schedule during which requests that found no free connection are still
/// sent.
const GRACE: Nanos = Nanos(1_000_000_000);
/// Maximum number of sends before polling for replies.
const MAX_SENDS: usize = 64;
/// Maximum number of requests that are generated before the first of them is sent.
const MAX_BATCH: usize = 1024;
/// The number of sends from which it is cheaper to leave them to the next poll of io_uring.
const MIN_RING_SENDS: usize = 4;

/// Reused buffers for the requests that are due at one time.
#[derive(Default)]
struct Batch {
    /// The connections that have new requests.
    links: Vec<usize>,
    /// The requests whose lateness is not recorded yet: when each was due, and when it had a connection.
    requests: Vec<(Nanos, Nanos)>,
}

impl<D: Driver, C: Client> Engine<'_, D, C> {
    /// Runs an open-loop benchmark, which sends a request at each of `times`. These are offsets
    /// from `start`, all less than `span`. Returns when every request has a reply or has timed out.
    pub(crate) fn run_open(
        mut self,
        times: impl Iterator<Item = Nanos>,
        start: Nanos,
        span: Nanos,
    ) -> Result<Record, String> {
        self.start = start;
        self.ready_since = start;
        self.start_pause_detector();
        let mut times = times.peekable();
        let (end, mut batch) = (start.after(span), Batch::default());
        let (mut events, mut give_up, mut due_until) = (Vec::new(), None, start);
        loop {
            let now = clock::monotonic();
            let stopped = self.stopped();
            // A run of a fixed request count sends all of them, as long as it makes progress.
            let is_progressing =
                now < start.after(self.share.send_deadline) && !self.is_stalled(now);
            let over = stopped || (now > end.after(GRACE) && !is_progressing);
            if !over {
                self.send_due(&mut times, &mut batch, now)?;
            }
            // Also after the grace period: this thread may have been descheduled throughout it.
            if !stopped {
                due_until = now;
            }
            let next = times.peek().filter(|_| !over).map(|at| start.after(*at));
            let wait = match next {
                Some(due) => {
                    // A late reply can revive a run that had stalled.
                    give_up = None;
                    self.until(due, now)
                }
                None => {
                    let planned = give_up.unwrap_or(now.after(self.share.timeout));
                    let until = *give_up.insert(self.share.drain_deadline(planned, now));
                    if self.outstanding == 0 || now > until {
                        break;
                    }
                    self.until(until, now)
                }
            };
            self.turn(if batch.requests.is_empty() { wait } else { Wait::Poll }, &mut events)?;
            // Sends that were left to the poll count as late as the last of them.
            self.record_lateness(&mut batch.requests, self.pauses.polled_at());
        }
        // Record due but unsent requests with their wait so far. Those due after an early stop are
        // not missing.
        let now = self.since_start(clock::monotonic());
        let due_until =
            if self.client.is_stopped() { Nanos(0) } else { self.since_start(due_until) };
        for due in times.take_while(|due| *due < due_until) {
            self.record.counts.unsent += 1;
            let latency = now.since(due);
            self.record.note_finished(Finished {
                due,
                latency,
                has_failed: true,
                ..Finished::default()
            });
        }
        Ok(self.finish())
    }

    /// Sends the requests that are due, while connections have capacity.
    fn send_due(
        &mut self,
        times: &mut Peekable<impl Iterator<Item = Nanos>>,
        batch: &mut Batch,
        mut now: Nanos,
    ) -> Result<(), String> {
        let mut sends = 0;
        while sends < MAX_SENDS
            && let Some(due) = self.next_due(times, now)
        {
            if self.client.router().is_some() {
                times.next();
                self.send_routed(1, due);
                self.record.note_lateness(self.since_start(due), self.last_sent.since(due));
                sends += 1;
                continue;
            }
            self.write_due(times, &mut batch.links, now)?;
            let count = batch.links.len();
            let uses_ring = count >= MIN_RING_SENDS && self.driver.kind() == DriverKind::Uring;
            self.driver.hint_sends(if uses_ring { count } else { 1 });
            now = clock::monotonic();
            for index in batch.links.drain(..) {
                self.mark_sent(index, now, &mut batch.requests);
                self.flush(index);
                if !uses_ring {
                    self.record_lateness(&mut batch.requests, now);
                    now = clock::monotonic();
                }
            }
            self.driver.hint_sends(1);
            if count == 0 || uses_ring {
                break;
            }
            sends += count;
        }
        Ok(())
    }

    /// The planned time of the next request, if that has come.
    fn next_due(
        &self,
        times: &mut Peekable<impl Iterator<Item = Nanos>>,
        now: Nanos,
    ) -> Option<Nanos> {
        let due = self.start.after(*times.peek()?);
        (due <= now && !self.client.is_stopped()).then_some(due)
    }

    /// Queues the requests that are due, and lists their connections in `written`.
    ///
    /// A send costs as much as generating dozens of requests. If so many are due that a connection
    /// gets several, they therefore share one send. No request waits for later ones.
    fn write_due(
        &mut self,
        times: &mut Peekable<impl Iterator<Item = Nanos>>,
        written: &mut Vec<usize>,
        now: Nanos,
    ) -> Result<(), String> {
        // A slow script would delay the requests that are already queued.
        let max_batch = if self.client.runs_script() { 1 } else { MAX_BATCH };
        for position in 0..max_batch {
            let Some(due) = self.next_due(times, now) else { break };
            let index = match written.len() {
                MAX_SENDS => Some(written[position % MAX_SENDS])
                    .filter(|it| self.links[*it].takes(self.share.depth)),
                _ => self.next_ready(),
            };
            let Some(index) = index else { break };
            // The rate counts requests, so a pipelined batch uses up one send time for each.
            let count = self.write(index, Some(due), now)?;
            times.nth(count.saturating_sub(1));
            let link = &mut self.links[index];
            if link.unflushed == 0 {
                written.push(index);
            }
            link.unflushed += count;
            self.mark_ready(index, self.ready_since);
        }
        Ok(())
    }

    /// Stamps the new requests of a connection with the send time `now`, and adds them to `requests`.
    fn mark_sent(&mut self, index: usize, now: Nanos, requests: &mut Vec<(Nanos, Nanos)>) {
        let link = &mut self.links[index];
        for waiting in link.waiting.iter_mut().rev().take(std::mem::take(&mut link.unflushed)) {
            requests.push((waiting.due, self.ready_since.max(waiting.due)));
            waiting.sent = now;
        }
        self.last_sent = now;
    }

    fn record_lateness(&mut self, requests: &mut Vec<(Nanos, Nanos)>, sent: Nanos) {
        for (due, free) in requests.drain(..) {
            // Time spent waiting for a connection counts as the server's latency, not as our
            // lateness.
            self.record.counts.queued += u64::from(free > due);
            let lateness = sent.since(free).max(self.pauses.delay_of(due));
            self.record.note_lateness(self.since_start(due), lateness);
        }
    }

    /// Chooses how to wait for `due`: sleep until shortly before it, then poll.
    fn until(&self, due: Nanos, now: Nanos) -> Wait {
        if self.share.may_spin && self.outstanding > 0 && now < self.last_sent.after(AWAKE_AFTER) {
            return Wait::Poll;
        }
        if due <= now && self.ready.is_empty() {
            return Wait::AtMost(super::CHECK_INTERVAL.0); // a reply frees a connection, and wakes us
        }
        let margin = if self.share.may_spin { AWAKE_BEFORE.0 } else { 0 };
        let sleep = due.since(now).0.saturating_sub(margin);
        if sleep == 0 { Wait::Poll } else { Wait::AtMost(sleep.min(super::CHECK_INTERVAL.0)) }
    }
}

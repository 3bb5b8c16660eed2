//! Records the result of each request: a reply, or a failure without a reply.

use driver::{Driver, clock};
use shards::time::Nanos;

use super::Engine;
use super::link::{Role, Waiting};
use crate::clients::{Client, ReplyDetails, Verdict};
use crate::record::Finished;

/// Duration of the Lua script's `response()` callback above which it is recorded as delay caused by
/// the load generator.
const SLOW_CALLBACK: Nanos = Nanos(50_000);

impl<D: Driver, C: Client> Engine<'_, D, C> {
    /// Records the reply that a connection has just completed. Returns `false` if the server has
    /// rejected the connection's handshake.
    pub(super) fn complete(
        &mut self,
        index: usize,
        verdict: Verdict,
        now: Nanos,
    ) -> Result<bool, String> {
        let link = &mut self.links[index];
        let position =
            link.waiting.iter().position(|one| C::is_answered(&link.reader, one.in_flight));
        let Some(waiting) = position.and_then(|at| link.waiting.remove(at)) else {
            return Ok(true);
        };
        self.outstanding -= 1;
        let first_byte = link.first_byte.take();
        let reply = C::details(&link.reader);
        if let (Role::Handshake, Verdict::Wrong(reason)) = (waiting.role, &verdict) {
            if !self.has_replies {
                return Err(format!("the server refuses the login or database: {reason}"));
            }
            self.record.counts.note_protocol_error("login or database rejected");
            return Ok(false);
        }
        (link.served, link.last_reply) = (true, now);
        if matches!(waiting.role, Role::Handshake | Role::Preamble) {
            return Ok(true);
        }
        self.has_replies = true;
        self.live.note_response();
        let (record, is_wrong) = (&mut self.record, matches!(verdict, Verdict::Wrong(_)));
        let is_overdue = self.share.is_overdue(&waiting, now);
        record.counts.sockets.timeout += u64::from(is_overdue);
        record.counts.overdue += u64::from(is_overdue && !is_wrong);
        if let Verdict::Wrong(kind) = &verdict {
            record.counts.note_error_message(kind, reply.error);
        }
        record.note_reply(now.since(self.start), verdict);
        if waiting.role == Role::Timed {
            let request = self.share.finished::<C>(&waiting, now, self.start);
            record.note_finished(Finished { has_failed: is_wrong || is_overdue, reply, ..request });
            self.live.note_latency(request.latency);
            if record.measured.holds(request.due) {
                let first_byte = reply.first_byte.or(first_byte).unwrap_or(now);
                record.uncorrected.record(now.since(waiting.sent));
                record.phases.first_byte.record(first_byte.since(waiting.sent));
                record.phases.body.record(now.since(first_byte));
            }
        }
        self.deliver(index).map(|()| true)
    }

    /// Records that a request, which is no longer on a connection, will get no reply.
    pub(super) fn abandon(&mut self, waiting: &Waiting<C::InFlight>, now: Nanos) {
        let is_counted = matches!(waiting.role, Role::Timed | Role::Untimed);
        self.record.counts.unanswered += u64::from(is_counted);
        self.record_outage(now);
        self.note_failure(waiting, now);
    }

    /// Records a request that has failed without a usable reply, with the time that it has waited.
    pub(super) fn note_failure(&mut self, waiting: &Waiting<C::InFlight>, now: Nanos) {
        self.outstanding -= 1;
        if waiting.role == Role::Timed {
            let request = self.share.finished::<C>(waiting, now, self.start);
            self.record.note_finished(request);
            self.live.note_latency(request.latency);
            if self.record.measured.holds(request.due) {
                self.record.uncorrected.record(now.since(waiting.sent));
            }
        }
    }

    /// Runs the Lua script's `response()` callback. No replies can be read meanwhile, so a slow
    /// call is recorded as delay caused by the load generator.
    fn deliver(&mut self, index: usize) -> Result<(), String> {
        if !self.client.runs_script() {
            return Ok(());
        }
        let called = clock::monotonic();
        self.client.deliver(&mut self.links[index].reader).map_err(|error| error.to_string())?;
        let took = clock::monotonic().since(called);
        self.record.counts.script_ns += took.0;
        self.pauses.record_work(took);
        if self.outstanding > 0 && took > SLOW_CALLBACK {
            self.record.note_lateness(called.since(self.start), took);
        }
        Ok(())
    }
}

impl super::ThreadLoad {
    /// Builds the result of a request that fails at `now` without a reply. `start` is the start
    /// time of the benchmark run.
    fn finished<C: Client>(
        &self,
        waiting: &Waiting<C::InFlight>,
        now: Nanos,
        start: Nanos,
    ) -> Finished<'static> {
        let request = C::request_index(waiting.in_flight);
        Finished {
            due: waiting.due.since(start),
            latency: now.since(waiting.due),
            has_failed: true,
            name: request.and_then(|index| self.name_rows.get(index)).map(|row| usize::from(*row)),
            reply: ReplyDetails::default(),
        }
    }
}

//! Runs a shard's [`Coordinator`]: reads its mail, and sends its output.
//!
//! The shard's thread does this. When the shard has stopped, the limit service takes over, so that
//! the last releases and saves need no shard.

use limit::managed::{Caller, Coordinator};
use shards::time::{Nanos, Now};

use super::file::encode_bucket;
use super::handover::encode_charge;
use super::mailbox::Mailbox;

/// Maximum number of operations of other shards and nodes that a shard handles in one event loop
/// iteration: about a millisecond of work.
const REQUESTS_PER_TURN: usize = 4_096;
/// Time after which a sender tries a full ring again.
pub(super) const RETRY_INTERVAL: Nanos = Nanos::MILLISECOND;

pub(super) struct Engine {
    pub(super) coordinator: Coordinator<Caller>,
    pub(super) mailbox: Mailbox,
}

impl Engine {
    #[inline]
    pub(super) fn read_mail(&mut self, now: Now) {
        let mut budget = REQUESTS_PER_TURN;
        self.mailbox.read(|_, mail| self.coordinator.receive(mail, &mut budget, now));
    }

    /// Runs the coordinator's timers, and sends its mail and saved buckets.
    #[inline]
    pub(super) fn flush(&mut self, now: Now) {
        self.coordinator.tick(now);
        let output = &mut self.coordinator.output;
        // Charges travel with the states that include them, so a reader counts each token once.
        if !output.saved.is_empty() || !output.admitted.is_empty() {
            let records = &mut output.outbox.for_service().records;
            output.saved.iter().for_each(|bucket| encode_bucket(bucket, now.wall_us, records));
            output.admitted.iter().for_each(|(name, tokens)| encode_charge(name, tokens, records));
            output.saved.clear();
            output.admitted.clear();
        }
        self.mailbox.send(&mut output.outbox);
    }

    /// When the engine has to run again, even without new mail.
    #[inline]
    pub(super) fn deadline(&self, now: Nanos) -> Option<Nanos> {
        let output = &self.coordinator.output;
        if !self.mailbox.is_parked() || !output.done.is_empty() {
            return Some(now);
        }
        let retry = (!output.outbox.is_empty()).then_some(now.after(RETRY_INTERVAL));
        self.coordinator.next_tick().into_iter().chain(retry).min()
    }

    /// Runs the engine of a shard that has stopped. No request waits for its outcomes.
    pub(super) fn run_adopted(&mut self, now: Now) {
        self.mailbox.unpark();
        self.mailbox.collect();
        self.read_mail(now);
        self.flush(now);
        self.coordinator.output.done.clear();
    }
}

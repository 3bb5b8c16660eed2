//! Tells an unavailable cache from a script that has had too little time for its command.
//!
//! `failOpen` must not pass a request merely because the shard is busy, since clients can cause that.

use base::time::Nanos;

/// What the scripts with `failOpen` on one shard know of the cache.
#[derive(Debug, Default)]
pub(super) struct Outage {
    /// When a command last failed in the current outage, if there is one.
    last_failure: Option<Nanos>,
}

/// A command that has got no reply.
#[derive(Clone, Copy)]
pub(super) struct FailedCommand {
    pub(super) sent_at: Nanos,
    pub(super) deadline: Nanos,
    /// The `timeout` of its filter.
    pub(super) timeout: Nanos,
}

impl Outage {
    /// Whether the cache has been unavailable within the last `timeout`.
    pub(super) fn is_current(&self, timeout: Nanos, now: Nanos) -> bool {
        self.last_failure.is_some_and(|at| now.since(at) <= timeout)
    }

    /// Records a failure, and returns whether it is due to the cache. A command that had only a short
    /// time can continue an outage, but not begin one.
    pub(super) fn confirm(&mut self, command: FailedCommand, now: Nanos) -> bool {
        let had_time = command.deadline.since(command.sent_at).0 >= command.timeout.0 / 2;
        let is_refused = now < command.deadline;

        let is_confirmed = had_time || is_refused || self.is_current(command.timeout, now);
        if is_confirmed {
            self.last_failure = Some(now);
        }
        is_confirmed
    }

    /// Records that a script has got all its replies.
    pub(super) fn end(&mut self) {
        self.last_failure = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_without_time_only_continues_an_outage() {
        let sent_at =
            |at| FailedCommand { sent_at: Nanos(at), deadline: Nanos(100), timeout: Nanos(100) };
        let mut outage = Outage::default();

        assert!(!outage.confirm(sent_at(99), Nanos(100)));
        assert!(outage.confirm(sent_at(0), Nanos(100)));
        assert!(outage.confirm(sent_at(99), Nanos(200)));
        assert!(!outage.confirm(sent_at(99), Nanos(301)));
    }
}

//! Decides when a primary begins a failover that an operator has requested, and when it cancels one.
//!
//! A primary cannot step down during a script or a long command. It serves while it waits for them, so
//! that the request never becomes an outage, and SCRIPT KILL still reaches the script.

use base::time::Nanos;

use super::message::Successor;
use super::millis;
use super::primary::DRAIN_TIMEOUT;

/// How long a failover waits for scripts and long commands.
const WAIT_TIMEOUT: Nanos = millis(4_000);
/// A drain begins beside a script whose age is below the time waited, divided by this value. Waiting for
/// all scripts would not end beside clients whose scripts overlap.
const AGE_DIVISOR: u64 = 5;
/// The age at which such a script ends the drain, so that the primary serves again.
const MAX_DRAINED_COMMAND_TIME: Nanos = millis(1_000);

/// A failover that the primary has accepted. The operator's request may lapse meanwhile.
#[derive(Clone, Copy, Debug)]
pub(super) struct Failover {
    pub(super) to: Successor,
    pub(super) since: Nanos,
    /// Whether a fault has requested it, so that it neither waits for scripts nor is cancelled.
    pub(super) is_resignation: bool,
}

/// What a primary does for a [`Failover`] now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailoverStep {
    Serve,
    Drain,
    Cancel,
}

impl Failover {
    /// The next step, given the age of the node's `oldest_command` and the start of a running drain.
    pub(super) fn step(
        self,
        oldest_command: Option<Nanos>,
        draining_since: Option<Nanos>,
        now: Nanos,
    ) -> FailoverStep {
        let waited = now.since(self.since);
        let max_age = match draining_since {
            Some(_) => MAX_DRAINED_COMMAND_TIME,
            None => Nanos(waited.0 / AGE_DIVISOR),
        };

        if oldest_command.is_some_and(|age| age >= max_age) {
            if waited >= WAIT_TIMEOUT { FailoverStep::Cancel } else { FailoverStep::Serve }
        } else if draining_since.is_some_and(|since| now.since(since) >= DRAIN_TIMEOUT) {
            FailoverStep::Cancel
        } else {
            FailoverStep::Drain
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FailoverStep::{Cancel, Drain, Serve};
    use super::*;

    #[test]
    fn each_situation_has_its_step() {
        let failover = Failover { to: Successor::Any, since: Nanos(0), is_resignation: false };

        for (situation, oldest_command, draining_since, now, step) in [
            ("no script", None, None, 0, Drain),
            ("an earlier script", Some(60), None, 10, Serve),
            ("it still runs", Some(4_040), None, 3_990, Serve),
            ("it outlasts the wait", Some(4_050), None, 4_000, Cancel),
            ("a later script", Some(200), None, 300, Serve),
            ("the shards have not responded since the request", Some(0), None, 0, Serve),
            ("only short later scripts", Some(10), None, 100, Drain),
            ("longer scripts overlap", Some(400), None, 1_900, Serve),
            ("they still do", Some(400), None, 2_100, Drain),
            ("one of them runs during the drain", Some(900), Some(100), 910, Drain),
            ("it is long", Some(1_000), Some(100), 1_010, Serve),
            ("a late drain has its own time", None, Some(3_900), 7_000, Drain),
            ("replies are not committed", None, Some(0), 4_000, Cancel),
        ] {
            let next =
                failover.step(oldest_command.map(millis), draining_since.map(millis), millis(now));
            assert_eq!(next, step, "{situation}");
        }
    }
}

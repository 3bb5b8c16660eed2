//! Distinguishes a restarted node from a second process with the same node ID, as after copying a
//! data directory. Each process draws a random instance ID, and after a restart the old instance
//! stays silent.

use std::time::{Duration, Instant};

/// Time without a message after which another process may take over a node ID. Nodes send a message
/// every second.
const TAKEOVER: Duration = Duration::from_millis(2_500);
/// Number of messages from the current holder of a node ID that prove it alive after another
/// process has claimed the ID. One is not enough, since it may have been in flight during a
/// restart.
const PROOF: u32 = 2;

/// Whether a message is from the process that holds its node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The sender holds the node ID.
    Accepted,
    /// Another process with the same node ID sent a message recently, and may or may not have
    /// exited.
    Undecided,
    /// Another process with the same node ID is alive.
    Duplicate,
}

/// Tracks which process instance currently holds a node ID.
#[derive(Debug)]
pub struct InstanceGuard {
    holder: u64,
    last_contact: Instant,
    rival: Option<Rival>,
}

#[derive(Debug)]
struct Rival {
    last_contact: Instant,
    /// Number of messages from the current holder of the node ID since a second process claimed
    /// that ID.
    holder_messages: u32,
}

impl InstanceGuard {
    /// Starts with the instance `holder` as the holder of the node ID.
    pub fn new(holder: u64, now: Instant) -> Self {
        Self { holder, last_contact: now, rival: None }
    }

    /// Records a message from `instance`, and decides whether it is the holder, a restart or a
    /// duplicate.
    pub fn check(&mut self, instance: u64, now: Instant) -> Verdict {
        self.rival.take_if(|rival| now - rival.last_contact > 2 * TAKEOVER);
        if instance == self.holder {
            self.last_contact = now;
            self.rival.iter_mut().for_each(|rival| rival.holder_messages += 1);
            return Verdict::Accepted;
        }
        if now - self.last_contact > TAKEOVER {
            *self = Self::new(instance, now);
            return Verdict::Accepted;
        }
        self.rival.get_or_insert(Rival { last_contact: now, holder_messages: 0 }).last_contact =
            now;
        if self.has_duplicate() { Verdict::Duplicate } else { Verdict::Undecided }
    }

    /// Whether a second live process with the same node ID sent a message recently.
    pub fn has_duplicate(&self) -> bool {
        self.rival.as_ref().is_some_and(|rival| rival.holder_messages >= PROOF)
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Accepted, Duplicate, Undecided};
    use super::*;

    fn verdicts(messages: &[(u64, u64)]) -> Vec<Verdict> {
        let start = Instant::now();
        let mut guard = InstanceGuard::new(1, start);
        let check = |(second, instance): &(u64, u64)| {
            guard.check(*instance, start + Duration::from_secs(*second))
        };
        messages.iter().map(check).collect()
    }

    #[test]
    fn a_restart_takes_over_and_a_copy_does_not() {
        assert_eq!(
            verdicts(&[(0, 2), (0, 1), (1, 2), (3, 2)]),
            [Undecided, Accepted, Undecided, Accepted]
        );
        let copy = [(0, 2), (1, 1), (2, 1), (2, 2), (4, 1), (5, 2), (7, 2)];
        assert_eq!(
            verdicts(&copy),
            [Undecided, Accepted, Accepted, Duplicate, Accepted, Duplicate, Accepted]
        );
    }
}

//! Tracks external programs that renew their certificates from the cluster's CA. They learn of each
//! CA rotation step by polling a node, and the cluster cannot tell when all have done so. A node
//! that is being polled therefore delays reporting a step as applied. Otherwise some programs would
//! get certificates that the others do not trust yet.

use std::time::{Duration, Instant};

/// How often `corelane certificate issue --renew` polls for the trusted CAs.
pub const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Time that `corelane certificate issue --renew` processes need to follow a CA rotation step: to
/// poll, and to reload the changed files.
const STEP: Duration = Duration::from_secs(2 * POLL_INTERVAL.as_secs());
/// Time without a poll after which the node assumes that no `corelane certificate issue --renew`
/// process is left.
const GONE: Duration = Duration::from_secs(6 * POLL_INTERVAL.as_secs());

/// Delays this node's report of each CA rotation step while external programs poll it to renew
/// their certificates.
#[derive(Debug, Default)]
pub(super) struct RenewingPrograms {
    /// The time of the last request from an external program that renews its certificate from the
    /// cluster's CA.
    last_request: Option<Instant>,
    /// The last CA rotation step that the node itself has applied, and when it first saw that step.
    step: Option<(u64, Instant)>,
}

impl RenewingPrograms {
    /// Records that an external program has requested a certificate or the trusted CAs.
    pub(super) fn note_request(&mut self, now: Instant) {
        self.last_request = Some(now);
    }

    /// Returns the CA rotation step to report as applied. That is `own`, the node's step, or the
    /// previous one while external programs that renew their certificates through this node may not
    /// have caught up yet.
    pub(super) fn followed(&mut self, own: u64, now: Instant) -> u64 {
        let since = match self.step {
            Some((step, since)) if step == own => since,
            _ => now,
        };
        self.step = Some((own, since));
        let are_there = self.last_request.is_some_and(|last_request| now - last_request < GONE);
        if are_there && now - since < STEP { own.saturating_sub(1) } else { own }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_waits_for_programs_at_each_step() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut programs = RenewingPrograms::default();
        assert_eq!([programs.followed(0, at(0)), programs.followed(1, at(1))], [0, 1], "none asks");
        programs.note_request(at(100));
        assert_eq!(programs.followed(1, at(100)), 1, "that one was taken long ago");
        for (own, seconds, expect) in [(2, 101, 1), (2, 120, 1), (2, 121, 2), (3, 122, 2)] {
            assert_eq!(programs.followed(own, at(seconds)), expect, "{own} after {seconds} s");
        }
        assert_eq!(programs.followed(4, at(160)), 4, "they have gone");
    }
}

//! Tracks external programs that renew their certificates. They follow each CA rotation step by
//! polling a node for the CAs, and the cluster cannot tell when all have done so. A polled node
//! therefore delays reporting a step as applied. Otherwise early programs would get certificates
//! that the others do not trust yet.

use std::time::{Duration, Instant};

/// How often `corelane certificate issue --renew` polls for the trusted CAs.
pub const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Time that programs need for a CA rotation step: to poll, and to reload the changed files.
const STEP: Duration = Duration::from_secs(2 * POLL_INTERVAL.as_secs());
/// Time without a poll after which no certificate-renewing program is assumed to exist.
const GONE: Duration = Duration::from_secs(6 * POLL_INTERVAL.as_secs());

/// Delays this node's report of CA rotation steps while programs poll it.
#[derive(Debug, Default)]
pub(super) struct RenewingPrograms {
    /// The time of the last request from a program.
    last_request: Option<Instant>,
    /// The last CA rotation step that the node itself has applied, and when it first saw that step.
    step: Option<(u64, Instant)>,
}

impl RenewingPrograms {
    /// Records a program's request for a certificate or the CAs.
    pub(super) fn note_request(&mut self, now: Instant) {
        self.last_request = Some(now);
    }

    /// The last rotation step that both the node and its programs have applied. `own` is the node's
    /// step.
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

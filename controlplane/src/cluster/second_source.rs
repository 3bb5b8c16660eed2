//! Notices that both clusters of a pairing take writes.
//!
//! A source steps back only for what it has fetched with its own token. After a forced switchover
//! with a link that works in one direction, that never happens.

use std::time::{Duration, Instant};

use base::pairing::{PairRole, Pairing};

/// How long an old source may take to step back.
const GRACE: Duration = Duration::from_secs(3);
/// How long a sighting counts. The clusters call each other at least once a second.
const LIFETIME: Duration = Duration::from_secs(5);

/// The first and the last time that the other cluster was seen as a source beside this one.
#[derive(Debug, Default)]
pub(super) struct SecondSource(Option<(Instant, Instant)>);

impl SecondSource {
    /// Compares this cluster's pairing with the one that the other cluster has sent.
    pub(super) fn observe(&mut self, own: &Pairing, peer: &Pairing, now: Instant) {
        if own.id != peer.id {
            return;
        }

        let is_double = own.role == PairRole::Source && peer.role == PairRole::Source;
        let first = self.0.filter(|(_, last)| now - *last < LIFETIME).map_or(now, |it| it.0);
        self.0 = is_double.then_some((first, now));
    }

    pub(super) fn exists(&self, now: Instant) -> bool {
        self.0.is_some_and(|(first, last)| last - first >= GRACE && now - last < LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_source_counts_only_while_it_lasts() {
        let standby = Pairing::declare(None, Some("east"), 1_000).unwrap();
        let old = Pairing::accept(None, "west", &standby).unwrap();
        let new = standby.reconcile(&old).unwrap().promote(None);
        let start = Instant::now();
        let mut seen = SecondSource::default();

        seen.observe(&new, &old, start);
        assert!(!seen.exists(start));

        seen.observe(&new, &old, start + GRACE);
        assert!(seen.exists(start + GRACE));
        assert!(!seen.exists(start + GRACE + LIFETIME));

        seen.observe(&new, &old.reconcile(&new).unwrap(), start + GRACE);
        assert!(!seen.exists(start + GRACE));
    }
}

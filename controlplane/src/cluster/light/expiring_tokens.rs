//! Notices connected sidecars and workers whose next start will fail, because their token expires.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use documents::light_member::{Claims, MemberName};

use crate::cluster::member::lock;

/// Remaining validity below which a token is reported, in seconds.
const WARNING_SECONDS: u64 = 14 * 86_400;
/// How long a member counts after its last call. Members call at least every 3 s.
const CALL_LIFETIME: Duration = Duration::from_secs(10);
/// Maximum number of names in a report.
const MAX_NAMES: usize = 20;

/// The time of the last call with each such token, by its name and its expiry.
#[derive(Debug, Default)]
pub(in crate::cluster) struct ExpiringTokens(Mutex<BTreeMap<(MemberName, u64), Instant>>);

impl ExpiringTokens {
    /// Records a call with these claims at `unix_seconds`.
    pub(super) fn record_call(&self, claims: &Claims, unix_seconds: u64, now: Instant) {
        if let Some(expiry) = claims.start_expires.filter(|at| *at < unix_seconds + WARNING_SECONDS)
        {
            lock(&self.0).insert((claims.name.clone(), expiry), now);
        }
    }

    /// The earliest expiry for each name whose members still call, in Unix seconds.
    pub(in crate::cluster) fn in_use(&self, now: Instant) -> BTreeMap<String, u64> {
        let mut calls = lock(&self.0);
        calls.retain(|_, called| now.saturating_duration_since(*called) < CALL_LIFETIME);

        let mut earliest = BTreeMap::new();
        for (name, expiry) in calls.keys() {
            if earliest.len() < MAX_NAMES {
                earliest.entry(name.to_string()).or_insert(*expiry);
            }
        }
        earliest
    }
}

#[cfg(test)]
mod tests {
    use documents::light_member::Role;

    use super::*;

    #[test]
    fn a_token_is_reported_two_weeks_ahead_and_while_it_is_used() {
        let tokens = ExpiringTokens::default();
        let now = Instant::now();
        for (name, start_expires) in
            [("api", Some(7)), ("api", Some(5)), ("web", Some(WARNING_SECONDS)), ("db", None)]
        {
            let claims = Claims {
                role: Role::Service,
                name: name.parse().unwrap(),
                generation: 0,
                expires: None,
                nodes: Vec::new(),
                rights: BTreeMap::new(),
                id: None,
                start_expires,
            };
            tokens.record_call(&claims, 0, now);
        }

        assert_eq!(tokens.in_use(now), BTreeMap::from([("api".to_owned(), 5)]));
        assert!(tokens.in_use(now + CALL_LIFETIME).is_empty());
    }
}

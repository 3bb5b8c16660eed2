//! Remembers the connected sidecars whose machine lacks the current rules of `corelane intercept`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Instant;

use documents::light_member::MemberName;

use super::skewed_clocks::{MAX_SERVICES, POLL_LIFETIME};
use crate::cluster::member::lock;

/// The address and the time of the last poll from such a machine, for each service.
#[derive(Debug, Default)]
pub(in crate::cluster) struct OutdatedInterception(Mutex<BTreeMap<MemberName, (IpAddr, Instant)>>);

impl OutdatedInterception {
    pub(super) fn record_poll(&self, service: &MemberName, machine: IpAddr, now: Instant) {
        lock(&self.0).insert(service.clone(), (machine, now));
    }

    /// The address of one such machine, for each service that still has one.
    pub(in crate::cluster) fn current(&self, now: Instant) -> BTreeMap<String, IpAddr> {
        let mut polls = lock(&self.0);
        polls.retain(|_, (_, polled)| now.saturating_duration_since(*polled) < POLL_LIFETIME);

        let reported = polls.iter().take(MAX_SERVICES);
        reported.map(|(service, (machine, _))| (service.to_string(), *machine)).collect()
    }
}

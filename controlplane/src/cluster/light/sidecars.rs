//! Handles the RPCs of sidecars. The caller's service name always comes from its token, never from
//! a request.

use std::net::IpAddr;
use std::time::Duration;

use documents::light_member::MemberName;
use net::light::LightError;
use tokio::time::{Instant, timeout};

use super::session::Session;
use super::state::Registration;
use crate::cluster::CertificateRequest;
use crate::cluster::features::{BUSY_PORTS, INSTANCE_ZONES};
use crate::cluster::member::{Member, lock};
use crate::mesh::{Instance, LimitCall, Poll, Signed, Update, is_zone};

/// Maximum number of ports of one instance.
const MAX_PORTS: usize = 64;
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a poll waits for the feature level of zones. The next poll tries again.
const FEATURE_TIMEOUT: Duration = Duration::from_secs(1);

impl Session<'_> {
    /// Handles a sidecar's long poll: renews its lease, and returns once its mesh configuration or
    /// its registration has changed.
    pub(super) async fn poll(&mut self, mut poll: Poll) -> Result<Update, LightError> {
        let (start, taps) = (Instant::now(), self.server.member.taps());
        taps.deliver(|| format!("sidecar {}", self.claims.name), std::mem::take(&mut poll.tapped));
        // A rotation of the CA then leaves time for each step to reach the sidecars.
        lock(&self.server.member.programs).note_request(std::time::Instant::now());
        let (sidecar, rates) =
            ((self.claims.name.clone(), self.instance), std::mem::take(&mut poll.traffic));
        lock(&self.server.member.traffic).record(sidecar, rates, std::time::Instant::now());
        if let Some(clock_ms) = poll.clock_ms {
            let seconds_ahead = (clock_ms / 1_000) as i64 - (raft::now_ms() / 1_000) as i64;
            let clocks = &self.server.member.skewed_clocks;
            clocks.record_poll(&self.claims.name, seconds_ahead, start.into_std());
        }
        if poll.has_outdated_interception {
            let outdated = &self.server.member.outdated_interception;
            outdated.record_poll(&self.claims.name, self.from, start.into_std());
        }

        let mut is_awaited = match &mut poll.instance {
            Some(instance) => self.register(instance).await?,
            None => false,
        };
        let (name, mut catalogs) = (&self.claims.name, self.server.catalog.subscribe());
        let mut is_due = false;
        loop {
            let catalog = catalogs.borrow_and_update().clone();
            catalog.mesh.check_revocation(&self.claims)?;
            let is_behind = catalog.version.precedes(poll.version) || catalog.mesh.is_unused();
            if catalog.is_isolated || is_behind && is_due {
                return Err(LightError::Unavailable("the node has no contact to a leader".into()));
            }
            let stored = catalog.mesh.instance(name, self.instance);
            let stored = stored.filter(|stored| Some(*stored) == poll.instance.as_ref());
            is_due |= !is_behind && stored.is_some() && std::mem::take(&mut is_awaited);
            if !is_behind
                && (is_due || catalog.checksum(name, &poll.wanted, &mut self.sent) != poll.checksum)
            {
                let update = catalog.update((name, &poll.wanted), poll.checksum, &mut self.sent);
                let registered = stored.map(|it| it.address);
                return Ok(Update { registered, taps: taps.for_sidecars(), ..update });
            }
            drop(catalog);
            is_due = tokio::select! {
                biased;
                changed = catalogs.changed() => changed.is_err(),
                () = taps.poll_timeout(start) => true,
            };
        }
    }

    /// Queues the instance's registration if needed. Returns whether the cluster has yet to store
    /// this state of the instance.
    async fn register(&self, instance: &mut Instance) -> Result<bool, LightError> {
        if !(1..=MAX_PORTS).contains(&instance.ports.len())
            || instance.ports.contains_key(&0)
            || instance.address.port() == 0
        {
            let text = format!("an instance needs 1 to {MAX_PORTS} ports, none of which is 0");
            return Err(LightError::Failed(text));
        }
        if !is_zone(&instance.zone) {
            return Err(LightError::Failed(
                "the zone is too long, or has control characters".into(),
            ));
        }
        if instance.address.ip().is_unspecified() {
            instance.address.set_ip(self.from);
        }
        if !may_advertise(self.from, instance.address.ip()) {
            let text = format!("a sidecar at {} cannot advertise {}", self.from, instance.address);
            return Err(LightError::Failed(text));
        }
        let (service, id) = (&self.claims.name, self.instance);
        self.server.registrar.renew(id);
        let drops_zone = !instance.zone.is_empty() && !self.server.member.enable_zones().await;
        if drops_zone {
            instance.zone.clear();
        }
        if instance.busy_ports.len() > MAX_PORTS || self.server.member.has_member_below(BUSY_PORTS)
        {
            instance.busy_ports.clear();
        }
        let is_new =
            self.server.member.replicated.borrow().mesh.instance(service, id) != Some(instance);
        if is_new && drops_zone {
            tracing::warn!(
                "the instance {} of {service} has no zone until all nodes respond and are upgraded",
                instance.address
            );
        }
        if is_new {
            let (service, instance) = (service.clone(), Some(instance.clone()));
            self.server.registrar.register(Registration::new(service, id, instance));
        }
        Ok(is_new)
    }

    /// Deregisters the instance. Returns whether the cluster committed the removal in time.
    pub(super) async fn deregister(&self) -> bool {
        let (service, id) = (&self.claims.name, self.instance);
        let mut replicated = self.server.member.replicated.clone();
        let predecessors = replicated.borrow().mesh.instances_sharing_address(service, id);
        for id in predecessors.into_iter().chain([id]) {
            let removal = Registration::new(service.clone(), id, None);
            self.server.registrar.register(removal);
        }
        let removed = replicated.wait_for(|state| state.mesh.instance(service, id).is_none());
        timeout(DEREGISTER_TIMEOUT, removed).await.is_ok()
    }

    /// Evaluates a sidecar's batch of rate limit operations, if all of them belong to limits of the
    /// token's Service.
    pub(super) async fn decide_limits(
        &self,
        calls: Vec<LimitCall>,
    ) -> Result<Vec<Vec<u8>>, LightError> {
        let catalog = self.server.catalog.borrow().clone();
        let is_own = |call: &LimitCall| {
            let limit = call.bucket.split(|byte| *byte == b':').next().unwrap_or_default();
            catalog.limits_of(&self.claims.name).iter().any(|name| name.as_bytes() == limit)
        };
        let data_plane =
            self.server.member.own.data_plane.clone().filter(|_| calls.iter().all(is_own));
        let data_plane =
            data_plane.ok_or(LightError::Failed("the service has no such limit".into()))?;
        let decided = tokio::task::spawn_blocking(move || data_plane.decide_limits(calls)).await;
        decided.map_err(|error| LightError::Failed(error.to_string()))
    }

    /// Issues a certificate for the sidecar's public `key` (PEM), with the service identity from
    /// the sidecar's token.
    pub(super) async fn certify(&self, key: String) -> Result<Signed, LightError> {
        self.server.member.certify_service(&self.claims.name, key).await
    }
}

impl Member {
    /// Raises the feature level for the zones of instances. Returns `false` while a node may be too old.
    async fn enable_zones(&self) -> bool {
        !self.has_member_below(INSTANCE_ZONES.level)
            && matches!(
                timeout(FEATURE_TIMEOUT, self.require_feature(INSTANCE_ZONES)).await,
                Ok(Ok(()))
            )
    }

    pub(super) async fn certify_service(
        &self,
        service: &MemberName,
        public_key: String,
    ) -> Result<Signed, LightError> {
        let name = service.spiffe_id(&self.replicated.borrow().mesh.trust_domain);
        let request = CertificateRequest { name, dns_names: Vec::new(), public_key };
        let issued = self.issue_via_signer(&request).await.map_err(LightError::Unavailable)?;
        Ok(Signed {
            certificate: issued.certificate,
            authorities: issued.authorities,
            until_ms: issued.until_ms,
        })
    }
}

/// Whether a service instance connecting from `from` may advertise this address. Mesh gateways dial
/// the address, so it must not point at a cluster node's own machine.
fn may_advertise(from: IpAddr, advertised: IpAddr) -> bool {
    let (from, advertised) = (from.to_canonical(), advertised.to_canonical());
    let is_link_local = match advertised {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    if advertised.is_loopback() {
        return from.is_loopback();
    }
    advertised == from
        || !(is_link_local || advertised.is_multicast() || advertised.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_sidecars_advertise_local_addresses() {
        let may = |from: &str, ip: &str| may_advertise(from.parse().unwrap(), ip.parse().unwrap());
        assert!(may("127.0.0.1", "127.0.0.2") && may("10.0.0.1", "10.0.0.2"));
        for ip in ["127.0.0.1", "::ffff:127.0.0.1", "::ffff:0.0.0.0", "fe80::1", "224.0.0.1"] {
            assert!(!may("10.0.0.1", ip), "{ip}");
        }
    }
}

//! The leader's tasks for the mesh: expiring the leases of silent instances and allocating virtual
//! IPs.
//!
//! Leases live only in the leader's memory. A new leader grants every instance a full lease.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use documents::configuration::ConfigState;
use documents::light_member::MemberName;

use super::state::Registration;
use super::{MeshCommand, MeshState};
use crate::cluster::machine::Command;
use crate::cluster::member::{Member, lock};

/// How long an instance stays registered after its last poll.
const LEASE: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum gap between two checks for expired sidecar leases. A longer gap means that the leader
/// itself stalled, and that renewals may still be waiting unread.
const MAX_PAUSE: Duration = Duration::from_secs(3);
/// How long all workers and sidecars may be silent before the Raft leader suspects its own network
/// and stops expiring leases. It must exceed the long-poll timeout, and the sum of both must be
/// less than the lease duration.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// How long the leader suspends lease expiry while all workers and sidecars are silent, which
/// suggests that its own network is down. Afterwards leases expire anyway.
const MAX_OUTAGE: Duration = Duration::from_secs(600);
/// How long a service instance with an expired lease remains a fallback endpoint. By then its
/// certificate has expired too.
const LAST_RESORT: Duration = Duration::from_secs(72 * 3_600);

/// How long all sidecars may be silent before `corelane status` reports them.
const REPORTED_SILENCE: Duration = Duration::from_secs(8);
/// Maximum number of services that are reported as lost.
const MAX_REPORTED: usize = 20;

/// The leader's record of the leases of all registered service instances.
#[derive(Debug, Default)]
pub(in crate::cluster) struct Leases {
    /// Time of each instance's last renewal.
    renewed: Mutex<HashMap<u64, Instant>>,
    /// Time of the last call from a worker, a sidecar or another node, used to detect that this
    /// node is partitioned. Reset to `None` when a worker or sidecar closes its connection, since
    /// that explains any silence that follows.
    last_contact: Mutex<Option<Instant>>,
}

impl Leases {
    pub(super) fn renew(&self, instances: &[u64], now: Instant) {
        lock(&self.renewed).extend(instances.iter().map(|id| (*id, now)));
    }

    pub(super) fn record_contact(&self, now: Instant) {
        *lock(&self.last_contact) = Some(now);
    }

    pub(super) fn record_disconnect(&self) {
        *lock(&self.last_contact) = None;
    }

    /// Whether this node seems partitioned from the network, so that no service instance can renew
    /// its lease.
    fn is_cut_off(&self, now: Instant) -> bool {
        let silence = lock(&self.last_contact).map(|at| now.saturating_duration_since(at));
        silence.is_some_and(|silence| (MAX_SILENCE..MAX_OUTAGE).contains(&silence))
    }

    /// The services that callers reach only through sidecars which no longer call the nodes, each with
    /// the number of those. Their certificates will expire.
    pub(in crate::cluster) fn lost_instances(
        &self,
        mesh: &MeshState,
        now: Instant,
    ) -> BTreeMap<String, usize> {
        // No lease expires during such a silence, so the instances are still registered.
        let silence = lock(&self.last_contact).map(|at| now.saturating_duration_since(at));
        let are_all_silent = silence.is_some_and(|silence| silence >= REPORTED_SILENCE);

        let gateway = MemberName::gateway();
        let services = mesh.services.iter().filter(|(name, _)| **name != gateway);
        let counts = services.map(|(name, service)| {
            let registered = if are_all_silent { service.instances.len() } else { 0 };
            (name, registered + service.last_resort().count())
        });

        let lost = counts.filter(|(_, count)| *count > 0).take(MAX_REPORTED);
        lost.map(|(name, count)| (name.to_string(), count)).collect()
    }

    /// Returns removals for the instances whose lease, or whose time as a fallback endpoint, has
    /// ended. Unknown instances get a full lease.
    fn expired(&self, mesh: &MeshState, now: Instant) -> Vec<Registration> {
        let mut renewed = lock(&self.renewed);
        let known = std::mem::take(&mut *renewed);
        let mut removals = Vec::new();
        if self.is_cut_off(now) {
            return removals;
        }
        for (name, service) in &mesh.services {
            let registered = service.instances.keys().map(|id| (*id, true));
            for (id, is_registered) in
                registered.chain(service.expired.keys().map(|id| (*id, false)))
            {
                let at = known.get(&id).copied().unwrap_or(now);
                renewed.insert(id, at);
                let lifetime = if is_registered { LEASE } else { LAST_RESORT };
                if now.saturating_duration_since(at) > lifetime {
                    let removal = Registration::new(name.clone(), id, None);
                    removals.push(Registration { has_expired: is_registered, ..removal });
                }
            }
        }
        removals
    }
}

/// Removes service instances whose lease has expired. Runs on every node, but acts only on the Raft
/// leader.
pub(super) async fn expire_leases(member: &Member) {
    let (mut last_check, mut allocated) = (Instant::now(), None);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let pause = std::mem::replace(&mut last_check, Instant::now()).elapsed();
        if !member.leads(&member.group.status()) || pause > MAX_PAUSE {
            lock(&member.leases.renewed).clear();
            continue;
        }
        let (mesh, configuration) = {
            let state = member.replicated.borrow();
            (state.mesh.clone(), state.configuration.clone())
        };
        let expired = member.leases.expired(&mesh, last_check);
        if !expired.is_empty() {
            tracing::info!("the leases of {} instances have ended", expired.len());
            // The next check repeats a command that has failed.
            let _ = member.decide(&Command::Mesh(MeshCommand::Register(expired))).await;
        }
        let version = Some((configuration.revision(), mesh.version));
        if allocated != version {
            match allocation(&mesh, &configuration) {
                Some(command) => drop(member.decide(&Command::Mesh(command)).await),
                None => allocated = version,
            }
        }
    }
}

/// Returns the command that gives each existing Service a virtual IP and releases all others.
fn allocation(mesh: &MeshState, configuration: &ConfigState) -> Option<MeshCommand> {
    let keys = configuration.documents().others().filter(|(key, _)| key.kind == "Service");
    let names: BTreeSet<_> =
        keys.filter_map(|(key, _)| MemberName::new(&key.namespace, &key.name).ok()).collect();
    let added: Vec<_> =
        names.iter().filter(|name| !mesh.services.contains_key(name)).cloned().collect();
    let unused = mesh.services.iter().filter(|(_, service)| service.instances.is_empty());
    let removed: Vec<_> =
        unused.map(|(name, _)| name).filter(|name| !names.contains(name)).cloned().collect();
    (!added.is_empty() || !removed.is_empty()).then_some(MeshCommand::Allocate(added, removed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::Instance;

    /// Returns a test mesh state with two service instances, whose IDs are 1 and 2.
    fn mesh() -> MeshState {
        let register = |id: u16| {
            let address = ([10, 0, 0, 1], id).into();
            let ports = [(80, Default::default())].into();
            let instance = Instance::ready(address, ports);
            Registration::new("api".parse().unwrap(), id.into(), Some(instance))
        };
        let mut mesh = MeshState::default();
        mesh.apply(MeshCommand::Register(vec![register(1), register(2)]));
        mesh
    }

    /// Simulates the leader's lease expiry check once a second. Returns the time in seconds and the
    /// instance ID of each removal.
    fn removals(
        seconds: u64,
        mut each_second: impl FnMut(&Leases, u64, Instant),
    ) -> Vec<(u64, u64)> {
        let (mut mesh, leases, start) = (mesh(), Leases::default(), Instant::now());
        let mut removals = Vec::new();
        for second in 0..seconds {
            let now = start + Duration::from_secs(second);
            each_second(&leases, second, now);
            let expired = leases.expired(&mesh, now);
            removals.extend(expired.iter().map(|removal| (second, removal.id)));
            mesh.apply(MeshCommand::Register(expired));
        }
        removals
    }

    fn poll(leases: &Leases, id: u64, now: Instant) {
        leases.record_contact(now);
        leases.renew(&[id], now);
    }

    #[test]
    #[ignore = "ci: slow"]
    fn a_silent_instance_expires_and_is_later_forgotten() {
        let end = LAST_RESORT.as_secs() + 1;
        assert_eq!(removals(end + 5, |leases, _, now| poll(leases, 2, now)), [(11, 1), (end, 1)]);
    }

    #[test]
    fn leases_outlast_an_outage_of_the_leaders_network() {
        let both_return = |leases: &Leases, second, now| {
            for (id, returns_at) in [(1, 60), (2, 66)] {
                if second == 0 || second >= returns_at {
                    poll(leases, id, now);
                }
            }
        };
        assert_eq!(removals(100, both_return), []);
        let none_returns = |leases: &Leases, second, now| {
            if second == 0 {
                poll(leases, 1, now);
            }
        };
        assert_eq!(removals(700, none_returns), [(611, 1), (611, 2)]);
    }

    #[test]
    fn a_service_is_lost_while_none_of_its_sidecars_calls() {
        let mut mesh = mesh();
        let leases = Leases::default();
        let start = Instant::now();
        let lost = |mesh: &MeshState, now| leases.lost_instances(mesh, now).remove("api");
        let expire = |id| {
            let removal = Registration::new("api".parse().unwrap(), id, None);
            MeshCommand::Register(vec![Registration { has_expired: true, ..removal }])
        };

        poll(&leases, 1, start);
        assert_eq!(lost(&mesh, start), None);
        assert_eq!(lost(&mesh, start + REPORTED_SILENCE), Some(2));

        mesh.apply(expire(1));
        assert_eq!(lost(&mesh, start), None, "the other instance serves");
        mesh.apply(expire(2));
        assert_eq!(lost(&mesh, start), Some(2));
    }

    #[test]
    fn silence_after_a_closed_connection_is_no_outage() {
        let killed = |leases: &Leases, second, now| match second {
            0 => poll(leases, 1, now),
            2 => leases.record_disconnect(),
            _ => {}
        };
        assert_eq!(removals(20, killed), [(11, 1), (11, 2)]);
    }
}

//! The leader's tasks for the mesh: it ends the leases of silent instances, and gives out virtual IPs.
//!
//! Leases live only in the leader's memory. A new leader grants every instance a full one.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::state::Registration;
use super::{MeshCommand, MeshState};
use crate::cluster::machine::Command;
use crate::cluster::member::{Member, lock};
use crate::configuration::ConfigState;
use crate::light::MemberName;

/// How long an instance stays registered after its last poll.
const LEASE: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After a longer pause between two checks, renewals may be waiting unread.
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// The time of each instance's last lease renewal.
#[derive(Debug, Default)]
pub(in crate::cluster) struct Leases(Mutex<HashMap<u64, Instant>>);

impl Leases {
    pub(in crate::cluster) fn renew(&self, instances: &[u64], now: Instant) {
        lock(&self.0).extend(instances.iter().map(|id| (*id, now)));
    }

    /// Removals of the instances whose lease has ended. Unknown instances get a full lease.
    fn expired(&self, mesh: &MeshState, now: Instant) -> Vec<Registration> {
        let mut renewed = lock(&self.0);
        let mut expired = Vec::new();
        for (name, service) in &mesh.services {
            for &id in service.instances.keys() {
                if now.saturating_duration_since(*renewed.entry(id).or_insert(now)) > LEASE {
                    expired.push(Registration { service: name.clone(), id, instance: None });
                }
            }
        }
        renewed.retain(|_, at| now.saturating_duration_since(*at) < 2 * LEASE);
        expired
    }
}

/// Runs on every node, and acts while the node leads.
pub(super) async fn expire_leases(member: &Member) {
    let (mut last_check, mut allocated) = (Instant::now(), None);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let pause = std::mem::replace(&mut last_check, Instant::now()).elapsed();
        if !member.leads(&member.group.status()) || pause > MAX_PAUSE {
            lock(&member.leases.0).clear();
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

/// The command after which exactly the existing Services have a virtual IP.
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

    #[test]
    fn only_silent_instances_expire() {
        let mut mesh = MeshState::default();
        let register = |id| {
            let address = "10.0.0.1:15006".parse().unwrap();
            let instance = Some(Instance { address, ports: Default::default(), ready: true });
            Registration { service: "api".parse().unwrap(), id, instance }
        };
        mesh.apply(MeshCommand::Register(vec![register(1), register(2)]));
        let (leases, start) = (Leases::default(), Instant::now());
        assert!(leases.expired(&mesh, start).is_empty(), "a new leader grants full leases");
        leases.renew(&[2], start + LEASE);
        let expired = leases.expired(&mesh, start + LEASE + CHECK_INTERVAL);
        assert_eq!(expired.iter().map(|it| it.id).collect::<Vec<_>>(), [1]);
    }
}

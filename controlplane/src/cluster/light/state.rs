//! The part of the Raft state that concerns workers and sidecars. Changing it creates no
//! configuration revision.

use std::collections::{BTreeMap, HashSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use documents::light_member::{Claims, MemberName, Right, Role};
use net::light::TokenError;
use raft::peer::Authority;
use serde::{Deserialize, Serialize};

use super::token_key::KeyHistory;
use super::token_registry::{TokenRegistry, TokenStatus};
use crate::cluster::machine::Response;
use crate::mesh::{Instance, RemoteView, Version};

/// The network of virtual IPs, which are 240.240.0.1 to 240.240.255.254.
const VIRTUAL_NETWORK: u32 = Ipv4Addr::new(240, 240, 0, 0).to_bits();
const MAX_VIRTUAL_IPS: u16 = 65_534;
const MAX_INSTANCES_PER_SERVICE: usize = 10_000;

/// A change of [`MeshState`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::cluster) enum MeshCommand {
    /// Sets the CA that signs worker and sidecar tokens, and the SPIFFE trust domain, unless they
    /// are already set.
    Begin(Authority, String),
    /// Records that tokens were issued for a service or worker name. The response is the name's
    /// revocation counter, which the new tokens must carry.
    Invite(MemberName),
    /// Revokes all tokens issued so far for a service or worker name, by incrementing its
    /// revocation counter, and removes its instances.
    Revoke(MemberName),
    /// Lists a new token.
    AddToken(TokenStatus),
    /// Revokes the token with this ID.
    RevokeToken(String),
    /// Adds, changes and removes instances.
    Register(Vec<Registration>),
    /// Assigns virtual IPs to the Services of the first list, and releases those of the second.
    Allocate(Vec<MemberName>, Vec<MemberName>),
    /// Stores the CAs, gateways and exported Services reported by the named remote cluster, or
    /// removes them if `None`.
    Remote(String, Option<RemoteView>),
}

/// A registration, update or removal of one service instance.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::cluster) struct Registration {
    pub(super) service: MemberName,
    pub(super) id: u64,
    /// The instance's new state; `None` removes it.
    pub(super) instance: Option<Instance>,
    /// Whether the instance is removed because its lease expired, in which case it may still be
    /// running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_expired: bool,
}

impl Registration {
    pub(super) fn new(service: MemberName, id: u64, instance: Option<Instance>) -> Self {
        Self { service, id, instance, has_expired: false }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceState {
    pub(super) virtual_ip: Option<Ipv4Addr>,
    pub(super) instances: BTreeMap<u64, Instance>,
    /// Instances that were ready when their lease expired, kept as fallback endpoints until a ready
    /// instance registers. They may have lost only their connection to the control plane.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) expired: BTreeMap<u64, Instance>,
}

impl ServiceState {
    /// The Service's instances, deduplicated by address and preferring ready ones. A restarted
    /// sidecar is registered twice until its old lease expires.
    pub(super) fn distinct_instances(&self) -> Vec<Instance> {
        let mut instances: Vec<Instance> = self.instances.values().cloned().collect();
        instances.sort_by_key(|instance| (instance.address, !instance.ready));
        instances.dedup_by_key(|instance| instance.address);
        instances
    }

    /// The fallback endpoints: the expired instances, each with only those ports that no ready
    /// instance serves.
    pub(super) fn last_resort(&self) -> impl Iterator<Item = Instance> {
        let ready = self.instances.values().filter(|instance| instance.ready);
        let served: HashSet<_> = ready.flat_map(|instance| instance.ports.keys()).collect();
        self.expired.values().cloned().filter_map(move |mut instance| {
            instance.ports.retain(|port, _| !served.contains(port));
            (!instance.ports.is_empty()).then_some(instance)
        })
    }

    fn register(&mut self, id: u64, instance: Option<Instance>) {
        self.instances.remove(&id);
        self.expired.remove(&id);
        if let Some(new) = instance.filter(|_| self.instances.len() < MAX_INSTANCES_PER_SERVICE) {
            self.expired.retain(|_, old| !new.ready && old.address != new.address);
            self.instances.insert(id, new);
        }
    }

    fn expire(&mut self, id: u64) {
        let Some(instance) = self.instances.remove(&id) else { return };
        let mut others = self.instances.values().chain(self.expired.values());
        if instance.ready && others.all(|other| other.address != instance.address) {
            self.expired.insert(id, instance);
        }
    }
}

/// The mesh's part of the Raft state. Clones share the instances of each Service.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::cluster) struct MeshState {
    /// The number of mesh commands applied so far.
    pub(super) version: u64,
    /// The CA that signs the tokens of workers and sidecars, and the certificates that nodes
    /// present to them.
    pub(super) anchor: Option<Authority>,
    pub(super) trust_domain: String,
    /// A revocation counter for each service or worker name. Tokens issued with a lower value are
    /// invalid.
    generations: BTreeMap<MemberName, u64>,
    #[serde(skip_serializing_if = "TokenRegistry::is_empty")]
    pub(super) tokens: Arc<TokenRegistry>,
    #[serde(skip_serializing_if = "KeyHistory::is_empty")]
    pub(super) key_history: KeyHistory,
    pub(super) services: BTreeMap<MemberName, Arc<ServiceState>>,
    /// The CAs, gateways and exported Services that each remote cluster has reported, by the name
    /// of its RemoteCluster document.
    pub(super) remotes: BTreeMap<String, RemoteView>,
    /// The host part of the last assigned virtual IP. Allocation continues from here, which delays
    /// the reuse of a released address.
    last_virtual_ip: u16,
}

impl MeshState {
    /// Whether the cluster has never had a worker or sidecar.
    pub(in crate::cluster) fn is_unused(&self) -> bool {
        self.anchor.is_none()
    }

    pub(in crate::cluster) fn trust_domain(&self) -> &str {
        &self.trust_domain
    }

    /// Whether both states sign tokens with the same key.
    pub(in crate::cluster) fn has_anchor_of(&self, other: &Self) -> bool {
        let anchors = self.anchor.as_ref().zip(other.anchor.as_ref());
        anchors.is_some_and(|(own, other)| own.certificate() == other.certificate())
    }

    /// This state for a cluster that inherits it at `at_ms`.
    pub(in crate::cluster) fn recovered(&self, at_ms: u64) -> Self {
        let mut state = self.clone();
        state.version = Version::first_after_recovery(self.version, at_ms);

        // The new cluster has no rotation whose end would drop it.
        state.drop_retiring_anchor();
        state
    }

    /// Whether the cluster has ever issued the name and the rights of `claims`, in those generations.
    pub(super) fn has_issued(&self, claims: &Claims) -> bool {
        let has_reached = |name: &MemberName, generation: u64| {
            self.generations.get(name).is_some_and(|current| generation <= *current)
        };

        let mut rights = claims.rights.iter();
        has_reached(&claims.name, claims.generation)
            && rights
                .all(|(right, generation)| has_reached(&claims.name.of_right(*right), *generation))
    }

    pub(super) fn check_revocation(&self, claims: &Claims) -> Result<(), TokenError> {
        let oldest = self.generations.get(&claims.name).copied().unwrap_or(0);
        let is_revoked = claims.id.as_ref().is_some_and(|id| self.tokens.is_revoked(id));
        if claims.generation >= oldest && !is_revoked {
            return Ok(());
        }

        Err(match claims.role {
            Role::Cluster => TokenError::ExportRevoked(claims.name.clone()),
            _ => TokenError::Revoked(claims.name.clone()),
        })
    }

    /// Checks that a token has a right, and that it has not been revoked.
    pub(super) fn check_right(&self, claims: &Claims, right: Right) -> Result<(), TokenError> {
        let oldest = self.generations.get(&claims.name.of_right(right)).copied().unwrap_or(0);
        match claims.rights.get(&right) {
            Some(generation) if *generation >= oldest => Ok(()),
            _ => Err(TokenError::MissingRight(claims.name.clone(), right)),
        }
    }

    pub(super) fn instance(&self, service: &MemberName, id: u64) -> Option<&Instance> {
        self.services.get(service)?.instances.get(&id)
    }

    /// The IDs of other instances of `service` with the same address as instance `id`. These are
    /// killed processes whose leases have not expired yet.
    pub(super) fn instances_sharing_address(&self, service: &MemberName, id: u64) -> Vec<u64> {
        let address = self.instance(service, id).map(|it| it.address);
        let instances = self.services.get(service).into_iter().flat_map(|it| &it.instances);
        let others = instances.filter(|(other, it)| **other != id && Some(it.address) == address);
        others.map(|(other, _)| *other).collect()
    }

    pub(in crate::cluster) fn apply(&mut self, command: MeshCommand) -> Response {
        self.version += 1;
        match command {
            MeshCommand::Begin(anchor, trust_domain) if self.is_unused() => {
                (self.anchor, self.trust_domain) = (Some(anchor), trust_domain);
            }
            MeshCommand::Begin(..) => {}
            MeshCommand::Remote(name, Some(view)) => drop(self.remotes.insert(name, view)),
            MeshCommand::Remote(name, None) => drop(self.remotes.remove(&name)),
            MeshCommand::Invite(name) => {
                return Response::Revision(*self.generations.entry(name).or_default());
            }
            MeshCommand::Revoke(name) => {
                let Some(generation) = self.generations.get_mut(&name) else {
                    return Response::Stale;
                };
                *generation += 1;
                Arc::make_mut(&mut self.tokens).forget(&name);
                if let Some(service) = self.services.get_mut(&name) {
                    let service = Arc::make_mut(service);
                    service.instances.clear();
                    service.expired.clear();
                }
            }
            MeshCommand::AddToken(token) => Arc::make_mut(&mut self.tokens).add(token),
            MeshCommand::RevokeToken(id) => {
                if !Arc::make_mut(&mut self.tokens).revoke(&id) {
                    return Response::Stale;
                }
            }
            MeshCommand::Register(changes) => changes.into_iter().for_each(|it| self.register(it)),
            MeshCommand::Allocate(added, removed) => {
                for name in removed {
                    if self.services.get(&name).is_some_and(|it| it.instances.is_empty()) {
                        self.services.remove(&name);
                    }
                }
                self.allocate(added);
            }
        }
        Response::Done
    }

    fn register(&mut self, registration: Registration) {
        let Registration { service, id, instance, has_expired } = registration;
        if instance.is_some() && !self.services.contains_key(&service) {
            self.allocate(vec![service.clone()]);
        }
        let Some(service) = self.services.get_mut(&service) else { return };
        if has_expired {
            Arc::make_mut(service).expire(id);
        } else {
            Arc::make_mut(service).register(id, instance);
        }
    }

    fn allocate(&mut self, names: Vec<MemberName>) {
        let mut taken: HashSet<_> = self.services.values().filter_map(|it| it.virtual_ip).collect();
        for name in names {
            if self.services.contains_key(&name) {
                continue;
            }
            let mut candidates = (0..MAX_VIRTUAL_IPS).map(|_| {
                self.last_virtual_ip = self.last_virtual_ip % MAX_VIRTUAL_IPS + 1;
                Ipv4Addr::from_bits(VIRTUAL_NETWORK | u32::from(self.last_virtual_ip))
            });
            let virtual_ip = candidates.find(|address| taken.insert(*address));
            let service = ServiceState { virtual_ip, ..ServiceState::default() };
            self.services.insert(name, Arc::new(service));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> MemberName {
        text.parse().unwrap()
    }

    #[test]
    fn revocation_ends_older_tokens_and_their_instances() {
        let mut state = MeshState::default();
        assert_eq!(state.apply(MeshCommand::Revoke(name("api"))), Response::Stale);
        assert_eq!(state.apply(MeshCommand::Invite(name("api"))), Response::Revision(0));
        let address = "10.0.0.1:15006".parse().unwrap();
        let instance = Some(Instance::ready(address, BTreeMap::new()));
        state.register(Registration::new(name("api"), 7, instance));
        assert!(state.instance(&name("api"), 7).is_some());
        state.apply(MeshCommand::Revoke(name("api")));
        assert!(state.instance(&name("api"), 7).is_none());
        let claims = |generation| Claims {
            role: Role::Service,
            name: name("api"),
            generation,
            expires: None,
            nodes: Vec::new(),
            rights: BTreeMap::new(),
            id: None,
            start_expires: None,
        };
        assert_eq!(state.check_revocation(&claims(0)), Err(TokenError::Revoked(name("api"))));
        let error =
            state.check_revocation(&Claims { role: Role::Cluster, ..claims(0) }).unwrap_err();
        assert!(error.to_string().contains("`corelane cluster export`"));
        assert_eq!(state.check_revocation(&claims(1)), Ok(()));
    }

    #[test]
    fn a_right_is_revoked_apart_from_its_token() {
        let (mut state, east) = (MeshState::default(), name("cluster/east"));
        let claims = |rights: &[(Right, u64)]| Claims {
            role: Role::Cluster,
            name: east.clone(),
            generation: 0,
            expires: None,
            nodes: Vec::new(),
            rights: rights.iter().copied().collect(),
            id: None,
            start_expires: None,
        };
        let error = state.check_right(&claims(&[]), Right::Limits).unwrap_err();
        assert!(error.to_string().contains("export east --share limits"), "{error}");
        state.apply(MeshCommand::Invite(east.of_right(Right::Limits)));
        state.apply(MeshCommand::Revoke(east.of_right(Right::Limits)));
        let old = claims(&[(Right::Limits, 0)]);
        assert!(state.check_right(&old, Right::Limits).is_err());
        assert_eq!(state.check_revocation(&old), Ok(()));
        assert_eq!(state.check_right(&claims(&[(Right::Limits, 1)]), Right::Limits), Ok(()));
    }

    #[test]
    fn virtual_ips_stay_and_are_not_reused_at_once() {
        let mut state = MeshState::default();
        state.apply(MeshCommand::Allocate(vec![name("a"), name("b")], Vec::new()));
        state.apply(MeshCommand::Allocate(vec![name("b"), name("c")], vec![name("a")]));
        let hosts = state.services.values().map(|it| it.virtual_ip.unwrap().octets()[3]);
        assert_eq!(hosts.collect::<Vec<_>>(), [2, 3]);
    }

    #[test]
    fn only_expired_instances_are_a_last_resort() {
        let register = |id: u16, ready| {
            let (address, ports) = (([10, 0, 0, 1], id % 100).into(), [(80, Default::default())]);
            let instance = Instance { ready, ..Instance::ready(address, ports.into()) };
            MeshCommand::Register(vec![Registration::new(name("api"), id.into(), Some(instance))])
        };
        let remove = |id, has_expired| {
            let removal = Registration { has_expired, ..Registration::new(name("api"), id, None) };
            MeshCommand::Register(vec![removal])
        };
        let mut state = MeshState::default();
        let steps: [(_, &[u16], _); 15] = [
            (MeshCommand::Invite(name("api")), &[], "no instance"),
            (register(1, true), &[], "ready"),
            (register(2, true), &[], "ready"),
            (register(3, true), &[], "ready"),
            (register(4, false), &[], "down"),
            (remove(1, true), &[], "others are ready"),
            (remove(2, true), &[], "another is ready"),
            (remove(3, false), &[1, 2], "3 has deregistered"),
            (remove(4, true), &[1, 2], "4 was down"),
            (register(101, false), &[2], "a successor at the address of 1"),
            (register(5, true), &[], "ready"),
            (register(105, true), &[], "a successor at the address of 5"),
            (remove(5, true), &[], "the successor is ready"),
            (remove(105, true), &[5], "2 is forgotten"),
            (MeshCommand::Revoke(name("api")), &[], "revoked"),
        ];
        for (n, (command, expected, reason)) in steps.into_iter().enumerate() {
            state.apply(command);
            let instances = state.services.values().flat_map(|service| service.last_resort());
            let ports: Vec<_> = instances.map(|instance| instance.address.port()).collect();
            assert_eq!(ports, expected, "step {n}: {reason}");
        }
    }
}

//! The replicas of a controller: the pods of the Service in `--publish-service`, connected by
//! mutual TLS.
//!
//! They need no consensus. EndpointSlices say who is a member, and a Secret has their CA. A
//! replica's ID is derived from its IP address.

mod authority;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::link::MemberId;
use documents::resources::model::Id;
use futures_util::future::join_all;
use raft::peer::{Authority, Endpoint, Identity, LinkHandler, LinkTls, NodeKey, Peer, Services};
use tokio::sync::watch;

use super::client::ApiClient;
use super::store::Store;

/// Time after which a new controller replica becomes ready even if it has not discovered the other
/// replicas.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which the membership is published again, since the data plane may skip an update.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// Age at which a replica replaces its certificate, which is valid for 72 hours.
const RENEWAL_AGE: Duration = Duration::from_secs(3_600);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings for connections between replicas.
pub struct ReplicaOptions {
    /// The listener for other replicas, all of which have the same port.
    pub listener: TcpListener,
    /// The data plane, which shares its rate limits with the other replicas.
    pub links: Arc<dyn ReplicaLinks>,
}

/// The data plane's end of the connections between controller replicas, over which they share rate
/// limits.
pub trait ReplicaLinks: LinkHandler {
    /// Sets the current replica membership. Called periodically; must not block.
    fn set_membership(&self, membership: &Membership);
}

/// One replica of the controller: a pod of the Service in `--publish-service`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The address of the pod's listener for other replicas.
    pub address: SocketAddr,
    /// Whether the pod is being deleted.
    pub is_terminating: bool,
}

/// The set of replicas, as seen by one replica.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The ID of this replica.
    pub me: MemberId,
    /// All replicas, whether they are ready or not.
    pub replicas: BTreeMap<MemberId, Replica>,
    /// This replica's certificate, and the CA of all replicas.
    pub tls: LinkTls,
}

/// The handle to this replica's membership.
pub(super) struct Replicas {
    /// The Service in front of the controller's replicas (`--publish-service`).
    pub(super) service: Id,
    listen_address: SocketAddr,
    endpoint: Arc<Endpoint>,
    /// The replicas that the EndpointSlices of the controller's Service list.
    listed: watch::Sender<BTreeMap<MemberId, Replica>>,
    /// The current membership; `None` until this replica has a certificate and is listed in an
    /// EndpointSlice.
    membership: watch::Sender<Option<Membership>>,
    started: Instant,
}

/// The replica ID, CA and issue time of a replica's current certificate.
struct IssuedCertificate {
    me: MemberId,
    authority: Vec<u8>,
    at: Instant,
}

impl Replicas {
    /// Starts the tasks on the current runtime. `services` handles the calls of other replicas.
    pub(super) fn start(
        ReplicaOptions { listener, links }: ReplicaOptions,
        service: Id,
        client: &ApiClient,
        services: Services,
    ) -> io::Result<Arc<Self>> {
        let (authority, authorities) = watch::channel(None);
        tokio::spawn(authority::follow(client.clone(), service.clone(), authority));
        let replicas = Arc::new(Self {
            service,
            listen_address: listener.local_addr()?,
            endpoint: Arc::default(),
            listed: watch::Sender::default(),
            membership: watch::Sender::default(),
            started: Instant::now(),
        });
        replicas.endpoint.set_link_handler(links.clone());
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        tokio::spawn(raft::peer::serve(listener, replicas.endpoint.clone(), Arc::new(services)));
        tokio::spawn(replicas.clone().maintain(authorities, links));
        Ok(replicas)
    }

    /// Updates the list of replicas from the EndpointSlices of the controller's Service.
    pub(super) fn follow(&self, store: &Store) {
        let listed = listed_replicas(store, &self.service, self.listen_address.port());
        self.listed.send_if_modified(|old| std::mem::replace(old, listed) != *old);
    }

    /// Whether this replica may serve requests. Until it has discovered the other replicas, it
    /// would grant rate limit quota that they have already used.
    pub(super) fn has_joined(&self) -> bool {
        self.membership.borrow().is_some()
            || self.listed.borrow().is_empty()
            || self.started.elapsed() > JOIN_TIMEOUT
    }

    /// Makes the same call to all other replicas. Returns the response of each, by its IP address.
    pub(super) async fn call_others(
        &self,
        (service, call): (u8, u8),
        body: &[u8],
    ) -> Vec<(IpAddr, io::Result<Vec<u8>>)> {
        let Some(Membership { me, replicas, .. }) = self.membership.borrow().clone() else {
            return Vec::new();
        };
        let others = replicas.into_iter().filter(|(id, _)| *id != me);
        join_all(others.map(async |(id, Replica { address, .. })| {
            let mut peer = Peer::at(self.endpoint.clone(), id, &address.to_string());
            (address.ip(), peer.call(service, call, body, CALL_TIMEOUT).await)
        }))
        .await
    }

    async fn maintain(
        self: Arc<Self>,
        mut authorities: watch::Receiver<Option<Authority>>,
        links: Arc<dyn ReplicaLinks>,
    ) {
        let (mut listed, mut issued) = (self.listed.subscribe(), None);
        loop {
            let replicas = listed.borrow_and_update().clone();
            let authority = authorities.borrow_and_update().clone();
            if let Some(membership) = authority.and_then(|it| self.join(replicas, &it, &mut issued))
            {
                links.set_membership(&membership);
                let old = self.membership.send_replace(Some(membership.clone()));
                if old.is_none_or(|old| old.replicas != membership.replicas) {
                    tracing::info!("the replicas are {}", describe(&membership));
                }
            }
            tokio::select! {
                Ok(()) = listed.changed() => {}
                Ok(()) = authorities.changed() => {}
                () = tokio::time::sleep(PUBLISH_INTERVAL) => {}
            }
        }
    }

    /// Finds this replica among those in the EndpointSlices, and renews its certificate if that is
    /// due. A replica that is no longer listed keeps its ID.
    fn join(
        &self,
        replicas: BTreeMap<MemberId, Replica>,
        authority: &Authority,
        issued: &mut Option<IssuedCertificate>,
    ) -> Option<Membership> {
        let find_own = || replicas.iter().find(|(_, it)| self.is_own(it.address)).map(|it| *it.0);
        let me = issued.as_ref().map(|it| it.me).or_else(find_own)?;
        let certificate = authority.certificate().to_vec();
        if issued
            .as_ref()
            .is_none_or(|it| it.authority != certificate || it.at.elapsed() > RENEWAL_AGE)
        {
            match identity(authority, me).and_then(|it| self.endpoint.identify(&it)) {
                Ok(()) => {
                    *issued =
                        Some(IssuedCertificate { me, authority: certificate, at: Instant::now() })
                }
                Err(error) => tracing::error!("no certificate for the other replicas: {error}"),
            }
        }
        Some(Membership { me, replicas, tls: self.endpoint.link_tls()? })
    }

    fn is_own(&self, address: SocketAddr) -> bool {
        if !self.listen_address.ip().is_unspecified() {
            return address == self.listen_address;
        }
        // Connecting a UDP socket sends nothing. Only a local address is its own source address.
        let source = UdpSocket::bind((self.listen_address.ip(), 0))
            .and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
        source.is_ok_and(|source| source.ip().to_canonical() == address.ip())
    }
}

fn identity(authority: &Authority, node: MemberId) -> Result<Identity, String> {
    let key = NodeKey::create()?;
    let (certificate, until_ms) = authority.sign(node, &key.public())?;
    let authorities = vec![authority.certificate().to_vec()];
    Ok(Identity { node, authorities, certificate, until_ms, key: key.to_der() })
}

/// The controller replicas listed in the EndpointSlices of `service`. A dual-stack Service lists
/// each pod twice, so only its IPv4 endpoints are used.
fn listed_replicas(store: &Store, service: &Id, port: u16) -> BTreeMap<MemberId, Replica> {
    let endpoints = || store.slices_of(service).flat_map(|slice| &slice.endpoints);
    let has_ipv4 = endpoints().any(|endpoint| endpoint.ip.is_ipv4());
    let mut replicas = BTreeMap::new();
    for endpoint in endpoints().filter(|endpoint| endpoint.ip.is_ipv4() == has_ipv4) {
        let new = Replica { address: (endpoint.ip, port).into(), is_terminating: true };
        // A new pod can have the address of a terminating one that is still listed.
        replicas.entry(member_id(endpoint.ip)).or_insert(new).is_terminating &=
            endpoint.is_terminating;
    }
    replicas
}

/// The ID of the replica with this address. All releases must agree on it.
fn member_id(ip: IpAddr) -> MemberId {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => rapidhash::v3::rapidhash_v3(&ip.octets()) >> 1,
    }
}

/// Formats the replicas for the log, each with the ID that the rate limiter uses for it.
fn describe(membership: &Membership) -> String {
    let describe = |(id, replica): (&MemberId, &Replica)| {
        let state = if replica.is_terminating { ", terminating" } else { "" };
        format!("{} (node {id}{state})", replica.address.ip())
    };
    membership.replicas.iter().map(describe).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::kind::Kind;
    use crate::objects::Object;
    use crate::status::{StatusBook, StatusOwner};
    use crate::store::{Changes, Event};

    #[test]
    fn each_pod_is_one_member() {
        let mut store = Store::new(&[], StatusBook::new(StatusOwner::mesh()));
        let service = Id { namespace: "system".into(), name: "gateway".into() };
        let mut add_slice = |name: &str, endpoints: &[(&str, bool)]| {
            let endpoint = |(ip, is_terminating): &(&str, bool)| json!({"addresses": [ip], "conditions": {"ready": false, "terminating": is_terminating}});
            let labels = json!({"kubernetes.io/service-name": "gateway"});
            let slice = json!({
                "metadata": {"name": name, "namespace": "system", "labels": labels},
                "endpoints": endpoints.iter().map(endpoint).collect::<Value>(),
            });
            let slice =
                Object::read(Kind::EndpointSlice, "v1", serde_json::from_value(slice).unwrap());
            store.apply(Event::Applied(Box::new(slice)), &mut Changes::default());
            let replicas = listed_replicas(&store, &service, 1).into_values();
            replicas.map(|it| format!("{} {}", it.address, it.is_terminating)).collect::<Vec<_>>()
        };
        assert_eq!(add_slice("v6", &[("fd00::1", false)]), ["[fd00::1]:1 false"]);
        let ipv4 = [("10.0.0.1", false), ("10.0.0.1", true), ("10.0.0.2", true)];
        assert_eq!(add_slice("v4", &ipv4), ["10.0.0.1:1 false", "10.0.0.2:1 true"]);
    }
}

//! The mesh state that a sidecar receives from the control plane, and the long poll that keeps it
//! current.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use documents::light_member::MemberName;
use documents::resources::Key;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Peers, Placement, PodView};

/// How long a node holds a poll while nothing changes.
pub const POLL_TIME: Duration = Duration::from_secs(3);

/// The declared protocol of a port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AppProtocol {
    /// Bytes that are passed on unchanged.
    #[default]
    Tcp,
    /// HTTP/1.1.
    Http,
    /// gRPC, or any other HTTP/2.
    Grpc,
}

/// One sidecar with its program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Instance {
    /// The sidecar's inbound port.
    pub address: SocketAddr,
    /// The ports of the Service that the program serves.
    pub ports: BTreeMap<u16, AppProtocol>,
    /// Whether the program passes its health check.
    pub ready: bool,
    /// The `--zone` of the sidecar; empty if it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The ports whose health check times out. They are down, but the program may only be busy, so
    /// they get requests while nothing else works.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub busy_ports: BTreeSet<u16>,
}

impl Instance {
    /// A ready instance without a zone.
    pub fn ready(address: SocketAddr, ports: BTreeMap<u16, AppProtocol>) -> Self {
        Self { address, ports, ready: true, zone: String::new(), busy_ports: BTreeSet::new() }
    }
}

/// A configuration document, as sent to sidecars in a mesh view.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ViewDocument {
    /// The revision that created the document. Older routes take precedence.
    pub created: u64,
    /// The document's kind, namespace and name.
    pub key: Key,
    /// The document as canonical JSON.
    pub text: Arc<str>,
}

/// The part of a view that describes one Service to its callers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceView {
    /// The Service, its EndpointSlices, its TrafficPolicy and the routes attached to it.
    pub documents: Arc<Vec<ViewDocument>>,
    /// All instances, including those that are down.
    pub instances: Vec<Instance>,
    /// The virtual IP address of the Service in transparent mode. Only Kubernetes has IPv6 ones.
    pub virtual_ip: Option<IpAddr>,
    /// The failover clusters from the Service's TrafficPolicy.
    pub failover: Vec<String>,
    /// `preferZone.minInstances` of the Service's TrafficPolicy, if callers prefer their zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_zone_instances: Option<usize>,
    /// Whether the Service has a ServiceExport.
    pub is_exported: bool,
    /// In Kubernetes: the service accounts of the Service's pods. If empty, instances use the
    /// Service's name as their identity.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub identities: BTreeSet<MemberName>,
    /// In Kubernetes: session affinity, traffic policy and topology hints, if the Service has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
}

/// A remote cluster of the mesh, as sidecars see it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RemoteView {
    /// The only trust domain for which `authorities` are trusted.
    pub trust_domain: String,
    /// The other cluster's CA certificates in PEM.
    pub authorities: String,
    /// Addresses of the other cluster's mesh gateways.
    pub gateways: Vec<SocketAddr>,
    /// The ports of exported Services that have a ready instance.
    pub exports: BTreeMap<MemberName, BTreeSet<u16>>,
    /// The other ports of exported Services that are among the [`Instance::busy_ports`] of an instance.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub busy_exports: BTreeMap<MemberName, BTreeSet<u16>>,
    /// The peer ports of the other cluster's nodes. They are reported only for a token with a right,
    /// which no earlier release holds, and sidecars do not get them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
}

/// The part of the view that is the same for all sidecars.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Common {
    /// The cluster's SPIFFE trust domain.
    pub trust_domain: String,
    /// The cluster's CA certificates in PEM, with the signing CA first.
    pub authorities: String,
    /// The peer ports of all nodes.
    pub nodes: Vec<String>,
    /// Other clusters, by the name of their RemoteCluster.
    pub remotes: BTreeMap<String, RemoteView>,
}

/// The version of a mesh view: how far a node has applied the Raft log. Both counters are
/// monotonic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// The revision of the configuration.
    pub revision: u64,
    /// The number of changes of the mesh's state. The upper half is the time of the cluster's last
    /// recovery in Unix seconds, or 0.
    pub mesh: u64,
}

impl Version {
    const CHANGE_BITS: u32 = 32;

    /// The first [`Self::mesh`] of a cluster that is recovered at `at_ms` from a state with `mesh`.
    pub(crate) fn first_after_recovery(mesh: u64, at_ms: u64) -> u64 {
        ((mesh >> Self::CHANGE_BITS) + 1).max(at_ms / 1_000) << Self::CHANGE_BITS
    }

    /// Whether this version is older than `other`. A recovered cluster is ahead of its predecessor, even
    /// if its backup lacks the last revisions.
    pub(crate) fn precedes(self, other: Self) -> bool {
        (self.mesh >> Self::CHANGE_BITS, self) < (other.mesh >> Self::CHANGE_BITS, other)
    }
}

/// A sidecar's view of the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The newest state that this view is known to reflect.
    pub version: Version,
    /// The checksum of the whole view, as computed by the node.
    pub checksum: u64,
    /// Trust domain, CAs, nodes and remote clusters.
    pub common: Arc<Common>,
    /// The AccessPolicies and RateLimitPolicies of the sidecar's own Service, and the ProxySettings.
    pub policies: Arc<Vec<ViewDocument>>,
    /// The sidecar's own Service, the Services that it calls, and the backends of their routes.
    pub services: BTreeMap<MemberName, Arc<ServiceView>>,
    /// In Kubernetes: the ports of the sidecar's pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Arc<PodView>>,
    /// In Kubernetes: the pods that accept mutual TLS at their own address, by namespace.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, Arc<Peers>>,
}

/// The Services that a sidecar calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Requested {
    /// All Services, in transparent mode.
    All,
    /// The Services that `--upstream` names.
    Named(BTreeSet<MemberName>),
}

/// The request of a long poll.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Poll {
    /// The sidecar's registration, if it serves a port. The node replaces an unspecified IP
    /// address with the one that the poll comes from.
    pub instance: Option<Instance>,
    /// The Services that the view must contain.
    pub wanted: Requested,
    /// The version of the sidecar's view. A node that is behind this version does not respond.
    pub version: Version,
    /// The checksum of the sidecar's view.
    pub checksum: u64,
    /// The rates of the sidecar's outbound requests.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub traffic: super::TrafficByCallee,
    /// The events of the taps in the previous [`Update`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tapped: super::SidecarEvents,
    /// The sidecar's clock in Unix milliseconds; `None` from older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_ms: Option<u64>,
    /// Whether the sidecar's machine lacks the current rules of `corelane intercept`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_outdated_interception: bool,
}

/// The response to a long poll: the parts of the view that have changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Update {
    /// The version of the view after this update.
    pub version: Version,
    /// The checksum of the view after this update.
    pub checksum: u64,
    /// The instance's address, once the cluster has stored the registration of this poll.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registered: Option<SocketAddr>,
    /// The taps that are active.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "super::taps::known_taps")]
    pub taps: Vec<base::tap::TapPoll>,
    /// Whether `services` and `peers` replace all earlier ones.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_complete: bool,
    /// The new [`View::common`], if it has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common: Option<Arc<Common>>,
    /// The new [`View::policies`], if they have changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policies: Option<Arc<Vec<ViewDocument>>>,
    /// The new [`View::pod`], if it has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<Arc<PodView>>,
    /// Changed Services, and `None` for removed ones.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<MemberName, Option<Arc<ServiceView>>>,
    /// The new peer lists of namespaces whose peers changed; `None` for a namespace that has no
    /// peers left.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, Option<Arc<Peers>>>,
}

impl View {
    /// Applies an update. Returns whether the content has changed.
    pub fn apply(&mut self, update: Update) -> bool {
        apply_parts(&mut self.services, update.services, update.is_complete);
        apply_parts(&mut self.peers, update.peers, update.is_complete);
        if let Some(common) = update.common {
            self.common = common;
        }
        if let Some(policies) = update.policies {
            self.policies = policies;
        }
        self.pod = update.pod.or(self.pod.take());
        self.version = update.version;
        std::mem::replace(&mut self.checksum, update.checksum) != update.checksum
    }
}

fn apply_parts<K: Ord, V>(
    parts: &mut BTreeMap<K, V>,
    changes: BTreeMap<K, Option<V>>,
    is_complete: bool,
) {
    if is_complete {
        parts.clear();
    }
    for (key, part) in changes {
        match part {
            Some(part) => parts.insert(key, part),
            None => parts.remove(&key),
        };
    }
}

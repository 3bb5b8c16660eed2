//! The service mesh on a sidecar's control thread.
//!
//! ```text
//! nodes --long poll--> agent --view, certificate--> plan --routes--> the proxy of a node
//!                        \--> dns, admin port
//! ```
//! `documents` runs on the nodes, and selects what a view contains.

mod admin;
mod agent;
mod auth_documents;
mod backends;
mod credentials;
mod dns;
mod documents;
mod inbound;
mod limit_link;
mod placement;
mod plan;
mod pod;
mod ports;
mod probes;
mod protocol;
mod spec;
mod taps;
mod traffic;
mod view;

pub use admin::SidecarStatus;
pub use agent::{Agent, AgentEvent, AgentHandover};
pub use auth_documents::{for_sidecars, stand_in_name};
pub use backends::{MeshBackend, Reserve, is_zone};
pub use credentials::{Credentials, Signed, Snapshot, renewal_time};
pub use dns::{chosen_server_mark, name_servers};
pub use documents::settings_document;
pub(crate) use documents::{DocumentIndex, RemoteSpec, service_document};
pub use inbound::INBOUND;
pub use limit_link::{LimitCall, LimitLink};
pub use placement::{Affinities, Locality, Placement};
pub use plan::{Plan, PortKey};
pub use pod::{Peer, Peers, PodPort, PodView, Probe};
pub use ports::{ADMIN_PORT, INBOUND_PORT, InvalidPorts, OUTBOUND_PORT, PortRanges, SIDECAR_PORTS};
pub use probes::{PROBES_VARIABLE, ProbeTable, ProbeTarget, Prober};
pub use spec::{FlagError, LocalPort, SidecarSpec, Upstream};
pub use taps::{SidecarEvents, TapError, TapHub};
pub use traffic::{LATENCY_BOUNDS_MS, MAX_CALLEES, Traffic, TrafficByCallee, TrafficWindow};
pub use view::{
    AppProtocol, Common, Instance, POLL_TIME, Poll, RemoteView, Requested, ServiceView, Update,
    Version, View, ViewDocument,
};

//! The control plane: cluster membership, the mesh, placement and the admin API. Code here may
//! block.
//!
//! It knows neither client sockets nor shard threads. The binary passes it the metrics to expose,
//! and hands its compiled configuration to the shards.

#![forbid(unsafe_code)]

pub mod admin;
pub mod api;
#[doc(hidden)]
pub mod bench_support;
pub mod cluster;
pub mod mesh;
pub mod placement;
mod response;
mod service;
pub mod table;

pub use cluster::{
    ClusterState, DataPlane, Discovery, Join, PeerAddress, PeerPort, stats, stopped,
};
pub use raft::GrowthLimit;
pub use raft::peer::{LinkHandler, LinkTls, is_premature};
pub use service::{
    AcmeNames, Backup, ControlPlane, DataPath, DocumentSource, Home, LoadedDocuments, PageRequest,
    PageStep, PeerOptions, RestoredPage, ServeState, ServiceGraph, last_served,
};

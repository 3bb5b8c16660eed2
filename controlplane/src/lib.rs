//! The control plane: configuration, cluster membership, jobs and the admin API. Code here may
//! block.
//!
//! It knows neither client sockets nor shard threads. The binary passes it the metrics to expose,
//! and hands its compiled configuration to the shards.

#![forbid(unsafe_code)]

pub mod acme;
pub mod admin;
pub mod api;
#[doc(hidden)]
pub mod bench_support;
mod cluster;
mod compile;
pub mod configuration;
pub mod dns;
mod encoding;
mod example;
mod http_client;
mod instance_guard;
mod job_compression;
mod job_context;
mod job_index;
pub mod jobs;
pub mod jwks;
pub mod kubernetes;
pub mod light;
pub mod mesh;
pub mod otlp;
mod packed_map;
mod peer_services;
pub mod placement;
pub mod resources;
mod runtime;
pub mod schedule;
mod service;
pub mod suggest;
pub mod table;

pub use cluster::{ClusterState, DataPlane, Discovery, Join, PeerAddress, PeerPort, stats};
pub use compile::rewrite_warnings;
pub use compile::{AuthSources, BackendTls, CertificateSource, ListenerCertificate};
pub use configuration::compiler::Compiler;
pub use configuration::load::{
    EndpointLocations, Loaded, Rejected, STDIN, Sources, Summary, is_manifest, load, load_text,
    read_secrets, read_text, read_texts,
};
pub use configuration::proxy_flag::ProxyFlag;
pub use example::Example;
pub use raft::peer::{LinkHandler, LinkTls};
pub use raft::stored_file::FileError;
pub use resources::backend_url::GRAMMAR;
pub use resources::listed::ListedDocument;
pub use resources::{PROXY_FLAG, bytes, processors};
pub use service::{
    AcmeNames, Backup, ControlPlane, DataPath, DocumentSource, Home, LeaveOutcome, LoadedDocuments,
    PeerOptions, ServeState, last_served, leave_cluster,
};

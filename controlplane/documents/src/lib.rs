//! Configuration documents: their schemas, schedules, compiler and revisions.
//!
//! It opens no socket and has no async runtime, so the simulator and the converter can use it alone.

#![forbid(unsafe_code)]

pub mod compile;
pub mod configuration;
pub mod encoding;
mod example;
mod job_compression;
pub mod job_context;
pub mod job_index;
pub mod light_member;
pub mod nginx;
pub mod packed_map;
pub mod resources;
pub mod schedule;
pub mod shared_map;
pub mod srv_name;
pub mod suggest;

pub use compile::{
    AuthSources, BackendTls, CertificateSource, ListenerCertificate, rewrite_warnings,
};
pub use configuration::compiler::Compiler;
pub use configuration::load::{
    EndpointLocations, Loaded, Rejected, STDIN, Sources, Summary, is_manifest, load,
    load_in_namespace, load_text, read_secrets, read_text, read_texts,
};
pub use configuration::php_site::{InvalidPhpServer, PhpServer};
pub use configuration::proxy_flag::{ProxyFlag, ProxyOptions};
pub use example::Example;
pub use resources::backend_url::GRAMMAR;
pub use resources::listed::ListedDocument;
pub use resources::{PROXY_FLAG, bytes, processors};

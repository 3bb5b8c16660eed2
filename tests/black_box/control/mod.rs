//! Tests of the control plane: documents, the admin API and clusters of nodes.

pub(crate) mod admin_access;
pub(crate) mod apply;
pub(crate) mod configuration;
pub(crate) mod control_plane;
pub(crate) mod faults;
pub(crate) mod health;
mod leaving;
mod light_members;
pub(crate) mod limits;
mod loaded;
mod namespaces;
mod procedures;
mod proxy_only;
pub(crate) mod recovery;
pub(crate) mod trust_boundaries;
mod voters;
pub(crate) mod workload_certificates;

//! The image and the chart on a Kubernetes node with real pods.
//!
//! `./test pods` starts the node with the script `cluster`. All tests share it, each in a namespace
//! of its own. Tests start in the order of their names, so those that need the control plane alone
//! (`replicas`, `rollouts`) come last.

#![forbid(unsafe_code)]

mod authentication;
mod backend_tls;
mod cache;
mod cni;
mod gateway_api;
mod graph;
mod identity;
mod namespace;
mod promises;
mod replicas;
mod rollouts;

//! Sockets for all protocols: the I/O drivers, TLS, the state of connections, and links to other nodes.
//!
//! Start with [`Driver`]. This crate knows the protocols only by name, as an [`Owner`] or a [`Service`].

pub mod allocator;
#[cfg(debug_assertions)]
pub mod audit;
mod clients;
pub mod conn;
mod driver;
mod listener;
pub mod net;
pub mod offload;
pub mod peer;
pub mod quic;
mod registry;
pub mod telemetry;
pub mod thread_scheduling;
pub mod tls;
pub mod trim;
pub mod worker_thread;

pub use self::clients::{ClientCounter, ClientCounts};
pub use self::driver::*;
pub use self::listener::{Listener, Owner, Service};
pub use self::registry::ConnRegistry;

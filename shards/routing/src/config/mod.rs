//! The compiled configuration: one immutable value that every shard reads in place.
//!
//! Owns the archive (rkyv, flat tables that name each other by number), how it is built from a
//! [`input::ConfigInput`], how it is validated, and how it is read. It is a cache of the documents
//! that operators write, made again from them at every start; its bytes are no format for others.
//! Decides nothing about a request: that is `route`.
//!
//! ```text
//!   port ─< listener ─< host ─< path ─< match ─> rule ─< weighted backend ─> backend ─< endpoint
//!                                                      └──< limit
//! ```
//! A *host* is a pattern of names at one listener, a *path* an exact path or a prefix of one host,
//! a *match* what else is asked for (method, headers, query). Regular expressions lie there as texts.

pub mod access;
mod build;
mod check;
mod compiled;
pub mod filters;
pub(crate) mod hash_table;
pub mod input;
pub mod limits;
mod path;
mod proxy_settings;
mod read;
mod route_rows;
mod tables;
#[cfg(test)]
mod tests;

pub use build::{BuildError, MAX_CANDIDATES};
pub use compiled::{CompiledConfig, InvalidConfig};
pub use path::{MAX_PATH, MAX_SEGMENTS, RoutePathError, route_path};
pub use proxy_settings::ProxySettings;
pub use read::{BackendView, HealthCheckView, KeyPart, LimitView, RuleView, Timeouts};
pub use route_rows::RouteRow;
pub use tables::{Announcement, ArchivedConfig, Balance, Protocol};
pub(crate) use tables::{
    ArchivedHost, ArchivedHostKind, ArchivedListener, ArchivedPathEntry, ArchivedRouteMatch,
    HostKind, NONE, PathKind,
};

/// A socket of the configuration: a port number, or the node's default HTTP port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortId(pub u32);

/// A rule of a route. Numbers of all kinds mean something within one generation only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RuleId(pub u32);

/// A port of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendId(pub u32);

/// An address; equal addresses are one endpoint, whichever backends have them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EndpointId(pub u32);

/// A limit of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LimitId(pub u32);

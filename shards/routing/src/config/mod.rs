//! The compiled configuration: one immutable rkyv archive that every shard reads in place.
//!
//! It consists of flat tables that refer to each other by index, and is built from an
//! [`input::ConfigInput`] at every start, so its bytes are not a stable format. Matching requests
//! is the job of `route`.
//!
//! ```text
//!   port ─< listener ─< host ─< path ─< match ─> rule ─< weighted backend ─> backend ─< endpoint
//!                                                      └──< limit
//! ```
//! A *host* is a hostname pattern at one listener, a *path* is an exact path or prefix of one host,
//! and a *match* holds the remaining conditions (method, headers, query). Regular expressions are
//! stored as text.

pub mod access;
pub mod auth;
mod build;
mod check;
mod compiled;
pub mod declaration;
mod description;
pub mod enqueue;
pub mod extension_filters;
pub mod fastcgi;
pub mod filters;
mod framing;
pub mod handoffs;
pub(crate) mod hash_table;
pub mod header_rules;
pub mod input;
mod key;
pub mod limits;
pub mod lua_filter;
mod path;
mod proxy_settings;
mod read;
pub mod reroute_filters;
mod route_rows;
mod tables;
pub mod template;
#[cfg(test)]
mod tests;

pub use build::{BuildError, MAX_CANDIDATES};
pub use compiled::{CompiledConfig, InvalidConfig};
pub use framing::{FRAMING_HEADERS, is_framing_header};
pub use path::{MAX_PATH, MAX_SEGMENTS, RoutePathError, route_path};
pub use proxy_settings::{ProxySettings, SidecarSettings};
pub use read::{BackendView, HealthCheckView, KeyPart, LimitView, RuleView, Timeouts};
pub use route_rows::RouteRow;
pub use tables::{Announcement, ArchivedConfig, Balance, ConnectionReuse, Protocol};
pub(crate) use tables::{
    ArchivedHost, ArchivedHostKind, ArchivedListener, ArchivedPathEntry, ArchivedRouteMatch,
    HostKind, NONE, PathKind,
};

/// Identifies a listening port of the configuration: a numbered port, or the node's default HTTP
/// port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortId(pub u32);

/// Index of a route's rule. Valid only within one version of the compiled configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RuleId(pub u32);

/// Identifies a backend, which is one port of a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendId(pub u32);

/// Identifies an endpoint. Equal addresses are one endpoint, even in different backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EndpointId(pub u32);

/// Identifies a rate limit in the compiled configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LimitId(pub u32);

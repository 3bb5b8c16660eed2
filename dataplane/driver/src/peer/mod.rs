//! Data links: connections between the data planes of a cluster's nodes.
//!
//! A link uses the peer port and the nodes' certificates. The control plane reads its preface and
//! passes the socket on, and the receiving thread does the TLS handshake on its own driver.
//!
//! ```text
//! peer port --Preface--> PeerLinks --+--> a thread that has claimed the kind
//!                                    +--> the next shard: Protocols::incoming_link
//! ```

#![forbid(unsafe_code)]

pub mod connections;
mod directory;
mod links;

pub use directory::{LinkSecurity, Member, PeerDirectory};
pub use links::{IncomingLink, PeerLinks, ShardPeers};

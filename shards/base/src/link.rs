//! The preface of a data link, a node-to-node connection for replication, relayed clients or rate
//! limits: four plaintext bytes on the peer port, before the TLS handshake.

#![forbid(unsafe_code)]

/// The ID of a node in its cluster, as `corelane status` prints it.
pub type MemberId = u64;

/// The protocol of a node-to-node data plane connection. The numbers are part of the wire protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkKind(pub u8);

impl LinkKind {
    /// The replication protocol of the cache.
    pub const REPLICATION: Self = Self(1);
    /// A link that relays one Redis client's connection to the primary.
    pub const RELAY: Self = Self(2);
    /// The protocol of rate limits with `scope: cluster`.
    pub const LIMITS: Self = Self(3);
    /// A connection that carries ACL users, functions and scripts between two primaries of a
    /// sharded cache.
    pub const DEFINITIONS: Self = Self(4);
}

/// Tells the peer port which protocol, and which version of it, a connection speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Preface {
    /// The link's protocol.
    pub kind: LinkKind,
    /// Version of the link's protocol (`kind`). A receiver closes a connection whose version it
    /// does not know.
    pub version: u8,
}

impl Preface {
    /// Length of the encoded preface.
    pub const BYTES: usize = 4;
    /// The first two bytes of a preface. A control plane connection begins with a TLS record
    /// instead (0x16).
    pub const MAGIC: [u8; 2] = *b"CL";

    /// Encodes the preface, which the connecting node sends.
    pub const fn encode(self) -> [u8; Self::BYTES] {
        [Self::MAGIC[0], Self::MAGIC[1], self.kind.0, self.version]
    }

    /// Reads a preface; `None` if the bytes are something else.
    pub fn decode([first, second, kind, version]: [u8; Self::BYTES]) -> Option<Self> {
        ([first, second] == Self::MAGIC).then_some(Self { kind: LinkKind(kind), version })
    }
}

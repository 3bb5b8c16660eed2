//! The attributes of a request that limits and consistent hashing refer to.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "rkyv derives a resolver whose fields have none")]

use rkyv::{Archive, Deserialize, Serialize};

/// A request attribute that is part of a rate limit's bucket key, or of a consistent hash key.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Key {
    /// The client's IP address, truncated to these prefix lengths.
    ClientAddress {
        /// IPv4 prefix length, 1 to 32.
        v4: u8,
        /// IPv6 prefix length, 1 to 128.
        v6: u8,
    },
    /// The value of a header.
    Header(String),
    /// The request path.
    Path,
    /// The route's name.
    Route,
    /// The request method.
    Method,
    /// The value of a query parameter.
    Query(String),
    /// The first subject alternative name in the client's TLS certificate.
    ClientIdentity,
    /// The name of the authenticated caller: the token's subject, the API key's name or the user
    /// name.
    Consumer,
    /// The value of the claim with this name in the request's JWT.
    Claim(String),
}

//! HPACK, the header compression of HTTP/2 (RFC 7541).
//!
//! The decoder is complete. The encoder writes literals with names from the static table and uses
//! no Huffman code. That costs the least CPU and no memory per connection, and the length of one
//! client's headers reveals nothing about another's on a shared connection.

mod decoder;
pub mod encode;
mod huffman;
mod static_table;
#[cfg(test)]
mod tests;

pub use decoder::Decoder;
pub(crate) use decoder::{integer, string};

/// Size of the HPACK dynamic table unless SETTINGS change it. Our SETTINGS never do.
pub const DEFAULT_TABLE_SIZE: usize = 4_096;
/// Size that HPACK counts per header in addition to its name and value.
pub(crate) const FIELD_OVERHEAD: usize = 32;

/// Why a header block cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HpackError {
    /// The block ends inside a field.
    #[error("truncated header block")]
    Truncated,
    /// An integer needs more than 32 bits.
    #[error("integer overflow")]
    Integer,
    /// An index is 0 or beyond both tables.
    #[error("invalid table index")]
    Index,
    /// A string has EOS or wrong padding.
    #[error("invalid Huffman code")]
    Huffman,
    /// A table size update is too large or follows a field.
    #[error("invalid table size update")]
    TableSize,
    /// The decoded fields exceed the caller's limit.
    #[error("header list too large")]
    ListTooLarge,
}

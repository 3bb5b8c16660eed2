//! The value of `maxmemory-clients`, which limits the buffers of all clients together.

use std::fmt;

use base::size::parse_bytes;

use super::{Rejection, Settings};

/// A lower limit is raised to this one, as in Redis, so that a client can still correct it.
const MIN_LIMIT_BYTES: u64 = 128 << 10;

/// The value of `maxmemory-clients`. 0 is no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientMemory {
    /// A number of bytes.
    Bytes(u64),
    /// A percentage of `maxmemory`.
    Percent(u8),
}

impl ClientMemory {
    pub(super) fn parse(value: &[u8]) -> Result<Self, Rejection> {
        const INVALID: Rejection = "argument must be a memory or percent value";

        let text = str::from_utf8(value).map_err(|_| INVALID)?;
        let Some(percent) = text.strip_suffix('%') else {
            return parse_bytes(text).map(Self::Bytes).ok_or(INVALID);
        };

        match percent.parse::<u64>().map_err(|_| INVALID)? {
            0 => Ok(Self::Bytes(0)),
            percent @ 1..=100 => Ok(Self::Percent(percent as u8)),
            _ => Err("percentage argument must be less or equal to 100"),
        }
    }
}

impl fmt::Display for ClientMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes(bytes) => write!(f, "{bytes}"),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

impl Settings {
    /// The bytes that the buffers of all Redis clients may take together. 0 is no limit.
    #[inline]
    pub fn client_memory_limit(&self) -> u64 {
        let bytes = match self.maxmemory_clients {
            ClientMemory::Bytes(bytes) => bytes,
            ClientMemory::Percent(percent) => self.maxmemory / 100 * u64::from(percent),
        };

        if bytes == 0 { 0 } else { bytes.max(MIN_LIMIT_BYTES) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(value: &str, maxmemory: u64) -> u64 {
        let maxmemory_clients = ClientMemory::parse(value.as_bytes()).unwrap();

        Settings { maxmemory, maxmemory_clients, ..Settings::default() }.client_memory_limit()
    }

    #[test]
    fn the_limit_is_a_size_or_a_share_of_maxmemory() {
        assert_eq!(limit("0", 100_000_000), 0);
        assert_eq!(limit("16mb", 0), 16 << 20);
        assert_eq!(limit("5%", 100_000_000), 5_000_000);
        assert_eq!(limit("5%", 0), 0);
        assert_eq!(limit("1", 0), MIN_LIMIT_BYTES);
    }
}

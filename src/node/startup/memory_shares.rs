//! The default memory limits of a node in a container, as shares of the container's limit.

/// Default size of the HTTP response cache, unless that exceeds its share.
const RESPONSE_CACHE_BYTES: u64 = 256 << 20;
/// Default memory for buffered request bodies.
const BODY_BUFFER_BYTES: u64 = 256 << 20;
/// Default memory for the spool.
const SPOOL_BYTES: u64 = 32 << 20;

/// The memory limit of the node's cgroup, if that is below the memory of the machine.
pub(crate) fn container_memory() -> Option<u64> {
    jobs::memory_limit().filter(|limit| *limit < host_info::total_memory())
}

/// The limits that apply unless a flag or setting gives another value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MemoryShares {
    /// The default of `maxmemory-clients`; `None` is no limit.
    pub(crate) clients: Option<u64>,
    /// The default of `--proxy-cache-memory`.
    pub(crate) response_cache: u64,
}

/// The memory for the HTTP bodies that the proxy reads ahead.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BodyShares {
    pub(crate) buffers: u64,
    pub(crate) spool: u64,
}

impl BodyShares {
    pub(crate) fn within(container: Option<u64>) -> Self {
        let limit = container.unwrap_or(u64::MAX);
        Self { buffers: BODY_BUFFER_BYTES.min(limit / 8), spool: SPOOL_BYTES.min(limit / 32) }
    }
}

impl MemoryShares {
    /// The defaults of this process.
    pub(crate) fn detect() -> Self {
        Self::within(container_memory())
    }

    fn within(container: Option<u64>) -> Self {
        Self {
            clients: container.map(|limit| limit / 4),
            response_cache: RESPONSE_CACHE_BYTES.min(container.unwrap_or(u64::MAX) / 8),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_get_their_share_of_a_container() {
        assert_eq!(BodyShares::within(None), BodyShares { buffers: 256 << 20, spool: 32 << 20 });
        assert_eq!(BodyShares::within(Some(4 << 30)), BodyShares::within(None));
        assert_eq!(
            BodyShares::within(Some(256 << 20)),
            BodyShares { buffers: 32 << 20, spool: 8 << 20 }
        );
    }

    #[test]
    fn a_default_shrinks_only_where_it_exceeds_its_share() {
        for (container, clients, response_cache) in [
            (None, None, 256 << 20),
            (Some(8 << 30), Some(2 << 30), 256 << 20),
            (Some(256 << 20), Some(64 << 20), 32 << 20),
        ] {
            assert_eq!(MemoryShares::within(container), MemoryShares { clients, response_cache });
        }
    }
}

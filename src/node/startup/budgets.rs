//! The default shares of a node's memory and file descriptors, for each of its consumers.
//!
//! `observe::budgets` reports their use. docs/operate/budgets.md lists them for users.

use std::sync::LazyLock;

const LOG_TARGET: &str = "corelane::node::scheduler";

/// Default size of the HTTP response cache, unless that exceeds its share.
const RESPONSE_CACHE_BYTES: u64 = 256 << 20;
/// Default memory for buffered request bodies.
const BODY_BUFFER_BYTES: u64 = 256 << 20;
/// Default memory for the spool.
const SPOOL_BYTES: u64 = 32 << 20;

/// The memory limit of the node's cgroup, if that is below the memory of the machine.
fn container_memory() -> Option<u64> {
    jobs::memory_limit().filter(|limit| *limit < host_info::total_memory())
}

/// The memory of the node's cgroup or machine, which may change while the node runs.
pub(crate) fn available_memory() -> u64 {
    container_memory().unwrap_or_else(host_info::total_memory)
}

/// The limits in bytes that apply unless a flag or setting gives another value. `None` is no limit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MemoryBudgets {
    container: Option<u64>,
    /// The default of `maxmemory-clients`.
    pub(crate) redis_clients: Option<u64>,
    /// The default of `--proxy-cache-memory`.
    pub(crate) response_cache: u64,
    /// The request bodies that the proxy reads ahead.
    pub(crate) body_buffers: u64,
    /// The spooled bytes that wait for the disk.
    pub(crate) spool: u64,
    /// The spool's files if they are on a tmpfs, where they count as memory.
    pub(crate) spool_on_tmpfs: Option<u64>,
}

impl MemoryBudgets {
    /// The budgets for the container in which this process has started.
    pub(crate) fn of_process() -> &'static Self {
        static BUDGETS: LazyLock<MemoryBudgets> =
            LazyLock::new(|| MemoryBudgets::within(container_memory()));
        &BUDGETS
    }

    fn within(container: Option<u64>) -> Self {
        let share = |divisor: u64| container.map(|limit| limit / divisor);
        let at_most = |default: u64, divisor| share(divisor).map_or(default, |it| it.min(default));

        Self {
            container,
            redis_clients: share(4),
            response_cache: at_most(RESPONSE_CACHE_BYTES, 8),
            body_buffers: at_most(BODY_BUFFER_BYTES, 8),
            spool: at_most(SPOOL_BYTES, 32),
            spool_on_tmpfs: share(8),
        }
    }

    /// Warns if the kernel would kill the node before the cache reaches its own limit.
    pub(crate) fn check_maxmemory(&self, maxmemory: u64) {
        if let Some(limit) = self.container.filter(|limit| maxmemory == 0 || maxmemory >= *limit) {
            tracing::warn!(target: LOG_TARGET,
                "the kernel kills this node at {} MiB of memory, and the cache has no lower limit; set --maxmemory",
                limit >> 20
            );
        }
    }
}

/// File descriptors reserved for the node itself: files, listeners and the admin port, plus for
/// each shard its ring or epoll set, its eventfd, its cluster port and a spare.
pub(crate) const fn own_descriptors(shards: usize) -> u64 {
    60 + 4 * shards as u64
}

/// The files that the spool may have open, of the descriptors that are left for connections.
pub(crate) const fn spool_files(max_connections: u64) -> u64 {
    max_connections / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_shrinks_only_where_it_exceeds_its_share() {
        let mebibytes = |container: Option<u64>| {
            let budgets = MemoryBudgets::within(container.map(|it| it << 20));
            let clients = budgets.redis_clients.unwrap_or(0);
            [clients, budgets.response_cache, budgets.body_buffers, budgets.spool]
                .map(|it| it >> 20)
        };

        assert_eq!(mebibytes(None), [0, 256, 256, 32]);
        assert_eq!(mebibytes(Some(8_192)), [2_048, 256, 256, 32]);
        assert_eq!(mebibytes(Some(256)), [64, 32, 32, 8]);
    }
}

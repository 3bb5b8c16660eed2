//! The default shares of a node's memory and file descriptors, for each of its consumers.
//!
//! `observe::budgets` reports their use. docs/operate/budgets.md lists them for users. The shares of
//! descriptors that lower crates apply by themselves are in `host_info::descriptors`.

use std::sync::OnceLock;

use host_info::memory::MemoryGauge;

/// Default size of the HTTP response cache, unless that exceeds its share.
const RESPONSE_CACHE_BYTES: u64 = 256 << 20;
/// Default memory for buffered request bodies.
const BODY_BUFFER_BYTES: u64 = 256 << 20;
/// Default memory for the spool.
const SPOOL_BYTES: u64 = 32 << 20;

static BUDGETS: OnceLock<MemoryBudgets> = OnceLock::new();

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
    /// The value of `--memory-limit`.
    flag: Option<u64>,
    /// The tasks of all jobs, with their records.
    tasks: Option<u64>,
    /// The default of `maxmemory-clients`.
    pub(crate) redis_clients: Option<u64>,
    /// The default of `--proxy-cache-memory`.
    pub(crate) response_cache: u64,
    /// The request bodies that the proxy reads ahead.
    pub(crate) body_buffers: u64,
    /// The cached static files of all shards.
    pub(crate) static_files: Option<u64>,
    /// The spooled bytes that wait for the disk.
    pub(crate) spool: u64,
    /// The spool's files if they are on a tmpfs, where they count as memory.
    pub(crate) spool_on_tmpfs: Option<u64>,
}

impl MemoryBudgets {
    /// Fixes the budgets of a node, before any is used. `flag` is `--memory-limit`.
    pub(crate) fn set_for_node(flag: Option<u64>) {
        // A lower limit of the container comes first.
        let flag =
            flag.filter(|limit| container_memory().is_none_or(|container| *limit < container));
        let limits = flag.filter(|limit| *limit > 0).into_iter().chain(container_memory());
        let budgets = BUDGETS.get_or_init(|| Self { flag, ..Self::within(limits.min()) });

        jobs::TASK_MEMORY.set_share(budgets.tasks.unwrap_or(u64::MAX));
        if let Some(gauge) = budgets.gauge() {
            crate::node::memory::install_source(gauge);
        }
    }

    /// The budgets of this node, or else those for the container in which this process has started.
    pub(crate) fn of_process() -> &'static Self {
        BUDGETS.get_or_init(|| Self::within(container_memory()))
    }

    fn within(container: Option<u64>) -> Self {
        let share = |divisor: u64| container.map(|limit| limit / divisor);
        let at_most = |default: u64, divisor| share(divisor).map_or(default, |it| it.min(default));

        Self {
            flag: None,
            tasks: share(8),
            redis_clients: share(4),
            response_cache: at_most(RESPONSE_CACHE_BYTES, 8),
            body_buffers: at_most(BODY_BUFFER_BYTES, 8),
            static_files: share(16),
            spool: at_most(SPOOL_BYTES, 32),
            spool_on_tmpfs: share(8),
        }
    }

    /// Whether a container or `--memory-limit` limits the node.
    pub(crate) fn has_own_limit(&self) -> bool {
        self.tasks.is_some()
    }

    /// Whether the node refuses work before its memory ends, which `--memory-limit 0` turns off.
    pub(crate) fn is_guarded(&self) -> bool {
        self.flag != Some(0)
    }

    /// The limit of `--memory-limit`, or else that of the cgroup or machine.
    pub(crate) fn process_limit(&self) -> u64 {
        self.flag.filter(|limit| *limit > 0).unwrap_or_else(available_memory)
    }

    /// Measures the memory against [`Self::process_limit`]. `None` with `--memory-limit 0`.
    fn gauge(&self) -> Option<MemoryGauge> {
        match self.flag {
            Some(0) => None,
            Some(limit) => MemoryGauge::of_process(limit),
            None => MemoryGauge::of_groups(jobs::memory_groups()),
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
        assert_eq!(MemoryBudgets::within(Some(256 << 20)).tasks, Some(32 << 20));
        assert_eq!(MemoryBudgets::within(Some(256 << 20)).static_files, Some(16 << 20));
    }
}

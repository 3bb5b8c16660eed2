//! Detects stored keys that exceed `maxmemory`, as after an upgrade to a release that counts more.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use dataplane::shard::ShardHandle;

/// A full cache loads to slightly different sizes, so an excess up to `maxmemory` divided by this
/// value is normal.
const TOLERANCE_DIVISOR: u64 = 64;
/// How long `status` reports an excess. Eviction removes it at once, so nobody would see it otherwise.
const REPORT_PERIOD: Duration = Duration::from_secs(600);

/// The memory of the loaded keys and the time of the load, if they exceeded `maxmemory`.
#[derive(Debug, Default)]
pub(crate) struct LoadedSize(OnceLock<(u64, Instant)>);

impl LoadedSize {
    /// Measures the keys that have just been loaded. Returns a warning if they exceed `limit`.
    pub(crate) fn check(&self, shards: &[Arc<ShardHandle>], limit: u64) -> Option<String> {
        // A shard may have begun to evict, or have got further keys from the files of Redis.
        let loaded = |shard: &Arc<ShardHandle>| {
            shard.loaded_bytes.get().max(shard.shard_stats.memory_used_bytes.get())
        };
        let used = shards.iter().map(loaded).sum();

        let warning = excess_warning(used, limit)?;
        self.0.get_or_init(|| (used, Instant::now()));
        Some(warning)
    }

    /// The memory of the loaded keys if they have recently exceeded `maxmemory`, and otherwise 0.
    pub(crate) fn recent_excess(&self) -> u64 {
        self.0.get().filter(|(_, at)| at.elapsed() < REPORT_PERIOD).map_or(0, |(bytes, _)| *bytes)
    }
}

fn excess_warning(used: u64, limit: u64) -> Option<String> {
    if limit == 0 || used.saturating_sub(limit) <= limit / TOLERANCE_DIVISOR {
        return None;
    }

    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    Some(format!(
        "all keys are loaded, but they count as {:.1} MiB, above the maxmemory of {:.1} MiB; until \
         you raise it, keys are evicted or writes fail, depending on maxmemory-policy",
        mib(used),
        mib(limit),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_excess_is_reported() {
        assert_eq!(excess_warning(100 << 20, 0), None);
        assert_eq!(excess_warning(101 << 20, 100 << 20), None);
        assert!(excess_warning(150 << 20, 100 << 20).unwrap().contains("150.0 MiB"));
    }
}

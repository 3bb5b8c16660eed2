//! Detects stored keys that exceed `maxmemory`, as after an upgrade to a release that counts more.

use super::shard_threads::ShardThreads;

/// A full cache loads to slightly different sizes, so an excess up to `maxmemory` divided by this
/// value is normal.
const TOLERANCE_DIVISOR: u64 = 64;

/// The warning for keys that have just been loaded, if they exceed `maxmemory`.
pub(crate) fn warning(shards: &ShardThreads) -> Option<String> {
    let used = shards.handles.iter().map(|shard| shard.shard_stats.memory_used_bytes.get()).sum();
    let limit = shards.settings.subscribe().get().maxmemory;

    excess_warning(used, limit)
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

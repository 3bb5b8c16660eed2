//! The size of the replication backlog. A replica that is further behind needs a full resync.

/// The automatic size of the backlog of a small cache.
pub(super) const BACKLOG_BYTES: u64 = if cfg!(test) { 32 << 10 } else { 64 << 20 };
/// A restart takes time in proportion to the keys, so the automatic size is this fraction of them.
const KEY_BYTES_PER_BACKLOG_BYTE: u64 = 16;
const MIN_CONFIGURED_BYTES: u64 = 1 << 20;
/// Redis' default, which clients read back and generated configuration files repeat.
const REDIS_DEFAULT_BYTES: u64 = 10 << 20;

/// The value of `repl-backlog-size`, in bytes. 0 and the default select the automatic size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BacklogSize(pub u64);

impl Default for BacklogSize {
    fn default() -> Self {
        Self(REDIS_DEFAULT_BYTES)
    }
}

impl BacklogSize {
    /// The maximum memory of the backlog on a node whose keys use `key_bytes`.
    pub fn limit(self, key_bytes: u64) -> u64 {
        match self.0 {
            0 | REDIS_DEFAULT_BYTES => BACKLOG_BYTES.max(key_bytes / KEY_BYTES_PER_BACKLOG_BYTE),
            bytes => bytes.max(MIN_CONFIGURED_BYTES),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_automatic_size_grows_with_the_keys() {
        for automatic in [BacklogSize::default(), BacklogSize(0)] {
            assert_eq!([0, 16 << 30].map(|keys| automatic.limit(keys)), [BACKLOG_BYTES, 1 << 30]);
        }
        assert_eq!(BacklogSize(200 << 20).limit(16 << 30), 200 << 20);
        assert_eq!(BacklogSize(1).limit(0), 1 << 20);
    }
}

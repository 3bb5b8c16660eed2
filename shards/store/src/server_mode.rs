//! The two kinds of Redis port, which both listeners and sessions name.

/// Whether the node acts as a standalone server or a cluster node. The client's port decides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerMode {
    /// The node acts as a single server with all keys.
    #[default]
    Standalone,
    /// The node acts as a Redis Cluster node: it serves this shard's slots in database 0, and
    /// redirects other keys.
    Cluster,
}

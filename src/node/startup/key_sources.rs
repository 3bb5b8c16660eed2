//! Loads a node's keys: from its journal, from the previous process, or from the files of Redis.

use dataplane::replication::Replication;
use dataplane::storage::loading::LoadRouter;

use super::eviction_state;
use super::shard_threads::{ShardSetup, ShardThreads};
use super::storage::{Journal, NodeStorage};
use crate::node::config::keyspace;
use crate::node::random::random;
use crate::node::redis_server::RedisServerSetup;
use crate::node::redis_server::first_start::{self, PendingKeys};
use crate::node::upgrade::Inheritance;

/// The sources of keys besides the journal, which are loaded once the shards run.
pub(crate) struct KeySources {
    /// The keys that the previous process hands over in an upgrade.
    predecessor: Option<LoadRouter>,
    /// The keys of the RDB or AOF files that a Redis server has left.
    redis_files: Option<PendingKeys>,
}

impl KeySources {
    pub(crate) fn prepare(
        redis_server: Option<&RedisServerSetup>,
        inherited: &mut Inheritance,
        shards: &mut ShardSetup,
        storage: &mut NodeStorage,
    ) -> Result<Self, String> {
        if let Some(preload) = inherited.take_preload() {
            storage.continue_loading(preload.journal)?;
            shards.preloaded = preload.threads;
        }
        if let Some(keys) = &storage.keys {
            eviction_state::take_from(keys.directory().path(), &shards.handles);
        }
        let predecessor = inherited.stand_by(&shards.handles, storage);
        let redis_files = match redis_server {
            Some(server) if !inherited.has_predecessor() => {
                first_start::prepare(server, storage, &shards.handles)?
            }
            _ => None,
        };
        Ok(Self { predecessor, redis_files })
    }

    /// Loads the stored keys and then those of the other sources. Returns the journal, if the node
    /// stores keys.
    pub(crate) fn load(
        self,
        inherited: &mut Inheritance,
        shards: &ShardThreads,
        storage: &mut NodeStorage,
        replication: &Replication,
    ) -> Result<Option<Journal>, String> {
        let journal = match storage.keys.take() {
            Some(keys) => {
                let seed = u64::from_ne_bytes(random()?);
                keys.load(&shards.wakers, seed, &storage.journal, replication)?
            }
            None => None,
        };
        self.predecessor.map_or(Ok(()), |homes| inherited.load_keys(homes))?;
        self.redis_files.map_or(Ok(()), |keys| keys.load(shards))?;
        keyspace::show_loaded_databases(&shards.settings, (&shards.handles, &shards.wakers))?;
        replication.finish_loading();
        Ok(journal)
    }
}

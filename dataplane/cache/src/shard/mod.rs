//! One shard's part of the cache: its protocols, its links to the other shards, its commits and its
//! role in replication.

#![forbid(unsafe_code)]

mod addresses;
mod clock;
mod commit;
mod context;
mod departures;
mod drain;
mod eviction_state;
mod handle;
mod host;
mod inline_storage;
mod inspection;
mod key_shards;
pub mod links;
mod load_monitor;
mod member;
mod memory_pressure;
pub mod message;
mod outstanding;
mod peers;
mod placement;
mod protocols;
mod rebalance;
mod redis_accept;
mod roles;
mod scaler;
mod server;
mod slots;
mod standby;
mod turn;
mod upgrade_handle;
mod verification;
mod verifier;

pub use addresses::NewAddresses;
pub use clock::ShardClock;
pub(crate) use commit::SendOutcome;
pub use commit::ShardStorage;
pub use context::Context;
pub(crate) use context::RequestParts;
pub use drain::DrainScope;
pub(crate) use drain::{LastOutput, MESSAGES_TIMEOUT, READER_TIMEOUT, ReceivedInput};
pub use eviction_state::EvictionStateHandle;
pub use handle::{CacheHandle, RunState};
pub use host::{DecidedThrottle, Handover, ShardHost};
pub use inline_storage::{InlineJournal, InlineShards, InlineStorage, StartError};
pub use memory_pressure::{MemoryLimits, MemoryPressure};
pub(crate) use message::RemoteReply;
pub use outstanding::Outstanding;
pub(crate) use placement::{SharedPlacement, TransitGuard, shard_of_client};
pub(crate) use rebalance::{
    KeyShardPin, Phase, PortFallback, Progress, SharedRebalance, SpreadRequest,
};
pub use server::{CacheServer, CacheSetup};
pub use turn::{CacheTurn, LoopState, TurnStart};
pub use upgrade_handle::{FilterSockets, Stage, UpgradeHandle, UpgradePhase};
pub use verification::VerifyError;
pub use verifier::Verifier;

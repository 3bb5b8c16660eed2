//! What the cache needs of the rest of its shard: the proxies, the acceptor and the rate limits.

#![forbid(unsafe_code)]

use driver::Driver;
use host_info::descriptors::Supply;
use limit::managed::Outcome;
use scripting::ScriptWaiter;
use shards::command::Shard;
use shards::time::{Nanos, Now};
use store::tap::{TapBatch, TapPoll};

/// The calls of a [`super::CacheServer`] back into the event loop that hosts it.
pub trait ShardHost {
    /// Whether the node can spare a socket with this `supply` for a new Redis client.
    fn admits_client(&self, supply: Supply, now: Now) -> bool;

    /// Begins a few HTTP requests with Lua filters. Returns whether there were any.
    fn begin_script_group(&self, now: Now) -> bool;

    /// Tells scripts that their commands have ended. Returns whether there were any.
    fn end_commands(&self, waiters: impl Iterator<Item = ScriptWaiter>) -> bool;

    /// Continues the HTTP requests whose commands have ended.
    fn resume_requests(&self, now: Now);

    /// Runs the HTTP proxy, if it has not run since the latest poll.
    fn run_deferred(&self, now: Now);

    /// Runs the HTTP proxy.
    fn run_http(&self, now: Now);

    /// Notes that the commands of this turn have run, and the store's own work begins.
    fn begin_store_phase(&self, now: Nanos);

    /// Applies the changed settings of `shard`.
    fn apply_settings(&self, driver: &mut impl Driver, shard: &Shard);

    /// Notes that the cluster's members may have changed.
    fn members_changed(&self);

    /// Number of the host's batches and messages to other shards that are unsent or have not returned.
    fn pending_messages(&self) -> usize;

    /// The HTTP proxy's new events for a `corelane tap` session; `None` without a proxy.
    fn poll_http_tap(&self, poll: &TapPoll, now: Nanos) -> Option<TapBatch>;
}

/// The outcome of a CL.THROTTLE on a managed limit.
pub struct DecidedThrottle {
    /// The ID under which the command waits.
    pub id: u64,
    /// The name of the bucket.
    pub bucket: Box<[u8]>,
    /// The decision of the limit.
    pub outcome: Outcome,
}

/// What the [`ShardHost`] has left for the Redis server.
#[derive(Default)]
pub struct Handover {
    /// The commands that can now reply.
    pub throttles: Vec<DecidedThrottle>,
    /// How much the deadlines of the Lua filters' commands are to be postponed.
    pub script_delay: Nanos,
}

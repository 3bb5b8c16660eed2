//! Managed limits: every limit that is more than a plain token bucket of one node.
//!
//! All of this is sans-IO; `dataplane::limits` supplies the rings, the links and the file.
//!
//! ```text
//! shard: LeaseCache --miss--> Coordinator --home is this node--> Coordinator of the slot's shard: Store
//!                                  |
//!                                  +--> link --> Router of the home --> the same there --copies--> next node
//! ```
//!
//! A busy shard also holds `Grants`, which spare most requests of a large quota this trip.

mod batch;
mod clusters;
mod coordinator;
#[cfg(test)]
mod grant_tests;
mod grants;
mod leases;
mod ledger;
#[cfg(test)]
mod ledger_tests;
mod mail;
#[cfg(test)]
mod node_tests;
mod partners;
mod peers;
mod protocol;
mod router;
mod shard;
#[cfg(test)]
mod simulation;
mod state;
mod store;
#[cfg(test)]
mod test_node;
#[cfg(test)]
mod tests;
mod view;

pub use batch::Batch;
pub use clusters::{Call, MAX_CALL_BYTES};
pub use coordinator::{
    BackupScope, Coordinator, CoordinatorSetup, ImportError, Output, REPORT_INTERVAL, owner,
};
pub use leases::LEASE_TIME;
pub use ledger::Tally;
pub use mail::{Barrier, Mail, Outbox, Peer};
pub use protocol::{Message, Operation, Outcome, SharedState, frames};
pub use router::{MalformedFrame, Router};
pub(super) use shard::ManagedLimits;
pub use shard::{Caller, Waiter};
pub use store::{SavedBucket, SavedBuckets};

//! Managed limits: every limit that is more than a plain token bucket of one node.
//!
//! All of this is sans-IO; `dataplane::limits` supplies the thread, the links and the file.
//!
//! ```text
//! shard: LeaseCache --miss--> Coordinator of this node --strict--> Coordinator of the bucket's home
//!                                  |                                    |
//!                                Store                                Store --copies--> next node
//! ```
//!
//! A busy shard also holds `Grants`, which spare most requests of a large quota this trip.

mod coordinator;
#[cfg(test)]
mod grant_tests;
mod grants;
mod leases;
mod ledger;
#[cfg(test)]
mod ledger_tests;
mod peers;
mod protocol;
mod shard;
#[cfg(test)]
mod simulation;
mod state;
mod store;
#[cfg(test)]
mod tests;

pub use coordinator::{Coordinator, Output, REPORT_INTERVAL};
pub use leases::LEASE_TIME;
pub use ledger::Tally;
pub use protocol::{MAX_FRAME_BYTES, Message, Operation, Outcome};
pub(super) use shard::ManagedLimits;
pub use shard::{Batch, Caller, Waiter};
pub use store::SavedBucket;

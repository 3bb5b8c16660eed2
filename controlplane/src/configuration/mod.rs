//! The configuration that is written by commands instead of files: its documents and their
//! revisions.
//!
//! ```text
//! apply, delete, rollback --plan--> change --state--> revision N --> data path of each node
//!                          |compile                      |
//!                        errors                        history
//! ```
//! A change is checked whole before it is written. Everything here is plain computation, so that
//! each node of a cluster comes to the same state.

mod audit;
mod loaded_configuration;
mod recorded;
mod state;

pub use audit::{AuditEntry, Writer};
pub(crate) use loaded_configuration::LoadedConfiguration;
pub use recorded::{Recorded, RecordedList};
pub use state::{Change, ConfigState, DocumentAfter, DocumentChange, Revision, Stale};

#[cfg(test)]
mod tests;

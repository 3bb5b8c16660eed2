//! The stored configuration, which commands write instead of files: its documents and revisions.
//!
//! ```text
//! apply, delete, rollback --plan--> change --state--> revision N --> data path of each node
//!                          |compile                      |
//!                        errors                        history
//! ```
//! A change is validated as a whole before it is written. This module is deterministic, so all
//! nodes of a cluster reach the same state.

mod audit;
pub(crate) mod compiler;
pub(crate) mod load;
mod loaded_configuration;
mod memory;
pub(crate) mod php_site;
pub mod plan;
pub(crate) mod proxy_flag;
pub mod rebuild;
mod recorded;
mod restore_pages;
mod state;
mod unchanged;

pub use audit::{AuditEntry, Writer};
pub use loaded_configuration::LoadedConfiguration;
pub use recorded::{Recorded, RecordedList};
pub use restore_pages::RestorePages;
pub use state::{Change, ConfigState, DocumentAfter, DocumentChange, Revision, Secret, Stale};

#[cfg(test)]
mod tests;

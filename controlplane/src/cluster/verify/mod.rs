//! `corelane cluster verify`: compares the copies of the cache, one range of slots at a time.
//!
//! ```text
//! all copies: Prepare --> the source's primary: Mark --> all copies: Collect --> compare the digests
//! ```

mod comparison;
mod node;
mod report;

pub(crate) use comparison::VerifyFailure;
pub(super) use node::VERIFY;
pub use node::{CopyDigests, CopyError, CopyRequest, CopyStep};
pub use report::{CopyId, CopyReport, CopyRole, VerifiedRange, VerifyRequest};

//! Runs the control plane's steps of `cluster verify` on the shards.

use base::ids::SlotId;
use controlplane::cluster::verify::{CopyDigests, CopyStep};
use dataplane::shard::{Verifier, VerifyError};

pub(super) fn run(verifier: Verifier<'_>, step: CopyStep) -> Result<CopyDigests, VerifyError> {
    match step {
        CopyStep::Prepare { copies_large_values } => verifier.prepare(copies_large_values)?,
        CopyStep::Mark { first, last } => {
            verifier.mark(SlotId::of_crc(first)..=SlotId::of_crc(last))?;
        }
        CopyStep::Collect => {
            let digests = verifier.collect()?;
            return Ok(CopyDigests { keys: digests.keys, slots: digests.sums });
        }
        CopyStep::End => verifier.end(),
    }
    Ok(CopyDigests::default())
}

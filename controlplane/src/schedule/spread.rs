//! Spreads jobs by their names.
//!
//! Owns one choice that is the same in each version, on each node: what it says may never change.

use jiff::SignedDuration;

/// How long a job's runs start after their instants: less than `window`, and always the same for a
/// name, so that many jobs of one minute are spread and each keeps its distances.
#[must_use]
pub fn jitter(job: &str, window: SignedDuration) -> SignedDuration {
    let window = u64::try_from(window.as_millis()).unwrap_or(0);
    let share = spread(job, "jitter", window.max(1));
    SignedDuration::from_millis(share as i64)
}

/// One of so many choices, by the job's name: the same in each version, on each node.
pub(crate) fn spread(job: &str, what: &str, choices: u64) -> u64 {
    // FNV-1a, and the last steps of MurmurHash3, since FNV's upper bits tell little of short names.
    let bytes = job.bytes().chain([0]).chain(what.bytes());
    let mut hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    hash = (hash ^ hash >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ hash >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    (hash ^ hash >> 33) % choices
}

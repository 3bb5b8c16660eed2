//! Strings that were compressed by LZF (Marc Lehmann's format): runs of bytes, and repetitions of
//! what came before.
//!
//! ```text
//! 000LLLLL                     L + 1 bytes follow as they are
//! LLLooooo oooooooo            L + 2 bytes as they stood o + 1 bytes before; L of 7: one more
//!                              byte is added to it, before the second one
//! ```

#![forbid(unsafe_code)]

/// The string, if it comes to exactly `len` bytes.
pub(super) fn decompress(mut from: &[u8], len: usize) -> Option<Vec<u8>> {
    // A byte gives 88 at most, so nothing is reserved for a claim.
    let mut out: Vec<u8> = Vec::with_capacity(len.min(from.len().saturating_mul(88)));
    let mut take = |count: usize| {
        let (taken, rest) = from.split_at_checked(count)?;
        from = rest;
        Some(taken)
    };
    while out.len() < len {
        let &[control] = take(1)? else { return None };
        let (run, upper) = (usize::from(control >> 5), usize::from(control & 0x1F));
        if run == 0 {
            out.extend_from_slice(take(upper + 1)?);
            continue;
        }
        let more = if run == 7 { usize::from(take(1)?[0]) } else { 0 };
        let back = (upper << 8 | usize::from(take(1)?[0])) + 1;
        let start = out.len().checked_sub(back)?;
        // It may overlap what it makes.
        (start..start + run + more + 2).for_each(|at| out.push(out[at]));
    }
    (out.len() == len && from.is_empty()).then_some(out)
}

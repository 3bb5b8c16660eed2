//! Formats counts for messages.

/// Formats a count as `1 key` or `2 keys`.
pub fn keys(count: u64) -> String {
    if count == 1 { "1 key".into() } else { format!("{count} keys") }
}

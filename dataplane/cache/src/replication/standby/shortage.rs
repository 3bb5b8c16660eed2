//! What a standby does while it has no room for the source's next changes, and so fetches none.

use replication::millis;
use shards::time::Nanos;

/// The pause between two trims, which make the memory of a shrunken backlog count as free.
const TRIM_INTERVAL: Nanos = millis(200);
/// How long a shortage lasts before it is logged.
const WARNING_DELAY: Nanos = millis(5_000);

/// A time without room.
pub(super) struct Shortage {
    next_trim: Nanos,
    warn_at: Option<Nanos>,
}

impl Shortage {
    pub(super) fn new(now: Nanos) -> Self {
        Self { next_trim: now, warn_at: Some(now.after(WARNING_DELAY)) }
    }

    pub(super) fn tick(&mut self, now: Nanos) {
        if now >= self.next_trim {
            self.next_trim = now.after(TRIM_INTERVAL);
            driver::trim::trim_heap();
        }

        if self.warn_at.take_if(|at| now >= *at).is_some() {
            tracing::warn!(
                "this standby has too little memory for the source's changes, and falls behind"
            );
        }
    }
}

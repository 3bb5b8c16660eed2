//! Keeps reads without locks in the order of the journal, which replicas show to their readers.
//!
//! A read must not see a write on one shard, and miss one on another shard that the journal puts
//! first. All writes that it misses get their positions after its entry. So it is in order unless a
//! part is *overtaken*: it has seen a change that got its position after the entry, too. The group
//! then runs again with a position of its own, which costs an empty batch.

#![forbid(unsafe_code)]

use store::notify::EventClass;

use super::{Group, Part, PartState};
use crate::command::Shard;
use crate::multi_shard::FromThread;

impl Group {
    /// Whether the reads may first run without a position, since a second run only touches their keys again.
    pub fn may_repeat(&self, shard: &Shard) -> bool {
        self.long_arguments.is_empty()
            && self.present_parts().all(|part| part.is_repeatable() && !part.is_repeated)
            && !shard.settings.notify.has(EventClass::KeyMiss)
    }

    /// Whether a part of the finished group has been overtaken.
    pub fn is_overtaken(&self) -> bool {
        self.present_parts().any(|part| part.is_overtaken)
    }

    /// Prepares finished reads that were overtaken for a second run. Returns `false` if their
    /// position or their locks have kept them in order.
    pub fn rewind(&mut self, unpacker: FromThread<'_>) -> bool {
        let is_unordered = |part: &Part| part.state == PartState::Done && part.position.is_none();
        if !self.present_parts().all(is_unordered) {
            return false;
        }
        let parts = self.parts.iter_mut().flatten().filter(|part| !part.is_empty());
        parts.for_each(|part| part.rewind(unpacker));
        true
    }
}

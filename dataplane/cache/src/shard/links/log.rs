//! A shard's end of the node's operation log, which orders all operations over several shards.
//!
//! A shard *catches up* with the log before it admits a command that has bypassed it. Otherwise the
//! command could miss an operation that its client has already seen on another shard.

#![forbid(unsafe_code)]

use shards::ids::ShardId;
use shards::multi_shard::Part;
use shards::time::{Nanos, Now};
use store::journal::Position;

use super::positions::Positions;
use crate::channel::log::{Gate, Intent, Reader, Stamp, Writer, log};
use crate::channel::ready::IndexSet;

/// Maximum entries of one shard that another one has not read. Further operations wait.
pub(super) const ENTRIES_PER_SHARD: usize = 16;
/// How long a shard keeps announcing scripts after its last one.
const SCRIPT_CLAIM_TIME: Nanos = Nanos(100 * Nanos::MILLISECOND.0);

/// Whether a shard has announced in the log that it runs scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScriptClaim {
    None,
    /// The shard has not caught up since, so it may still owe writes that cannot be refused.
    Pending,
    Effective,
}

/// A shard's access to the operation log.
pub struct OperationLog {
    pub(super) writer: Writer<Part>,
    pub(super) reader: Reader<Part>,
    pub(super) positions: Positions,
    /// Whether `writer` belongs to a `CommandDelayLine`, which appends each entry again with its intent.
    pub(super) is_delayed: bool,
    /// The shards that an entry has named since their doorbells were last rung.
    pub(super) named: IndexSet,
    /// The start of the millisecond in which this shard has last published the log's time.
    published_us: u64,
    claim: ScriptClaim,
    claimed_until: Nanos,
}

impl OperationLog {
    /// Creates a node's log, and returns the end of each shard.
    pub(super) fn between(shards: usize) -> Vec<Self> {
        let (writers, readers) = log(shards, shards, ENTRIES_PER_SHARD);
        let gate = Gate::default();
        let end = |(writer, reader)| Self {
            writer,
            reader,
            positions: Positions::new(gate.clone()),
            is_delayed: false,
            named: IndexSet::new(shards),
            published_us: 0,
            claim: ScriptClaim::None,
            claimed_until: Nanos(0),
        };
        writers.into_iter().zip(readers).map(end).collect()
    }

    /// Whether an entry may be appended.
    pub(crate) fn has_room(&self) -> bool {
        self.writer.has_room()
    }

    /// Appends an entry. Its shards are woken at the next flush.
    pub(crate) fn append(
        &mut self,
        intent: Intent,
        parts: impl Iterator<Item = (ShardId, Box<Part>)>,
        read_clock: impl FnOnce() -> Now,
    ) {
        let items = parts.map(|(home, part)| (usize::from(home.0), part));
        let items = items.inspect(|(home, _)| self.named.insert(*home));
        let (Positions { appender, unused, .. }, time) =
            (&mut self.positions, || read_clock().wall_us);
        match self.is_delayed {
            false => appender.append(&mut self.writer, (intent, items), time, unused),
            true => self.writer.append_tagged(items, time, |_, _| intent as u64),
        }
    }

    /// Whether a catch-up at `now` has anything to do.
    #[inline(always)]
    pub(crate) fn needs_catch_up(&self, now: Now) -> bool {
        !self.reader.is_at_end()
            || self.is_new_millisecond(now)
            || self.claim == ScriptClaim::Pending
    }

    #[inline(always)]
    fn is_new_millisecond(&self, now: Now) -> bool {
        now.wall_us.wrapping_sub(self.published_us) >= 1_000
    }

    /// With `has_entry_times`, ensures that entries after the next catch-up have no time before
    /// `now`, so that this shard may then expire keys.
    pub(crate) fn follow_clock(&mut self, now: Now, has_entry_times: bool) {
        if self.is_new_millisecond(now) {
            self.published_us = now.unix_ms().0 * 1_000;
            if has_entry_times {
                self.reader.advance_clock(now.wall_us);
            }
        }
    }

    /// Reads the log to its end, for [`Self::pop`].
    #[inline]
    pub(crate) fn catch_up(&mut self) {
        self.reader.catch_up();
        if self.claim == ScriptClaim::Pending {
            self.claim = ScriptClaim::Effective;
        }

        // Other cores have written the parts. In two passes, the cache misses of all of them overlap.
        for part in self.reader.unread_items() {
            store::prefetch_range(std::ptr::from_ref(part).cast(), size_of::<Part>());
        }
        self.reader.unread_items().for_each(Part::prefetch_requests);
    }

    /// Takes this shard's next part, in the order of the log.
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<(Stamp, Box<Part>)> {
        let (stamp, mut part) = self.reader.pop()?;
        self.positions.admit(stamp);
        let is_overtaken = stamp.number <= self.positions.last_overtaken_entry;
        part.stamp(stamp.position().map(Position), stamp.counts_as_lock(), is_overtaken);
        Some((stamp, part))
    }

    /// Whether a catch-up may find a part.
    #[inline]
    pub(crate) fn has_unread(&self) -> bool {
        self.reader.has_unread()
    }

    /// Announces a script, so that later writes for several shards can be refused with BUSY. Returns
    /// `false` if the shard must catch up before the script starts.
    pub(crate) fn claim_for_script(&mut self, now: Nanos) -> bool {
        self.claimed_until = now.after(SCRIPT_CLAIM_TIME);
        if self.claim == ScriptClaim::None {
            self.claim = ScriptClaim::Pending;
            self.reader.claim();
        }
        self.claim == ScriptClaim::Effective
    }

    /// Whether this shard has a claim, or keeps the gate from opening.
    #[inline]
    pub(crate) fn needs_review(&self) -> bool {
        self.claim != ScriptClaim::None || self.positions.holds_gate()
    }

    /// The time at which [`Self::review_claim`] or [`Self::review_gate`] is due.
    pub(crate) fn next_review(&self) -> Option<Nanos> {
        self.claimed_until().into_iter().chain(self.positions.closed_until).min()
    }

    /// The time at which [`Self::review_claim`] is due, if this shard announces scripts.
    #[inline]
    pub(crate) fn claimed_until(&self) -> Option<Nanos> {
        (self.claim != ScriptClaim::None).then_some(self.claimed_until)
    }

    /// Ends the announcement of scripts if it is due, and `has_scripts` finds none.
    pub(crate) fn review_claim(&mut self, now: Nanos, has_scripts: impl FnOnce() -> bool) {
        if self.claimed_until().is_none_or(|until| now < until) {
            return;
        }
        if has_scripts() {
            self.claimed_until = now.after(SCRIPT_CLAIM_TIME);
        } else {
            self.claim = ScriptClaim::None;
            self.reader.unclaim();
        }
    }
}

//! SCAN across shards: starts at the cursor's shard, and continues on the next one until COUNT is
//! reached.
//!
//! It takes no locks, since SCAN does not promise a point-in-time view.

#![forbid(unsafe_code)]

use store::ScanCursor;
use store::number;

use super::merge;
use super::split::Parts;
use super::staged::StageOutcome;
use super::sub_command::{SubCommand, SubReply, Work};
use crate::command::{CommandSpec, OwnedArgs};
use crate::ids::{DbId, ShardId};
use crate::partition::Partition;
use crate::reply::Reply;

/// The default COUNT of SCAN.
const DEFAULT_COUNT: i64 = 10;

/// The state of one SCAN call across shards.
#[derive(Debug)]
pub(super) struct CrossShardScan {
    partition: Partition,
    db: DbId,
    spec: &'static CommandSpec,
    args: OwnedArgs,
    cursor: u64,
    /// Number of keys that are still needed to reach SCAN's COUNT.
    wanted: i64,
    found: Vec<Reply>,
}

impl CrossShardScan {
    /// Starts a SCAN across shards. Returns `None` if the cursor is not a number.
    pub(super) fn new(
        partition: Partition,
        db: DbId,
        spec: &'static CommandSpec,
        args: OwnedArgs,
    ) -> Option<Self> {
        let words = args.as_args();
        let cursor = number::unsigned(words.at(1))?;
        let is_count = |n: &usize| words.at(*n).eq_ignore_ascii_case(b"count");
        let count = (2..words.len()).step_by(2).rfind(is_count);
        let count = count.and_then(|n| number::integer(words.get(n + 1)?));
        let wanted = count.unwrap_or(DEFAULT_COUNT);
        Some(Self { partition, db, spec, args, cursor, wanted, found: Vec::new() })
    }

    fn home(&self) -> ShardId {
        ScanCursor(self.cursor).slot().map_or(ShardId(0), |slot| self.partition.home(slot))
    }

    /// The SCAN sub-command for the cursor's shard.
    pub(super) fn parts(&self) -> Parts {
        let words = self.args.as_args();
        let mut args = OwnedArgs::of(&[words.at(0)]);
        args.push(self.cursor.to_string().as_bytes());
        words.from(2).for_each(|word| args.push(word));
        vec![(self.home(), SubCommand::new(self.db, Work::Command(self.spec, args)))]
    }

    /// Processes one shard's SCAN reply, and either continues on the next shard or builds the
    /// client's reply.
    pub(super) fn resume(&mut self, replies: Vec<SubReply>) -> StageOutcome {
        let Some(SubReply::Reply(mut reply)) = replies.into_iter().next() else {
            return StageOutcome::Reply(Reply::default());
        };
        let Some((cursor, start)) = cursor_of(&reply.bytes) else {
            return StageOutcome::Reply(reply); // an error
        };
        reply.bytes.drain(..start);
        reply.blobs.iter_mut().for_each(|(at, _)| *at -= start);
        let keys = merge::head(&reply.bytes).map_or(0, |(keys, _)| keys);
        let protocol = reply.protocol;
        self.found.push(reply);
        self.wanted -= keys;
        let here = self.home();
        self.cursor = cursor;
        let elsewhere = cursor != 0 && self.home() != here;
        if elsewhere && self.wanted > 0 {
            return StageOutcome::Parts(self.parts());
        }
        let mut uninterrupted = Reply::new(protocol);
        uninterrupted.array(2);
        uninterrupted.text(cursor);
        uninterrupted.append(merge::arrays(std::mem::take(&mut self.found), protocol));
        StageOutcome::Reply(uninterrupted)
    }
}

/// Parses a SCAN reply's cursor. Returns it with the offset of the key array.
fn cursor_of(bytes: &[u8]) -> Option<(u64, usize)> {
    let rest = bytes.strip_prefix(b"*2\r\n")?;
    let (len, start) = merge::head(rest)?;
    let end = start + usize::try_from(len).ok()?;
    let cursor = number::unsigned(rest.get(start..end)?)?;
    Some((cursor, 4 + end + 2))
}

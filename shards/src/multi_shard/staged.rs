//! Commands whose sub-commands depend on earlier replies: RENAME, RENAMENX, COPY, MSETNX, SCAN,
//! SORT, scripts, and commands that gather their keys on one shard.
//!
//! All stages run under the same locks:
//!
//! ```text
//! RENAME     take the source -------> put the target --> remove (out of memory: restore)
//! RENAMENX   check both keys -------> as RENAME
//! COPY       check the target ------> take a copy -----> put
//! MSETNX     check all keys --------> set all
//! SCAN       the cursor's shard ----> the next shard, until COUNT is reached
//! ```
//!
//! The source key stays until the target is written, so a failed allocation loses nothing. Both
//! slots are locked, so no client sees the intermediate state.

#![forbid(unsafe_code)]

use crate::command::{CommandError, CommandSpec, OwnedArgs};
use crate::ids::{DbId, ShardId};
use crate::partition::Partition;
use crate::reply::{Protocol, Reply};

use super::first_key::FirstKey;
use super::gather::Gather;
use super::merge;
use super::scan::CrossShardScan;
use super::script::ScriptOp;
use super::sort::Sort;
use super::split::Parts;
use super::sub_command::{SourceKey, SubCommand, SubReply, Work};

/// A key with its owning shard and its database.
#[derive(Clone, Debug)]
pub(super) struct KeyLocation {
    home: ShardId,
    key: Box<[u8]>,
    db: DbId,
}

impl KeyLocation {
    fn part(&self, work: impl FnOnce(Box<[u8]>) -> Work) -> (ShardId, SubCommand) {
        (self.home, SubCommand::new(self.db, work(self.key.clone())))
    }
}

/// The next action of a command that needs several rounds of sub-commands: another round, or its
/// reply.
pub(super) enum StageOutcome {
    Parts(Parts),
    Reply(Reply),
    Number(i64),
    Ok,
    Failed(CommandError),
}

/// The stage of a cross-shard RENAME or COPY.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MoveStage {
    Looking,
    Taking,
    Putting,
    Removing,
    Restoring,
}

/// The state of a multi-shard command that needs several rounds of sub-commands.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the whole command is boxed")]
pub(super) enum StagedCommand {
    SetAllIfNone { checks: Parts, sets: Parts },
    Move { from: KeyLocation, to: KeyLocation, kind: MoveKind, stage: MoveStage },
    Scan(CrossShardScan),
    Sort(Sort),
    Gather(Gather),
    FirstKey(FirstKey),
    Script(ScriptOp),
}

/// Which command, such as RENAME or COPY, is moving or copying a key to another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MoveKind {
    Rename,
    RenameIfFree,
    Copy { replace: bool },
}

impl StagedCommand {
    pub(super) fn rename(
        from: (ShardId, Box<[u8]>),
        to: (ShardId, Box<[u8]>),
        db: DbId,
        only_if_free: bool,
    ) -> Self {
        let kind = if only_if_free { MoveKind::RenameIfFree } else { MoveKind::Rename };
        let from = KeyLocation { home: from.0, key: from.1, db };
        let to = KeyLocation { home: to.0, key: to.1, db };
        Self::Move { from, to, kind, stage: MoveStage::Looking }
    }

    pub(super) fn copy(
        from: (ShardId, Box<[u8]>, DbId),
        to: (ShardId, Box<[u8]>, DbId),
        replace: bool,
    ) -> Self {
        let from = KeyLocation { home: from.0, key: from.1, db: from.2 };
        let to = KeyLocation { home: to.0, key: to.1, db: to.2 };
        Self::Move { from, to, kind: MoveKind::Copy { replace }, stage: MoveStage::Looking }
    }

    /// Starts a SCAN across shards. Returns `None` for an invalid cursor, so that the SCAN handler
    /// reports the error.
    pub(super) fn scan(
        partition: Partition,
        db: DbId,
        spec: &'static CommandSpec,
        args: OwnedArgs,
    ) -> Option<Self> {
        CrossShardScan::new(partition, db, spec, args).map(Self::Scan)
    }

    /// Whether the command may write, or temporarily move a value to another shard.
    pub(super) fn may_change(&self) -> bool {
        match self {
            Self::Sort(sort) => sort.may_change(),
            _ => !matches!(self, Self::Scan(_)),
        }
    }

    pub(super) fn start(&mut self) -> Parts {
        match self {
            Self::Scan(scan) => scan.parts(),
            Self::Sort(sort) => sort.start(),
            Self::Gather(together) => together.start(),
            Self::FirstKey(pop) => pop.start(),
            Self::Script(script) => script.start(),
            Self::SetAllIfNone { checks, .. } => std::mem::take(checks),
            Self::Move { from, to, kind, stage } => {
                let look = |place: &KeyLocation| place.part(|key| Work::AnyExists(vec![key]));
                match kind {
                    MoveKind::RenameIfFree => vec![look(from), look(to)],
                    MoveKind::Copy { replace: false } => vec![look(to)],
                    MoveKind::Rename | MoveKind::Copy { .. } => {
                        *stage = MoveStage::Taking;
                        vec![take(from, *kind)]
                    }
                }
            }
        }
    }

    pub(super) fn resume(
        &mut self,
        replies: Vec<SubReply>,
        protocol: Protocol,
        random: u64,
    ) -> StageOutcome {
        match self {
            Self::Script(script) => script.resume(replies, random),
            Self::Scan(scan) => scan.resume(replies),
            Self::Sort(sort) => sort.resume(replies, protocol),
            Self::Gather(together) => together.resume(replies, protocol),
            Self::FirstKey(pop) => pop.resume(replies, protocol),
            Self::SetAllIfNone { sets, .. } => resume_set_all_if_none(sets, replies, protocol),
            Self::Move { from, to, kind, stage } => {
                let (next, then) = after_move(from, to, *kind, *stage, replies);
                *stage = then;
                next
            }
        }
    }
}

fn take(from: &KeyLocation, kind: MoveKind) -> (ShardId, SubCommand) {
    let hand_over = !matches!(kind, MoveKind::Copy { .. });
    from.part(|key| Work::Take { key, hand_over })
}

fn resume_set_all_if_none(
    sets: &mut Parts,
    sub_replies: Vec<SubReply>,
    protocol: Protocol,
) -> StageOutcome {
    if sub_replies.iter().any(|sub_reply| matches!(sub_reply, SubReply::Flag(true))) {
        return StageOutcome::Number(0);
    }
    if !sets.is_empty() {
        return StageOutcome::Parts(std::mem::take(sets));
    }
    let replies = sub_replies.into_iter().map(|sub_reply| sub_reply.into_reply(protocol));
    let reply = merge::all(replies.collect());
    if reply.bytes.first() == Some(&b'-') {
        StageOutcome::Reply(reply)
    } else {
        StageOutcome::Number(1)
    }
}

fn after_move(
    from: &KeyLocation,
    to: &KeyLocation,
    kind: MoveKind,
    stage: MoveStage,
    replies: Vec<SubReply>,
) -> (StageOutcome, MoveStage) {
    let then = |(home, part), stage| (StageOutcome::Parts(vec![(home, part)]), stage);
    let done = |next| (next, stage);
    let copies = matches!(kind, MoveKind::Copy { .. });
    let mut replies = replies.into_iter();
    match (stage, replies.next(), replies.next()) {
        (MoveStage::Looking, Some(SubReply::Flag(there)), None) if there => {
            done(StageOutcome::Number(0))
        }
        (MoveStage::Looking, Some(SubReply::Flag(false)), Some(_)) => done(missing(kind)),
        (MoveStage::Looking, Some(_), Some(SubReply::Flag(true))) => done(StageOutcome::Number(0)),
        (MoveStage::Looking, ..) => then(take(from, kind), MoveStage::Taking),
        (MoveStage::Taking, Some(SubReply::Taken(Ok(Some(entry)))), _) => {
            let source =
                Box::new(SourceKey { db: from.db, key: from.key.clone(), is_kept: copies });
            then(to.part(|key| Work::Put { key, entry, source }), MoveStage::Putting)
        }
        (MoveStage::Taking, Some(SubReply::Taken(Ok(None))), _) => done(missing(kind)),
        (MoveStage::Putting, Some(SubReply::Put(Ok(()))), _) if copies => {
            done(StageOutcome::Number(1))
        }
        (MoveStage::Putting, Some(SubReply::Put(Ok(()))), _) => {
            then(from.part(|key| Work::Remove(key, Some("rename_from"))), MoveStage::Removing)
        }
        (MoveStage::Putting, Some(SubReply::Put(Err(entry))), _) if !copies => {
            then(from.part(|key| Work::Restore { key, entry }), MoveStage::Restoring)
        }
        (MoveStage::Removing, ..) if kind == MoveKind::Rename => done(StageOutcome::Ok),
        (MoveStage::Removing, ..) => done(StageOutcome::Number(1)),
        // An allocation failed, for the copy or on the target shard.
        (MoveStage::Taking | MoveStage::Putting | MoveStage::Restoring, ..) => {
            done(StageOutcome::Failed(CommandError::System))
        }
    }
}

/// The reply when the source key does not exist.
fn missing(kind: MoveKind) -> StageOutcome {
    match kind {
        MoveKind::Copy { .. } => StageOutcome::Number(0),
        MoveKind::Rename | MoveKind::RenameIfFree => StageOutcome::Failed(CommandError::NoSuchKey),
    }
}

//! Runs commands that need all their keys on one shard, such as set operations and LMOVE.
//!
//! Keys of other shards move to the first key's shard, the command runs there, and they move back.
//! Large collections move without a copy. Locks hide the keys' absence.
//!
//! ```text
//! take from the other shards -> run on the first key's shard -> return, with any changes
//! ```

#![forbid(unsafe_code)]

use store::pace;

use crate::command::{CommandError, CommandSpec, OwnedArgs};
use crate::ids::{DbId, ShardId};
use crate::reply::{Protocol, Reply};

use super::split::Parts;
use super::staged::StageOutcome;
use super::sub_command::{SubCommand, SubReply, Visitor, Work, refused};

/// The state of a multi-key command whose keys are temporarily moved to one shard, so that it can
/// run there.
#[derive(Debug)]
pub(super) struct Gather {
    spec: &'static CommandSpec,
    args: OwnedArgs,
    home: ShardId,
    db: DbId,
    /// The keys that other shards own, each with its shard, until they are sent back.
    remote_keys: Vec<(ShardId, Box<[u8]>)>,
    /// The command's reply, once it has run.
    reply: Option<Reply>,
    /// Keys that are being returned to their owning shards.
    returning: Vec<(ShardId, Box<[u8]>)>,
}

impl Gather {
    pub(super) fn new(
        spec: &'static CommandSpec,
        args: OwnedArgs,
        (home, db): (ShardId, DbId),
        remote_keys: Vec<(ShardId, Box<[u8]>)>,
    ) -> Self {
        Self { spec, args, home, db, remote_keys, reply: None, returning: Vec::new() }
    }

    fn part(&self, home: ShardId, work: Work) -> (ShardId, SubCommand) {
        pace::lookup();
        (home, SubCommand::new(self.db, work))
    }

    pub(super) fn start(&mut self) -> Parts {
        let lift = |(home, key): &(ShardId, Box<[u8]>)| {
            self.part(*home, Work::Take { key: key.clone(), hand_over: true })
        };
        self.remote_keys.iter().map(lift).collect()
    }

    /// Advances to the next stage with the replies to the previous one.
    pub(super) fn resume(&mut self, replies: Vec<SubReply>, protocol: Protocol) -> StageOutcome {
        if self.reply.is_none() {
            return match &replies[..] {
                [SubReply::Gather(..)] => self.bring_back(replies),
                _ => self.run(replies, protocol),
            };
        }
        // An entry whose home is out of memory is retried, since it has no other copy.
        let mut again = Parts::new();
        for ((home, key), reply) in pace::each(std::mem::take(&mut self.returning)).zip(replies) {
            if let SubReply::Put(Err(entry)) = reply {
                again.push(self.part(home, Work::Return { key: key.clone(), entry }));
                self.returning.push((home, key));
            }
        }
        if !again.is_empty() {
            return StageOutcome::Parts(again);
        }
        StageOutcome::Reply(self.reply.take().unwrap_or_default())
    }

    /// Runs the command once its keys have been moved here from their shards.
    fn run(&mut self, replies: Vec<SubReply>, protocol: Protocol) -> StageOutcome {
        let mut failed = false;
        let mut remote_keys = Vec::new();
        for ((_, key), reply) in pace::each(&self.remote_keys).zip(replies) {
            let entry = match reply {
                SubReply::Taken(Ok(entry)) => entry,
                _ => {
                    failed = true;
                    None
                }
            };
            remote_keys.push(Visitor { key: key.clone(), entry });
        }
        if failed {
            self.reply = Some(refused(&CommandError::System, protocol));
            return self
                .put_back(remote_keys.into_iter().map(|visitor| (false, visitor)).collect());
        }
        let args = std::mem::replace(&mut self.args, OwnedArgs::of(&[]));
        let work = Work::Gather { spec: self.spec, args, remote_keys };
        StageOutcome::Parts(vec![self.part(self.home, work)])
    }

    /// Sends the keys back to their owning shards after the command has run.
    fn bring_back(&mut self, replies: Vec<SubReply>) -> StageOutcome {
        let Some(SubReply::Gather(reply, remote_keys)) = replies.into_iter().next() else {
            return StageOutcome::Reply(Reply::default());
        };
        self.reply = Some(reply);
        self.put_back(remote_keys)
    }

    /// Sends `remote_keys`, which are in the order of [`Self::remote_keys`], to their shards.
    fn put_back(&mut self, remote_keys: Vec<(bool, Visitor)>) -> StageOutcome {
        let mut parts = Parts::new();
        let homes = std::mem::take(&mut self.remote_keys).into_iter().map(|(home, _)| home);

        for ((changed, Visitor { key, entry }), home) in pace::each(remote_keys).zip(homes) {
            let work = match (changed, entry) {
                (true, Some(entry)) => Work::Return { key: key.clone(), entry },
                (true, None) => Work::Remove(key.clone(), None),
                (false, Some(entry)) => Work::Restore { key: key.clone(), entry },
                (false, None) => continue,
            };
            parts.push(self.part(home, work));
            self.returning.push((home, key));
        }
        match parts.is_empty() {
            true => StageOutcome::Reply(self.reply.take().unwrap_or_default()),
            false => StageOutcome::Parts(parts),
        }
    }
}

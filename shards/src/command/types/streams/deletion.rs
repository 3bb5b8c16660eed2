//! XDELEX and XACKDEL, and the options that say what a deletion does to consumer groups.

use std::ops::Range;

use store::Stream;
use store::types::stream::{GroupOp, StreamId, StreamOp};

use super::{Done, StreamChange, parse_id};
use crate::command::record_cost::RecordCost;
use crate::command::types::options::{integer_or, is, require};
use crate::command::{CommandError, Context};
use crate::reply::Reply;

/// How deleting a stream entry treats the consumer groups that have not acknowledged it: the
/// KEEPREF, DELREF and ACKED options.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum References {
    /// KEEPREF: the entry stays pending in the groups.
    #[default]
    Keep,
    /// DELREF: the entry is removed from the pending entries of all groups.
    Delete,
    /// ACKED: the entry is deleted only if all groups have read and acknowledged it.
    Respect,
}

/// The result of XDELEX or XACKDEL for one entry ID.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Missing = -1,
    Deleted = 1,
    Referenced = 2,
}

impl References {
    pub(super) fn parse(word: &[u8]) -> Option<Self> {
        let options = [("keepref", Self::Keep), ("delref", Self::Delete), ("acked", Self::Respect)];
        options.into_iter().find(|(name, _)| is(word, name)).map(|(_, option)| option)
    }

    /// Asks for the room to record the deletion of `count` entries, which `acknowledger` first
    /// acknowledges if it is given.
    pub(super) fn ask(
        self,
        cost: RecordCost,
        stream: &Stream,
        count: usize,
        acknowledger: Option<&[u8]>,
        reply: &Reply,
    ) -> Done {
        if !cost.is_limited() {
            return Ok(());
        }

        let mut records = count;
        let mut name_bytes = 0;
        for (name, group) in &stream.groups {
            if self == Self::Delete || acknowledger == Some(name) {
                let acknowledged = count.min(group.pending.len());
                records += acknowledged;
                name_bytes += acknowledged * name.len();
            }
        }

        cost.ask(records, name_bytes, reply)
    }

    /// Deletes one stream entry, unless the ACKED option protects it because a consumer group has
    /// not acknowledged it.
    pub(super) fn delete(self, change: &mut StreamChange<'_>, id: StreamId) -> Outcome {
        if self == Self::Respect && change.stream().is_referenced(id) {
            return Outcome::Referenced;
        }
        if self == Self::Delete {
            let groups = change.stream().groups.iter();
            let holders = groups.filter(|(_, group)| group.pending.contains_key(&id));
            for name in Vec::from_iter(holders.map(|(name, _)| name.clone())) {
                change.apply_to_group(&name, GroupOp::Acknowledge(id));
            }
        }
        if change.apply(StreamOp::Delete(id)) { Outcome::Deleted } else { Outcome::Missing }
    }
}

/// Parses the options from argument `n` on. Returns the indexes of the IDs.
fn parse_options(
    c: &Context<'_>,
    mut n: usize,
) -> Result<(References, Range<usize>), CommandError> {
    const BAD_COUNT: &str = "ERR Number of IDs must be a positive integer";
    let (mut references, mut ids) = (None, None);
    while let Some(word) = c.args.get(n) {
        n += 1;
        if let (None, Some(option)) = (references, References::parse(word)) {
            references = Some(option);
        } else if is(word, "ids") && n < c.args.len() {
            let count = integer_or(c.args.at(n), BAD_COUNT)?;
            require(count > 0, BAD_COUNT)?;
            let error = "ERR The `numids` parameter must match the number of arguments";
            require((count as usize) < c.args.len() - n, error)?;
            n = ids.insert(n + 1..n + 1 + count as usize).end;
        } else {
            return Err(CommandError::Syntax);
        }
    }
    let ids = ids.ok_or(CommandError::Text("ERR IDS option is required"))?;
    Ok((references.unwrap_or_default(), ids))
}

/// Deletes the stream entries that XDELEX or XACKDEL names. With a `group`, deletes only the
/// entries that are pending in that consumer group.
fn delete_entries(c: &mut Context<'_>, group: Option<&[u8]>) -> Done {
    let key = c.key(1);
    let has_target = match group {
        Some(group) => c.has_group(key, group)?,
        None => c.stream(key)?.0.is_some(),
    };
    let (references, ids) = parse_options(c, 2 + usize::from(group.is_some()))?;
    if !has_target {
        c.reply.array(ids.len());
        ids.for_each(|_| c.reply.integer(Outcome::Missing as i64));
        return Ok(());
    }
    let ids = ids.map(|n| parse_id(c.args.at(n))).collect::<Result<Vec<_>, _>>()?;
    let cost = RecordCost::new(c, key);

    let has_deleted = c.change_and_reply(key, |change: &mut StreamChange<'_>, reply| {
        references.ask(cost, change.stream(), ids.len(), group, reply)?;

        let len = change.stream().entries.len();
        reply.array(ids.len());
        for id in ids {
            let outcome = match group {
                None => references.delete(change, id),
                Some(group) if !change.apply_to_group(group, GroupOp::Acknowledge(id)) => {
                    Outcome::Missing
                }
                // An acknowledged entry counts as deleted even if it was gone already.
                Some(_) => match references.delete(change, id) {
                    Outcome::Referenced => Outcome::Referenced,
                    _ => Outcome::Deleted,
                },
            };
            reply.integer(outcome as i64);
        }
        Ok::<_, CommandError>(change.stream().entries.len() < len)
    })??;
    if has_deleted {
        c.notify_stream(key, "xdel");
    }
    Ok(())
}

pub(crate) fn xdelex(c: &mut Context<'_>) -> Done {
    delete_entries(c, None)
}

pub(crate) fn xackdel(c: &mut Context<'_>) -> Done {
    let args = c.args;
    delete_entries(c, Some(args.at(2)))
}

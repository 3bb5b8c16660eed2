//! SORT with BY or GET patterns whose keys belong to several shards.
//!
//! The operation locks all slots, since the keys are known only once the elements are.
//!
//! ```text
//! read the elements -> fetch the weights (BY) -> fetch each GET pattern -> store or reply
//! ```

#![forbid(unsafe_code)]

use base::room;
use store::pace;

use crate::command::sort::{self, Column, FetchBudget, Options, Phase};
use crate::command::{CommandError, CommandSpec, OwnedArgs};
use crate::ids::{DbId, ShardId};
use crate::partition::Partition;
use crate::reply::{Protocol, Reply};
use crate::slot::slot_of;

use super::merge;
use super::split::Parts;
use super::staged::StageOutcome;
use super::sub_command::{SubCommand, SubReply, Work};

/// The elements are parsed, collected, and sent to the shards as the names of keys.
const COPIES_OF_ELEMENTS: usize = 4;
/// The result is encoded, and may be sent to the shard that stores it.
const COPIES_OF_RESULT: usize = 2;

#[derive(Clone, Copy, Debug)]
enum Stage {
    Elements,
    Weights,
    Values,
    Store,
}

/// The state of a SORT whose patterns read keys of other shards.
#[derive(Debug)]
pub(super) struct Sort {
    target: Target,
    args: OwnedArgs,
    stage: Stage,
    elements: Column,
    /// For each element being sorted, where the value of the current BY or GET pattern will arrive:
    /// the index of the sub-command, and the position in its reply.
    sources: Vec<(usize, usize)>,
    /// The results of the GET patterns so far.
    columns: Vec<Column>,
    budget: FetchBudget,
}

/// Builds the sub-commands of a SORT.
#[derive(Clone, Copy, Debug)]
struct Target {
    spec: &'static CommandSpec,
    partition: Partition,
    db: DbId,
}

impl Target {
    fn home(self, key: &[u8]) -> ShardId {
        self.partition.home(slot_of(key))
    }

    fn part(self, home: ShardId, args: OwnedArgs) -> (ShardId, SubCommand) {
        (home, SubCommand::new(self.db, Work::Command(self.spec, args)))
    }

    /// Builds the sub-commands that read a SORT pattern's (BY or GET) value for each distinct
    /// element. Also returns where each element's value will be in the replies.
    fn fetch(self, pattern: &[u8], elements: &Column) -> (Parts, Vec<(usize, usize)>) {
        let mut requests: Vec<(ShardId, OwnedArgs)> = Vec::new();
        let mut known = std::collections::BTreeMap::new();
        let mut add = |element: &[u8]| {
            let (key, _) = sort::expand(pattern, element).unwrap_or_default();
            let home = self.home(&key);
            let part = requests.iter().position(|(shard, _)| *shard == home).unwrap_or_else(|| {
                requests.push((home, OwnedArgs::of(&[Phase::Fetch.name(), pattern])));
                requests.len() - 1
            });
            let args = &mut requests[part].1;
            args.push(element);
            (part, args.as_args().len() - 3)
        };
        let source_of = |element| {
            pace::lookup();
            *known.entry(element).or_insert_with(|| add(element))
        };
        let sources = elements.strings().map(source_of).collect();
        pace::each(known).for_each(drop);

        (requests.into_iter().map(|(home, args)| self.part(home, args)).collect(), sources)
    }
}

impl Sort {
    pub(super) fn new(
        spec: &'static CommandSpec,
        args: OwnedArgs,
        partition: Partition,
        db: DbId,
    ) -> Self {
        let (target, stage) = (Target { spec, partition, db }, Stage::Elements);
        let (elements, sources, columns, budget) = Default::default();
        Self { target, args, stage, elements, sources, columns, budget }
    }

    /// Whether the command has a STORE option.
    pub(super) fn may_change(&self) -> bool {
        self.target.spec.keys.of(&self.args.as_args()).count() > 1
    }

    pub(super) fn start(&self) -> Parts {
        let (args, mut request) = (self.args.as_args(), OwnedArgs::of(&[Phase::Elements.name()]));
        args.from(1).for_each(|arg| request.push(arg));
        vec![self.target.part(self.target.home(args.at(1)), request)]
    }

    /// Processes the shards' replies to the last round of a cross-shard SORT, and returns the next
    /// round or the final reply.
    pub(super) fn resume(
        &mut self,
        sub_replies: Vec<SubReply>,
        protocol: Protocol,
    ) -> StageOutcome {
        let mut replies: Vec<_> =
            sub_replies.into_iter().map(|it| it.into_reply(protocol)).collect();
        if let Some(error) = merge::first_error(&mut replies) {
            return StageOutcome::Reply(error);
        }
        replies.iter_mut().for_each(Reply::flatten);
        self.advance(replies, protocol).unwrap_or_else(StageOutcome::Failed)
    }

    fn advance(
        &mut self,
        replies: Vec<Reply>,
        protocol: Protocol,
    ) -> Result<StageOutcome, CommandError> {
        let Self { target, args, stage, elements, sources, columns, budget } = self;
        let args = args.as_args();
        let options = Options::parse(target.spec, &args, |_, _| Ok(()))?;
        match *stage {
            Stage::Elements => {
                ask(COPIES_OF_ELEMENTS * replies[0].len())?;
                *elements = strings(&replies[0]).into_iter().flatten().collect();
                if let Some(pattern) = options.weights().filter(|_| !elements.is_empty()) {
                    let parts;
                    (parts, *sources) = target.fetch(pattern, elements);
                    *stage = Stage::Weights;
                    return Ok(StageOutcome::Parts(parts));
                }
            }
            Stage::Weights => {
                let weights = column(&replies, sources, &mut FetchBudget::default())?;
                *elements = options.sorted_page(elements, Some(&weights))?;
            }
            Stage::Values => columns.push(column(&replies, sources, budget)?),
            Stage::Store => return Ok(StageOutcome::Reply(merge::all(replies))),
        }
        while let Some(pattern) = options.gets.get(columns.len()) {
            if pattern.contains(&b'*') && !elements.is_empty() {
                let parts;
                (parts, *sources) = target.fetch(pattern, elements);
                *stage = Stage::Values;
                return Ok(StageOutcome::Parts(parts));
            }

            let mut values = Column::default();
            for element in elements.strings() {
                budget.copy((*pattern == b"#").then_some(element), &mut values)?;
            }
            columns.push(values);
        }
        let rows = elements.len();
        if columns.is_empty() {
            columns.push(std::mem::take(elements));
        }
        ask(COPIES_OF_RESULT * columns.iter().map(Column::memory).sum::<usize>())?;

        let values = (0..rows).flat_map(|row| columns.iter().map(move |it| it.get(row)));
        if let Some(destination) = options.destination.map(|n| args.at(n)) {
            let mut request = OwnedArgs::of(&[Phase::Store.name(), destination]);
            values.for_each(|value| request.push(value.unwrap_or_default()));
            *stage = Stage::Store;
            return Ok(StageOutcome::Parts(vec![target.part(target.home(destination), request)]));
        }
        let mut reply = Reply::new(protocol);
        reply.array(rows * columns.len());
        values.for_each(|value| sort::reply_value(&mut reply, value));
        Ok(StageOutcome::Reply(reply))
    }
}

fn ask(bytes: usize) -> Result<(), CommandError> {
    (bytes < room::STEP_BYTES || room::take(bytes)).then_some(()).ok_or(CommandError::NoRoom)
}

/// Extracts each element's value of one SORT pattern (BY or GET) from the shards' replies.
fn column(
    replies: &[Reply],
    sources: &[(usize, usize)],
    budget: &mut FetchBudget,
) -> Result<Column, CommandError> {
    let values: Vec<_> = replies.iter().map(strings).collect();

    let mut column = Column::default();
    for (part, n) in pace::each(sources) {
        budget.copy(values[*part][*n], &mut column)?;
    }
    Ok(column)
}

/// Parses a flattened array of strings and nulls.
fn strings(reply: &Reply) -> Vec<Option<&[u8]>> {
    let (count, mut at) = merge::head(&reply.bytes).unwrap_or_default();
    let next = |_| {
        let rest = &reply.bytes[at..];
        let (value, len) = match merge::head(rest) {
            Some((len @ 0.., start)) => {
                (Some(&rest[start..][..len as usize]), start + len as usize + 2)
            }
            Some((_, start)) => (None, start),
            None => (None, b"_\r\n".len()),
        };
        at += len;
        value
    };
    pace::each(0..count).map(next).collect()
}

//! Decides whether the clients' history, and the keys that survived its crash, fit one serial order.
//!
//! The order must give each reply, and keep real time and each client's order: strict serializability.
//! The recovered keys are one more read in it, which follows all operations that must be durable and
//! precedes none. So they must be the state after a prefix of that same order. This implies that no
//! operation survives in part, or without one that it depends on.
//!
//! A key with a TTL may expire or be evicted between any two operations, and then stays away.
//!
//! `everysec` may lose the operations of the last second, and with a write also the reads that have seen
//! it. Such a read may have missed a concurrent write to another shard that has survived. So the reply
//! of a lost read of several keys need only fit the order without the crash. No reply is exempt with
//! `always`, before the crash's place in the order, or if reads keep the order of the journal.
//!
//! The search is that of Wing and Gong, with Lowe's memory of the states that have failed.

use std::collections::HashSet;
use std::fmt::Write;

use shards::time::Nanos;

use super::model::{Command, Reply, State};

/// Maximum number of operations in a history. One more bit of a [`Set`] is for the recovered keys.
pub const MAX_OPERATIONS: usize = Set::BITS as usize - 1;
/// Number of states after which a search gives up.
const MAX_STATES: usize = 300_000;

/// Operations, by their index.
type Set = u128;

#[derive(Clone, Debug)]
pub struct Operation {
    pub client: usize,
    pub command: Command,
    /// The step of the simulation at which it was sent.
    pub sent: u64,
    /// `None` if the crash came first. The operation may then have happened or not.
    pub outcome: Option<Outcome>,
}

#[derive(Clone, Debug)]
pub struct Outcome {
    pub reply: Reply,
    pub step: u64,
    pub time: Nanos,
}

/// The operations from a node's start to its crash, in the order in which they were sent.
#[derive(Default)]
pub struct History {
    pub initial: State,
    pub operations: Vec<Operation>,
    /// Operations that had their reply at this time must survive.
    pub durable_until: Nanos,
    /// Whether reads keep the order of the journal, as on a node with replicas.
    pub orders_reads: bool,
    /// Whether the crash has lost an OOM error, so that a write without a reply may have had no effect.
    pub has_unseen_rejections: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Valid,
    /// The search has given up.
    Undecided,
    NotSerializable,
    /// The replies were right, but the recovered keys are no state that may survive.
    WrongRecovery,
}

impl History {
    pub fn check(&self, recovered: &State) -> Verdict {
        let mut steps = self.steps();
        let (read_all, reply) = (Command::Recovered(Box::new(*recovered)), Reply::Int(1));
        let is_durable =
            |it: &Operation| it.outcome.as_ref().is_some_and(|it| it.time <= self.durable_until);
        let after = self.set_of(|_, it| is_durable(it));
        steps.push(Step {
            command: &read_all,
            reply: Some(&reply),
            after,
            may_be_lost: false,
            may_be_rejected: false,
        });
        match Search::run(&steps, self.initial) {
            Some(true) => Verdict::Valid,
            None => Verdict::Undecided,
            Some(false) => match Search::run(&steps[..steps.len() - 1], self.initial) {
                Some(false) => Verdict::NotSerializable,
                _ if self.orders_reads => Verdict::WrongRecovery,
                _ => self.check_with_lost_reads(steps),
            },
        }
    }

    /// Checks the recovered keys, the last of `steps`, and lets the crash lose the reads of groups:
    /// those of several keys, and pipelined ones.
    fn check_with_lost_reads(&self, mut steps: Vec<Step<'_>>) -> Verdict {
        for (index, operation) in self.operations.iter().enumerate() {
            let has_several_keys = matches!(
                operation.command,
                Command::Mget(_) | Command::Exists(_) | Command::Transaction(_)
            );
            steps[index].may_be_lost = operation.command.is_read()
                && (has_several_keys || self.is_pipelined_with_read(index));
        }
        match Search::run(&steps, self.initial) {
            Some(true) => Verdict::Valid,
            Some(false) => Verdict::WrongRecovery,
            None => Verdict::Undecided,
        }
    }

    /// Whether an operation was under way together with another read of its client.
    fn is_pipelined_with_read(&self, index: usize) -> bool {
        let precedes = |first: &Operation, second: &Operation| {
            first.outcome.as_ref().is_some_and(|outcome| outcome.step < second.sent)
        };
        let this = &self.operations[index];

        self.operations.iter().enumerate().any(|(other_index, other)| {
            other_index != index
                && other.client == this.client
                && other.command.is_read()
                && !precedes(this, other)
                && !precedes(other, this)
        })
    }

    fn set_of(&self, is_member: impl Fn(usize, &Operation) -> bool) -> Set {
        let members =
            self.operations.iter().enumerate().filter(|(index, it)| is_member(*index, it));
        members.map(|(index, _)| 1 << index).sum()
    }

    fn steps(&self) -> Vec<Step<'_>> {
        assert!(self.operations.len() <= MAX_OPERATIONS);
        let step = |(index, this): (usize, &'_ Operation)| {
            self.set_of(|other_index, other| {
                let has_ended = other.outcome.as_ref().is_some_and(|it| it.step < this.sent);
                has_ended || other_index < index && other.client == this.client
            })
        };
        let all = self.operations.iter().zip(self.operations.iter().enumerate().map(step));
        all.map(|(it, after)| Step {
            command: &it.command,
            reply: it.outcome.as_ref().map(|it| &it.reply),
            after,
            may_be_lost: false,
            may_be_rejected: it.outcome.is_none() && self.has_unseen_rejections,
        })
        .collect()
    }

    pub fn describe(&self, recovered: &State) -> String {
        let mut text = format!("at the start: {:?}\n", self.initial);
        for Operation { client, command, sent, outcome } in &self.operations {
            let outcome =
                outcome.as_ref().map_or("no reply".into(), |Outcome { reply, step, time }| {
                    let mark = if *time <= self.durable_until { ", durable" } else { "" };
                    format!("{reply:?} at {step}{mark}")
                });
            writeln!(text, "{sent:6} client {client}: {command:?} -> {outcome}").unwrap();
        }
        format!("{text}recovered: {recovered:?}")
    }
}

/// An operation, with those that must precede it.
struct Step<'a> {
    command: &'a Command,
    reply: Option<&'a Reply>,
    after: Set,
    /// Whether the reply does not count once the recovered keys, the last step, have been read.
    may_be_lost: bool,
    may_be_rejected: bool,
}

struct Search<'a> {
    steps: &'a [Step<'a>],
    /// The operations with a reply. The others can come last, where they change nothing that was seen.
    required: Set,
    visited: HashSet<(Set, State)>,
}

impl<'a> Search<'a> {
    /// Returns whether there is a valid order, or `None` if the search has given up.
    fn run(steps: &'a [Step<'a>], initial: State) -> Option<bool> {
        let replied = steps.iter().enumerate().filter(|(_, step)| step.reply.is_some());
        let required = replied.map(|(index, _)| 1 << index).sum();
        Self { steps, required, visited: HashSet::new() }.extend(0, initial)
    }

    fn extend(&mut self, done: Set, state: State) -> Option<bool> {
        if self.required & !done == 0 {
            return Some(true);
        }
        if !self.visited.insert((done, state)) {
            return Some(false);
        }
        if self.visited.len() > MAX_STATES {
            return None;
        }
        let (mut choices, has_crashed) = (Vec::new(), done >> (self.steps.len() - 1) == 1);
        for (index, step) in self.steps.iter().enumerate() {
            if done >> index & 1 == 1 || step.after & !done != 0 {
                continue;
            }
            let mut next = state;
            let reply = step.command.apply(&mut next);
            if step.reply.is_none_or(|expected| *expected == reply)
                || step.may_be_lost && has_crashed
            {
                // A read that fits now loses nothing by going first.
                if step.command.is_read() {
                    return self.extend(done | 1 << index, state);
                }
                choices.push((done | 1 << index, next));
                choices.extend(step.may_be_rejected.then_some((done | 1 << index, state)));
            }
        }
        for key in (0..state.len()).filter(|key| state[*key].is_some_and(|it| it.is_volatile)) {
            let mut next = state;
            next[key] = None;
            choices.push((done, next));
        }
        for (done, state) in choices {
            if self.extend(done, state)? {
                return Some(true);
            }
        }
        Some(false)
    }
}

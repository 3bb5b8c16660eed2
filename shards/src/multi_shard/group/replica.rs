//! Keeps the reads of a group in order on a replica, whose shards apply the primary's batches at
//! different times.
//!
//! A group departs with a journal position. A home serves a read only if its key has not changed
//! since that position, so all replies show one state. The client repeats its commands from the
//! first one that is *unserved*.

#![forbid(unsafe_code)]

use super::request_buffer::{Requests, SpanDecoder};
use super::{Command, Group, Part, Shape};
use crate::command::{Args, CommandSpec, OwnedArgs, Shard};
use crate::effects::Slow;

/// A read on a replica that must run again, since its reply from a group is unusable.
#[derive(Debug)]
pub struct RepeatedRead {
    /// The command.
    pub spec: &'static CommandSpec,
    /// The command's arguments.
    pub args: OwnedArgs,
    /// Whether the read must not join another group. It then also separates the reads around it.
    pub runs_alone: bool,
}

/// The declined reads and the held log entries of a part, by the index of their request.
#[derive(Debug, Default)]
pub(super) struct ReplicaResults {
    /// The declined reads, in ascending order. Their replies are empty.
    unserved: Vec<usize>,
    /// Entries for SLOWLOG and COMMANDLOG, which count only if the read does not run again.
    log_entries: Vec<(usize, Option<Slow>)>,
}

impl ReplicaResults {
    pub(super) fn decline(&mut self, request: usize) {
        self.unserved.push(request);
    }

    pub(super) fn hold_log_entry(&mut self, request: usize, entry: Slow) {
        self.log_entries.push((request, Some(entry)));
    }

    fn drop_log_entries(&mut self, request: usize) {
        let first = self.log_entries.partition_point(|(owner, _)| *owner < request);
        let own = self.log_entries[first..].iter_mut().take_while(|(owner, _)| *owner == request);
        own.for_each(|(_, entry)| *entry = None);
    }
}

impl Part {
    fn unserved(&self) -> &[usize] {
        self.replica_results.as_ref().map_or(&[], |results| &results.unserved)
    }
}

/// The commands of an operation from its first unserved one.
#[derive(Default)]
struct Repetition {
    reads: Vec<RepeatedRead>,
    /// The request of each whole command among `reads`.
    requests: Vec<RequestPlace>,
}

struct RequestPlace {
    home: usize,
    /// The request's index in the part of its home.
    index: usize,
}

/// Walks the requests of one part.
#[derive(Default)]
struct PartCursor<'a> {
    requests: Requests<'a>,
    unserved: &'a [usize],
    /// The index of the next request.
    index: usize,
}

impl<'a> PartCursor<'a> {
    fn new(part: &'a Part) -> Self {
        Self { requests: part.requests.iter(), unserved: part.unserved(), index: 0 }
    }

    fn is_at_unserved(&self) -> bool {
        self.unserved.binary_search(&self.index).is_ok()
    }

    fn advance(&mut self) {
        self.requests.next();
        self.index += 1;
    }

    /// Copies the arguments of the next request, which is a whole command without large ones.
    fn copy_args(&self) -> OwnedArgs {
        let request = self.requests.clone().next().expect("all parts have returned");
        let mut many_spans = Vec::new();
        let mut spans = SpanDecoder::new(&mut many_spans);

        Args::new(request.bytes, spans.decode(&request), &[]).to_owned()
    }
}

impl Group {
    /// Whether the group was opened on a replica.
    pub fn is_on_replica(&self) -> bool {
        self.is_on_replica
    }

    /// Returns the commands of the next operation from the first unserved one, and suppresses their
    /// replies and log entries. On a replica it must precede each [`Self::write_replies`].
    pub fn take_repeated_reads(&mut self, shard: &Shard) -> Vec<RepeatedRead> {
        let has_unserved = self.present_parts().any(|part| !part.unserved().is_empty());
        let Repetition { mut reads, requests } =
            if has_unserved { self.find_repetition() } else { Repetition::default() };

        self.cursor.repeated = reads.len();
        for RequestPlace { home, index } in requests {
            let results = self.parts[home].as_mut().and_then(|part| part.replica_results.as_mut());
            results.into_iter().for_each(|results| results.drop_log_entries(index));
        }

        // Each repetition halves the groups, so a read runs a logarithmic number of times at most.
        let middle = reads.len() / 2;
        if let Some(read) = reads.get_mut(middle) {
            read.runs_alone = true;
        }

        // A home has counted the whole commands.
        let commands = self.next_commands();
        let served = &commands[..commands.len() - reads.len()];
        let is_split = |command: &&Command| matches!(command.shape, Shape::EachKey { .. });
        shard.stats.replica_reads.add(served.iter().filter(is_split).count() as u64);
        reads
    }

    /// Logs the reads that have been served, once all operations have their replies.
    pub(super) fn release_log_entries(&mut self, shard: &mut Shard) {
        if self.next_connection().is_some() {
            return;
        }

        for home in &self.homes {
            let part = self.parts[usize::from(home.0)].as_mut();
            let Some(results) = part.and_then(|part| part.replica_results.take()) else { continue };
            for entry in results.log_entries.into_iter().filter_map(|(_, entry)| entry) {
                shard.log_slow(entry);
            }
        }
    }

    fn next_commands(&self) -> &[Command] {
        let count = self.operations[self.cursor.operation].commands as usize;
        &self.commands[self.cursor.command..][..count]
    }

    fn find_repetition(&self) -> Repetition {
        let parts = self.parts.iter().map(Option::as_deref);
        let mut cursors: Vec<_> =
            parts.map(|part| part.map(PartCursor::new).unwrap_or_default()).collect();

        let mut homes = self.order.iter().map(|home| usize::from(home.0));
        for home in homes.by_ref().take(self.cursor.request) {
            cursors[home].advance();
        }

        let mut spans_start = self.cursor.span;
        let mut repetition = Repetition::default();
        for &Command { spec, shape, .. } in self.next_commands() {
            let follows_unserved = !repetition.reads.is_empty();

            if let Shape::EachKey { keys, spans_end } = shape {
                let mut is_unserved = false;
                for home in homes.by_ref().take(keys as usize) {
                    is_unserved |= cursors[home].is_at_unserved();
                    cursors[home].advance();
                }

                if is_unserved || follows_unserved {
                    let spans = &self.copied_spans[spans_start..spans_end as usize];
                    let args = Args::new(&self.copied_bytes, spans, &[]).to_owned();
                    repetition.reads.push(RepeatedRead { spec, args, runs_alone: is_unserved });
                }
                spans_start = spans_end as usize;
            } else if let Some(home) = homes.next() {
                let cursor = &mut cursors[home];
                let is_unserved = cursor.is_at_unserved();

                if is_unserved || follows_unserved {
                    let args = cursor.copy_args();
                    repetition.reads.push(RepeatedRead { spec, args, runs_alone: is_unserved });
                    repetition.requests.push(RequestPlace { home, index: cursor.index });
                }
                cursor.advance();
            }
        }
        repetition
    }
}

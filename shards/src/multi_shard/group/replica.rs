//! Keeps the reads of a group in order on a replica, whose shards apply the primary's batches at
//! different times.
//!
//! A group departs with a journal position. A home serves a read only if its key has not changed
//! since that position, so all replies show one state. The client repeats its commands from the
//! first one that is *unserved*.

#![forbid(unsafe_code)]

use super::{Command, Group, Shape};
use crate::command::{Args, CommandSpec, OwnedArgs, Shard};

/// A read on a replica that must run again, since its reply from a group is unusable.
#[derive(Debug)]
pub struct RepeatedRead {
    /// The command.
    pub spec: &'static CommandSpec,
    /// The command's arguments.
    pub args: OwnedArgs,
    /// Whether a home has declined this read. Otherwise it only follows such a read.
    pub is_unserved: bool,
}

impl Group {
    /// Whether the group was opened on a replica.
    pub fn is_on_replica(&self) -> bool {
        self.is_on_replica
    }

    /// Returns the commands of the next operation from the first unserved one, and suppresses their
    /// replies. On a replica it must precede each [`Self::write_replies`].
    pub fn take_repeated_reads(&mut self, shard: &Shard) -> Vec<RepeatedRead> {
        let has_unserved = self.present_parts().any(|part| !part.unserved.is_empty());
        let reads = if has_unserved { self.copy_repeated_reads() } else { Vec::new() };

        let count = self.operations[self.cursor.operation].commands as usize;
        let commands = &mut self.commands[self.cursor.command..][..count];
        let (served, repeated) = commands.split_at_mut(count - reads.len());
        repeated.iter_mut().for_each(|command| command.is_silent = true);

        // A home has counted the whole commands.
        let is_split = |command: &&Command| matches!(command.shape, Shape::EachKey { .. });
        shard.stats.replica_reads.add(served.iter().filter(is_split).count() as u64);
        reads
    }

    fn copy_repeated_reads(&self) -> Vec<RepeatedRead> {
        let count = self.operations[self.cursor.operation].commands as usize;
        let (earlier, later) = self.order.split_at(self.cursor.request);

        let mut next_requests: Vec<usize> = vec![0; self.parts.len()];
        for home in earlier {
            next_requests[usize::from(home.0)] += 1;
        }

        let mut homes = later.iter();
        let mut next_request = || {
            let home = usize::from(homes.next()?.0);
            next_requests[home] += 1;
            Some((self.parts[home].as_deref()?, next_requests[home] - 1))
        };

        let mut spans_start = self.cursor.span;
        let mut reads = Vec::new();
        for command in &self.commands[self.cursor.command..][..count] {
            let mut is_unserved = false;
            let args = if let Shape::EachKey { keys, spans_end } = command.shape {
                for (part, request) in (0..keys).filter_map(|_| next_request()) {
                    is_unserved |= part.is_unserved(request);
                }
                let spans = &self.copied_spans[spans_start..spans_end as usize];
                spans_start = spans_end as usize;
                Args::new(&self.copied_bytes, spans, &[])
            } else {
                let (part, request) = next_request().expect("all parts have returned");
                is_unserved = part.is_unserved(request);
                part.args(request)
            };

            if is_unserved || !reads.is_empty() {
                reads.push(RepeatedRead { spec: command.spec, args: args.to_owned(), is_unserved });
            }
        }
        reads
    }
}

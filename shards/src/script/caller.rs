//! The client of a running script. Needed only if ACL rules restrict the client, if MONITOR or
//! CLIENT TRACKING must see the script's commands, or if the node has only a part of its keys.

#![forbid(unsafe_code)]

use std::sync::Arc;

use crate::acl::{LogEntry, Request, User};
use crate::command::{Args, CommandSpec, cacheable_keys, quote_command};
use crate::ids::DbId;

/// The client for which a script runs.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The client's connection on this shard.
    pub connection: u64,
    /// The client's ACL user; `None` if it may run everything.
    pub user: Option<Arc<User>>,
    /// The number of databases that the client sees.
    pub databases: u8,
    /// Whether the keys that the script reads are recorded for the client's CLIENT TRACKING.
    pub tracks_reads: bool,
    /// The number of the node's clients that are running MONITOR.
    pub monitors: usize,
    /// Whether the client takes a sharded cache for one server, as on the proxy port.
    pub expects_all_keys: bool,
}

/// An action of a script that its shard must report to CLIENT TRACKING, MONITOR or the ACL log.
#[derive(Debug)]
pub(crate) enum ScriptEvent {
    /// A script that runs for this connection has read this key.
    Read(u64, Box<[u8]>),
    /// A script has called a command in this database. Holds the arguments quoted as MONITOR shows
    /// them.
    Called(DbId, Vec<u8>),
    /// ACL rules have denied a command to a script. Holds the client's connection number and the
    /// ACL LOG entry.
    Denied(u64, LogEntry),
}

impl Caller {
    /// The error for a command whose result would silently leave out the other primaries.
    pub(super) fn partial_result_error(&self, spec: &CommandSpec) -> Option<String> {
        let covers_all_keys =
            matches!(spec.name, "keys" | "scan" | "dbsize" | "randomkey" | "flushall" | "flushdb");
        (self.expects_all_keys && covers_all_keys).then(|| {
            format!(
                "ERR '{}' in a script would cover only one primary of the sharded cache; send it \
                 to the proxy port as a command",
                spec.name
            )
        })
    }

    /// Builds the error reply and the ACL LOG entry if the script's user may not run a command.
    pub(super) fn denial(
        &self,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        db: DbId,
    ) -> Option<(String, ScriptEvent)> {
        let (user, request) =
            (self.user.as_ref()?, Request { spec, args, db, databases: self.databases });
        let denial = user.check(&request).err()?;
        let message = denial.message(&user.name, &request, false);
        let entry = LogEntry::new(denial.reason, "lua", denial.object(&request), &user.name);
        Some((
            format!("ERR ACL failure in script: {message}"),
            ScriptEvent::Denied(self.connection, entry),
        ))
    }

    /// Records the MONITOR and tracking events of a command that is about to run.
    pub(super) fn observe(
        &self,
        spec: &CommandSpec,
        args: &Args<'_>,
        db: DbId,
        events: &mut Vec<ScriptEvent>,
    ) {
        if self.monitors > 0 {
            let command = quote_command(spec, args, self.monitors);
            events.extend(command.map(|command| ScriptEvent::Called(db, command)));
        }
        if self.tracks_reads {
            let keys = cacheable_keys(spec, args);
            events.extend(keys.map(|key| ScriptEvent::Read(self.connection, key.into())));
        }
    }
}

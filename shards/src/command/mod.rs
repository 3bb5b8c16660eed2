//! Redis commands, sans-IO: from arguments to an encoded reply.
//!
//! Contains the commands and the checks common to all of them (unknown names, arity,
//! authentication, transactions, memory). A command uses one shard and one session, and reaches the
//! rest of the node through [`NodeApi`].

#![forbid(unsafe_code)]

mod access;
mod args;
mod audit;
mod availability;
mod catalog_changes;
mod client_totals;
mod cluster_port;
mod connection;
mod cursors;
mod dispatching;
mod docs;
mod error;
mod events;
mod eviction;
mod execution;
mod forwarding;
mod functions;
mod handover;
mod incremental;
mod key_browser;
mod key_room;
mod key_search;
mod limit_check;
mod lookup;
mod memcached;
mod node_api;
mod observers;
mod operation_parts;
mod operation_tap;
mod policy;
mod record_cost;
mod redirect;
mod rejection;
mod renames;
mod replica;
mod retained_memory;
mod sampled_stats;
mod scripting;
mod server;
mod shard;
mod sharded;
mod spec;
mod standby;
mod syntax;
mod table;
mod tapping;
#[cfg(test)]
pub(crate) mod tests;
mod throttle;
mod timing;
mod types;
mod working_memory;
mod write_barrier;

pub use access::{caller_of, recheck_transaction};
pub use args::{Args, OwnedArgs, SendArgs, Span};
pub use availability::Availability;
pub use client_totals::ClientTotals;
pub(crate) use cluster_port::covers_unnamed_keys;
pub use cluster_port::{ClusterPort, covers_port, may_use_keys};
pub use connection::handshake::REDIS_VERSION;
pub(crate) use connection::handshake::{hello_of, select_of};
pub use connection::hello::{Hello, HelloError};
pub use connection::pause::is_postponed;
pub use connection::pubsub::is_confirmed;
pub(crate) use connection::pubsub::{is_subscribe, topic_of};
pub(crate) use connection::tracking::NO_REDIRECT_TARGET;
pub(crate) use connection::transaction::note_watches;
pub use connection::transaction::{discard_transaction, leave};
pub use dispatching::dispatch;
pub use docs::reference_markdown;
pub use error::CommandError;
pub(crate) use events::notify_as;
use execution::{COMMAND_NS, MIN_ASKING_REPLY_BYTES, execute, execute_observed};
pub use forwarding::{Combine, ProxyRoute, RelayRoute};
pub use handover::Handover;
pub use incremental::{IncrementalOp, STEP_ENTRIES};
pub use key_browser::{KeyInfo, KeyQuery, KeyReport, ValuePreview};
pub use key_search::KeySearch;
pub use limit_check::LimitChecker;
pub use lookup::builtin;
pub(crate) use lookup::find as find_command;
pub use memcached::{Frame, Framer};
pub use node_api::{ConnStats, NodeApi, NodeInfo, Traffic};
pub use observers::{Observers, observe_routed};
pub(crate) use observers::{cacheable_keys, quote_command};
pub(crate) use operation_parts::{PartOptions, read_piece, run_piece, run_sub_command};
pub use operation_parts::{count_error_in_transaction, count_operation, refuse_exec, run_local};
pub use operation_tap::{OperationTap, ScriptCalls};
pub(crate) use policy::home_of_keys;
pub use policy::{
    CommandTarget, RequestPolicy, ResponsePolicy, command_target, each_slot, home_of_one_key,
    needs_whole_shard, resolve,
};
pub use redirect::{ClusterNode, script_redirect};
use rejection::count_rejected;
pub(crate) use rejection::unknown_subcommand;
pub use rejection::{admit, is_admissible};
pub use renames::{RenameError, Renames, lookup};
pub use replica::{
    ReadTarget, execute_read, home_of_read, read_target, reads_from_replica, relayed_form,
};
pub use retained_memory::{DISCARDED_WATCH, has_room_to_block, kept_bytes};
pub use scripting::{
    BUSY, FUNCTION_BUSY, is_function_call, is_one_step_script, learn_script, resume_script,
    script_context,
};
pub(crate) use scripting::{changes_scripts, reach_of, refused_script, script_of, unknown_script};
pub use server::definitions::{DefinitionVersions, SharedDefinitions};
pub use server::export::ExportFraming;
pub(crate) use server::info::joined as joined_info;
pub(crate) use server::memory::joined_memory;
pub use shard::{STARTUP_BYTES, Shard};
pub use sharded::{Admission, ImportError, READ_ONLY, admission};
pub use spec::{CommandSpec, Flags, Group, KeySpec};
pub use standby::STANDBY_READ_ONLY;
pub use table::COMMANDS;
pub(crate) use table::memcached::redis_equivalents;
pub use throttle::{throttle_cost, throttle_reply};
pub use timing::{OperationTimer, large_request, running_command};
pub use types::blocking::{awaited_keys, awaited_kind, resume_blocked, waits_until};
pub(crate) use types::keys::copy_options;
pub(crate) use types::sort;
pub use types::streams::read::{first_attempt, resolve_first_attempt};
pub use working_memory::{
    DISCARDED_REQUEST, incidental_copy_bytes, needs_reservation, reserve_for_operation,
    with_room_of,
};
pub(crate) use working_memory::{FEW_ARGS, name_copy_bytes};
pub(crate) use write_barrier::{KeyUse, WriteBarrier, is_lack_of_memory};

use store::notify::EventClass;
use store::{Key, pace};

use crate::reply::Reply;
use crate::session::Session;
use crate::time::Now;

/// The connection's next step after a command.
#[derive(Debug)]
pub enum Flow {
    /// The command is complete.
    Done,
    /// Close the connection after sending the reply.
    Close,
    /// The command continues in steps. The client's later commands wait for it.
    Pending(IncrementalOp),
    /// The command blocks, like BLPOP. The state needed to resume it has been left in the shard's
    /// pending side effects (`Effects`).
    Blocked,
    /// The command exports the keys (SYNC or CL.EXPORT): the server must now send the client an RDB
    /// file, or its next chunk.
    Export(ExportFraming),
    /// The command is complete, and has started or ended a client pause.
    Paused,
}

const _: () = assert!(size_of::<Flow>() <= 16, "Flow must fit in two registers");

/// The shard, session, arguments and reply buffer that a command handler works with.
pub struct Context<'a> {
    shard: &'a mut Shard,
    session: &'a mut Session,
    node: &'a mut dyn NodeApi,
    spec: &'static CommandSpec,
    args: &'a Args<'a>,
    now: Now,
    reply: &'a mut Reply,
    flow: Flow,
    /// Whether the command runs within EXEC, where it must not block or yield.
    in_exec: bool,
    /// Whether the command is resumed after blocking on a key.
    resumed: bool,
    /// Whether the call has already been counted in the command statistics. Multi-shard operations
    /// are counted when they reply.
    counted: bool,
}

impl<'a> Context<'a> {
    fn key(&self, number: usize) -> Key<'a> {
        self.args.key(number, &self.shard.hasher)
    }

    /// The time from which TTLs count, and which TIME returns. Keys expire by `now`, which is
    /// earlier if the command has waited.
    #[inline]
    fn start_time(&self) -> Now {
        self.shard.waited.after(self.now)
    }

    /// Number of databases that this client may use.
    fn databases(&self) -> u8 {
        databases(self.shard, self.session)
    }

    /// Rejects a subcommand call with more than `max` arguments, counting the command and
    /// subcommand names.
    fn limit_arguments(&self, max: usize) -> Result<(), CommandError> {
        if self.args.len() <= max {
            return Ok(());
        }
        let name = String::from_utf8_lossy(self.args.at(1));
        let parent = self.spec.parent().unwrap_or_default().to_uppercase();
        Err(CommandError::Other(format!(
            "ERR unknown subcommand or wrong number of arguments for '{name}'. Try {parent} HELP."
        )))
    }

    fn touch(&self) -> bool {
        !self.session.no_touch
    }

    /// Visits the shard's other clients, except any that an earlier command of the same transaction
    /// has killed.
    fn each_client(&self, visit: &mut dyn FnMut(&Session, ConnStats)) {
        let closed = &self.shard.effects.close;
        self.node.each_client(&mut |session, stats| {
            pace::lookup();
            pace::bytes(closed.len());
            if !closed.contains(&session.id) {
                visit(session, stats);
            }
        });
    }

    /// The sums over the clients of [`Self::each_client`].
    fn client_totals(&self) -> ClientTotals {
        if self.shard.effects.close.is_empty() {
            return self.node.client_totals();
        }

        let mut totals = ClientTotals::default();
        self.each_client(&mut |session, stats| totals.add(session, stats));
        totals
    }

    #[inline]
    fn count_lookup(&mut self, key: Key<'_>, hit: bool) {
        self.shard.stats.count_lookup(hit);
        if !hit && self.shard.settings.notify.has(EventClass::KeyMiss) {
            events::notify_missing(self.shard, self.session.db, key);
        }
    }

    /// Publishes `keymiss` if the key is missing. Called before the value is borrowed.
    #[inline]
    fn notify_if_missing(&mut self, key: Key<'_>) {
        if self.shard.settings.notify.has(EventClass::KeyMiss)
            && events::notifies_missing(self.spec)
            && self.shard.store.entry(self.session.db, key, self.now).is_none()
        {
            events::notify_missing(self.shard, self.session.db, key);
        }
    }
}

/// Number of databases that a client may use. A cluster has only one, as in Redis.
pub fn databases(shard: &Shard, session: &Session) -> u8 {
    if shard.is_cluster_for(session) { 1 } else { shard.settings.databases }
}

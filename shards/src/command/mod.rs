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
mod docs;
mod error;
mod events;
mod eviction;
mod forwarding;
mod functions;
mod handover;
mod incremental;
mod kept_state;
mod key_browser;
mod key_search;
mod limit_check;
mod lookup;
mod memcached;
mod observers;
mod operation_tap;
mod policy;
mod redirect;
mod renames;
mod replica;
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

use std::io;
use std::path::Path;
use std::sync::Arc;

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
use connection::{pubsub, transaction};
pub use docs::reference_markdown;
pub use error::CommandError;
pub(crate) use events::notify_as;
pub use forwarding::{Combine, ProxyRoute, RelayRoute};
pub use handover::Handover;
pub use incremental::{IncrementalOp, STEP_ENTRIES};
pub use kept_state::{DISCARDED_WATCH, has_room_to_block, kept_bytes};
pub use key_browser::{KeyInfo, KeyQuery, KeyReport, ValuePreview};
pub use key_search::KeySearch;
pub use limit_check::LimitChecker;
pub use lookup::builtin;
pub(crate) use lookup::find as find_command;
pub use memcached::{Frame, Framer};
pub use observers::{Observers, observe_routed};
pub(crate) use observers::{cacheable_keys, quote_command};
pub use operation_tap::{OperationTap, ScriptCalls};
pub(crate) use policy::home_of_keys;
pub use policy::{
    CommandTarget, RequestPolicy, ResponsePolicy, command_target, each_slot, home_of_one_key,
    needs_whole_shard, resolve,
};
pub use redirect::{ClusterNode, script_redirect};
pub use renames::{RenameError, Renames, lookup};
pub use replica::{
    ReadTarget, execute_read, home_of_read, read_target, reads_from_replica, relayed_form,
};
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
pub(crate) use working_memory::WriteBarrier;
pub use working_memory::{
    DISCARDED_REQUEST, incidental_copy_bytes, needs_reservation, reserve_for_operation,
    with_room_of,
};

use base::room;
use store::Key;
use store::notify::EventClass;
use store::pace;
use store::stats::{ShardStats, is_timed};

use crate::multi_shard::{Started, SubReply};
use crate::reply::{Mark, Reply};
use crate::session::{ReplyMode, ServerMode, Session};
use crate::settings::Settings;
use crate::time::{Nanos, Now};

/// Connection state that CLIENT LIST reports in addition to the session.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnStats {
    /// Bytes of requests that have been received but not yet executed.
    pub unread: usize,
    /// Bytes of replies that have been encoded but not yet sent.
    pub unsent: usize,
    /// The part of `unsent` that consists of references to large values.
    pub unsent_large_values: usize,
    /// Memory of the client's blocked command, in bytes.
    pub blocked_bytes: usize,
    /// Total bytes received.
    pub received: u64,
    /// Total bytes sent.
    pub sent: u64,
    /// The socket's file descriptor.
    pub descriptor: i32,
    /// Whether the client waits in a blocking command such as BLPOP.
    pub blocked: bool,
    /// Whether the client waits for the end of CLIENT PAUSE.
    pub postponed: bool,
}

/// Node-level services that commands use.
pub trait NodeApi {
    /// The static node information that INFO and HELLO report.
    fn info(&self) -> &NodeInfo;
    /// Visits all clients but the one whose command is being executed.
    fn each_client(&self, visit: &mut dyn FnMut(&Session, ConnStats));
    /// The sums over the clients of [`Self::each_client`].
    fn client_totals(&self) -> ClientTotals {
        let mut totals = ClientTotals::default();
        self.each_client(&mut |session, stats| totals.add(session, stats));
        totals
    }
    /// Connection state of the client whose command is being executed.
    fn own_stats(&self) -> ConnStats;
    /// Changes the settings of the whole node. `change` derives new settings from the current ones,
    /// and is called again after a concurrent update.
    ///
    /// # Errors
    /// The error of `change`, or too many updates.
    fn change_settings(
        &mut self,
        change: &mut dyn FnMut(&Settings) -> Result<Settings, CommandError>,
    ) -> Result<Settings, CommandError>;
    /// Connections accepted so far.
    fn connections_accepted(&self) -> u64;
    /// Connections refused so far.
    fn connections_refused(&self) -> u64;
    /// Resident memory of the process in bytes.
    fn resident_bytes(&self) -> u64;
    /// Reads the monotonic clock, for timing commands.
    fn monotonic(&self) -> Nanos;
    /// Reads the wall clock, in microseconds since 1970.
    fn wall_clock_us(&self) -> u64;
    /// The statistics of all shards of the node; empty if unavailable.
    fn shard_stats(&self) -> &[Arc<ShardStats>] {
        &[]
    }
    /// System and user CPU time of the process, in seconds.
    fn cpu_seconds(&self) -> [f64; 2] {
        [0.0; 2]
    }
    /// Unpredictable bytes for passwords, if the system provides them.
    fn secure_random(&self, _len: usize) -> Option<Vec<u8>> {
        None
    }
    /// Shuts the node down, like SIGTERM.
    fn shut_down(&mut self) {}

    /// Reads a small file, for ACL LOAD.
    ///
    /// # Errors
    /// If the file is unreadable or too large.
    fn read_file(&self, _path: &Path) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Replaces a file atomically, for ACL SAVE and CONFIG REWRITE.
    ///
    /// # Errors
    /// If the file cannot be written.
    fn replace_file(&self, _path: &Path, _content: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Memory of the machine in bytes.
    fn system_memory(&self) -> u64 {
        0
    }
    /// This shard's network counters.
    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
}

/// A shard's network counters since it started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// Bytes received.
    pub received: u64,
    /// Bytes sent.
    pub sent: u64,
    /// Number of receive operations.
    pub receives: u64,
    /// Number of send operations.
    pub sends: u64,
    /// Time spent working rather than waiting for events.
    pub busy: Nanos,
    /// Clients disconnected for exceeding the query buffer limit.
    pub closed_input: u64,
    /// Clients disconnected for exceeding the output buffer limit.
    pub closed_output: u64,
    /// Clients disconnected because of `maxmemory-clients`.
    pub evicted: u64,
}

/// Static information about a running node.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// Corelane's version.
    pub version: String,
    /// The I/O driver: `uring` or `epoll`.
    pub driver: &'static str,
    /// Port of the standalone RESP listener.
    pub port: u16,
    /// The process ID.
    pub pid: u32,
    /// The run ID: forty hexadecimal digits, new with each start.
    pub run_id: String,
    /// Start time, in seconds since the Unix epoch.
    pub started: u64,
    /// Path of the program.
    pub executable: String,
    /// Operating system name, release and architecture.
    pub os: String,
    /// Number of shards of this node.
    pub shards: u16,
    /// Each shard as a Redis Cluster node, in shard order; empty without cluster ports.
    pub cluster: Arc<[ClusterNode]>,
}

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

/// Executes one command and encodes its reply.
///
/// `spec` is what [`lookup`] found for the first argument.
#[inline(always)]
pub fn dispatch(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: Option<&'static CommandSpec>,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) -> Flow {
    session.commands += 1;
    let Some(spec) = spec else {
        return refuse_unknown(shard, session, args, reply);
    };
    session.last_command = Some(spec);
    if session.is_plain()
        && !shard.has_hooks
        && shard.replica.is_none()
        && !spec.flags.has(Flags::CONTAINER)
        && spec.takes(args.len())
        && (session.mode == ServerMode::Standalone || redirect::serves(shard, spec, args))
        && shard
            .routing
            .as_ref()
            .is_none_or(|it| sharded::is_plainly_served(it, session, spec, args))
    {
        return execute(shard, session, node, spec, args, now, reply, false);
    }
    dispatch_slow(shard, session, node, spec, args, now, reply)
}

/// The slow path of [`dispatch`]: subcommands, rejections, redirects, transactions and suppressed
/// replies.
#[inline(never)]
fn dispatch_slow(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    mut spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) -> Flow {
    let mark = reply.mark();
    if session.replies == ReplyMode::SkipNext {
        session.replies = ReplyMode::Skip;
    }
    let mut rejection = None;
    if spec.flags.has(Flags::CONTAINER) && args.len() > 1 {
        match lookup::subcommand(spec, args.at(1)) {
            Some(sub) => spec = sub,
            None => rejection = Some(unknown_subcommand(spec, args.at(1))),
        }
        session.last_command = Some(spec);
    }
    let rejection = rejection.or_else(|| refusal_of(shard, session, spec, args));
    let has_hooks = shard.has_hooks && !session.is_remote;
    let rejection = match rejection {
        None if has_hooks => access::rejection(shard, session, node, (spec, args), now),
        rejection => rejection,
    };
    let redirect = redirect::redirect_for(shard, session, spec, args);
    let flow = match (rejection, redirect) {
        (Some(text), _) => {
            refuse(shard, session, spec, &text, reply);
            shard.tap_rejected((spec, args), session.peer, text.as_bytes(), now);
            memcached::flow_after_rejection(session.protocol, args)
        }
        (None, Some(redirect)) => {
            redirect::reply_redirect(shard, session, node, spec, redirect, reply);
            if let Some(error) = reply.error_since(mark) {
                shard.tap_rejected((spec, args), session.peer, error, now);
            }
            memcached::flow_after_rejection(session.protocol, args)
        }
        _ if session.transaction.is_some() && !spec.flags.has(Flags::IMMEDIATE) => {
            transaction::queue(shard, session, spec, args, now, reply);
            Flow::Done
        }
        _ if has_hooks => execute_observed(shard, session, node, (spec, args), now, reply, false),
        _ => execute(shard, session, node, spec, args, now, reply, false),
    };
    match session.replies {
        ReplyMode::On | ReplyMode::SkipNext => return flow,
        ReplyMode::Off => {}
        ReplyMode::Skip => session.replies = ReplyMode::On,
    }
    if pubsub::is_confirmed(spec) && session.transaction.is_none() && !reply.is_error_since(mark) {
        return flow;
    }
    reply.rewind(mark);
    match flow {
        Flow::Pending(op) => Flow::Pending(op.silenced()),
        flow => flow,
    }
}

/// Runs a command of this shard's own client, and reports it to MONITOR clients and to client-side
/// cache tracking.
fn execute_observed(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    (spec, args): (&'static CommandSpec, &Args<'_>),
    now: Now,
    reply: &mut Reply,
    in_exec: bool,
) -> Flow {
    // A script is shown before its commands, and EXEC after its commands.
    let is_script = spec.request_policy == RequestPolicy::Script;
    if is_script {
        observers::show(shard, session, spec, args, now);
    }
    let flow = execute(shard, session, node, spec, args, now, reply, in_exec);
    if !is_script {
        observers::show(shard, session, spec, args, now);
    }
    observers::track_reads(shard, session, spec, args);
    if !in_exec {
        observers::end_command(shard, session, spec);
    }
    flow
}

/// The error if arity, authentication or subscriber mode forbids the command.
fn refusal_of(
    shard: &Shard,
    session: &Session,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> Option<String> {
    if !spec.takes(args.len()) {
        shard.stats.refused_arity.add(1);
        return Some(format!("ERR wrong number of arguments for '{}' command", spec.name));
    }
    if !session.authenticated && !spec.flags.has(Flags::NO_AUTH) {
        shard.stats.refused_unauthenticated.add(1);
        return Some("NOAUTH Authentication required.".into());
    }
    pubsub::refused_to_subscriber(session, spec)
}

/// Replies with an error, and marks the client's open transaction as failed.
fn refuse(
    shard: &mut Shard,
    session: &mut Session,
    spec: &'static CommandSpec,
    text: &str,
    reply: &mut Reply,
) {
    if spec.name == "exec" {
        let reason = text.strip_prefix("ERR ").unwrap_or(text);
        transaction::discard_transaction(shard, session);
        let text = format!("EXECABORT Transaction discarded because of: {reason}");
        shard.stats.count_error(&text);
        return reply.error(text.as_bytes());
    }
    // The proxy has told its client that the commands are queued, so they must not run one by one.
    if spec.name == "multi" && session.labels().name == crate::session::PROXY_LINK_NAME {
        session.transaction.get_or_insert_default();
    }
    if let Some(transaction) = &mut session.transaction {
        transaction.refused = true;
    }
    count_rejected(shard, spec, text);
    reply.error(text.as_bytes());
}

/// Counts a command that was rejected before execution.
fn count_rejected(shard: &Shard, spec: &'static CommandSpec, text: &str) {
    shard.stats.count_error(text);
    shard.stats.failed_calls.of(spec).add(1);
    shard.stats.rejected_calls.of(spec).add(1);
}

/// Number of arguments above which a command's duration is always measured instead of sampled,
/// since it may take long.
const MANY_ARGS: usize = 64;
/// Estimated time of a short command.
const COMMAND_NS: u64 = 300;
/// A shorter reply is never refused, so that a small script ends.
const MIN_ASKING_REPLY_BYTES: usize = 4 << 10;

/// Executes a command that has passed the arity, authentication and ACL checks.
#[inline(never)]
#[expect(clippy::too_many_arguments, reason = "the parts of a Context, which it makes")]
fn execute(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
    in_exec: bool,
) -> Flow {
    base::spend(COMMAND_NS);

    // Within EXEC, the transaction was admitted as a whole and nothing is evicted.
    if !in_exec && !admit(shard, session, (spec, args), now, reply) {
        return Flow::Done;
    }
    shard.stats.commands.add(1);
    let calls = shard.stats.calls.of(spec);
    calls.add(1);
    let timed = is_timed(calls.get())
        || spec.flags.has(Flags::TIMED)
        || args.len() > MANY_ARGS
        || shard.times_next_call()
        || shard.is_tapped(spec, args);
    let began = if timed { node.monotonic() } else { Nanos(0) };
    let flow = Flow::Done;
    let (resumed, counted) = (false, true);
    let mut context =
        Context { shard, session, node, spec, args, now, reply, flow, in_exec, resumed, counted };
    let mark = context.reply.mark();
    let done = if timed { timing::call_named(&mut context) } else { (spec.handler)(&mut context) };
    if let Err(error) = done
        && let Err(error) = working_memory::retry_if_nested(&mut context, mark, error)
    {
        let text = error.text();
        context.reply.replace_by_error(mark, &text);
        context.shard.stats.count_error(&text);
        if error == CommandError::NoRoom {
            context.shard.count_lack_of_room(spec);
        }
        context.shard.stats.failed_calls.of(spec).add(1);
    }
    let encoded = context.reply.len_since(mark);
    if encoded >= context.shard.long_reply_bytes {
        end_long_reply(&mut context, mark);
    }
    if timed {
        timing::note_call(&mut context, began, mark);
    }
    if context.shard.store.has_changes() {
        events::notify(context.shard, Some((context.session, spec, args)));
    }
    context.flow
}

/// Asks for the room of a reply that begins at `mark`, and logs a large one.
#[inline(never)]
fn end_long_reply(c: &mut Context<'_>, mark: Mark) {
    if matches!(c.flow, Flow::Pending(_) | Flow::Blocked) {
        return;
    }
    working_memory::limit_read(c, mark);

    let encoded = c.reply.len_since(mark);
    if encoded >= c.shard.large[1] {
        timing::note_reply(c, encoded);
    }
}

/// Runs a command as one part of a multi-shard operation. The shard where the operation began has
/// already counted it and done the memory and admission checks.
pub(crate) fn run_sub_command(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    whole: bool,
    now: Now,
) -> Started {
    base::spend(COMMAND_NS);

    let mut reply = Reply::new(session.protocol);
    let mut context = Context {
        shard,
        session,
        node,
        spec,
        args,
        now,
        reply: &mut reply,
        flow: Flow::Done,
        in_exec: whole,
        resumed: false,
        counted: false,
    };
    let mark = context.reply.mark();
    let mut done = timing::call_part(&mut context)
        .or_else(|error| working_memory::retry_if_nested(&mut context, mark, error));
    let flow = context.flow;

    // The replies of an operation's parts add up.
    let len = reply.bytes.len();
    let has_room = || room::take(len) || whole && room::with_reserve(|| room::take(len));
    if len >= MIN_ASKING_REPLY_BYTES && spec.flags.has(Flags::READONLY) && !has_room() {
        done = Err(CommandError::NoRoom);
    }
    if shard.store.has_changes() {
        events::notify(shard, Some((session, spec, args)));
    }
    if let Err(error) = done {
        if error == CommandError::NoRoom {
            shard.count_lack_of_room(spec);
        }
        reply = Reply::new(session.protocol);
        reply.error(error.text().as_bytes());
    }
    match flow {
        Flow::Done | Flow::Paused => Started::Done(SubReply::Reply(reply)),
        Flow::Close => Started::Done(SubReply::Closing(reply)),
        Flow::Pending(op) => Started::Incremental(op, reply),
        Flow::Blocked | Flow::Export(_) => {
            debug_assert!(false, "a sub-command never blocks");
            Started::Done(SubReply::Reply(reply))
        }
    }
}

/// Runs one shard's share of a one-step command or transaction. The client's shard has admitted it,
/// and counts it.
#[inline]
pub(crate) fn run_piece(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) {
    run_local(shard, session, node, spec, args, now, reply);
    if shard.store.has_changes() {
        events::notify(shard, Some((session, spec, args)));
    }
}

/// Replies with the value of one key of an MGET over several shards, which the client's shard has
/// admitted and counts.
#[inline]
pub(crate) fn read_piece(
    shard: &mut Shard,
    session: &Session,
    key: Key<'_>,
    now: Now,
    reply: &mut Reply,
) {
    pace::lookup();

    let Ok(found) = shard.store.get(session.db, key, now, !session.no_touch) else {
        return reply.null();
    };
    let is_hit = found.is_some();
    let mark = reply.mark();
    reply.value_or_null(found);
    working_memory::limit_piece(reply, mark);
    shard.stats.count_lookup(is_hit);
    if !is_hit {
        if shard.settings.notify.has(EventClass::KeyMiss) {
            events::notify_missing(shard, session.db, key);
        }
        shard.notify_changes(); // the key may have expired
    }
}

/// Whether [`admit`] would accept the command. Evicts keys if it needs room.
pub fn is_admissible(shard: &mut Shard, spec: &'static CommandSpec, now: Now) -> bool {
    (shard.availability == Availability::Open || shard.availability.rejection(spec).is_none())
        && (!spec.flags.has(Flags::DENYOOM) || shard.has_room(now))
}

/// Runs a keyless command of a multi-shard operation on the client's shard. Returns whether to
/// close the connection.
pub fn run_local(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) -> bool {
    base::spend(COMMAND_NS);

    let (flow, in_exec, resumed, counted) = (Flow::Done, true, false, false);
    let mut context =
        Context { shard, session, node, spec, args, now, reply, flow, in_exec, resumed, counted };
    let mark = context.reply.mark();
    let done = if spec.flags.has(Flags::TIMED) {
        working_memory::call_guarded(&mut context)
    } else {
        (spec.handler)(&mut context)
    };

    match done.or_else(|error| working_memory::retry_if_nested(&mut context, mark, error)) {
        Ok(()) => working_memory::limit_queued_reply(spec, context.reply, mark),
        Err(error) => context.reply.replace_by_error(mark, &error.text()),
    }
    matches!(context.flow, Flow::Close)
}

/// The EXECABORT error if the shard is unavailable or out of memory for the queued commands.
pub fn refuse_exec(shard: &mut Shard, session: &Session, now: Now) -> Option<CommandError> {
    let queue = session.transaction.iter().flat_map(|transaction| &transaction.queue);
    let has_room = |shard: &mut Shard| {
        transaction::reserve(shard, session.transaction.as_deref(), now).is_some()
    };
    transaction::rejection(shard, queue.map(|(spec, _)| *spec), has_room)
}

/// Counts the error of a command in a transaction over several shards.
pub fn count_error_in_transaction(shard: &Shard, spec: &'static CommandSpec, error: &[u8]) {
    // A script that has run has counted its own error.
    if spec.request_policy != RequestPolicy::Script || error.starts_with(b"NOSCRIPT") {
        shard.stats.count_error(error);
    }
    shard.stats.failed_calls.of(spec).add(1);
}

/// Adds a completed multi-shard operation to the command statistics.
pub fn count_operation(shard: &Shard, specs: &[&'static CommandSpec], reply: &Reply) {
    let stats = &shard.stats;
    stats.commands.add(specs.len() as u64);
    pace::each(specs).for_each(|&spec| stats.count_call_elsewhere(spec));
    shard.count_calls_of_scripts();
    let by_scripts = shard.count_errors_of_scripts();
    if let (Some(text), &[spec]) = (reply.bytes.strip_prefix(b"-"), specs) {
        // A script's own error reply has been counted already.
        if spec.request_policy != RequestPolicy::Script || by_scripts == 0 {
            stats.count_error(text);
        }
        stats.failed_calls.of(spec).add(1);
    }
}

/// Checks that the shard may run a command now: it is not loading, the journal accepts any write,
/// and `maxmemory` allows it after evicting keys if needed. Otherwise encodes the error and returns
/// `false`.
#[inline]
pub fn admit(
    shard: &mut Shard,
    session: &mut Session,
    (spec, args): (&'static CommandSpec, &Args<'_>),
    now: Now,
    reply: &mut Reply,
) -> bool {
    if shard.availability != Availability::Open
        && let Some(reason) = shard.availability.rejection(spec)
    {
        reject_unadmitted(shard, session, (spec, args), reason, now, reply);
        return false;
    }

    let has_room = match spec.flags.has(Flags::DENYOOM) {
        true => shard.has_room_for(spec, args, now),
        false if !spec.flags.has(Flags::MAY_GROW) || shard.memory_ceiling == 0 => true,
        false if spec.flags.has(Flags::KEEPS_ARGS) => {
            return admit_kept_state(shard, session, spec, args, now, reply);
        }
        false => shard.has_room_to_change(args),
    };
    if has_room {
        return true;
    }

    shard.stats.refused_out_of_memory.add(1);
    reject_unadmitted(shard, session, (spec, args), &CommandError::OutOfMemory.text(), now, reply);
    false
}

/// Like [`admit`], for a command with [`Flags::KEEPS_ARGS`] on a node whose memory is limited.
#[inline(never)]
fn admit_kept_state(
    shard: &mut Shard,
    session: &mut Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) -> bool {
    if kept_state::has_room_to_keep(session, spec, kept_bytes(shard, spec, args)) {
        return true;
    }

    session.note_refusal(spec);
    shard.stats.refused_client_memory.add(1);
    reject_unadmitted(shard, session, (spec, args), CommandError::NO_ROOM, now, reply);
    false
}

#[cold]
fn reject_unadmitted(
    shard: &mut Shard,
    session: &Session,
    (spec, args): (&'static CommandSpec, &Args<'_>),
    text: &str,
    now: Now,
    reply: &mut Reply,
) {
    count_rejected(shard, spec, text);
    reply.error(text.as_bytes());
    shard.tap_rejected((spec, args), session.peer, text.as_bytes(), now);
}

fn refuse_unknown(
    shard: &mut Shard,
    session: &mut Session,
    args: &Args<'_>,
    reply: &mut Reply,
) -> Flow {
    /// Maximum bytes of a command's arguments that an error message quotes, as in Valkey.
    const MAX_DISPLAYED: usize = 128;
    if let Some(transaction) = &mut session.transaction {
        transaction.refused = true;
    }
    session.has_refused_watch |= args.at(0) == DISCARDED_WATCH;
    let is_discarded = matches!(args.at(0), DISCARDED_REQUEST | DISCARDED_WATCH);
    shard.stats.refused_unknown.add((!is_discarded).into());
    let mut text = b"ERR ".to_vec();
    if is_discarded {
        shard.stats.refused_client_memory.add(1);
        text = CommandError::NO_ROOM.into();
    } else if session.authenticated && args.at(0).eq_ignore_ascii_case(b"psync") {
        text = server::export::NO_PSYNC.to_vec();
    } else if session.authenticated {
        let name = args.at(0);
        text.extend_from_slice(b"unknown command '");
        text.extend_from_slice(&name[..name.len().min(MAX_DISPLAYED)]);
        text.extend_from_slice(b"', with args beginning with: ");
        let mut displayed = 0;
        for arg in args.from(1) {
            if displayed >= MAX_DISPLAYED {
                break;
            }
            let part = &arg[..arg.len().min(MAX_DISPLAYED - displayed)];
            // Valkey's message cuts an argument at the first NUL.
            let part = part.split(|byte| *byte == 0).next().unwrap_or(part);
            text.push(b'\'');
            text.extend_from_slice(part);
            text.extend_from_slice(b"' ");
            displayed += part.len() + 3;
        }
    } else {
        text = b"NOAUTH Authentication required.".to_vec();
    }
    shard.stats.count_error(&text);
    match session.replies {
        ReplyMode::On => reply.error(&text),
        ReplyMode::SkipNext => session.replies = ReplyMode::On,
        ReplyMode::Off | ReplyMode::Skip => {}
    }
    Flow::Done
}

/// The error text for an unknown subcommand.
pub(crate) fn unknown_subcommand(spec: &CommandSpec, name: &[u8]) -> String {
    format!(
        "ERR unknown subcommand '{}'. Try {} HELP.",
        String::from_utf8_lossy(&name[..name.len().min(128)]),
        spec.name.to_uppercase(),
    )
}

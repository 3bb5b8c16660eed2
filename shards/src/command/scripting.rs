//! EVAL, FCALL and SCRIPT, and running a script on the shard that owns its keys.
//!
//! A script's commands execute as within EXEC. A long script yields the shard but keeps its keys
//! locked ([`crate::blocking`] holds its state). Within a transaction it cannot yield, and is
//! aborted after a time limit.

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::room::{self, Need};
use store::Key;

use super::policy::RequestPolicy;
use super::retained_memory::room_beside_catalog;
use super::working_memory::{ELEMENT_BYTES, ask};
use super::{
    Args, Availability, CommandError, CommandSpec, Context, Flags, Flow, Group, NodeApi, OwnedArgs,
    Shard, caller_of, execute, resolve,
};
use crate::blocking::BlockedCommand;
use crate::multi_shard::ScriptContext;
use crate::reply::Reply;
use crate::script::{
    Limits, Reach, Script, ScriptRequest, ScriptRun, Scripts, compiled_bytes, from_hex, hex,
};
use crate::session::{ReplyMode, ServerMode, Session};
use crate::slot::slot_of;
use crate::stripes::StripeSet;
use crate::time::{Nanos, Now};

type Done = Result<(), CommandError>;

const NO_SCRIPT: CommandError = CommandError::Text("NOSCRIPT No matching script.");
/// A script's time slice, in units of about 50 us of Lua execution. After it, the script yields to
/// other work on the shard.
const TURN: u32 = 4;
/// Number of Redis commands called by a script that use up as much of its time slice as about 50 us
/// of Lua execution.
const COMMANDS: u32 = 64;
/// Time limit of a script that cannot yield.
const ATOMIC_SCRIPT_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);

/// The memory of a script's text, tokens and compiled code, as a multiple of the text.
const SCRIPT_COPIES: usize = 4;

/// The error for clients that need keys which a script has locked for too long.
pub const BUSY: &str =
    "BUSY Valkey is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";
/// The [`BUSY`] error while a function runs.
pub const FUNCTION_BUSY: &str =
    "BUSY Valkey is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.";

/// Whether a queued command may add, replace or remove scripts or functions.
pub(crate) fn changes_scripts((spec, args): &(&'static CommandSpec, OwnedArgs)) -> bool {
    let spec = resolve(spec, &args.as_args());
    matches!(spec.name, "script|load" | "script|flush")
        || spec.changes_catalog() && spec.group == Group::Scripting
}

fn is_by_name(spec: &CommandSpec) -> bool {
    spec.name.starts_with("evalsha") || is_function_call(spec)
}

/// Whether the command is FCALL or its read-only variant.
pub fn is_function_call(spec: &CommandSpec) -> bool {
    spec.name.starts_with("fcall")
}

/// Creates the script for a call that [`script_of`] did not find in the cache.
///
/// # Errors
///
/// If the call has only the script's hash or name, or the script's first line is invalid.
pub(crate) fn unknown_script(
    spec: &CommandSpec,
    args: &Args<'_>,
) -> Result<Arc<Script>, CommandError> {
    match (is_function_call(spec), is_by_name(spec)) {
        (true, _) => Err(CommandError::Text("ERR Function not found")),
        (_, true) => Err(NO_SCRIPT),
        _ => Script::read(args.at(1)).map(Arc::new),
    }
}

/// The script or function that an EVAL, EVALSHA or FCALL calls, if this shard has it.
pub(crate) fn script_of<'a>(
    scripts: &'a Scripts,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> Option<&'a Arc<Script>> {
    match is_by_name(spec) {
        true if is_function_call(spec) => scripts.libraries.function(args.get(1)?),
        true => scripts.get(&from_hex(args.get(1)?)?),
        false => scripts.by_text(args.get(1)?),
    }
}

/// Classifies which keys a script call may access: only its declared keys, or others too. A script
/// that is not cached counts as accessing only declared keys.
pub(crate) fn reach_of(scripts: &Scripts, spec: &CommandSpec, args: &Args<'_>) -> Reach {
    script_of(scripts, spec, args).map_or(Reach::Keys, |script| script.reach)
}

/// Whether a command calls a cached script that runs in one step, like any other command.
pub fn is_one_step_script(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> bool {
    spec.request_policy == RequestPolicy::Script
        && script_of(&shard.scripts, spec, args).is_some_and(|script| has_one_step(shard, script))
}

/// With several key shards, a script that might yield costs all writes their freedom from locks.
fn has_one_step(shard: &Shard, script: &Script) -> bool {
    script.is_brief && shard.partition.key_shards() > 1
}

/// Caches the script of an incoming EVAL, because routing depends on the keys that it may access.
#[inline]
pub fn learn_script(shard: &mut Shard, spec: &'static CommandSpec, args: &Args<'_>) {
    let comes_whole = spec.request_policy == RequestPolicy::Script && !is_by_name(spec);
    if comes_whole && spec.takes(args.len()) {
        // The EVAL handler reports errors in the script.
        let _ = learn(shard, args.at(1), false);
    }
}

fn learn(shard: &mut Shard, text: &[u8], stays: bool) -> Result<Arc<Script>, CommandError> {
    ask(SCRIPT_COPIES * text.len())?;

    let (script, is_new) = shard.scripts.learn(text, stays)?;
    if is_new && !stays && shard.partition.shards() > 1 {
        shard.effects.learnt.push(script.clone());
    }
    Ok(script)
}

/// The shard state that a multi-shard operation needs to run scripts.
pub fn script_context(shard: &mut Shard, now: Now) -> ScriptContext<'_> {
    let no_room = !shard.has_room(now);
    let no_writes = no_writes(shard);
    let max_memory = max_memory(shard, shard.node_memory_estimate());
    let served = shard.routing.as_ref().map_or(StripeSet::ALL, |routing| routing.admitted);
    let started = now.mono;
    ScriptContext {
        scripts: &shard.scripts,
        no_room,
        allows_moves: no_room && shard.allows_moves(),
        no_writes,
        max_memory,
        replica_room: shard.replica_room(),
        is_replicated: is_replicated(shard),
        started,
        caller: None,
        tapped_calls: None,
        served,
    }
}

impl Shard {
    /// Adds the errors of finished scripts that have not been counted yet to the shard's error
    /// statistics, and returns their number.
    pub fn count_errors_of_scripts(&self) -> usize {
        let errors = self.scripts.take_errors();
        errors.iter().for_each(|error| self.stats.count_error(error));
        errors.len()
    }

    /// Adds the commands that scripts over several shards have called to the command statistics.
    pub(super) fn count_calls_of_scripts(&self) {
        for count in self.scripts.take_calls() {
            self.stats.commands.add(count.calls);
            (0..count.calls).for_each(|_| self.stats.count_call_elsewhere(count.spec));
            self.stats.failed_calls.of(count.spec).add(count.failures);
        }
    }
}

fn no_writes(shard: &Shard) -> Option<&'static str> {
    match shard.availability {
        Availability::NoWrites(reason) => Some(reason),
        Availability::Open | Availability::Loading => None,
    }
}

fn is_replicated(shard: &Shard) -> bool {
    shard.store.recorder.as_ref().is_some_and(|recorder| recorder.is_replicated())
}

fn recorded_bytes(shard: &Shard) -> usize {
    shard.store.recorder.as_ref().map_or(0, |recorder| recorder.recorded_bytes())
}

/// Bytes that a script may allocate if its shards store `data_bytes`. The limit grows with the
/// data, because a script that pops elements and runs out of memory before storing them again would
/// lose them.
fn max_memory(shard: &Shard, data_bytes: u64) -> usize {
    /// Factor by which short strings take more memory in Lua than in the store.
    const LUA_OVERHEAD: u64 = 4;
    let limit = match shard.settings.script_memory_limit {
        0 => u64::MAX,
        base => base.saturating_add(data_bytes * LUA_OVERHEAD),
    };
    limit.min(isize::MAX as u64) as usize
}

/// The limits and session settings for a script of this client.
fn limits_of(shard: &Shard, session: &Session, spec: &CommandSpec, no_room: bool) -> Limits {
    Limits {
        protocol: session.protocol,
        db: session.db,
        mode: session.mode,
        read_only: spec.flags.has(Flags::READONLY),
        no_room,
        allows_moves: no_room && shard.allows_moves(),
        no_writes: no_writes(shard),
        max_memory: max_memory(shard, shard.memory_used() as u64),
        replica_room: shard.replica_room(),
        is_replicated: is_replicated(shard),
    }
}

pub(super) fn eval(c: &mut Context<'_>) -> Done {
    if is_function_call(c.spec) {
        let Some(function) = script_of(&c.shard.scripts, c.spec, c.args) else {
            return unknown_script(c.spec, c.args).map(drop);
        };
        // The call was routed to this shard for an earlier version, which needed only its keys.
        if function.reach != Reach::Keys
            && !c.in_exec
            && c.session.mode == ServerMode::Standalone
            && !c.shard.partition.owns_all_keys(c.shard.id)
        {
            return Err(CommandError::Text("TRYAGAIN The function has just been replaced"));
        }
        crate::script::check_function_key_count(c.args)?;
    } else if is_by_name(c.spec) && c.args.at(1).len() != 40 {
        return Err(NO_SCRIPT);
    }
    // Prefetch the first key while the script is being prepared.
    let mut first = (crate::script::check_key_count(c.args)? > 0).then(|| c.key(3));
    let db = c.session.db;
    first.iter().for_each(|key| c.shard.store.prefetch_head(db, key.at));
    let script = match script_of(&c.shard.scripts, c.spec, c.args).cloned() {
        Some(script) => script,
        None if is_by_name(c.spec) => return Err(NO_SCRIPT),
        None => learn(c.shard, c.args.at(1), false)?,
    };
    first.iter().for_each(|key| c.shard.store.prefetch_line(db, key.at));
    c.shard.scripts.touch(&script.sha);
    c.shard.stats.all_slots_scripts.add((script.reach == Reach::Anything).into());
    // Nothing is evicted between the commands of a transaction.
    let has_room = if c.in_exec { c.shard.transaction_has_room } else { c.shard.has_room(c.now) };
    let limits = limits_of(c.shard, c.session, c.spec, !has_room);
    if c.args.is_large() {
        // The run copies its arguments, and Lua does so again.
        ask(2 * c.args.encoded_len() + c.args.len() * ELEMENT_BYTES)?;
    }
    let may_yield = !has_one_step(c.shard, &script);
    let mut run = c.shard.scripts.begin(script, c.args, limits, c.now.mono)?;
    run.caller = caller_of(c.shard, c.session);
    let recorded = c.shard.store.recorder.as_mut().map(|recorder| recorder.mark());
    if let Some(key) = &mut first {
        key.hint = c.shard.store.prefetch_entry(db, key.at);
    }
    let protocol = c.session.protocol;
    let _transaction = base::quota::Transaction::begin();
    let done = loop {
        let done = go_on(c.shard, c.session, c.node, (&mut run, first), c.now, c.in_exec);
        if done || may_yield {
            break done;
        }
    };
    (c.session.protocol, c.session.db) = (protocol, db);
    if done {
        let mark = c.reply.mark();
        run.finish(c.reply);
        c.shard.count_errors_of_scripts();
        if c.counted && c.reply.is_error_since(mark) {
            c.shard.stats.failed_calls.of(c.spec).add(1);
        }
        return Ok(());
    }
    c.flow = Flow::Blocked;
    let Session { no_touch, mode, replies, .. } = *c.session;
    c.shard.effects.blocked = Some(Box::new(BlockedCommand {
        spec: c.spec,
        args: c.args.to_owned(),
        db,
        protocol,
        no_touch,
        mode,
        until: None,
        silent: replies != ReplyMode::On,
        spent: Nanos(0),
        script: Some((run, recorded)),
    }));
    Ok(())
}

/// Resumes a Lua script that has yielded with its keys still locked. `session` represents the
/// client that called it. Returns `true` when the script is done.
pub fn resume_script(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    run: &mut ScriptRun,
    now: Now,
) -> bool {
    let _transaction = base::quota::Transaction::begin();
    go_on(shard, session, node, (run, None), now, false)
}

/// Runs a script until it ends or yields. `first` is the script's first declared key, already
/// hashed.
fn go_on(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    (run, first): (&mut ScriptRun, Option<Key<'_>>),
    now: Now,
    uninterrupted: bool,
) -> bool {
    let (mut pauses, mut commands) = (0, 0);
    let mut began = None;
    let done = loop {
        let requested = run.advance();
        if run.caller.is_some() {
            shard.report_script_events(node, Some(session), now);
        }
        match requested {
            ScriptRequest::Done => break true,
            ScriptRequest::Pause => pauses += 1,
            ScriptRequest::Command(spec) => {
                reply(shard, session, node, (run, first), spec, now);
                commands += 1;
                if commands % COMMANDS != 0 {
                    continue;
                }
                pauses += 1;
            }
        }
        if pauses < TURN {
            continue;
        }
        if !uninterrupted {
            break false;
        }
        let time = node.monotonic();
        if time.since(*began.get_or_insert(time)) > ATOMIC_SCRIPT_TIMEOUT {
            run.abort("the script took longer than it may within a transaction");
        }
    };

    shard.effects.log.append(&mut run.take_log());
    done
}

/// Executes a command that a script has called.
fn reply(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    (run, first): (&mut ScriptRun, Option<Key<'_>>),
    spec: &'static CommandSpec,
    now: Now,
) {
    (session.db, session.protocol) = (run.db, run.protocol());
    session.commands += 1;
    let (call, reply) = run.command();
    let mut args = call.as_args();
    if let Some(key) = first
        && let Ok(number @ 1..) = u32::try_from(spec.keys.first)
        && args.get(number as usize) == Some(key.bytes)
    {
        args = args.with_key(number, key.at, key.hint);
    }
    let partition = spec.partition(shard.partition);
    let is_local = |slot| partition.home(slot) == shard.id && shard.script_may_use(session, slot);
    if (!partition.owns_all_keys(shard.id) || shard.routing.is_some())
        && !spec.keys.of(&args).all(|n| is_local(slot_of(args.at(n))))
    {
        let reason = match shard.is_cluster_for(session) {
            true => "ERR Script attempted to access a non local key in a cluster node",
            false => "ERR Script attempted to access a key of another shard",
        };
        shard.stats.count_error(reason);
        reply.error(reason.as_bytes());
        if spec.group == Group::Limits && !shard.is_cluster_for(session) {
            run.script().require_other_shards();
        }
        return;
    }

    let recorded_before = spec.flags.has(Flags::WRITE).then(|| recorded_bytes(shard));
    execute(shard, session, node, spec, &args, now, reply, true);
    reply.flatten_if_room();

    run.db = session.db;
    if let Some(before) = recorded_before {
        run.growth.recorded_bytes += recorded_bytes(shard).saturating_sub(before);
    }
}

pub(super) fn load(c: &mut Context<'_>) -> Done {
    // Clients load their scripts again at each start, also on a full node.
    let text = c.args.at(2);
    let is_known = c.shard.scripts.by_text(text).is_some();
    let kept = if c.shard.stores_scripts() { room_beside_catalog(c.shard, text.len()) } else { 0 };
    if !is_known && !room::has(Need::Write, compiled_bytes(text) + kept) {
        return Err(CommandError::NoRoom);
    }

    let script = learn(c.shard, c.args.at(2), true)?;
    c.shard.store_script(&script);
    c.reply.bulk(&hex(&script.sha));
    Ok(())
}

pub(super) fn exists(c: &mut Context<'_>) -> Done {
    c.reply.array(c.args.len() - 2);
    for name in c.args.from(2) {
        let known = from_hex(name).is_some_and(|sha| c.shard.scripts.get(&sha).is_some());
        c.reply.integer(known.into());
    }
    Ok(())
}

/// SCRIPT DEBUG. There is no debugger: it can be turned off, but not on.
pub(super) fn debug(c: &mut Context<'_>) -> Done {
    match c.args.at(2).to_ascii_lowercase().as_slice() {
        b"no" => c.reply.ok(),
        b"yes" | b"sync" => return Err(CommandError::Text("ERR There is no debugger for scripts")),
        _ => return Err(CommandError::Text("ERR Use SCRIPT DEBUG YES/SYNC/NO")),
    }
    Ok(())
}

pub(super) fn show(c: &mut Context<'_>) -> Done {
    let script = from_hex(c.args.at(2)).and_then(|sha| c.shard.scripts.get(&sha));
    let script = script.ok_or(NO_SCRIPT)?;
    c.reply.guarded(|reply| reply.bulk(&script.text))
}

pub(super) fn flush(c: &mut Context<'_>) -> Done {
    let known =
        |word: &[u8]| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
    if c.args.len() > 3 || c.args.get(2).is_some_and(|word| !known(word)) {
        return Err(CommandError::Text("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    c.shard.remove_stored_scripts();
    c.shard.scripts.flush();
    c.reply.ok();
    Ok(())
}

pub(super) fn kill(c: &mut Context<'_>) -> Done {
    let of_functions = c.spec.name == "function|kill";
    match c.shard.scripts.kill(of_functions) {
        Some(true) => c.reply.ok(),
        Some(false) => {
            return Err(CommandError::Text(
                "UNKILLABLE Sorry the script already executed write commands against the dataset. \
                 You can either wait the script termination or kill the server in a hard way using \
                 the SHUTDOWN NOSAVE command.",
            ));
        }
        None if of_functions && c.shard.scripts.is_running() => {
            return Err(CommandError::Text(BUSY));
        }
        None if c.shard.scripts.is_running() => {
            return Err(CommandError::Text(FUNCTION_BUSY));
        }
        None => {
            return Err(CommandError::Text("NOTBUSY No scripts in execution right now."));
        }
    }
    Ok(())
}

/// The error reply for a script that could not start.
pub(crate) fn refused_script(error: &CommandError) -> Reply {
    let mut reply = Reply::default();
    reply.error(error.text().as_bytes());
    reply
}

//! Redis-compatible Lua scripting.
//!
//! Holds a shard's script cache, the Lua states, and the rules for which commands a script may
//! call. This module executes no command: a script is suspended at each call
//! ([`ScriptRun::advance`]), and the caller supplies the reply. The same code therefore runs
//! scripts on one shard and across shards (`crate::multi_shard`).
//!
//! ```text
//! source -> Script (SHA, flags, keys) -> ScriptRun: advance -> Command -> reply -> ... -> Done
//! ```

#![deny(unsafe_code)]

mod api;
mod arguments;
mod bits;
mod block_cache;
mod caller;
mod convert;
mod engine;
pub mod filter;
mod growth;
mod idle_states;
mod json;
mod key_analysis;
mod large_result;
mod library;
mod matcher;
mod msgpack;
mod native;
mod packing;
mod patterns;
mod preemption;
mod run;
mod sha1;
mod stack;
mod state;
mod steps;
mod text;
mod unknown_commands;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::rc::Rc;
use std::sync::Arc;

pub use caller::Caller;
pub(crate) use caller::ScriptEvent;
pub use engine::DEFAULT_MEMORY_LIMIT;
pub(crate) use engine::NO_ROOM_SUFFIX;
pub use key_analysis::Reach;
pub(crate) use library::{Libraries, Library, read_metadata};
pub(crate) use run::check_function_key_count;
pub use run::{Limits, RunControl, ScriptRequest, ScriptRun, check_key_count};
pub use sha1::{Sha, from_hex, hex};
pub(crate) use state::compiled_bytes;
pub use steps::disable_core_yields;
pub use text::{Script, ScriptFlags};

use crate::command::{Args, CommandError, CommandSpec, OwnedArgs};
use crate::rng::Rng;
use crate::time::Nanos;
use engine::Engine;
use idle_states::IdleStates;
use unknown_commands::UnknownCommands;

/// Maximum cached EVAL scripts. Scripts from SCRIPT LOAD are not counted and stay until flushed.
pub const EVALUATED_MAX: usize = 500;

/// An entry of the script cache.
#[derive(Debug)]
struct Known {
    script: Arc<Script>,
    /// Whether SCRIPT LOAD added the script, which exempts it from eviction.
    stays: bool,
    /// The value of the script cache's use counter (`Scripts::uses`) when this script was last
    /// used, for LRU eviction.
    used: u64,
}

/// How often scripts have called one command.
#[derive(Debug)]
pub(crate) struct CallCount {
    pub(crate) spec: &'static CommandSpec,
    pub(crate) calls: u64,
    pub(crate) failures: u64,
}

/// State shared by a shard's scripts: idle Lua states, running scripts, and errors and events that
/// the shard has yet to collect.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    idle: RefCell<IdleStates>,
    /// An argument buffer for the next script, so that starting one does not allocate.
    spare_args: RefCell<Option<OwnedArgs>>,
    running: RefCell<Vec<Rc<RunControl>>>,
    /// Error replies not yet counted in `INFO errorstats`.
    errors: RefCell<Vec<Vec<u8>>>,
    /// Calls of scripts over several shards that are not yet counted in `INFO commandstats`.
    calls: RefCell<Vec<CallCount>>,
    events: RefCell<Vec<ScriptEvent>>,
    unknown_commands: RefCell<UnknownCommands>,
    needs_heap_trim: Cell<bool>,
    seed: Cell<u64>,
}

impl Pool {
    fn count_call(&self, spec: &'static CommandSpec, has_failed: bool) {
        let mut counts = self.calls.borrow_mut();
        let failures = u64::from(has_failed);
        match counts.iter_mut().find(|count| std::ptr::eq(count.spec, spec)) {
            Some(count) => {
                count.calls += 1;
                count.failures += failures;
            }
            None => counts.push(CallCount { spec, calls: 1, failures }),
        }
    }

    fn take(&self) -> Result<Engine, CommandError> {
        if let Some(engine) = self.idle.borrow_mut().pop() {
            return Ok(engine);
        }
        self.seed.set(self.seed.get().wrapping_add(1));
        Engine::new(Rng::new(self.seed.get()).draw())
    }

    fn put(&self, mut engine: Engine) {
        if engine.exchange().needs_heap_trim {
            self.needs_heap_trim.set(true);
        }
        self.idle.borrow_mut().push(engine);
    }
}

/// Hasher for SHA-1 digests: their first eight bytes are already uniform.
#[derive(Default)]
struct FirstBytes(u64);

impl Hasher for FirstBytes {
    fn write(&mut self, bytes: &[u8]) {
        if let Some(first) = bytes.first_chunk::<8>() {
            self.0 = u64::from_le_bytes(*first);
        }
    }

    fn write_usize(&mut self, _: usize) {} // all digests have the same length

    fn finish(&self) -> u64 {
        self.0
    }
}

/// The scripts of one shard.
#[derive(Debug, Default)]
pub struct Scripts {
    known: HashMap<Sha, Known, BuildHasherDefault<FirstBytes>>,
    /// Total length of the texts in `known`.
    text_bytes: usize,
    /// Maps a fast hash of the source to its SHA-1, so that EVAL need not compute the digest each
    /// time. A tree needs no second hash to resist chosen keys.
    by_text: BTreeMap<u64, Sha>,
    uses: u64,
    evaluated: usize,
    pub(crate) pool: Rc<Pool>,
    pub(crate) libraries: Libraries,
}

fn text_hash(text: &[u8]) -> u64 {
    rapidhash::v3::rapidhash_v3(text)
}

impl Scripts {
    /// Creates an empty cache. `seed` seeds `math.random`.
    pub fn new(seed: u64) -> Self {
        let scripts = Self::default();
        scripts.pool.seed.set(seed);
        scripts
    }

    /// Number of cached scripts.
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Whether no script is cached.
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Total size of the cached sources.
    pub fn text_bytes(&self) -> usize {
        self.text_bytes
    }

    /// Looks up a script by its SHA-1.
    pub fn get(&self, sha: &Sha) -> Option<&Arc<Script>> {
        self.known.get(sha).map(|known| &known.script)
    }

    /// The cached scripts that were added by SCRIPT LOAD rather than EVAL.
    pub(crate) fn loaded(&self) -> impl Iterator<Item = &Arc<Script>> {
        self.known.values().filter(|known| known.stays).map(|known| &known.script)
    }

    /// Looks up a script by its SHA-1, among those that SCRIPT LOAD has added.
    pub(crate) fn get_loaded(&self, sha: &Sha) -> Option<&Arc<Script>> {
        self.known.get(sha).filter(|known| known.stays).map(|known| &known.script)
    }

    /// Removes a script that SCRIPT LOAD has added from the cache.
    pub(crate) fn unload(&mut self, sha: &Sha) {
        if let Some(script) = self.get_loaded(sha).cloned() {
            self.text_bytes -= self.known.remove(sha).map_or(0, |known| known.script.text.len());
            self.by_text.remove(&text_hash(&script.text));
        }
    }

    /// Looks up a script by its source.
    pub fn by_text(&self, text: &[u8]) -> Option<&Arc<Script>> {
        let script = self.get(self.by_text.get(&text_hash(text))?)?;
        (*script.text == *text).then_some(script)
    }

    /// Marks a script as recently used.
    pub(crate) fn touch(&mut self, sha: &Sha) {
        self.uses += 1;
        if let Some(known) = self.known.get_mut(sha) {
            known.used = self.uses;
        }
    }

    /// Compiles and caches a script; `stays` pins it, for SCRIPT LOAD. Also returns whether it is
    /// new, in which case the other shards need it too.
    ///
    /// # Errors
    /// Fails if the source does not compile.
    pub fn learn(&mut self, text: &[u8], stays: bool) -> Result<(Arc<Script>, bool), CommandError> {
        if let Some(script) = self.by_text(text).cloned() {
            self.keep(&script.sha, stays);
            return Ok((script, false));
        }
        let script = Arc::new(Script::read(text)?);
        let mut engine = self.pool.take()?;
        let loaded = engine.load(&script);
        self.pool.put(engine);
        loaded?;
        self.add(script.clone(), stays);
        Ok((script, true))
    }

    fn keep(&mut self, sha: &Sha, stays: bool) {
        if stays
            && let Some(known) = self.known.get_mut(sha)
            && !std::mem::replace(&mut known.stays, true)
        {
            self.evaluated -= 1;
        }
    }

    /// Caches a script that another shard has compiled. `stays` exempts it from eviction, as for
    /// SCRIPT LOAD.
    pub fn add(&mut self, script: Arc<Script>, stays: bool) {
        if self.known.contains_key(&script.sha) {
            return self.keep(&script.sha, stays);
        }
        if !stays {
            if self.evaluated == EVALUATED_MAX {
                self.forget_oldest();
            }
            self.shrink_if_short();
            self.evaluated += 1;
        }
        self.uses += 1;
        self.by_text.insert(text_hash(&script.text), script.sha);
        self.text_bytes += script.text.len();
        self.known.insert(script.sha, Known { script, stays, used: self.uses });
    }

    /// Forgets old scripts of EVAL while the node is short of room. Clients send them again.
    fn shrink_if_short(&mut self) {
        let evaluated_bytes = |scripts: &Self| {
            let evaluated = scripts.known.values().filter(|known| !known.stays);
            evaluated.map(|known| known.script.text.len() as u64).sum()
        };

        while base::room::is_long_queue(self.text_bytes as u64)
            && base::room::is_long_queue(evaluated_bytes(self))
        {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let evaluated = self.known.iter().filter(|(_, known)| !known.stays);
        let oldest = evaluated.min_by_key(|(_, known)| known.used).map(|(sha, _)| *sha);
        oldest.iter().for_each(|sha| self.forget(sha));
    }

    /// Removes a script that EVAL has added.
    pub(crate) fn forget(&mut self, sha: &Sha) {
        if let Some(known) = self.known.remove(sha) {
            self.text_bytes -= known.script.text.len();
            self.by_text.remove(&text_hash(&known.script.text));
            self.evaluated -= 1;
        }
    }

    /// Empties the cache (SCRIPT FLUSH).
    pub fn flush(&mut self) {
        self.known.clear();
        self.text_bytes = 0;
        self.by_text.clear();
        self.evaluated = 0;
        self.pool.idle.borrow_mut().clear();
    }

    /// Frees a Lua state that has been idle for long, if there is one. Called once per event loop
    /// iteration. Returns a time for which the caller must set a timer, to call this again.
    #[inline]
    pub fn expire_idle_states(&self, now: Nanos) -> Option<Nanos> {
        self.pool.idle.borrow_mut().expire(now)
    }

    /// Prepares a script, which starts at the first [`ScriptRun::advance`]. `args` are the arguments
    /// of EVAL or EVALSHA.
    ///
    /// # Errors
    /// Fails if the key count is invalid, or the script's flags forbid running it now.
    pub fn begin(
        &self,
        script: Arc<Script>,
        args: &Args<'_>,
        limits: Limits,
        now: Nanos,
    ) -> Result<ScriptRun, CommandError> {
        ScriptRun::new(&self.pool, script, args, limits, now)
    }

    /// Takes the scripts' pending events for client tracking, MONITOR and the ACL log.
    pub(crate) fn take_events(&self) -> Vec<ScriptEvent> {
        self.pool.events.take()
    }

    /// Whether a script or function runs.
    pub(crate) fn is_running(&self) -> bool {
        !self.pool.running.borrow().is_empty()
    }

    /// The state of the longest-running FCALL on this shard, if any.
    pub(crate) fn running_function(&self) -> Option<Rc<RunControl>> {
        self.pool.running.borrow().iter().find(|control| control.function.is_some()).cloned()
    }

    /// Takes the errors of finished scripts that are not yet counted in `INFO errorstats`: those of
    /// rejected commands, and the scripts' own error replies.
    pub(crate) fn take_errors(&self) -> Vec<Vec<u8>> {
        self.pool.errors.take()
    }

    /// Takes the calls of scripts over several shards that are not yet counted in `INFO commandstats`.
    pub(crate) fn take_calls(&self) -> Vec<CallCount> {
        self.pool.calls.take()
    }

    /// Whether a script has freed a large Lua heap since the last call.
    pub(crate) fn take_heap_trim_request(&self) -> bool {
        self.pool.needs_heap_trim.take()
    }

    /// Takes the next name of an unknown command that a script has called, for the log. Each name
    /// is returned once.
    #[inline]
    pub fn next_unknown_command(&self) -> Option<String> {
        self.pool.unknown_commands.borrow_mut().next_unreported()
    }

    /// Whether [`Self::next_unknown_command`] has a name to return.
    #[inline]
    pub fn has_unknown_command(&self) -> bool {
        self.pool.unknown_commands.borrow().has_unreported()
    }

    /// Kills the running scripts that have not written (SCRIPT KILL, FUNCTION KILL). Returns `None`
    /// if none is running, and `Some(false)` if all have written.
    pub fn kill(&self, of_functions: bool) -> Option<bool> {
        let mut running = self.pool.running.borrow().clone();
        running.retain(|control| control.function.is_some() == of_functions);
        running.first()?;
        let mut killed = false;
        for control in running.iter().filter(|control| !control.has_written.get()) {
            control.killed.set(true);
            killed = true;
        }
        Some(killed)
    }
}

#[cfg(test)]
mod hash_tests;
#[cfg(test)]
pub(crate) mod tests;

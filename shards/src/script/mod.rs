//! Lua scripts, as Redis has them.
//!
//! Owns the texts that a shard knows, the Lua states that run them, and the rules for what a script may
//! call. Runs no command: a script stops where it calls one ([`ScriptRun::next`]), and whoever has the
//! keys answers it. So the same code runs a script at the home of its keys, and one whose keys are at
//! home on many shards (`crate::multi_shard`).
//!
//! ```text
//! text -> Script (name, flags, reach) -> ScriptRun: next -> Command -> answer -> next ... -> Done
//! ```

#![deny(unsafe_code)]

mod api;
mod arguments;
mod bits;
mod caller;
mod convert;
mod engine;
mod json;
mod library;
mod matcher;
mod msgpack;
mod packing;
mod patterns;
mod reach;
mod run;
mod sha1;
mod stack;
mod state;
mod text;
mod unknown_commands;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::rc::Rc;
use std::sync::Arc;

pub use caller::Caller;
pub(crate) use caller::ScriptEvent;
pub use engine::DEFAULT_MEMORY_LIMIT;
pub(crate) use library::{Libraries, read_metadata};
pub use reach::Reach;
pub(crate) use run::check_function_key_count;
pub use run::{Asked, Limits, RunControl, ScriptRun, check_key_count};
pub use sha1::{Sha, from_hex, hex};
pub use text::{Script, ScriptFlags};

use crate::command::{Args, CommandError};
use crate::rng::Rng;
use crate::time::Nanos;
use engine::Engine;
use unknown_commands::UnknownCommands;

/// Scripts that EVAL has brought and that are kept; those of SCRIPT LOAD stay until they are flushed.
pub const EVALUATED_MAX: usize = 500;
/// States that are kept for the next script. More run only while scripts wait for others.
const IDLE_MAX: usize = 4;

/// A script, and what this shard knows about its use.
#[derive(Debug)]
struct Known {
    script: Arc<Script>,
    /// Whether SCRIPT LOAD has brought it.
    stays: bool,
    /// When it was used last, as a count of uses.
    used: u64,
}

/// What scripts of a shard share: idle states, and those that run.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    idle: RefCell<Vec<Engine>>,
    running: RefCell<Vec<Rc<RunControl>>>,
    /// Errors that nobody has counted yet.
    errors: RefCell<Vec<Vec<u8>>>,
    events: RefCell<Vec<ScriptEvent>>,
    unknown_commands: RefCell<UnknownCommands>,
    seed: Cell<u64>,
}

impl Pool {
    fn take(&self) -> Result<Engine, CommandError> {
        if let Some(engine) = self.idle.borrow_mut().pop() {
            return Ok(engine);
        }
        self.seed.set(self.seed.get().wrapping_add(1));
        Engine::new(Rng::new(self.seed.get()).draw())
    }

    fn put(&self, engine: Engine) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_MAX {
            idle.push(engine);
        }
    }
}

/// A name is a hash already: its first bytes do.
#[derive(Default)]
struct FirstBytes(u64);

impl Hasher for FirstBytes {
    fn write(&mut self, bytes: &[u8]) {
        if let Some(first) = bytes.first_chunk::<8>() {
            self.0 = u64::from_le_bytes(*first);
        }
    }

    fn write_usize(&mut self, _: usize) {} // all names are of one length

    fn finish(&self) -> u64 {
        self.0
    }
}

/// The scripts of one shard.
#[derive(Debug, Default)]
pub struct Scripts {
    known: HashMap<Sha, Known, BuildHasherDefault<FirstBytes>>,
    /// Names by a hash of the text, so that a script that comes whole is not digested each time.
    by_text: HashMap<u64, Sha>,
    uses: u64,
    evaluated: usize,
    pool: Rc<Pool>,
    pub(crate) libraries: Libraries,
}

fn text_hash(text: &[u8]) -> u64 {
    rapidhash::v3::rapidhash_v3(text)
}

impl Scripts {
    /// None yet; `seed` is that of their random numbers.
    pub fn new(seed: u64) -> Self {
        let scripts = Self::default();
        scripts.pool.seed.set(seed);
        scripts
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Bytes of their texts.
    pub fn text_bytes(&self) -> usize {
        self.known.values().map(|known| known.script.text.len()).sum()
    }

    /// A script by its name.
    pub fn get(&self, sha: &Sha) -> Option<&Arc<Script>> {
        self.known.get(sha).map(|known| &known.script)
    }

    /// A script by its text.
    pub fn by_text(&self, text: &[u8]) -> Option<&Arc<Script>> {
        let script = self.get(self.by_text.get(&text_hash(text))?)?;
        (*script.text == *text).then_some(script)
    }

    /// Notes that a script is used.
    pub(crate) fn touch(&mut self, sha: &Sha) {
        self.uses += 1;
        if let Some(known) = self.known.get_mut(sha) {
            known.used = self.uses;
        }
    }

    /// Learns a text, unless it is known; `stays` for SCRIPT LOAD. Says whether it is new, so that the
    /// other shards are to learn it, too.
    ///
    /// # Errors
    /// When it is no Lua.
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

    /// Adds a script that another shard has learnt.
    pub fn add(&mut self, script: Arc<Script>, stays: bool) {
        if self.known.contains_key(&script.sha) {
            return self.keep(&script.sha, stays);
        }
        if !stays {
            if self.evaluated == EVALUATED_MAX {
                self.forget_oldest();
            }
            self.evaluated += 1;
        }
        self.uses += 1;
        self.by_text.insert(text_hash(&script.text), script.sha);
        self.known.insert(script.sha, Known { script, stays, used: self.uses });
    }

    fn forget_oldest(&mut self) {
        let evaluated = self.known.iter().filter(|(_, known)| !known.stays);
        let oldest = evaluated.min_by_key(|(_, known)| known.used).map(|(sha, _)| *sha);
        if let Some(known) = oldest.and_then(|sha| self.known.remove(&sha)) {
            self.by_text.remove(&text_hash(&known.script.text));
            self.evaluated -= 1;
        }
    }

    /// Forgets all of them (SCRIPT FLUSH).
    pub fn flush(&mut self) {
        self.known.clear();
        self.by_text.clear();
        self.evaluated = 0;
        self.pool.idle.borrow_mut().clear();
    }

    /// Begins a script for a client: `args` are those of EVAL or EVALSHA.
    ///
    /// # Errors
    /// When its number of keys is none, or the script may not run as it says itself.
    pub fn begin(
        &self,
        script: Arc<Script>,
        args: &Args<'_>,
        limits: Limits,
        now: Nanos,
    ) -> Result<ScriptRun, CommandError> {
        ScriptRun::new(&self.pool, script, args, limits, now)
    }

    /// What scripts with a [`Caller`] have done since the last call.
    pub(crate) fn take_events(&self) -> Vec<ScriptEvent> {
        self.pool.events.take()
    }

    /// Whether a script or function runs.
    pub(crate) fn is_running(&self) -> bool {
        !self.pool.running.borrow().is_empty()
    }

    /// The function that has run longest, if any runs.
    pub(crate) fn running_function(&self) -> Option<Rc<RunControl>> {
        self.pool.running.borrow().iter().find(|control| control.function.is_some()).cloned()
    }

    /// Errors of scripts that have ended, as far as no command has counted them: of calls that were
    /// refused, and those that scripts have replied with.
    pub(crate) fn take_errors(&self) -> Vec<Vec<u8>> {
        self.pool.errors.take()
    }

    /// The name of an unknown command that a script has called. Each name is returned once.
    pub fn next_unknown_command(&self) -> Option<String> {
        self.pool.unknown_commands.borrow_mut().next_unreported()
    }

    /// Ends a script that runs and has written nothing (SCRIPT KILL); `None` when none runs, `false`
    /// when it has written.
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
mod tests;

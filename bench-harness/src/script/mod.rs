//! Lua scripts with wrk's API.
//!
//! Each load thread has an interpreter of its own, which runs `init`, `request` and `response`.
//! One more interpreter runs `setup` before the load and `done` after it.

mod interpreter;
mod luajit;
mod source;
mod statistics;
mod thread;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use crate::clients::http::Request;
use crate::run::Outcome;
use crate::statuses::Statuses;
use crate::target::{self, Target};
use thread::{Address, ThreadHandle};

pub(crate) use interpreter::Interpreter;
pub(crate) use thread::ScriptThread;

/// A Lua script for the load generator, and the initial values of its `wrk` table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Script {
    /// The path of the Lua script. Without a script, the default request is sent, formatted as wrk
    /// would.
    pub(crate) file: Option<PathBuf>,
    /// The `args` table for the script's `init` callback: the URL at index 0, then the arguments
    /// from the command line.
    pub(crate) args: Vec<String>,
    /// The HTTP request that is sent unless the Lua script changes it or defines `request()`.
    pub(crate) request: Request,
    /// The expected statuses, or `None` for any from 200 to 399.
    pub(crate) status: Option<Statuses>,
    /// Whether the script's output goes to standard error, because standard output carries the JSON
    /// result.
    pub(crate) prints_to_stderr: bool,
}

/// Why a script ended the run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScriptError {
    #[error("--script {path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{0}")]
    Lua(#[from] mlua::Error),
    #[error("{0}\nscripts run in Lua 5.1, which has no goto")]
    Goto(mlua::Error),
    #[error("{function} failed: {source}")]
    Call { function: String, source: mlua::Error },
    #[error("{function} returned {found}; expected a request as a string, as from wrk.format()")]
    NotString { function: String, found: &'static str },
    #[error("{function} returned an invalid HTTP request: {reason}")]
    InvalidRequest { function: String, reason: &'static str },
}

/// The Lua interpreters of one run: one for each load thread, and one for `setup` and `done`.
#[derive(Debug)]
pub(crate) struct Session {
    main: Interpreter,
    threads: Vec<ScriptThread>,
}

impl Session {
    /// Loads the script, and calls `setup` and `init` for one thread after the other.
    pub(crate) fn start(
        script: &Script,
        target: &Target,
        threads: usize,
        seed: u64,
    ) -> Result<Self, ScriptError> {
        let main = Interpreter::load(script, target, seed)?;
        let is_reachable =
            |address: &SocketAddr| *address == target.address || target::probe(*address).is_ok();
        let reachable = target.addresses.iter().copied().filter(is_reachable);
        main.wrk().set("addrs", reachable.map(Address).collect::<Vec<_>>())?;
        let mut session = Self { main, threads: Vec::new() };
        for number in 1..=threads as u64 {
            let interpreter = Interpreter::load(script, target, seed ^ (number << 32))?;
            let thread = ScriptThread {
                control: Arc::new(thread::ThreadSettings::new(target.address)),
                interpreter: Arc::new(Mutex::new(interpreter)),
            };
            thread.lock().wrk().set("thread", ThreadHandle::for_own_script(&thread))?;
            session.main.call_if_defined("setup", ThreadHandle::for_setup(&thread))?;
            thread.lock().init(&script.args)?;
            session.threads.push(thread);
        }
        Ok(session)
    }

    /// The Lua script instance of each load thread, in thread order.
    pub(crate) fn threads(&self) -> &[ScriptThread] {
        &self.threads
    }

    /// Calls `done` with the results of the run.
    pub(crate) fn finish(&self, outcome: &Outcome) -> Result<(), ScriptError> {
        self.main.call_if_defined("done", statistics::arguments(self.main.lua(), outcome)?)
    }

    /// Writes out buffered output of the script, so that it precedes the report.
    pub(crate) fn flush_output(&self) -> Result<(), ScriptError> {
        self.main.flush_output()
    }
}

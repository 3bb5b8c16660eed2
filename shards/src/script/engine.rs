//! A Lua state on a stack of its own, so that a script can stop anywhere and go on later.
//!
//! Owns the stack, the state, and the [`Exchange`] through which the script and its host talk. Both run
//! on one thread and never at the same time:
//!
//! ```text
//! host   begin ------> answer -------> resume -------> the reply
//!          |      ^      |        ^      |        ^
//! script   +-> Call      +-> Pause       +-> Idle
//! ```
//!
//! A state runs one script at a time: two that have stopped in the middle would share what Lua's
//! binding keeps of a call.
//!
//! Unsafe because script and host reach the exchange by a pointer: each while the other stands still,
//! and neither keeps a reference beyond that. Its box is freed once the script's stack has ended.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ptr;
use std::sync::Arc;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

use super::library::Registration;
use super::matcher::Failure;
use super::state::{Registered, State};
use super::text::Script;
use crate::command::{Args, CommandError, OwnedArgs};
use crate::reply::{Protocol, Reply};

/// Default of `script-memory-limit`, and the limit while a script is compiled.
pub const DEFAULT_MEMORY_LIMIT: usize = 128 << 20;
/// Longest string that a library function builds outside of Lua's memory.
pub(super) const MAX_RESULT_BYTES: usize = 128 << 20;
/// Addresses of a stack; memory is taken as it is used. Lua calls C up to 200 levels deep, and tables
/// within tables are written one level of calls each.
const STACK_BYTES: usize = 16 << 20;

/// Pauses after which the code of a library must have ended: about half a second. Counting them
/// gives the same result on every shard.
const MAX_LOAD_PAUSES: u32 = 10_000;

/// Why a script has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// It calls a command and wants its reply.
    Call,
    /// It asks whether its user may run a command.
    Check,
    /// It has run for long and may go on.
    Pause,
    /// It has ended.
    Idle,
}

/// What a state is to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Load,
    LoadLibrary,
    Run,
    End,
}

/// What host and script tell each other.
pub(super) struct Exchange {
    yielder: *const Yielder<(), Event>,
    request: Request,
    /// The script that runs.
    pub(super) script: Option<Arc<Script>>,
    /// Its keys, and its other arguments behind them.
    pub(super) args: OwnedArgs,
    /// How many of them are keys.
    pub(super) keys: usize,
    /// Bytes that the script may allocate.
    pub(super) max_memory: usize,
    /// The command that it calls.
    pub(super) call: OwnedArgs,
    /// That command's reply; in the end, the script's own.
    pub(super) reply: Reply,
    /// In which protocol it wants replies (`redis.setresp`).
    pub(super) protocol: Protocol,
    /// In which its client does.
    pub(super) client_protocol: Protocol,
    /// Why it has to end, if it has to.
    pub(super) killed: Option<Failure>,
    /// Why a text could not be loaded.
    pub(super) refused: Option<String>,
    /// What it has to say to the operator: levels and texts.
    pub(super) log: Vec<(u8, Vec<u8>)>,
    /// Errors that INFO is to count, as their clients or scripts see them.
    pub(super) errors: Vec<Vec<u8>>,
    /// Bytes on their way into Lua.
    pub(super) scratch: Vec<u8>,
    /// Of `math.random`: 48 bits.
    pub(super) random: u64,
    pub(super) registered: Registered,
    /// The answer to [`Event::Check`].
    pub(super) is_allowed: bool,
    /// The functions of the library that was just loaded.
    registrations: Vec<Registration>,
}

/// Errors of commands that are counted for one script: it may call in vain for minutes.
const MOST_ERRORS: usize = 10_000;

impl Exchange {
    /// Notes the error of a command.
    pub(super) fn note_error(&mut self, text: Vec<u8>) {
        if self.errors.len() < MOST_ERRORS {
            self.errors.push(text);
        }
    }
}

thread_local! {
    /// The exchange of the script that runs on this thread, if one does.
    static CURRENT: Cell<*mut Exchange> = const { Cell::new(ptr::null_mut()) };
}

/// The exchange of the script that runs; never kept across [`suspend`].
#[inline]
pub(super) fn current() -> *mut Exchange {
    CURRENT.get()
}

/// Stops the running script until its host resumes it.
///
/// # Safety
/// Called on a script's stack, which [`current`] belongs to.
#[inline]
pub(super) unsafe fn suspend(event: Event) {
    // SAFETY: the yielder lives as long as the script's stack, on which we are.
    unsafe { (*(*current()).yielder).suspend(event) };
}

/// Lets others run, since the script has been busy for long.
///
/// # Errors
/// Why the script has to end.
pub(super) fn pause() -> Result<(), Failure> {
    let exchange = current();
    if exchange.is_null() {
        return Ok(());
    }
    // SAFETY: a script runs, and we are on its stack.
    unsafe {
        if (*exchange).killed.is_none() {
            suspend(Event::Pause);
        }
        (*exchange).killed.map_or(Ok(()), Err)
    }
}

/// See the module's text.
pub(super) struct Engine {
    stack: Coroutine<(), Event, (), DefaultStack>,
    exchange: *mut Exchange,
    /// Whether no script is in the middle.
    idle: bool,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Engine")
    }
}

const NO_MEMORY: CommandError = CommandError::Text("OOM there is no memory to run a script");

impl Engine {
    /// A new state; `seed` is that of its random numbers.
    pub(super) fn new(seed: u64) -> Result<Self, CommandError> {
        let stack = DefaultStack::new(STACK_BYTES).map_err(|_| NO_MEMORY)?;
        let exchange = Box::into_raw(Box::new(Exchange {
            yielder: ptr::null(),
            request: Request::Load,
            script: None,
            args: OwnedArgs::of(&[]),
            keys: 0,
            max_memory: DEFAULT_MEMORY_LIMIT,
            call: OwnedArgs::of(&[]),
            reply: Reply::default(),
            protocol: Protocol::Resp2,
            client_protocol: Protocol::Resp2,
            killed: None,
            refused: None,
            log: Vec::new(),
            errors: Vec::new(),
            scratch: Vec::new(),
            random: seed & ((1 << 48) - 1),
            registered: Registered::default(),
            is_allowed: false,
            registrations: Vec::new(),
        }));
        let stack = Coroutine::with_stack(stack, move |yielder, ()| serve(yielder, exchange));
        let mut new = Self { stack, exchange, idle: true };
        new.resume();
        if new.stack.done() { Err(NO_MEMORY) } else { Ok(new) }
    }

    /// What the script has said, and where it finds answers.
    pub(super) fn exchange(&mut self) -> &mut Exchange {
        // SAFETY: the script stands still while its host runs.
        unsafe { &mut *self.exchange }
    }

    /// Lets it run until it has something to say.
    pub(super) fn resume(&mut self) -> Event {
        let before = CURRENT.replace(self.exchange);
        let result = self.stack.resume(());
        CURRENT.set(before);
        let event = match result {
            CoroutineResult::Yield(event) => event,
            CoroutineResult::Return(()) => Event::Idle,
        };
        self.idle = event == Event::Idle;
        event
    }

    /// Whether no script is in the middle.
    pub(super) fn is_idle(&self) -> bool {
        self.idle
    }

    /// Makes sure that a text is Lua.
    pub(super) fn load(&mut self, script: &Arc<Script>) -> Result<(), CommandError> {
        let exchange = self.exchange();
        (exchange.request, exchange.refused) = (Request::Load, None);
        exchange.script = Some(script.clone());
        self.resume();
        self.exchange().refused.take().map_or(Ok(()), |why| Err(CommandError::Other(why)))
    }

    /// Evaluates the code of a library, and returns the functions that it registers.
    pub(super) fn load_library(
        &mut self,
        source: &Arc<Script>,
    ) -> Result<Vec<Registration>, CommandError> {
        let exchange = self.exchange();
        (exchange.request, exchange.refused, exchange.killed) = (Request::LoadLibrary, None, None);
        exchange.script = Some(source.clone());
        let mut pauses = 0;
        while self.resume() != Event::Idle {
            pauses += 1;
            if pauses == MAX_LOAD_PAUSES {
                self.exchange().killed = Some("FUNCTION LOAD timeout");
            }
        }
        let exchange = self.exchange();
        let registrations = std::mem::take(&mut exchange.registrations);
        exchange.refused.take().map_or(Ok(registrations), |why| Err(CommandError::Other(why)))
    }

    /// Begins a script with these arguments, of which the first are its keys.
    pub(super) fn begin(
        &mut self,
        script: Arc<Script>,
        (args, first, keys): (&Args<'_>, usize, usize),
        protocol: Protocol,
    ) {
        let exchange = self.exchange();
        exchange.request = Request::Run;
        exchange.script = Some(script);
        exchange.args.clear();
        args.from(first).for_each(|arg| exchange.args.push(arg));
        exchange.keys = keys;
        (exchange.protocol, exchange.client_protocol) = (Protocol::Resp2, protocol);
        exchange.killed = None;
        exchange.errors.clear();
        self.idle = false;
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let exchange = self.exchange();
        exchange.killed = Some("the node ends");
        exchange.request = Request::End;
        while !self.stack.done() {
            self.resume();
        }
        // SAFETY: from a box, and the script's stack has ended.
        drop(unsafe { Box::from_raw(self.exchange) });
    }
}

/// What runs on the stack, for as long as the engine lives.
fn serve(yielder: &Yielder<(), Event>, exchange: *mut Exchange) {
    // SAFETY: the host stands still while this runs, and the yielder outlives it.
    unsafe { (*exchange).yielder = yielder };
    let Ok((mut state, registered)) = State::new() else { return };
    // SAFETY: as above.
    unsafe { (*exchange).registered = registered };
    loop {
        yielder.suspend(Event::Idle);
        // SAFETY: as above; the references end before the state runs, which uses the exchange itself.
        let (request, script) = unsafe { ((*exchange).request, (*exchange).script.clone()) };
        match (request, script) {
            (Request::End, _) => return,
            (Request::Load, Some(script)) => {
                let refused = state.function(&script).err();
                // SAFETY: as above.
                unsafe { (*exchange).refused = refused };
            }
            (Request::LoadLibrary, Some(source)) => {
                let loaded = state.load_library(&source);
                // SAFETY: as above.
                let exchange = unsafe { &mut *exchange };
                match loaded {
                    Ok((_, registrations)) => exchange.registrations = registrations,
                    Err(why) => exchange.refused = Some(why),
                }
            }
            (Request::Run, Some(script)) => {
                // SAFETY: as above.
                let max_memory = unsafe { (*exchange).max_memory };
                if let Err(why) = state.run(&script, max_memory) {
                    // SAFETY: as above.
                    let exchange = unsafe { &mut *exchange };
                    exchange.reply.clear();
                    exchange.reply.error(why.as_bytes());
                    exchange.errors.push(why.into_bytes());
                }
            }
            (_, None) => {}
        }
    }
}

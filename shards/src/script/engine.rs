//! A Lua state on its own coroutine stack, so that a script can be suspended anywhere.
//!
//! The script and its host communicate through an [`Exchange`]. Both run on one thread and never at
//! the same time:
//!
//! ```text
//! host   begin ------> reply --------> resume -------> final reply
//!          |      ^      |        ^      |        ^
//! script   +-> Call      +-> Pause       +-> Idle
//! ```
//!
//! A state runs one script at a time, because two suspended scripts would share mlua's per-call
//! state.
//!
//! Unsafe because script and host access the exchange through a raw pointer. Each does so only
//! while the other is suspended, and neither keeps a reference across a switch. The exchange is
//! freed after the coroutine has finished.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ptr;
use std::sync::Arc;

use base::room::{self, Need, STEP_BYTES};
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

use super::filter::{self, FilterExchange};
use super::json;
use super::large_result::LargeResult;
use super::library::Registration;
use super::matcher::Failure;
use super::state::{Registered, State};
use super::text::Script;
use crate::command::{CommandError, OwnedArgs};
use crate::reply::{Guard, Protocol, Recipient, Reply};

/// Default of `script-memory-limit`, and the limit while a script is compiled.
pub const DEFAULT_MEMORY_LIMIT: usize = 128 << 20;
/// Maximum size of a string that a Lua library function written in Rust may build. Such buffers do
/// not count against Lua's own memory limit.
const MAX_RESULT_BYTES: usize = 128 << 20;
/// Maximum capacity that [`Exchange::scratch`] keeps between scripts.
const KEPT_SCRATCH_BYTES: usize = 64 << 10;
/// Size from which a buffer of a script asks for room. [`Exchange::call`] keeps no more between scripts.
pub(super) const MIN_ASKING_BYTES: usize = 1 << 20;
/// Virtual size of a coroutine stack; pages are committed on use. Lua nests up to 200 C calls, and
/// encoding a table recurses once per level.
const STACK_BYTES: usize = 16 << 20;

/// Maximum number of times that a function library's top-level code may yield while it loads: about
/// half a second in total. Yields are triggered by Lua's instruction count, so a library loads on
/// every shard or on none.
const MAX_LOAD_PAUSES: u32 = 10_000;
/// Estimated time for which a script runs between two pauses.
pub(super) const SLICE_NS: u64 = 100_000;

/// The reason why a script's coroutine has yielded to the shard that runs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The script calls a command and waits for the reply.
    Call,
    /// The script asks whether its user may run a command.
    Check,
    /// The script has used up its time slice and can be resumed.
    Pause,
    /// The script has finished.
    Idle,
}

/// The next task for the coroutine that runs a Lua state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Load,
    LoadLibrary,
    Run,
    End,
}

/// State shared by a running Lua script and the Rust code that drives it: its arguments, its
/// current command and its reply.
pub(super) struct Exchange {
    yielder: *const Yielder<(), Event>,
    request: Request,
    /// The script that runs.
    pub(super) script: Option<Arc<Script>>,
    /// The script's `KEYS`, followed by its `ARGV`.
    pub(super) args: OwnedArgs,
    /// Number of keys in `args`.
    pub(super) keys: usize,
    /// Bytes that the script may allocate.
    pub(super) max_memory: usize,
    /// Whether the last run or load has left a large Lua heap, which has been collected.
    pub(super) needs_heap_trim: bool,
    /// The command that the script is calling.
    pub(super) call: OwnedArgs,
    /// The buffer for the reply to the command that the script is calling. When the script ends, it
    /// holds the script's own reply.
    pub(super) reply: Reply,
    /// Set while a result that has no room for a copy is moved into `reply`.
    pub(super) large_result: Option<Box<LargeResult>>,
    /// Protocol of the replies that the script receives (`redis.setresp`).
    pub(super) protocol: Protocol,
    /// Protocol of the script's reply to its client.
    pub(super) client_protocol: Protocol,
    /// The error with which to abort the script, once it has been killed.
    pub(super) killed: Option<Failure>,
    /// Whether the node has had no room for an allocation or a command of the script.
    pub(super) has_lacked_room: bool,
    /// The error from compiling a script or loading a library.
    pub(super) refused: Option<String>,
    /// Level and message of each pending `redis.log` line.
    pub(super) log: Vec<(u8, Vec<u8>)>,
    /// Error replies to count in `INFO errorstats`.
    pub(super) errors: Vec<Vec<u8>>,
    /// Buffer for building strings that are passed to Lua. A library function keeps it during a
    /// pause, so the host touches it only between scripts.
    pub(super) scratch: Vec<u8>,
    /// The settings of `cjson`, which last until the script ends.
    json: json::Options,
    /// The 48-bit state of `math.random`.
    pub(super) random: u64,
    pub(super) registered: Registered,
    /// The answer to [`Event::Check`]: whether the script's ACL user may run the command.
    pub(super) is_allowed: bool,
    /// The functions of the library that was just loaded.
    registrations: Vec<Registration>,
    pub(super) filter: FilterExchange,
}

/// The error of a script for which the node has no more memory. Lua has the same for its own limit.
pub(super) const NO_MEMORY: &str = "not enough memory";
/// Ends the error of a script that has lacked room, and so tells it from Lua's and the script's own.
pub(crate) const NO_ROOM_SUFFIX: &str = " (the node's memory limit left the script no room)";

/// Maximum command errors recorded per script, which may loop on a failing call for minutes.
const MAX_ERRORS: usize = 10_000;
/// Maximum recorded length of an error. The statistics read only its first word, the code.
pub(super) const MAX_COUNTED_BYTES: usize = 64;

/// Whether a library function must not build a string of `bytes`.
#[inline]
pub(super) fn is_too_large(bytes: usize) -> bool {
    filter::exceeds_memory(bytes) || bytes > MAX_RESULT_BYTES || lacks_room_for_copy(bytes)
}

/// Whether the node cannot hold a second copy of a script's buffer of `bytes`.
#[inline]
pub(super) fn lacks_room_for_copy(bytes: usize) -> bool {
    let lacks_room = bytes >= MIN_ASKING_BYTES
        && !room::raise_claim(Need::Work, bytes)
        && !recipient().may_overdraw(bytes, bytes);

    if lacks_room {
        note_lack_of_room();
    }
    lacks_room
}

/// Appends `bytes` to the string that a library function builds.
///
/// # Errors
/// If the node has no room for the longer string. Room is checked once per [`STEP_BYTES`].
#[inline]
pub(super) fn append(out: &mut Vec<u8>, bytes: &[u8]) -> Result<(), &'static str> {
    let len = out.len() + bytes.len();
    if len / STEP_BYTES > out.len() / STEP_BYTES && lacks_room_for_copy(len + bytes.len()) {
        return Err(NO_MEMORY);
    }

    out.extend_from_slice(bytes);
    Ok(())
}

/// Records that the node has had no room for the running script.
#[cold]
pub(super) fn note_lack_of_room() {
    let exchange = current();

    if !exchange.is_null() {
        // SAFETY: a script runs if there is an exchange, so its host is suspended.
        unsafe { (*exchange).has_lacked_room = true };
    }
}

/// The running script as the reader of replies, which tells whether it has written.
pub(super) fn recipient() -> Recipient {
    // SAFETY: a script runs if there is an exchange, so its host is suspended.
    unsafe { current().as_ref() }.map_or(Recipient::Script, |exchange| exchange.reply.recipient)
}

impl Exchange {
    /// Appends [`NO_ROOM_SUFFIX`] to the script's reply if that is an error other than `-OOM`.
    #[cold]
    fn mark_error_as_lack_of_room(&mut self) {
        let Some(error) = self.reply.bytes.strip_prefix(b"-") else { return };
        if error.starts_with(CommandError::NO_ROOM.as_bytes()) {
            return;
        }

        let marked = [error.trim_ascii_end(), NO_ROOM_SUFFIX.as_bytes()].concat();
        self.reply.clear();
        self.reply.error(&marked);
    }

    /// Forgets all that the previous script of the Lua filter has left.
    pub(super) fn reset_for_filter(&mut self, seed: u64) {
        self.killed = None;
        self.json = json::Options::default();
        self.random = seed & ((1 << 48) - 1);
        self.filter.reset();
    }

    /// Records a command's error for `INFO errorstats`.
    pub(super) fn note_error(&mut self, text: &[u8]) {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push(text[..text.len().min(MAX_COUNTED_BYTES)].to_vec());
        }
    }
}

thread_local! {
    /// The state shared with the script that is running on this thread, or null.
    static CURRENT: Cell<*mut Exchange> = const { Cell::new(ptr::null_mut()) };
}

/// The [`Exchange`] of the running script. The pointer must not be kept across [`suspend`].
#[inline]
pub(super) fn current() -> *mut Exchange {
    CURRENT.get()
}

/// The `cjson` settings of the running script.
pub(super) fn json_options() -> json::Options {
    let exchange = current();
    // SAFETY: a script runs, so its host is suspended.
    if exchange.is_null() { json::Options::default() } else { unsafe { (*exchange).json } }
}

/// Changes the `cjson` settings of the running script.
pub(super) fn set_json_options(options: json::Options) {
    let exchange = current();
    if !exchange.is_null() {
        // SAFETY: a script runs, so its host is suspended.
        unsafe { (*exchange).json = options };
    }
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

/// Yields to the host so that other clients can run.
///
/// # Errors
/// Returns the kill reason if the script must abort.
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

/// A Lua state and the coroutine on which it runs.
pub(super) struct Engine {
    stack: Coroutine<(), Event, (), DefaultStack>,
    exchange: *mut Exchange,
    /// Whether no script is in progress.
    idle: bool,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Engine")
    }
}

const NO_STACK: CommandError = CommandError::Text("OOM there is no memory to run a script");

impl Engine {
    /// Creates a Lua state. `seed` seeds `math.random`.
    pub(super) fn new(seed: u64) -> Result<Self, CommandError> {
        Self::with_body(seed, serve)
    }

    /// Creates a coroutine that runs `body`, which must yield once it has a Lua state.
    pub(super) fn with_body(
        seed: u64,
        body: impl FnOnce() + 'static,
    ) -> Result<Self, CommandError> {
        let stack = DefaultStack::new(STACK_BYTES).map_err(|_| NO_STACK)?;
        let exchange = Box::into_raw(Box::new(Exchange {
            yielder: ptr::null(),
            request: Request::Load,
            script: None,
            args: OwnedArgs::of(&[]),
            keys: 0,
            max_memory: DEFAULT_MEMORY_LIMIT,
            needs_heap_trim: false,
            call: OwnedArgs::of(&[]),
            reply: Reply::default(),
            large_result: None,
            has_lacked_room: false,
            protocol: Protocol::Resp2,
            client_protocol: Protocol::Resp2,
            killed: None,
            refused: None,
            log: Vec::new(),
            errors: Vec::new(),
            scratch: Vec::new(),
            json: json::Options::default(),
            random: seed & ((1 << 48) - 1),
            registered: Registered::default(),
            is_allowed: false,
            registrations: Vec::new(),
            filter: FilterExchange::default(),
        }));
        let stack = Coroutine::with_stack(stack, move |yielder: &Yielder<(), Event>, ()| {
            // SAFETY: the host is suspended while this runs, and the yielder outlives `body`.
            unsafe { (*exchange).yielder = yielder };
            body();
        });
        let mut new = Self { stack, exchange, idle: true };
        new.resume();
        if new.stack.done() { Err(NO_STACK) } else { Ok(new) }
    }

    /// The state shared with the script.
    pub(super) fn exchange(&mut self) -> &mut Exchange {
        // SAFETY: the script is suspended while its host runs.
        unsafe { &mut *self.exchange }
    }

    /// Like [`Self::exchange`], but read-only.
    pub(super) fn peek(&self) -> &Exchange {
        // SAFETY: the script is suspended while its host runs.
        unsafe { &*self.exchange }
    }

    /// Runs the coroutine until it yields.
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

    pub(super) fn is_idle(&self) -> bool {
        self.idle
    }

    /// Compiles a script to check its syntax.
    pub(super) fn load(&mut self, script: &Arc<Script>) -> Result<(), CommandError> {
        let exchange = self.exchange();
        (exchange.request, exchange.refused) = (Request::Load, None);
        exchange.script = Some(script.clone());
        self.resume();
        self.exchange().refused.take().map_or(Ok(()), |reason| Err(CommandError::Other(reason)))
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
            base::spend(SLICE_NS);
            pauses += 1;
            if pauses == MAX_LOAD_PAUSES {
                self.exchange().killed = Some("FUNCTION LOAD timeout");
            }
        }
        let exchange = self.exchange();
        let registrations = std::mem::take(&mut exchange.registrations);
        exchange.refused.take().map_or(Ok(registrations), |reason| Err(CommandError::Other(reason)))
    }

    /// Prepares the engine to run a script. The first `keys` elements of `args` become `KEYS`, and
    /// the rest `ARGV`. `args` is swapped with the previous run's buffer, for reuse.
    pub(super) fn begin(
        &mut self,
        script: Arc<Script>,
        (args, keys): (&mut OwnedArgs, usize),
        protocol: Protocol,
    ) {
        let exchange = self.exchange();
        exchange.request = Request::Run;
        exchange.script = Some(script);
        std::mem::swap(&mut exchange.args, args);
        exchange.keys = keys;
        (exchange.protocol, exchange.client_protocol) = (Protocol::Resp2, protocol);
        exchange.killed = None;
        exchange.has_lacked_room = false;
        exchange.reply.recipient = Recipient::Script;
        exchange.json = json::Options::default();
        exchange.errors.clear();
        self.idle = false;
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let exchange = self.exchange();
        exchange.killed = Some("the node is shutting down");
        exchange.request = Request::End;
        while !self.stack.done() {
            self.resume();
        }
        // SAFETY: from a box, and the script's stack has ended.
        drop(unsafe { Box::from_raw(self.exchange) });
    }
}

/// The body of the coroutine that owns a Lua state: compiles and runs scripts on request until the
/// engine is dropped.
fn serve() {
    let exchange = current();
    let Ok((mut state, registered)) = State::new() else { return };
    // SAFETY: this runs on the coroutine's stack, while the host is suspended.
    unsafe { (*exchange).registered = registered };
    loop {
        // SAFETY: as above.
        unsafe { suspend(Event::Idle) };
        // SAFETY: as above; the references end before the state runs, which uses the exchange itself.
        let (request, script) = unsafe { ((*exchange).request, (*exchange).script.clone()) };
        match (request, script) {
            (Request::End, _) => return,
            (Request::Load, Some(script)) => {
                let refused = state.load(&script).err();
                let needs_heap_trim = refused.is_some() && state.clean_up();
                // SAFETY: as above.
                let exchange = unsafe { &mut *exchange };
                (exchange.refused, exchange.needs_heap_trim) = (refused, needs_heap_trim);
            }
            (Request::LoadLibrary, Some(source)) => {
                let loaded = state.load_library(&source);
                let needs_heap_trim = loaded.is_err() && state.clean_up();
                // SAFETY: as above.
                let exchange = unsafe { &mut *exchange };
                exchange.needs_heap_trim = needs_heap_trim;
                match loaded {
                    Ok((_, registrations)) => exchange.registrations = registrations,
                    Err(reason) => exchange.refused = Some(reason),
                }
            }
            (Request::Run, Some(script)) => {
                // SAFETY: as above.
                let max_memory = unsafe { (*exchange).max_memory };
                let outcome = state.run(&script, max_memory);
                let needs_heap_trim = state.clean_up();
                // SAFETY: as above.
                let exchange = unsafe { &mut *exchange };
                exchange.needs_heap_trim = needs_heap_trim;
                exchange.call.clear_and_shrink(MIN_ASKING_BYTES);
                exchange.scratch.clear();
                exchange.scratch.shrink_to(KEPT_SCRATCH_BYTES);
                if let Err(reason) = outcome {
                    exchange.large_result = None;
                    exchange.reply.guard = Guard::Off;
                    exchange.reply.clear();
                    exchange.reply.error(reason.as_bytes());
                    exchange.errors.push(reason.into_bytes());
                }
                if exchange.has_lacked_room {
                    exchange.mark_error_as_lack_of_room();
                }
            }
            (_, None) => {}
        }
    }
}

//! The interface through which the Lua filter reaches Lua and the cache. The crate `cache` implements
//! it and `proxy` calls it, so that neither imports the other.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use base::time::Nanos;

/// Maximum size of the reply to a script's command.
pub const MAX_REPLY_BYTES: usize = 8 << 20;

/// A hash of the text of a script.
pub type ScriptDigest = [u8; 20];

/// Names with their values. A script gets a single value as a string, and several as a list.
pub type ScriptTable = BTreeMap<Vec<u8>, Vec<Vec<u8>>>;

/// The limits of one run.
#[derive(Clone, Copy, Debug)]
pub struct ScriptLimits {
    /// Lua instructions, plus the work of libraries, concatenations and allocations by their size.
    pub max_steps: u64,
    /// Bytes that the script may allocate.
    pub max_memory_bytes: usize,
}

/// The text of a script.
#[derive(Debug)]
pub struct ScriptSource {
    /// A hash of `text`, under which interpreters keep its compiled form.
    pub digest: ScriptDigest,
    /// The Lua source.
    pub text: Box<str>,
}

macro_rules! functions {
    ($($variant:ident $name:literal $parameters:literal,)*) => {
        /// A function that the proxy provides to scripts.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ScriptFunction {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl ScriptFunction {
            /// All functions.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The function's name in Lua, with its table.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// The number of the function's parameters, without a final table.
            pub fn parameters(self) -> u8 {
                match self {
                    $(Self::$variant => $parameters,)*
                }
            }
        }
    };
}

functions! {
    Get "req.get" 1,
    Headers "req.headers" 0,
    Parameters "req.parameters" 0,
    Cookie "req.cookie" 1,
    Cookies "req.cookies" 0,
    SetHeader "req.set_header" 2,
    RemoveHeader "req.remove_header" 1,
    SetPath "req.set_path" 1,
    SetQuery "req.set_query" 1,
    SetVar "req.set_var" 2,
    Body "req.body" 0,
    Reroute "req.reroute" 1,
    Respond "req.respond" 2,
    Log "req.log" 1,
    ResponseStatus "res.status" 0,
    ResponseGet "res.get" 2,
    ResponseHeaders "res.headers" 0,
    ResponseSetHeader "res.set_header" 2,
    ResponseAddHeader "res.add_header" 2,
    ResponseRemoveHeader "res.remove_header" 1,
    Time "os.time" 0,
    SignedText "hash.signed_text" 2,
}

/// Why a script has returned control to the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptEvent {
    /// The script calls a function, and needs [`Interpreter::set_result`].
    Function(ScriptFunction),
    /// The script calls a Redis command, and needs [`Interpreter::send_command`] or an error.
    Command(CommandKind),
    /// The proxy may check its limits, or let other work run.
    Pause,
    /// The script has ended.
    Done,
    /// The script has ended with an error.
    Failed,
}

/// How a command can influence the script that calls it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// The command changes nothing.
    Lookup,
    /// The command writes to the key in its first argument, and the script discards its reply.
    BlindWrite,
    /// The command may write, and the script may decide by its outcome.
    Write,
}

/// The result of a script's call.
#[derive(Clone, Copy, Debug)]
pub enum ScriptValue<'a> {
    /// Lua's nil.
    Nil,
    /// A whole number.
    Integer(i64),
    /// A string.
    Text(&'a [u8]),
    /// A table.
    Table(&'a ScriptTable),
    /// An error with this message.
    Error(&'a str),
    /// A reply from [`Interpreter::encoded_reply`].
    Encoded(&'a [u8]),
}

/// The error of a script.
#[derive(Debug)]
pub struct ScriptFailure {
    /// The line at which the script has failed or was stopped, or 0 if it is not known.
    pub line: u32,
    /// The message, which may contain text of a client.
    pub message: String,
}

/// Identifies the request whose script waits for a reply. Only the proxy knows its meaning.
#[derive(Clone, Copy, Debug)]
pub struct ScriptWaiter(pub u64);

/// The sender of a script's command.
#[derive(Clone, Copy, Debug)]
pub struct CommandSender<'a> {
    /// The ACL user that runs the command.
    pub user: &'a str,
    /// The time after which the command must not be sent.
    pub deadline: Nanos,
    /// The argument for `HttpProxy::command_ended`.
    pub waiter: ScriptWaiter,
}

/// Why a script's command has no reply. A write may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandFailure {
    /// No primary has replied in time, or the connection to it was lost.
    #[error("the cache is not available")]
    Unavailable,
    /// The reply exceeds [`MAX_REPLY_BYTES`].
    #[error("the reply of the command exceeds {} MiB", MAX_REPLY_BYTES >> 20)]
    ReplyTooLarge,
}

/// A Lua state that runs one script at a time, with its access to the cache.
pub trait Interpreter {
    /// Prepares a run. `seed` seeds `math.random`.
    fn begin(&mut self, source: &ScriptSource, seed: u64, limits: ScriptLimits);

    /// Runs the script until it needs the proxy.
    fn resume(&mut self) -> ScriptEvent;

    /// An argument of the pending call. A table is passed as its names and values.
    fn argument(&self, index: usize) -> Option<&[u8]>;

    /// Adds the steps for bytes that the pending function has searched.
    fn charge_bytes(&mut self, len: usize);

    /// Sets the result of the pending call.
    fn set_result(&mut self, value: ScriptValue<'_>);

    /// Sends the pending command. It is never executed twice if it writes.
    fn send_command(&mut self, sender: CommandSender<'_>);

    /// Makes the reply of the sent command its result. Returns `None` while it has not ended.
    fn take_reply(&mut self) -> Option<Result<(), CommandFailure>>;

    /// The reply that [`Self::take_reply`] has just taken, in the interpreter's encoding.
    fn encoded_reply(&mut self) -> &[u8];

    /// Ends the run, and abandons its command. This must precede the next [`Self::begin`].
    fn stop(&mut self);

    /// The error of the latest run, once it has ended.
    fn failure(&self) -> ScriptFailure;
}

/// Creates an [`Interpreter`]. Returns `None` if there is no memory for it.
pub type InterpreterFactory = Box<dyn Fn() -> Option<Box<dyn Interpreter>>>;

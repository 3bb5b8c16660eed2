//! The interface through which the Lua filter reaches Lua and the cache. The event loop implements
//! it, so that this crate builds without either.

#![forbid(unsafe_code)]

use base::time::Nanos;

use crate::exchange::ExchangeId;

/// A hash of the text of a script.
pub type ScriptDigest = [u8; 20];

/// The text of a script.
#[derive(Debug)]
pub struct ScriptSource {
    /// A hash of `text`, under which interpreters keep its compiled form.
    pub digest: ScriptDigest,
    /// The Lua source.
    pub text: Box<str>,
}

macro_rules! functions {
    ($($variant:ident $name:literal,)*) => {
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
        }
    };
}

functions! {
    Get "req.get",
    SetHeader "req.set_header",
    RemoveHeader "req.remove_header",
    SetPath "req.set_path",
    SetQuery "req.set_query",
    SetVar "req.set_var",
    Body "req.body",
    Reroute "req.reroute",
    Respond "req.respond",
    ResponseStatus "res.status",
    ResponseGet "res.get",
    ResponseSetHeader "res.set_header",
    ResponseAddHeader "res.add_header",
    ResponseRemoveHeader "res.remove_header",
    Time "os.time",
}

/// Why a script has returned control to the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptEvent {
    /// The script calls a function, and needs [`Interpreter::set_result`].
    Function(ScriptFunction),
    /// The script calls a Redis command, and needs [`Interpreter::send_command`] or an error.
    Command,
    /// The proxy may check its limits, or let other work run.
    Pause,
    /// The script has ended.
    Done,
    /// The script has ended with an error.
    Failed,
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

/// Identifies the request whose script waits for a reply.
#[derive(Clone, Copy, Debug)]
pub struct ScriptWaiter(pub(crate) ExchangeId);

/// The sender of a script's command.
#[derive(Clone, Copy, Debug)]
pub struct CommandSender<'a> {
    /// The ACL user that runs the command.
    pub user: &'a str,
    /// The time after which the command must not be sent.
    pub deadline: Nanos,
    /// The argument for [`crate::HttpProxy::command_ended`].
    pub waiter: ScriptWaiter,
}

/// Why a script's command has no reply. A write may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandFailure {
    /// No primary has replied in time, or the connection to it was lost.
    #[error("the cache is not available")]
    Unavailable,
    /// The reply does not fit into the memory of a script.
    #[error("the reply of the command exceeds the memory of a script")]
    ReplyTooLarge,
}

/// A Lua state that runs one script at a time, with its access to the cache.
pub trait Interpreter {
    /// Prepares a run. `seed` seeds `math.random`.
    fn begin(&mut self, source: &ScriptSource, seed: u64);

    /// Runs the script until it needs the proxy.
    fn resume(&mut self) -> ScriptEvent;

    /// An argument of the pending call. A table is passed as its names and values.
    fn argument(&self, index: usize) -> Option<&[u8]>;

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

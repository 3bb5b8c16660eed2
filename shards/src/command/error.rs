//! Error replies of commands.
//!
//! The texts are Valkey's, because client libraries match on them.

#![forbid(unsafe_code)]

use store::{OutOfMemory, Refused, WrongKind};

/// A command failed because of its arguments or a limit, and changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandError {
    /// Invalid or misplaced options.
    Syntax,
    /// An argument is not a 64-bit integer.
    NotInteger,
    /// An argument is not a floating-point number.
    NotFloat,
    /// An argument is not positive.
    NotPositive,
    /// The key holds a value of another type.
    WrongType,
    /// A required key does not exist.
    NoSuchKey,
    /// An increment would overflow 64 bits.
    Overflow,
    /// A string would exceed 512 MB.
    TooLong,
    /// The expiry time is out of range. Holds the command name.
    ExpireTime(&'static str),
    /// The database index is out of range.
    DbIndex,
    /// `maxmemory` is reached and nothing may be evicted.
    OutOfMemory,
    /// The operating system could not allocate memory.
    System,
    /// The node has no room for the request, its work or its reply.
    NoRoom,
    /// Any other error. The text starts with the error code.
    Other(String),
    /// Any other error, with a static text that starts with the error code.
    Text(&'static str),
}

impl CommandError {
    /// The text of [`Self::NoRoom`].
    pub const NO_ROOM: &str = "OOM the node has no memory left for this command";

    /// The reply's text without the leading `-`.
    pub fn text(&self) -> String {
        match self {
            Self::Syntax => "ERR syntax error".into(),
            Self::NotInteger => "ERR value is not an integer or out of range".into(),
            Self::NotFloat => "ERR value is not a valid float".into(),
            Self::NotPositive => "ERR value is out of range, must be positive".into(),
            Self::WrongType => {
                "WRONGTYPE Operation against a key holding the wrong kind of value".into()
            }
            Self::NoSuchKey => "ERR no such key".into(),
            Self::Overflow => "ERR increment or decrement would overflow".into(),
            Self::TooLong => "ERR string exceeds maximum allowed size (proto-max-bulk-len)".into(),
            Self::ExpireTime(command) => format!("ERR invalid expire time in '{command}' command"),
            Self::DbIndex => "ERR DB index is out of range".into(),
            Self::OutOfMemory => "OOM command not allowed when used memory > 'maxmemory'.".into(),
            Self::System => "OOM the system has no memory left for this value".into(),
            Self::NoRoom => Self::NO_ROOM.into(),
            Self::Other(text) => text.clone(),
            Self::Text(text) => (*text).into(),
        }
    }
}

impl From<OutOfMemory> for CommandError {
    fn from(_: OutOfMemory) -> Self {
        Self::System
    }
}

impl From<WrongKind> for CommandError {
    fn from(_: WrongKind) -> Self {
        Self::WrongType
    }
}

impl From<Refused> for CommandError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::WrongKind => Self::WrongType,
            Refused::OutOfMemory => Self::System,
        }
    }
}

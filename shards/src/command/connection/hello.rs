//! The arguments of HELLO, for the server, the proxy port and the Sentinel.

#![forbid(unsafe_code)]

use store::number;

use crate::reply::Protocol;

/// Why the arguments of HELLO are invalid, in the words of Valkey.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// The version is no number.
    #[error("ERR Protocol version is not an integer or out of range")]
    InvalidVersion,
    /// The version is neither 2 nor 3.
    #[error("NOPROTO unsupported protocol version")]
    UnsupportedVersion,
    /// This option is unknown, or lacks its values.
    #[error("ERR Syntax error in HELLO option '{0}'")]
    InvalidOption(String),
}

/// A HELLO request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Hello<'a> {
    /// The protocol to switch to.
    pub protocol: Option<Protocol>,
    /// The user and the password of the option AUTH.
    pub credentials: Option<(&'a [u8], &'a [u8])>,
    /// The unchecked value of the option SETNAME.
    pub name: Option<&'a [u8]>,
}

impl<'a> Hello<'a> {
    /// Parses the arguments after the command's name.
    ///
    /// # Errors
    /// For the first invalid argument.
    pub fn parse(mut args: impl Iterator<Item = &'a [u8]>) -> Result<Self, HelloError> {
        let protocol = match args.next().map(number::integer) {
            None => None,
            Some(Some(2)) => Some(Protocol::Resp2),
            Some(Some(3)) => Some(Protocol::Resp3),
            Some(Some(_)) => return Err(HelloError::UnsupportedVersion),
            Some(None) => return Err(HelloError::InvalidVersion),
        };
        let mut hello = Self { protocol, ..Self::default() };
        while let Some(option) = args.next() {
            let invalid = || HelloError::InvalidOption(String::from_utf8_lossy(option).into());
            if option.eq_ignore_ascii_case(b"auth") {
                hello.credentials = Some(args.next().zip(args.next()).ok_or_else(invalid)?);
            } else if option.eq_ignore_ascii_case(b"setname") {
                hello.name = Some(args.next().ok_or_else(invalid)?);
            } else {
                return Err(invalid());
            }
        }
        Ok(hello)
    }
}

//! A whole Redis reply, read from a blocking connection.

use std::io::{self, BufRead, Read};

/// Why a command has no usable reply.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplyError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// An error reply, or one of the wrong type.
    #[error("the server answered {0}")]
    Unexpected(String),
}

/// A reply other than an error.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// A string or an integer. Null is empty.
    Text(String),
    Array(Vec<Reply>),
}

impl Reply {
    pub(crate) fn text(&self) -> &str {
        if let Self::Text(text) = self { text } else { "" }
    }

    pub(crate) fn items(&self) -> &[Self] {
        if let Self::Array(items) = self { items } else { &[] }
    }

    pub(crate) fn number(&self) -> Result<u64, ReplyError> {
        self.text()
            .parse()
            .map_err(|_| ReplyError::Unexpected(format!("{self:?} instead of a number")))
    }

    pub(super) fn read(input: &mut impl BufRead) -> Result<Self, ReplyError> {
        let mut line = String::new();
        input.read_line(&mut line)?;
        let line =
            line.strip_suffix("\r\n").ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        let (kind, rest) = line.split_at_checked(1).unwrap_or_default();
        match (kind, rest.parse::<u64>()) {
            ("+" | ":", _) => Ok(Self::Text(rest.into())),
            ("$", Ok(len)) => {
                let mut text = String::new();
                input.take(len + 2).read_to_string(&mut text)?;
                text.truncate(text.len().saturating_sub(2));
                Ok(Self::Text(text))
            }
            ("*", Ok(len)) => {
                (0..len).map(|_| Self::read(input)).collect::<Result<_, _>>().map(Self::Array)
            }
            ("$" | "*", Err(_)) => Ok(Self::Text(String::new())),
            _ => Err(ReplyError::Unexpected(rest.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_parsed_and_errors_returned() {
        let mut input = &b"*2\r\n$2\r\n17\r\n*1\r\n$-1\r\n-LOADING wait\r\n+O"[..];
        let reply = Reply::read(&mut input).unwrap();
        assert_eq!(reply.items()[0].number().unwrap(), 17);
        assert_eq!(reply.items()[1].items(), [Reply::Text(String::new())]);
        assert!(
            matches!(Reply::read(&mut input), Err(ReplyError::Unexpected(it)) if it == "LOADING wait")
        );
        assert!(matches!(Reply::read(&mut input), Err(ReplyError::Io(_))));
    }
}

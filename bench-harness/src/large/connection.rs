//! A blocking Redis connection that returns its replies, and the keys that the benchmarks store.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use super::{LargeError, Result, STEP_TIMEOUT};
use crate::clients::redis::request;
use crate::interrupt::Interrupt;
use crate::socket::BlockingSocket;

/// Requests that are sent before their replies are read. A server executes them in about 0.1 ms, so
/// they hardly delay another client.
const PIPELINE: u64 = 200;
pub(super) const VALUE: &[u8; 64] = &[b'v'; 64];

/// A reply other than an error.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// A string or an integer. Null is empty.
    Text(String),
    Array(Vec<Reply>),
}

impl Reply {
    pub(super) fn text(&self) -> &str {
        if let Self::Text(text) = self { text } else { "" }
    }

    pub(super) fn items(&self) -> &[Self] {
        if let Self::Array(items) = self { items } else { &[] }
    }

    pub(super) fn number(&self) -> Result<u64> {
        self.text().parse().map_err(|_| LargeError::Reply(format!("{self:?} instead of a number")))
    }

    fn read(input: &mut impl BufRead) -> Result<Self> {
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
                (0..len).map(|_| Self::read(input)).collect::<Result<_>>().map(Self::Array)
            }
            ("$" | "*", Err(_)) => Ok(Self::Text(String::new())),
            _ => Err(LargeError::Reply(rest.into())),
        }
    }
}

/// The name of a key: 16 bytes.
pub(super) fn key(number: u64) -> [u8; 16] {
    let (mut name, mut rest) = (*b"key:000000000000", number);
    for digit in name[4..].iter_mut().rev() {
        (*digit, rest) = (b'0' + (rest % 10) as u8, rest / 10);
    }
    name
}

pub(super) struct Connection(BufReader<BlockingSocket>);

impl Connection {
    pub(super) fn open(port: u16) -> Result<Self> {
        Self::with_timeout(port, STEP_TIMEOUT)
    }

    pub(super) fn with_timeout(port: u16, timeout: Duration) -> Result<Self> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let socket = BlockingSocket::connect(address, None, timeout, &Interrupt::of_signals())?;
        Ok(Self(BufReader::with_capacity(1 << 16, socket)))
    }

    /// Sends a command whose arguments are separated by spaces.
    pub(super) fn call(&mut self, command: &str) -> Result<Reply> {
        self.call_with(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    pub(super) fn call_with(&mut self, arguments: &[&[u8]]) -> Result<Reply> {
        let mut out = Vec::new();
        request(&mut out, arguments);
        self.send(&out)?;
        self.read()
    }

    pub(super) fn send(&mut self, requests: &[u8]) -> Result<()> {
        Ok(self.0.get_mut().write_all(requests)?)
    }

    pub(super) fn read(&mut self) -> Result<Reply> {
        Reply::read(&mut self.0)
    }

    /// A field of INFO; empty if there is none.
    pub(super) fn info(&mut self, field: &str) -> Result<Reply> {
        let info = self.call("INFO")?;
        let value = info.text().lines().find_map(|it| it.strip_prefix(field)?.strip_prefix(':'));
        Ok(Reply::Text(value.unwrap_or_default().into()))
    }

    /// Sends the request that `write` appends for each number. Each reply must be one line.
    pub(super) fn pipeline(
        &mut self,
        numbers: Range<u64>,
        mut write: impl FnMut(&mut Vec<u8>, u64),
    ) -> Result<()> {
        let (mut out, mut line, mut unread) = (Vec::new(), Vec::new(), 0);
        // The last round only reads. In the others, the server works while requests are built.
        for first in numbers.clone().step_by(PIPELINE as usize).chain([numbers.end]) {
            let batch = first..numbers.end.min(first + PIPELINE);
            out.clear();
            batch.clone().for_each(|number| write(&mut out, number));
            self.send(&out)?;
            for _ in 0..std::mem::replace(&mut unread, batch.end - batch.start) {
                line.clear();
                self.0.read_until(b'\n', &mut line)?;
                if !matches!(line.first(), Some(b'+' | b':')) {
                    return Err(LargeError::Reply(format!("{:?}", String::from_utf8_lossy(&line))));
                }
            }
        }
        Ok(())
    }

    /// Sets the keys with these numbers to [`VALUE`].
    pub(super) fn fill(&mut self, numbers: Range<u64>) -> Result<()> {
        self.pipeline(numbers, |out, number| request(out, &[b"SET", &key(number), VALUE]))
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
            matches!(Reply::read(&mut input), Err(LargeError::Reply(it)) if it == "LOADING wait")
        );
        assert!(matches!(Reply::read(&mut input), Err(LargeError::Io(_))));
        assert_eq!(&key(1_234), b"key:000000001234");
    }
}

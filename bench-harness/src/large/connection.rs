//! The keys that the benchmarks store, and their connection to a server.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use super::{Result, STEP_TIMEOUT};
use crate::clients::redis::{BlockingClient, Reply, request};

/// Requests that are sent before their replies are read. A server executes them in about 0.1 ms, so
/// they hardly delay another client.
const PIPELINE: u64 = 200;
pub(super) const VALUE: &[u8; 64] = &[b'v'; 64];

/// The name of a key: 16 bytes.
pub(super) fn key(number: u64) -> [u8; 16] {
    let (mut name, mut rest) = (*b"key:000000000000", number);
    for digit in name[4..].iter_mut().rev() {
        (*digit, rest) = (b'0' + (rest % 10) as u8, rest / 10);
    }
    name
}

pub(super) struct Connection(BlockingClient);

impl Connection {
    pub(super) fn open(port: u16) -> Result<Self> {
        Self::with_timeout(port, STEP_TIMEOUT)
    }

    pub(super) fn with_timeout(port: u16, timeout: Duration) -> Result<Self> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Ok(Self(BlockingClient::plain_with_timeout(address, timeout)?))
    }

    /// Sends a command whose arguments are separated by spaces.
    pub(super) fn call(&mut self, command: &str) -> Result<Reply> {
        self.call_with(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    pub(super) fn call_with(&mut self, arguments: &[&[u8]]) -> Result<Reply> {
        Ok(self.0.call(arguments)?)
    }

    pub(super) fn send(&mut self, requests: &[u8]) -> Result<()> {
        Ok(self.0.send(requests)?)
    }

    pub(super) fn read(&mut self) -> Result<Reply> {
        Ok(self.0.read()?)
    }

    /// A field of INFO; empty if there is none.
    pub(super) fn info(&mut self, field: &str) -> Result<Reply> {
        let info = self.call("INFO")?;
        let value = info.text().lines().find_map(|it| it.strip_prefix(field)?.strip_prefix(':'));
        Ok(Reply::Text(value.unwrap_or_default().into()))
    }

    /// Sends the request that `write` appends for each number.
    pub(super) fn pipeline(
        &mut self,
        numbers: Range<u64>,
        mut write: impl FnMut(&mut Vec<u8>, u64),
    ) -> Result<()> {
        let mut out = Vec::new();
        let mut unread = 0;

        // The last round only reads. In the others, the server works while requests are built.
        for first in numbers.clone().step_by(PIPELINE as usize).chain([numbers.end]) {
            let batch = first..numbers.end.min(first + PIPELINE);
            out.clear();
            batch.clone().for_each(|number| write(&mut out, number));
            self.0.pipeline(&out, unread)?;
            unread = batch.end - batch.start;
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
    fn keys_have_a_fixed_length() {
        assert_eq!(&key(1_234), b"key:000000001234");
    }
}

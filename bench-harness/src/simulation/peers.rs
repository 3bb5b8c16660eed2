//! The clients of a virtual node: the harness's protocol clients in a closed loop, and one that sets
//! the keys beforehand.

use std::collections::VecDeque;
use std::ops::Range;

use virtual_node::{Peer, PeerError};

use crate::clients::redis::{KeyPrefix, request};
use crate::clients::{Client, Verdict};

/// Number of keys that are set in one pipeline.
const FILL_PIPELINE: usize = 256;
const OK: &[u8] = b"+OK\r\n";

/// One connection that sends its next `batch` requests when it has all replies. HTTP/2 streams are
/// replaced one by one.
pub(super) struct ClosedLoop<C: Client> {
    client: C,
    reader: C::Reader,
    batch: usize,
    waiting: VecDeque<C::InFlight>,
}

impl<C: Client + 'static> ClosedLoop<C> {
    pub(super) fn boxed(client: C, batch: usize) -> Box<dyn Peer> {
        Box::new(Self { client, reader: C::Reader::default(), batch, waiting: VecDeque::new() })
    }
}

impl<C: Client> Peer for ClosedLoop<C> {
    fn receive(&mut self, mut input: &[u8], output: &mut Vec<u8>) -> Result<u64, PeerError> {
        let mut replies = 0;
        while !input.is_empty() {
            let oldest = self.waiting.front().copied();
            let read = self.client.read(&mut self.reader, oldest, input, output);
            let (used, completed) = read.map_err(|error| PeerError(error.0.into()))?;
            input = &input[used..];
            match completed.map(|completed| completed.verdict) {
                None => continue,
                Some(Verdict::Right) => replies += 1,
                Some(Verdict::Missing) => return Err(PeerError("a key is missing".into())),
                Some(Verdict::Wrong(reason)) => return Err(PeerError(reason)),
            }
            let position = self.waiting.iter().position(|it| C::is_answered(&self.reader, *it));
            self.waiting.remove(position.ok_or_else(|| PeerError("no such request".into()))?);
        }
        if C::IS_MULTIPLEXED || self.waiting.is_empty() {
            let mut requests = Vec::new();
            for _ in self.waiting.len()..self.batch.min(C::capacity(&self.reader)) {
                let sent = self.client.ask(&mut self.reader, output, &mut requests);
                sent.map_err(|error| PeerError(error.to_string()))?;
            }
            self.waiting.extend(requests);
        }
        C::write_pending(&mut self.reader, output);
        Ok(replies)
    }
}

/// Sets each key once, and then stays idle.
pub(super) struct Filler {
    keys: Range<u64>,
    value: Vec<u8>,
    /// The replies to the current pipeline that have not arrived.
    expected: VecDeque<u8>,
}

impl Filler {
    pub(super) fn new(keys: u64, value_bytes: usize) -> Self {
        Self { keys: 0..keys, value: vec![b'v'; value_bytes], expected: VecDeque::new() }
    }
}

impl Peer for Filler {
    fn receive(&mut self, input: &[u8], output: &mut Vec<u8>) -> Result<u64, PeerError> {
        let before = self.expected.len();
        if !self.expected.drain(..input.len().min(before)).eq(input.iter().copied()) {
            return Err(PeerError(format!("SET returned {}", input.escape_ascii())));
        }
        let replies = before.div_ceil(OK.len()) - self.expected.len().div_ceil(OK.len());
        if self.expected.is_empty() {
            let (prefix, mut name) = (KeyPrefix::default(), Vec::new());
            for key in self.keys.by_ref().take(FILL_PIPELINE) {
                name.clear();
                prefix.write_name(key, &mut name);
                request(output, &[b"SET", &name, &self.value]);
                self.expected.extend(OK);
            }
        }
        Ok(replies as u64)
    }
}

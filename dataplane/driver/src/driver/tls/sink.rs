//! Sends long TLS records straight from the buffers in which rustls has encrypted them.
//!
//! That saves a copy, and the kernel reads them while they are still in the CPU cache. Short records,
//! and those that the socket does not take at once, are collected for an ordinary send.

#![forbid(unsafe_code)]

use std::io::{self, IoSlice, Write};

use super::memory::SealStep;
use crate::driver::{ConnKey, Driver};

/// The destination of the records of one encryption step.
pub(super) struct RecordSink<'a, D> {
    driver: &'a mut D,
    key: ConnKey,
    min_direct_bytes: usize,
    /// Whether the records of another step follow at once.
    has_more: bool,
    /// Records that still have to be sent.
    pub(super) unsent: Vec<u8>,
    /// The number of bytes that the socket has taken, or its error.
    pub(super) sent: io::Result<usize>,
}

impl<'a, D: Driver> RecordSink<'a, D> {
    /// A sink for a connection that has no payload in flight. `buffer` must be empty.
    pub(super) fn new(
        driver: &'a mut D,
        key: ConnKey,
        buffer: Vec<u8>,
        step: SealStep,
        has_more: bool,
    ) -> Self {
        let min_direct_bytes = step.min_direct_bytes();

        Self { driver, key, min_direct_bytes, has_more, unsent: buffer, sent: Ok(0) }
    }
}

impl<D: Driver> Write for RecordSink<'_, D> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        let len: usize = records.iter().map(|record| record.len()).sum();
        if len >= self.min_direct_bytes && self.unsent.is_empty() && matches!(self.sent, Ok(0)) {
            self.sent = self.driver.try_send(self.key, records, self.has_more);
            if let Ok(sent @ 1..) = self.sent {
                return Ok(sent);
            }
        }
        self.unsent.write_vectored(records)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

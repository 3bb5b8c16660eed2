//! Received bytes, either in a driver buffer or copied.

use std::ops::Range;

use driver::{Driver, RecvBuffer, RetainedBuffer};

/// Minimum length of body data that is sent straight from its receive buffer. For less, copying it
/// into the connection's output buffer is cheaper in benchmarks.
pub(super) const SPLICE_FROM_BYTES: usize = 8 << 10;

/// The bytes that a parser works on.
#[derive(Debug)]
pub(super) enum Input {
    /// The bytes are in a receive buffer of the I/O driver, which is valid only until the end of
    /// the event loop iteration.
    Borrowed(RecvBuffer),
    /// The bytes are in a driver buffer that is retained for as long as they are referenced.
    Retained(RetainedBuffer),
    /// A copy of the bytes, and the length of its consumed prefix.
    Copied(Vec<u8>, usize),
}

/// The location of received bytes. Unlike a slice, it does not borrow the I/O driver, which must be
/// borrowed mutably to connect to a backend.
#[derive(Clone, Copy, Debug)]
pub(super) enum Located<'a> {
    /// A receive buffer of the driver, and the offset at which the bytes start.
    Driver(RecvBuffer, usize),
    Memory(&'a [u8]),
}

/// A chunk of a request or response body.
#[derive(Clone, Copy, Debug)]
pub(super) struct BodyData<'a> {
    pub(super) bytes: &'a [u8],
    /// The retained receive buffer and the data's offset in it, if the data can outlive this event
    /// loop iteration.
    pub(super) retained: Option<(&'a RetainedBuffer, usize)>,
}

impl Input {
    /// Wraps a receive buffer of the I/O driver. If it is long and `may_retain` is set, it is
    /// retained, so that the data can be forwarded without copying.
    #[inline]
    pub(super) fn new(driver: &mut impl Driver, recv_buffer: RecvBuffer, may_retain: bool) -> Self {
        if may_retain && recv_buffer.len() >= SPLICE_FROM_BYTES {
            return driver.retain(recv_buffer).map_or(Self::Borrowed(recv_buffer), Self::Retained);
        }
        Self::Borrowed(recv_buffer)
    }

    #[inline(always)]
    pub(super) fn locate(&self, at: usize) -> Located<'_> {
        match self {
            Self::Borrowed(recv_buffer) => Located::Driver(*recv_buffer, at),
            Self::Retained(buffer) => Located::Memory(&buffer.bytes()[at..]),
            Self::Copied(bytes, consumed) => Located::Memory(&bytes[consumed + at..]),
        }
    }

    #[inline(always)]
    pub(super) fn bytes<'a>(&'a self, driver: &'a impl Driver) -> &'a [u8] {
        self.locate(0).get(driver)
    }

    /// Returns the input from offset `at` onwards as body data, with its retained buffer if it has
    /// one.
    #[inline(always)]
    pub(super) fn data<'a>(&'a self, driver: &'a impl Driver, at: usize) -> BodyData<'a> {
        let retained = if let Self::Retained(buffer) = self { Some((buffer, at)) } else { None };
        BodyData { bytes: self.locate(at).get(driver), retained }
    }
}

impl<'a> Located<'a> {
    /// The location of the bytes after the first `len`.
    pub(super) fn skip(self, len: usize) -> Self {
        match self {
            Self::Driver(recv_buffer, at) => Self::Driver(recv_buffer, at + len),
            Self::Memory(bytes) => Self::Memory(&bytes[len..]),
        }
    }

    #[inline(always)]
    pub(super) fn get(self, driver: &'a impl Driver) -> &'a [u8] {
        match self {
            Self::Driver(recv_buffer, at) => &driver.bytes(recv_buffer)[at..],
            Self::Memory(bytes) => bytes,
        }
    }
}

impl<'a> BodyData<'a> {
    #[inline]
    pub(super) fn copied(bytes: &'a [u8]) -> Self {
        Self { bytes, retained: None }
    }

    #[inline]
    pub(super) fn slice(self, range: Range<usize>) -> Self {
        let retained = self.retained.map(|(buffer, at)| (buffer, at + range.start));
        Self { bytes: &self.bytes[range], retained }
    }
}

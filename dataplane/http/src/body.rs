//! Incremental parsing of a message body with any framing.

use std::ops::Range;

use super::h1::chunked::Chunked;
use super::{Framing, HeadLimits, ParseError, Sender};

/// The result of one step of body parsing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BodyEvent {
    /// More input is needed. Unconsumed bytes must be passed again, followed by the new ones.
    More,
    /// Body data, at this range of the input slice.
    Data(Range<usize>),
    /// The body has ended; the next message begins after what was consumed.
    End {
        /// Range of the validated trailer section, including its final empty line. Empty unless the
        /// body is chunked.
        trailers: Range<usize>,
    },
}

/// Parser state of a message body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Remaining bytes of a body with a known length. 0 if there is no body.
    Length(u64),
    /// Chunked transfer coding.
    Chunked(Chunked),
    /// The body ends when the connection closes.
    UntilClose,
}

impl Body {
    /// Starts parsing a body. The head's `limits` also apply to trailers and chunk extensions.
    pub fn new(framing: Framing, limits: &HeadLimits, sender: Sender) -> Self {
        match framing {
            Framing::None => Self::Length(0),
            Framing::Length(length) => Self::Length(length),
            Framing::Chunked => Self::Chunked(Chunked::new(limits, sender)),
            Framing::UntilClose => Self::UntilClose,
        }
    }

    /// Whether the body is complete, so that [`Body::next`] need not be called.
    pub fn is_done(&self) -> bool {
        match self {
            Self::Length(left) => *left == 0,
            Self::Chunked(chunked) => chunked.is_done(),
            Self::UntilClose => false,
        }
    }

    /// Number of upcoming bytes that are plain body data and can be forwarded without parsing.
    #[inline]
    pub fn opaque_bytes(&self) -> u64 {
        match self {
            Self::Length(left) => *left,
            Self::Chunked(chunked) => chunked.data_left(),
            Self::UntilClose => 0,
        }
    }

    /// Consumes at most [`Body::opaque_bytes`] without reading them.
    pub fn skip(&mut self, len: u64) {
        match self {
            Self::Length(left) => *left -= len,
            Self::Chunked(chunked) => chunked.skip(len),
            Self::UntilClose => {}
        }
    }

    /// Whether the message is complete if its connection closes now (RFC 9112 section 8).
    pub fn may_end(&self) -> bool {
        self.is_done() || *self == Self::UntilClose
    }

    /// Parses the next piece of `bytes`, which may be empty. Returns the number of bytes consumed
    /// and the event.
    ///
    /// # Errors
    /// If the chunked coding is malformed or exceeds the limits. The error does not depend on how
    /// the input is split.
    pub fn next(&mut self, bytes: &[u8]) -> Result<(usize, BodyEvent), ParseError> {
        let take = match self {
            Self::Chunked(chunked) => return chunked.next(bytes),
            Self::Length(0) => return Ok((0, BodyEvent::End { trailers: 0..0 })),
            Self::Length(left) => {
                let take = (*left).min(bytes.len() as u64);
                *left -= take;
                take as usize
            }
            Self::UntilClose => bytes.len(),
        };
        Ok((take, if take == 0 { BodyEvent::More } else { BodyEvent::Data(0..take) }))
    }
}

//! Reads the request or the response of one bidirectional stream (RFC 9114 section 4.1).

use super::frame::{self, Fragment, FrameReader};
use super::qpack::{self, QpackError};
use super::{Budget, ConnectionError, Error, ErrorCode};
use crate::h2::HeadText;
use crate::h2::to_text::{BlockKind, Summary};

const MALFORMED: Error = Error::Stream(ErrorCode::MESSAGE_ERROR);
const TOO_LARGE: Error = Error::Stream(ErrorCode::EXCESSIVE_LOAD);

/// Received bytes of a stream that have not been parsed yet.
#[derive(Clone, Copy, Debug)]
pub struct StreamInput<'a> {
    /// The bytes, from which a reader removes what it has parsed.
    pub bytes: &'a [u8],
    /// Whether the stream ends after them.
    pub is_last: bool,
}

/// A part of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event<'a> {
    /// A head is in the [`HeadText`]. A response may have interim heads before its final one.
    Head {
        /// Whether the message ends here.
        end: bool,
    },
    /// Body data, which is empty only if it ends the message.
    Data {
        /// A part of the input.
        bytes: &'a [u8],
        /// Whether the message ends here.
        end: bool,
    },
    /// Trailers are in the [`HeadText`], and the message ends.
    Trailers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Head,
    /// The head of a request such as GET waits for the next frame or the stream's end. No frame
    /// says that it is the last one, and such a request must not get a chunked body by accident.
    HeldHead,
    Body,
    /// Trailers wait for the stream's end.
    HeldTrailers,
    Done,
}

/// The parser of one message.
#[derive(Debug)]
pub struct MessageReader {
    frames: FrameReader,
    state: State,
    head_kind: BlockKind,
    is_head_request: bool,
    /// Maximum size of a field section, both encoded and decoded.
    max_section_bytes: usize,
    /// An encoded field section that is incomplete or held.
    section: Vec<u8>,
    /// Body bytes still expected according to `Content-Length`.
    remaining: Option<u64>,
}

/// Whether the head of a request suggests that no body follows.
fn rarely_has_body(head: &[u8]) -> bool {
    // Such a client sends nothing until the head has been forwarded.
    let awaits_continue =
        || head.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"expect:"));

    match head.split(|byte| *byte == b' ').next().unwrap_or_default() {
        b"GET" | b"HEAD" => true,
        b"DELETE" | b"OPTIONS" | b"TRACE" => !awaits_continue(),
        _ => false,
    }
}

impl MessageReader {
    /// Creates the reader of a request.
    pub fn request(max_section_bytes: usize) -> Self {
        Self {
            frames: FrameReader::default(),
            state: State::Head,
            head_kind: BlockKind::Request,
            is_head_request: false,
            max_section_bytes,
            section: Vec::new(),
            remaining: None,
        }
    }

    /// Creates the reader of a response.
    pub fn response(max_section_bytes: usize, is_head_request: bool) -> Self {
        Self { head_kind: BlockKind::Response, is_head_request, ..Self::request(max_section_bytes) }
    }

    /// Whether the final head has yet to be reported.
    pub fn awaits_head(&self) -> bool {
        matches!(self.state, State::Head | State::HeldHead)
    }

    /// Whether the message has a `Content-Length`, and has not ended.
    pub fn is_within_sized_body(&self) -> bool {
        self.state == State::Body && self.remaining.is_some()
    }

    /// Returns the next event, or `None` once the input is used up.
    ///
    /// # Errors
    /// If the stream or the connection must be ended. The reader is unusable afterwards.
    pub fn next<'a>(
        &mut self,
        input: &mut StreamInput<'a>,
        head: &mut HeadText,
        budget: &mut Budget,
    ) -> Result<Option<Event<'a>>, Error> {
        while self.state != State::Done {
            if self.state == State::HeldHead && self.message_continues(input.bytes) {
                return self.release_head(head, false);
            }

            let Some(fragment) = self.frames.next(&mut input.bytes) else {
                return if input.is_last { self.finish(head) } else { Ok(None) };
            };
            let end = input.is_last && input.bytes.is_empty() && fragment.is_complete;

            let event = match (fragment.kind, self.state) {
                (frame::HEADERS, State::Head | State::Body) => {
                    self.on_headers(fragment, end, head, budget)?
                }
                (frame::DATA, State::Body) => self.on_data(fragment, end, budget)?,
                (kind, _) if frame::is_known(kind) => {
                    return Err(ConnectionError::UnexpectedFrame(kind).into());
                }
                _ => {
                    budget.charge_control(fragment.frame_len.is_some().into())?;
                    budget.charge_bytes(fragment.bytes.len())?;
                    None
                }
            };
            if event.is_some() {
                return Ok(event);
            }
        }
        Ok(None)
    }

    /// Whether the frame that is being read, or else the next one, is DATA or HEADERS.
    fn message_continues(&self, bytes: &[u8]) -> bool {
        matches!(self.frames.peek_kind(bytes), Some(frame::DATA | frame::HEADERS))
    }

    fn on_headers(
        &mut self,
        fragment: Fragment<'_>,
        end: bool,
        head: &mut HeadText,
        budget: &mut Budget,
    ) -> Result<Option<Event<'static>>, Error> {
        if fragment.frame_len.is_some_and(|len| len > self.max_section_bytes as u64) {
            return Err(TOO_LARGE);
        }

        if self.state == State::Head && fragment.is_complete && self.section.is_empty() {
            return self.on_head(fragment.bytes, end, head, budget);
        }

        self.section.extend_from_slice(fragment.bytes);
        if !fragment.is_complete {
            return Ok(None);
        }
        if self.state == State::Body {
            self.state = State::HeldTrailers;
            return Ok(None);
        }

        let section = std::mem::take(&mut self.section);
        self.on_head(&section, end, head, budget)
    }

    fn on_head(
        &mut self,
        section: &[u8],
        end: bool,
        head: &mut HeadText,
        budget: &mut Budget,
    ) -> Result<Option<Event<'static>>, Error> {
        let summary = self.decode(section, self.head_kind, end, head)?;

        if (100..200).contains(&summary.status) {
            budget.charge_control(1)?;
            return Ok(Some(Event::Head { end: false }));
        }

        if rarely_has_body(&head.text) && !end && summary.content_length.unwrap_or(0) == 0 {
            self.section = section.to_vec();
            self.state = State::HeldHead;
            return Ok(None);
        }
        self.begin_body(summary, end)
    }

    fn release_head(
        &mut self,
        head: &mut HeadText,
        end: bool,
    ) -> Result<Option<Event<'static>>, Error> {
        let section = std::mem::take(&mut self.section);
        let summary = self.decode(&section, self.head_kind, end, head)?;

        self.begin_body(summary, end)
    }

    fn begin_body(&mut self, summary: Summary, end: bool) -> Result<Option<Event<'static>>, Error> {
        let has_no_body = self.is_head_request || matches!(summary.status, 204 | 304);
        self.remaining = if has_no_body { Some(0) } else { summary.content_length };
        self.state = State::Body;

        if end {
            self.end_body()?;
        }
        Ok(Some(Event::Head { end }))
    }

    fn on_data<'a>(
        &mut self,
        fragment: Fragment<'a>,
        end: bool,
        budget: &mut Budget,
    ) -> Result<Option<Event<'a>>, Error> {
        if let Some(len) = fragment.frame_len {
            if let Some(remaining) = &mut self.remaining {
                *remaining = remaining.checked_sub(len).ok_or(MALFORMED)?;
            }
            if len == 0 && !end {
                budget.charge_control(1)?;
            }
        }

        if end {
            self.end_body()?;
        }
        let bytes = fragment.bytes;
        Ok((end || !bytes.is_empty()).then_some(Event::Data { bytes, end }))
    }

    fn end_body(&mut self) -> Result<(), Error> {
        self.state = State::Done;
        if self.remaining.unwrap_or(0) > 0 { Err(MALFORMED) } else { Ok(()) }
    }

    /// Handles the end of the stream, if no frame has reported it.
    fn finish(&mut self, head: &mut HeadText) -> Result<Option<Event<'static>>, Error> {
        if self.frames.is_within_frame() {
            return Err(ConnectionError::MalformedFrame.into());
        }

        match self.state {
            State::Head => Err(Error::Stream(ErrorCode::REQUEST_INCOMPLETE)),
            State::HeldHead => self.release_head(head, true),
            State::Body => {
                self.end_body()?;
                Ok(Some(Event::Data { bytes: &[], end: true }))
            }
            State::HeldTrailers => {
                let section = std::mem::take(&mut self.section);
                self.decode(&section, BlockKind::Trailers, true, head)?;
                self.end_body()?;
                Ok(Some(Event::Trailers))
            }
            State::Done => Ok(None),
        }
    }

    fn decode(
        &self,
        section: &[u8],
        kind: BlockKind,
        end: bool,
        head: &mut HeadText,
    ) -> Result<Summary, Error> {
        let (mut translator, scratch) = head.translator(kind);

        let mut is_valid = true;
        let decoded = qpack::decode(section, self.max_section_bytes, scratch, |name, value| {
            is_valid = is_valid && translator.field(name, value).is_some();
        });

        match decoded {
            Ok(()) if is_valid => translator.finish(end).ok_or(MALFORMED),
            Ok(()) => Err(MALFORMED),
            Err(QpackError::TooLarge) => Err(TOO_LARGE),
            Err(error) => Err(Error::Connection(error.into())),
        }
    }
}

//! An incremental HTTP/1.1 parser that exposes partial messages.
//!
//! It shares no code with the proxy. Each complete message is checked again by
//! `support::strict_http_reader`.

use driver::sim::{Net, Read};

use super::super::strict::{self, ParseResult};
use super::super::trace::Trace;

/// How the end of a body is delimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    Length(usize),
    Chunked,
    UntilClose,
}

/// The kind of message to parse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Request,
    Response { to_head: bool },
}

/// A possibly incomplete HTTP message.
#[derive(Clone, Debug)]
pub struct Message {
    /// The start line's words.
    pub line: Vec<String>,
    fields: Vec<(String, String)>,
    pub framing: Framing,
    pub content: Vec<u8>,
    pub whole: bool,
    /// Bytes remaining in the current chunk.
    chunk: Option<usize>,
}

/// The receive buffer and parser state of one connection.
#[derive(Default)]
pub struct Reader {
    inbox: Vec<u8>,
    /// Number of parsed bytes of the current message.
    at: usize,
    pub message: Option<Message>,
}

impl Message {
    pub fn field(&self, name: &str) -> Option<&str> {
        let same = |(key, _): &&(String, String)| key.eq_ignore_ascii_case(name);
        self.fields.iter().find(same).map(|(_, value)| value.as_str())
    }

    pub fn status(&self) -> u16 {
        self.line.get(1).and_then(|status| status.parse().ok()).unwrap_or(0)
    }

    /// Returns whether the message has `Connection: close`.
    pub fn closes(&self) -> bool {
        self.field("Connection").is_some_and(|value| value.contains("close"))
    }
}

impl Reader {
    /// Returns the receive buffer.
    pub fn inbox(&mut self) -> &mut Vec<u8> {
        &mut self.inbox
    }

    /// Reads up to `max` bytes from the network. Returns the connection state and the new bytes.
    pub fn read(
        &mut self,
        net: &mut Net,
        link: usize,
        max: usize,
        trace: &mut Trace,
    ) -> (Read, &[u8]) {
        let before = self.inbox.len();
        let state = net.read(link, max, &mut self.inbox);
        let came = &self.inbox[before..];
        trace.mix_bytes(came);
        (state, came)
    }

    /// Returns whether the receive buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.inbox.is_empty()
    }

    /// Parses buffered bytes. Returns `true` once the current message is complete.
    pub fn advance(&mut self, kind: Kind) -> Result<bool, String> {
        if self.message.is_none() {
            let Some(end) = self.inbox.windows(4).position(|four| four == b"\r\n\r\n") else {
                return Ok(false);
            };
            let text = String::from_utf8_lossy(&self.inbox[..end]).into_owned();
            self.message = Some(head(&text, kind)?);
            self.at = end + 4;
        }
        let Self { inbox, at, message } = self;
        let Some(message) = message else { return Ok(false) };
        content(message, inbox, at)?;
        Ok(message.whole)
    }

    /// Removes the complete current message and cross-checks it with the strict parser.
    pub fn take(&mut self, kind: Kind) -> Result<Message, String> {
        let message = self.message.take().ok_or("no message is at hand")?;
        let bytes: Vec<u8> = self.inbox.drain(..self.at).collect();
        self.at = 0;
        if message.framing == Framing::UntilClose {
            return Ok(message); // the strict parser rejects this framing
        }
        let request = kind == Kind::Request;
        let to_head = kind == Kind::Response { to_head: true } && message.content.is_empty();
        match strict::read(&bytes, request, to_head) {
            ParseResult::Message(other) if other.content != message.content => {
                Err("two readers find two contents".into())
            }
            ParseResult::Message(other) if other.len != bytes.len() => Err("two lengths".into()),
            ParseResult::Message(_) => Ok(message),
            ParseResult::More(_) => Err("one reader wants more".into()),
            ParseResult::Bad(reason) => Err(reason),
        }
    }

    /// Handles a clean EOF, which completes a close-delimited message.
    pub fn end(&mut self) {
        if let Some(message) = &mut self.message {
            message.whole |= message.framing == Framing::UntilClose;
        }
    }
}

fn head(text: &str, kind: Kind) -> Result<Message, String> {
    let mut lines = text.split("\r\n");
    let line: Vec<String> =
        lines.next().unwrap_or_default().splitn(3, ' ').map(str::to_owned).collect();
    let fields: Option<Vec<_>> = lines
        .map(|line| line.split_once(": ").map(|(key, value)| (key.to_owned(), value.to_owned())))
        .collect();
    let fields = fields.ok_or_else(|| format!("no fields: {text}"))?;
    let mut message = Message {
        line,
        fields,
        framing: Framing::UntilClose,
        content: Vec::new(),
        whole: false,
        chunk: None,
    };
    let length = message.field("Content-Length").and_then(|length| length.parse().ok());
    let status = message.status();
    let bare = match kind {
        Kind::Request => length.is_none(),
        Kind::Response { to_head } => {
            // If the proxy responds before parsing the request, it cannot know that the method was
            // HEAD.
            let knows = message.field("X-Answer").or(message.field("X-Request-Id")).is_some();
            let to_head = to_head && knows && status != 408;
            to_head || status < 200 || matches!(status, 204 | 304)
        }
    };
    message.framing = match length {
        _ if kind == Kind::Request && message.field("Transfer-Encoding").is_some() => {
            Framing::Chunked
        }
        _ if bare => Framing::Length(0),
        Some(length) => Framing::Length(length),
        None if message.field("Transfer-Encoding").is_some() => Framing::Chunked,
        None => Framing::UntilClose,
    };
    Ok(message)
}

fn content(message: &mut Message, inbox: &[u8], at: &mut usize) -> Result<(), String> {
    match message.framing {
        Framing::Length(length) => {
            let n = (length - message.content.len()).min(inbox.len() - *at);
            message.content.extend(&inbox[*at..*at + n]);
            *at += n;
            message.whole = message.content.len() == length;
            Ok(())
        }
        Framing::UntilClose => {
            message.content.extend(&inbox[*at..]);
            *at = inbox.len();
            Ok(())
        }
        Framing::Chunked => chunks(message, inbox, at),
    }
}

fn chunks(message: &mut Message, inbox: &[u8], at: &mut usize) -> Result<(), String> {
    while !message.whole {
        let rest = &inbox[*at..];
        if let Some(left) = message.chunk {
            let n = left.min(rest.len());
            message.content.extend(&rest[..n]);
            (*at, message.chunk) = (*at + n, Some(left - n));
            match inbox.get(*at..*at + 2) {
                Some(b"\r\n") if n == left => (*at, message.chunk) = (*at + 2, None),
                Some(other) if n == left => return Err(format!("after a chunk: {other:?}")),
                _ => return Ok(()),
            }
            continue;
        }
        let Some(end) = rest.windows(2).position(|two| two == b"\r\n") else { return Ok(()) };
        let size = std::str::from_utf8(&rest[..end]).ok();
        let size = size.and_then(|size| usize::from_str_radix(size, 16).ok());
        let size = size.ok_or_else(|| format!("no chunk size: {:?}", &rest[..end]))?;
        if size > 0 {
            (*at, message.chunk) = (*at + end + 2, Some(size));
            continue;
        }
        // Skip the trailers and the final empty line.
        let rest = &rest[end..];
        let Some(last) = rest.windows(4).position(|four| four == b"\r\n\r\n") else {
            return Ok(());
        };
        *at += end + last + 4;
        message.whole = true;
    }
    Ok(())
}

//! An HTTP/1.1 client whose requests come from a Lua script.

use std::net::SocketAddr;
use std::sync::MutexGuard;

use super::chunks::Chunks;
use super::reply::{Head, MAX_FIELDS, ResponseParser, parser};
use super::status_verdict;
use crate::clients::{Client, Completed, ProtocolError, ReplyDetails};
use crate::script::{Interpreter, ScriptError, ScriptThread};
use crate::statuses::Statuses;

/// Maximum size of a body that is buffered for `response()`.
const MAX_BODY_BYTES: usize = 256 << 20;

/// The Lua-scripted HTTP/1.1 client of one load thread.
pub(crate) struct Scripted<'a> {
    thread: &'a ScriptThread,
    interpreter: MutexGuard<'a, Interpreter>,
    /// The latest result of `request()`, which may be several pipelined requests.
    batch: Vec<u8>,
    batch_requests: Vec<SentRequest>,
    is_dynamic: bool,
    wants_responses: bool,
    status: Option<Statuses>,
}

/// A request in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SentRequest {
    is_head: bool,
}

/// A response that is being read.
#[derive(Debug, Default)]
pub(crate) struct Response {
    reader: ResponseParser,
    body: Vec<u8>,
}

impl<'a> Scripted<'a> {
    pub(crate) fn new(thread: &'a ScriptThread, status: Option<Statuses>) -> Self {
        let interpreter = thread.lock();
        Self {
            thread,
            batch: Vec::new(),
            batch_requests: Vec::new(),
            is_dynamic: interpreter.has_request(),
            wants_responses: interpreter.has_response(),
            status,
            interpreter,
        }
    }

    fn next_batch(&mut self) -> Result<(), ScriptError> {
        self.batch.clear();
        self.batch_requests.clear();
        match self.interpreter.request(&mut self.batch) {
            // A script that has run out of requests stops its thread and returns nothing.
            Ok(()) | Err(ScriptError::NotString { .. })
                if self.batch.is_empty() && self.thread.is_stopped() =>
            {
                return Ok(());
            }
            result => result?,
        }
        split_requests(&self.batch, &mut self.batch_requests).map_err(|reason| {
            ScriptError::InvalidRequest { function: self.interpreter.request_origin(), reason }
        })
    }

    fn judge(&self, head: Head) -> Completed {
        Completed { verdict: status_verdict(self.status, head.status), closes: head.closes }
    }
}

impl Client for Scripted<'_> {
    type InFlight = SentRequest;
    type Reader = Response;

    const IS_HTTP1: bool = true;

    fn write_handshake(&self, _out: &mut Vec<u8>) -> Vec<SentRequest> {
        Vec::new()
    }

    fn ask(
        &mut self,
        _: &mut Response,
        out: &mut Vec<u8>,
        sent: &mut Vec<SentRequest>,
    ) -> Result<(), ScriptError> {
        if self.is_dynamic || self.batch.is_empty() {
            self.next_batch()?;
        }
        out.extend_from_slice(&self.batch);
        sent.extend_from_slice(&self.batch_requests);
        Ok(())
    }

    fn read(
        &mut self,
        response: &mut Response,
        oldest: Option<SentRequest>,
        bytes: &[u8],
        _out: &mut Vec<u8>,
    ) -> Result<(usize, Option<Completed>), ProtocolError> {
        let request = oldest.ok_or(ProtocolError::UNSOLICITED)?;
        let (used, head) = response.reader.take(bytes, request.is_head, |content| {
            if self.wants_responses {
                response.body.extend_from_slice(content);
            }
        })?;
        if response.body.len() > MAX_BODY_BYTES {
            return Err(ProtocolError("a body for the script's response() is longer than 256 MiB"));
        }
        Ok((used, head.map(|head| self.judge(head))))
    }

    fn end(&self, response: &mut Response) -> Option<Completed> {
        response.reader.end().map(|head| self.judge(head))
    }

    fn details(response: &Response) -> ReplyDetails<'_> {
        response.reader.details()
    }

    fn runs_script(&self) -> bool {
        self.is_dynamic || self.wants_responses
    }

    fn deliver(&mut self, response: &mut Response) -> Result<(), ScriptError> {
        if self.wants_responses && !self.thread.is_stopped() {
            let mut headers = [httparse::EMPTY_HEADER; MAX_FIELDS];
            let mut head = httparse::Response::new(&mut headers);
            // The reader has already accepted this head.
            let _ = parser().parse_response(&mut head, response.reader.last_head());
            let status = head.code.unwrap_or_default();
            self.interpreter.response(status, head.headers, &response.body)?;
        }
        response.body.clear();
        Ok(())
    }

    fn is_stopped(&self) -> bool {
        self.thread.is_stopped()
    }

    fn address(&self) -> Option<SocketAddr> {
        Some(self.thread.address())
    }
}

/// Finds the requests in a script's output. Only their framing is checked, because scripts may
/// send malformed requests on purpose.
fn split_requests(mut rest: &[u8], requests: &mut Vec<SentRequest>) -> Result<(), &'static str> {
    loop {
        rest = rest.trim_ascii_start();
        if rest.is_empty() {
            return if requests.is_empty() { Err("it is empty") } else { Ok(()) };
        }
        requests.push(SentRequest { is_head: rest.starts_with(b"HEAD ") });
        rest = skip_request(rest)?;
    }
}

/// Skips the first request in `rest` and returns the remaining bytes.
fn skip_request(mut rest: &[u8]) -> Result<&[u8], &'static str> {
    let (mut length, mut is_chunked) = (0, false);
    loop {
        let end = rest.iter().position(|byte| *byte == b'\n');
        let end = end.ok_or("no empty line ends the headers, or a body lacks Content-Length")?;
        let line = rest[..end].trim_ascii_end();
        rest = &rest[end + 1..];
        if line.is_empty() {
            break;
        } else if let Some(value) = header_value(line, b"content-length:") {
            let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
            length = number.ok_or("Content-Length is not a number")?;
        } else if let Some(value) = header_value(line, b"transfer-encoding:") {
            is_chunked = value.eq_ignore_ascii_case(b"chunked");
        }
    }
    if is_chunked {
        let Ok((used, true)) = Chunks::default().take(rest, &mut |_| {}) else {
            return Err("the chunked body is incomplete");
        };
        length = used;
    }
    rest.get(length..).ok_or("the body is shorter than Content-Length")
}

fn header_value<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = line.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then(|| value.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heads(batch: &str) -> Result<Vec<bool>, &'static str> {
        let mut requests = Vec::new();
        split_requests(batch.as_bytes(), &mut requests)?;
        Ok(requests.iter().map(|request| request.is_head).collect())
    }

    #[test]
    fn pipelined_requests_are_counted_by_their_framing() {
        let batch = "POST / HTTP/1.1\r\ncontent-length: 9\r\n\r\nHEAD \r\n\r\n\
                     HEAD / HTTP/1.1\n\n\
                     PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n\r\n";
        assert_eq!(heads(batch), Ok(vec![false, true, false]));
    }

    #[test]
    fn incomplete_requests_are_rejected() {
        for batch in [
            "",
            "GET / HTTP/1.1\r\n",
            "POST / HTTP/1.1\r\n\r\nbody",
            "POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\nbody",
            "POST / HTTP/1.1\r\nContent-Length: x\r\n\r\n",
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n",
        ] {
            assert!(heads(batch).is_err(), "{batch:?}");
        }
    }
}

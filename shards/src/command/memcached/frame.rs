//! Splits a memcached client's input into requests, and maps each to the internal command that
//! executes it.

use base::room;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::text::StorageLine;
use super::{BAD_FORMAT, MAX_KEY_BYTES, VERSION, frame_binary, has_noreply, parse, tokens};
use crate::command::table::memcached::Call;
use crate::command::{CommandSpec, Span};
use crate::reply::Protocol;
use crate::session::Session;
use crate::settings::MemcachedSettings;

/// Maximum length of a request line.
const MAX_LINE_BYTES: usize = 8 << 10;
/// Maximum length of the line of a `get`, `gets`, `gat` or `gats`.
const MAX_RETRIEVAL_BYTES: usize = 1 << 20;
/// Maximum size of the credentials of a client.
pub(super) const MAX_CREDENTIALS_BYTES: usize = 4 << 10;

/// The result of framing the next request in a memcached client's input.
#[derive(Debug)]
pub enum Frame {
    /// The input ends within a request.
    Incomplete,
    /// A command whose arguments are spans of the input. The last field is the number of spans in
    /// use.
    Borrowed(&'static CommandSpec, [Span; 3], usize),
    /// A command whose arguments are spans of a new buffer.
    Owned(&'static CommandSpec, Vec<u8>, Vec<Span>),
}

impl Frame {
    pub(super) fn owned(call: Call, args: &[&[u8]]) -> Self {
        let mut end = 0;
        let span = |arg: &&[u8]| {
            end += arg.len();
            span(end - arg.len(), arg.len())
        };
        Self::Owned(call.spec(), args.concat(), args.iter().map(span).collect())
    }

    /// Frames the command `call` with the first `len` of `args` as its arguments, which must be
    /// slices of `input`.
    #[inline]
    pub(super) fn borrowed(call: Call, input: &[u8], args: [&[u8]; 3], len: usize) -> Self {
        let spans = args.map(|arg| span(arg.as_ptr().addr() - input.as_ptr().addr(), arg.len()));
        Self::Borrowed(call.spec(), spans, len)
    }

    fn line(text: &str) -> Self {
        Self::owned(Call::Respond, &[&[text.as_bytes(), b"\r\n"].concat()])
    }

    fn line_unless_quiet(request: &[u8], text: &str) -> Self {
        if has_noreply(request) { Self::owned(Call::Respond, &[b""]) } else { Self::line(text) }
    }
}

fn span(start: usize, len: usize) -> Span {
    Span { start: start as u32, len: len as u32 }
}

/// The state of a memcached request that is executed as several internal commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Continuation {
    #[default]
    None,
    /// More keys of a retrieval command follow, and the whole line has arrived.
    Keys { has_cas: bool, exptime: Option<i32> },
    /// A `stats` request whose first internal command, which makes the shards update their gauges,
    /// has been issued. The second, which replies, comes next.
    Stats,
}

/// The framing state of one memcached connection.
#[derive(Debug, Default)]
pub struct Framer {
    /// Number of input bytes that must still be discarded, because they belong to a value that was
    /// too large, or had no room.
    pub(super) skip: u32,
    /// The length of the longest value that has had no room, since [`Self::take_refused_bytes`].
    refused_bytes: u32,
    pub(super) continuation: Continuation,
    has_detected_protocol: bool,
}

impl Framer {
    /// Whether the next bytes belong to a value that is discarded.
    #[inline]
    pub fn is_skipping(&self) -> bool {
        self.skip > 0
    }

    /// The length of the longest value that was discarded for lack of room since the last call, or 0.
    #[inline]
    pub fn take_refused_bytes(&mut self) -> usize {
        std::mem::take(&mut self.refused_bytes) as usize
    }

    /// Whether a value of `len` bytes, of which `received` have arrived, must be discarded. It asks
    /// for the whole length each time, since the buffer may move, and the store copies the value.
    #[inline]
    pub(super) fn refuses_value(
        &mut self,
        len: usize,
        received: usize,
        settings: &MemcachedSettings,
    ) -> bool {
        if len > settings.max_item_bytes as usize {
            return true;
        }
        if received >= len || has_room_to_buffer(len) {
            return false;
        }

        self.refused_bytes = self.refused_bytes.max(len as u32);
        true
    }

    /// Frames the next command of `input[*at..]`, and advances `at` past the bytes that it has used.
    /// The first request selects the session's protocol.
    pub fn next(
        &mut self,
        input: &[u8],
        at: &mut usize,
        session: &mut Session,
        settings: &MemcachedSettings,
    ) -> Frame {
        self.discard(input, at);
        let Some(first) = input.get(*at) else { return Frame::Incomplete };
        if !std::mem::replace(&mut self.has_detected_protocol, true)
            && session.commands == 0
            && *first == 0x80
        {
            session.protocol = Protocol::MemcachedBinary;
        }
        let frame = match self.continuation {
            Continuation::Keys { has_cas, exptime } => self.next_key(input, at, has_cas, exptime),
            _ if session.protocol == Protocol::Memcached => {
                self.text(input, at, session.authenticated, settings)
            }
            _ => frame_binary::next(self, input, at, session.authenticated, settings),
        };
        self.discard(input, at);
        frame
    }

    fn discard(&mut self, input: &[u8], at: &mut usize) {
        let len = (self.skip as usize).min(input.len() - *at);
        (*at, self.skip) = (*at + len, self.skip - len as u32);
    }

    /// Frames a memcached `stats` request as two commands, one per call: the first updates the
    /// shards' gauges, and the second replies and consumes the request.
    pub(super) fn stats(&mut self, args: &[&[u8]], at: &mut usize, start: usize) -> Frame {
        if std::mem::take(&mut self.continuation) == Continuation::Stats {
            return Frame::owned(Call::Stats, args);
        }
        (self.continuation, *at) = (Continuation::Stats, start);
        Frame::owned(Call::Gauges, args)
    }

    fn text(
        &mut self,
        input: &[u8],
        at: &mut usize,
        is_authenticated: bool,
        settings: &MemcachedSettings,
    ) -> Frame {
        let (start, rest) = (*at, &input[*at..]);
        let is_retrieval = is_authenticated && matches!(rest, [b'g', b'e' | b'a', b't', ..]);
        let max = if is_retrieval { MAX_RETRIEVAL_BYTES } else { MAX_LINE_BYTES };
        let Some(len) = rest.iter().take(max).position(|byte| *byte == b'\n') else {
            let error: &[u8] = if rest.len() >= max {
                b"CLIENT_ERROR line too long\r\n"
            } else if rest.len() > MAX_LINE_BYTES && !has_room_to_buffer(rest.len()) {
                b"SERVER_ERROR out of memory reading request\r\n"
            } else {
                return Frame::Incomplete;
            };

            *at = input.len();
            return Frame::owned(Call::Quit, &[error]);
        };
        let line = rest[..len].strip_suffix(b"\r").unwrap_or(&rest[..len]);
        *at += len + 1;
        let mut words = tokens(line);
        let (name, second) = (words.next().unwrap_or_default(), words.next());
        let end = &line[line.len()..];
        match (name, second) {
            (b"set", _) if !is_authenticated => self.credentials(input, at, start, line),
            // A web page could otherwise make a browser send commands in a request body.
            _ if matches!(line.split_last_chunk::<9>(), Some((_, b" HTTP/1.0" | b" HTTP/1.1"))) => {
                Frame::owned(Call::Quit, &[b""])
            }
            _ if !is_authenticated => Frame::line("CLIENT_ERROR unauthenticated"),
            (b"get" | b"gets" | b"gat" | b"gats", Some(_)) => self.retrieval(input, at, line),
            (b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas", _) => {
                match StorageLine::parse(line) {
                    Ok(storage) => self.with_value(
                        input,
                        (at, start),
                        Call::Store,
                        [line, storage.key],
                        storage.len,
                        settings,
                    ),
                    Err(BAD_FORMAT) => Frame::line_unless_quiet(line, BAD_FORMAT),
                    Err(error) => Frame::line(error),
                }
            }
            (
                b"delete" | b"incr" | b"decr" | b"touch" | b"mg" | b"ms" | b"md" | b"ma" | b"me",
                Some(key),
            ) if key.len() > MAX_KEY_BYTES => Frame::line(BAD_FORMAT),
            (b"delete" | b"incr" | b"decr" | b"touch", Some(key)) => {
                Frame::borrowed(Call::Change, input, [line, key, end], 3)
            }
            (b"ms", Some(key)) => match words.next().map(parse::<i32>) {
                Some(Some(len @ 0..)) => self.with_value(
                    input,
                    (at, start),
                    Call::MetaWrite,
                    [line, key],
                    len as usize,
                    settings,
                ),
                _ => Frame::line(BAD_FORMAT),
            },
            (b"mg" | b"md" | b"ma" | b"me", Some(key)) => {
                let is_read =
                    matches!(name, b"mg" | b"me") && !words.any(|flag| b"NT".contains(&flag[0]));
                keyed(
                    if is_read { Call::MetaRead } else { Call::MetaWrite },
                    input,
                    [line, key, end],
                )
            }
            (b"mg" | b"ms" | b"md" | b"ma" | b"me", None) => Frame::line(BAD_FORMAT),
            (b"stats", _) => self.stats(&[line, second.unwrap_or_default()], at, start),
            _ => keyless(line, settings),
        }
    }

    fn retrieval(&mut self, input: &[u8], at: &mut usize, line: &[u8]) -> Frame {
        let mut words = tokens(line);
        let name = words.next().unwrap_or_default();
        let exptime = match name.starts_with(b"gat").then(|| parse(words.next()?)) {
            Some(None) => return Frame::line("CLIENT_ERROR invalid exptime argument"),
            exptime => exptime.flatten(),
        };
        if line.len() > MAX_KEY_BYTES && words.clone().any(|key| key.len() > MAX_KEY_BYTES) {
            return Frame::line(BAD_FORMAT);
        }
        let Some(first) = words.next() else { return Frame::line("END") };
        *at = first.as_ptr().addr() - input.as_ptr().addr();
        self.next_key(input, at, name.len() == 4, exptime)
    }

    /// Frames the key at offset `at` of a multi-key retrieval as a command of its own. The last
    /// key's command gets a third argument that marks it as last.
    #[inline]
    fn next_key(
        &mut self,
        input: &[u8],
        at: &mut usize,
        has_cas: bool,
        exptime: Option<i32>,
    ) -> Frame {
        let rest = &input[*at..];
        let mut len =
            rest.iter().position(|byte| matches!(byte, b' ' | b'\n')).unwrap_or(rest.len());
        len -= usize::from(len > 0 && rest[len - 1..].starts_with(b"\r\n"));
        let gap = rest[len..].iter().take_while(|byte| **byte == b' ').count();
        let line_end = match rest[len + gap..] {
            [b'\r', b'\n', ..] => 2,
            [b'\n', ..] => 1,
            _ => 0,
        };
        *at += len + gap + line_end;
        self.continuation = if line_end == 0 {
            Continuation::Keys { has_cas, exptime }
        } else {
            Continuation::None
        };
        let (count, args) =
            (2 + usize::from(line_end > 0), [&rest[..0], &rest[..len], &rest[len..len]]);
        match exptime {
            None => {
                Frame::borrowed(if has_cas { Call::Gets } else { Call::Get }, input, args, count)
            }
            Some(exptime) => {
                let head = format!("gat{} {exptime}", if has_cas { "s" } else { "" });
                Frame::owned(Call::Gat, &[head.as_bytes(), args[1], b""][..count])
            }
        }
    }

    /// Frames a memcached storage request whose value of `len` bytes starts at offset `at`. A value
    /// that is refused is skipped, and the command gets an empty one.
    fn with_value(
        &mut self,
        input: &[u8],
        (at, start): (&mut usize, usize),
        call: Call,
        [line, key]: [&[u8]; 2],
        len: usize,
        settings: &MemcachedSettings,
    ) -> Frame {
        if self.refuses_value(len, input.len() - *at, settings) {
            self.skip = len as u32 + 2;
            return keyed(call, input, [line, key, &line[line.len()..]]);
        }
        match data_block(input, at, start, len) {
            None => Frame::Incomplete,
            Some((value, b"\r\n")) => keyed(call, input, [line, key, value]),
            Some(_) => Frame::line_unless_quiet(line, "CLIENT_ERROR bad data chunk"),
        }
    }

    /// Frames the `set` request with which a memcached text client authenticates. Its value holds a
    /// user name and a password.
    fn credentials(&mut self, input: &[u8], at: &mut usize, start: usize, line: &[u8]) -> Frame {
        let Some(len) =
            tokens(line).nth(4).and_then(parse).filter(|len| *len <= MAX_CREDENTIALS_BYTES)
        else {
            return Frame::owned(Call::Quit, &[b"CLIENT_ERROR unauthenticated\r\n"]);
        };
        data_block(input, at, start, len)
            .map_or(Frame::Incomplete, |(value, _)| Frame::owned(Call::Auth, &[b"", value]))
    }
}

/// Whether an incomplete request of `len` bytes may wait for its rest. Short ones may use the reserve,
/// since any request can arrive in two parts.
fn has_room_to_buffer(len: usize) -> bool {
    if len <= MAX_LINE_BYTES { room::with_reserve(|| room::take(len)) } else { room::take(len) }
}

/// Takes a memcached value and its two-byte line terminator from the input. If they have not fully
/// arrived, resets `at` to `start`.
fn data_block<'a>(
    input: &'a [u8],
    at: &mut usize,
    start: usize,
    len: usize,
) -> Option<(&'a [u8], &'a [u8])> {
    let block = input[*at..].get(..len + 2);
    *at = block.map_or(start, |block| *at + block.len());
    block.map(|block| block.split_at(len))
}

/// Frames a memcached command that has a key. Decodes the key from base64 if a meta command has the
/// `b` flag.
fn keyed(call: Call, input: &[u8], [line, key, value]: [&[u8]; 3]) -> Frame {
    if call == Call::Store || !tokens(line).skip(2).any(|flag| flag[0] == b'b') {
        return Frame::borrowed(call, input, [line, key, value], 3);
    }
    match STANDARD.decode(key) {
        Ok(key) => Frame::owned(call, &[line, &key, value]),
        Err(_) => Frame::line("CLIENT_ERROR error decoding key"),
    }
}

fn keyless(line: &[u8], settings: &MemcachedSettings) -> Frame {
    let words: Vec<&[u8]> = tokens(line).take(4).collect();
    let quiet = |text| Frame::line_unless_quiet(line, text);
    match words[..] {
        [b"mn", ..] => Frame::line("MN"),
        [b"version", ..] => Frame::line(&format!("VERSION {VERSION}")),
        [b"quit", ..] => Frame::owned(Call::Quit, &[b""]),
        [b"verbosity", level] | [b"verbosity", level, _] => {
            quiet(parse::<u32>(level).map_or(BAD_FORMAT, |_| "OK"))
        }
        [b"flush_all", ref options @ ..] if options.len() < 3 => {
            match options
                .first()
                .filter(|it| **it != b"noreply")
                .map_or(Some(0), |it| parse::<i32>(it))
            {
                _ if !settings.allows_flush_all => quiet("CLIENT_ERROR flush_all not allowed"),
                None => quiet("CLIENT_ERROR invalid exptime argument"),
                Some(1..) => quiet("CLIENT_ERROR flush_all with a delay is not supported"),
                Some(_) => Frame::owned(Call::Flush, &[line]),
            }
        }
        [b"shutdown", ..] => Frame::line("ERROR: shutdown not enabled"),
        _ => Frame::line("ERROR"),
    }
}

//! The requests of a part in one buffer, so that their home reads consecutive cache lines.
//!
//! ```text
//! request    head (8) | arguments (4) | bytes (4) | [requester] | a span for each argument | bytes
//! head       hash of the first key (40 bits) | command (12) | flags (4) | database (8)
//! requester  connection (8) | protocol, NO-TOUCH, NO-EVICT, mode (4); only if it differs from the previous one
//! span       offset in the request's bytes (4) | length (4)
//! ```

#![forbid(unsafe_code)]

use store::KeyHash;

use crate::command::{Args, COMMANDS, CommandSpec, Span};
use crate::ids::DbId;
use crate::reply::Protocol;
use crate::session::ServerMode;

const HEADER_BYTES: usize = 16;
const REQUESTER_BYTES: usize = 12;
const SPAN_BYTES: usize = 8;

/// Number of a request's spans that are decoded on the stack.
const INLINE_SPANS: usize = 8;

/// The session state with which a request runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Requester {
    pub(super) connection: u64,
    pub(super) db: DbId,
    pub(super) protocol: Protocol,
    pub(super) no_touch: bool,
    pub(super) no_evict: bool,
    pub(super) mode: ServerMode,
}

impl Requester {
    /// Encodes all but the database, which each head has.
    fn encode(self) -> [u8; REQUESTER_BYTES] {
        let protocol = match self.protocol {
            Protocol::Resp2 => 0,
            Protocol::Resp3 => 1,
            Protocol::Memcached => 2,
            Protocol::MemcachedBinary => 3,
        };
        let is_cluster = self.mode == ServerMode::Cluster;
        let modes = [protocol, self.no_touch.into(), self.no_evict.into(), is_cluster.into()];

        let mut bytes = [0; REQUESTER_BYTES];
        bytes[..8].copy_from_slice(&self.connection.to_ne_bytes());
        bytes[8..].copy_from_slice(&modes);
        bytes
    }

    fn decode(bytes: [u8; REQUESTER_BYTES], db: DbId) -> Self {
        let [connection @ .., protocol, no_touch, no_evict, is_cluster] = bytes;
        let protocol = match protocol {
            0 => Protocol::Resp2,
            1 => Protocol::Resp3,
            2 => Protocol::Memcached,
            _ => Protocol::MemcachedBinary,
        };

        Self {
            connection: u64::from_ne_bytes(connection),
            db,
            protocol,
            no_touch: no_touch != 0,
            no_evict: no_evict != 0,
            mode: if is_cluster == 0 { ServerMode::Standalone } else { ServerMode::Cluster },
        }
    }
}

/// Whether a request is a whole command or a piece of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// A whole command, which its home admits and counts.
    Command,
    /// A piece of a command or transaction that the coordinator has admitted.
    Piece,
    /// A piece that is one key of an MGET. The key is its only argument.
    MgetKey,
}

/// A request's command, kind, database and first key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Head(u64);

impl Head {
    const COMMAND_SHIFT: u32 = 40;
    const MAX_COMMANDS: usize = 1 << 12;
    const HAS_KEY: u64 = 1 << 52;
    const IS_PIECE: u64 = 1 << 53;
    const IS_MGET_KEY: u64 = 1 << 54;
    const HAS_REQUESTER: u64 = 1 << 55;
    const DB_SHIFT: u32 = 56;

    /// `first` is the hash of the first key, if known.
    #[inline(always)]
    pub(super) fn new(
        spec: &'static CommandSpec,
        kind: RequestKind,
        first: Option<KeyHash>,
    ) -> Self {
        let key = first.map_or(0, |at| at.short() | Self::HAS_KEY);
        let kind = match kind {
            RequestKind::Command => 0,
            RequestKind::Piece => Self::IS_PIECE,
            RequestKind::MgetKey => Self::IS_PIECE | Self::IS_MGET_KEY,
        };

        Self(key | kind | (spec.number() as u64) << Self::COMMAND_SHIFT)
    }

    #[inline(always)]
    pub(super) fn spec(self) -> &'static CommandSpec {
        &COMMANDS[(self.0 >> Self::COMMAND_SHIFT) as usize % Self::MAX_COMMANDS]
    }

    /// The hash of the first key, if known.
    #[inline(always)]
    pub(super) fn key(self) -> Option<KeyHash> {
        (self.0 & Self::HAS_KEY != 0).then(|| KeyHash::from_short(self.0))
    }

    #[inline(always)]
    pub(super) fn db(self) -> DbId {
        DbId((self.0 >> Self::DB_SHIFT) as u8)
    }

    /// Whether the request is not a [`RequestKind::Command`].
    #[inline(always)]
    pub(super) fn is_piece(self) -> bool {
        self.0 & Self::IS_PIECE != 0
    }

    #[inline(always)]
    pub(super) fn is_mget_key(self) -> bool {
        self.0 & Self::IS_MGET_KEY != 0
    }

    #[inline(always)]
    fn has_requester(self) -> bool {
        self.0 & Self::HAS_REQUESTER != 0
    }
}

const _: () = assert!(KeyHash::SHORT_BITS <= Head::COMMAND_SHIFT);
const _: () = assert!(store::counter::MAX_COMMANDS <= Head::MAX_COMMANDS);

/// The encoded requests of a part.
#[derive(Debug, Default)]
pub(super) struct RequestBuffer {
    bytes: Vec<u8>,
    len: usize,
    /// Number of requests, of which the consecutive pieces of one client count as one.
    commands: u64,
    last_requester: Option<Requester>,
    ends_with_piece: bool,
}

impl RequestBuffer {
    /// Number of requests.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Number of requests, of which those of one command or transaction count as one.
    pub(super) fn commands(&self) -> u64 {
        self.commands
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn clear(&mut self) {
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.clear();
        *self = Self { bytes, ..Self::default() };
    }

    /// Adds a request without large arguments.
    #[inline(always)]
    pub(super) fn push_args(&mut self, requester: Requester, head: Head, args: &Args<'_>) {
        let (extent, spans) = args.extent();

        self.push_header(requester, head, args.len(), extent.len());
        for span in spans {
            self.push_span(span);
        }
        self.bytes.extend_from_slice(extent);
    }

    /// Adds a request whose arguments are `words`.
    #[inline(always)]
    pub(super) fn push_words<'w>(
        &mut self,
        requester: Requester,
        head: Head,
        words: impl ExactSizeIterator<Item = &'w [u8]> + Clone,
    ) {
        self.push_header(requester, head, words.len(), words.clone().map(<[u8]>::len).sum());

        let mut start = 0;
        for word in words.clone() {
            self.push_span(Span { start, len: word.len() as u32 });
            start += word.len() as u32;
        }
        for word in words {
            self.bytes.extend_from_slice(word);
        }
    }

    #[inline(always)]
    fn push_header(&mut self, requester: Requester, head: Head, arguments: usize, bytes: usize) {
        let is_new_requester = self.last_requester != Some(requester);
        let continues_command = head.is_piece() && self.ends_with_piece && !is_new_requester;
        self.commands += u64::from(!continues_command);
        self.ends_with_piece = head.is_piece();
        self.len += 1;

        let flag = if is_new_requester { Head::HAS_REQUESTER } else { 0 };
        let head = head.0 | flag | u64::from(requester.db.0) << Head::DB_SHIFT;
        let lengths = arguments as u64 | (bytes as u64) << 32;
        self.bytes.extend_from_slice(&(u128::from(head) | u128::from(lengths) << 64).to_ne_bytes());

        if is_new_requester {
            self.last_requester = Some(requester);
            self.bytes.extend_from_slice(&requester.encode());
        }
    }

    #[inline(always)]
    fn push_span(&mut self, span: Span) {
        let bits = u64::from(span.start) | u64::from(span.len) << 32;
        self.bytes.extend_from_slice(&bits.to_ne_bytes());
    }

    pub(super) fn iter(&self) -> Requests<'_> {
        Requests(&self.bytes)
    }
}

/// An iterator over the requests of a [`RequestBuffer`].
#[derive(Clone, Default)]
pub(super) struct Requests<'a>(&'a [u8]);

impl<'a> Iterator for Requests<'a> {
    type Item = Request<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Request<'a>> {
        let (header, rest) = self.0.split_first_chunk::<HEADER_BYTES>()?;
        let header = u128::from_ne_bytes(*header);
        let head = Head(header as u64);
        let spans_len = (header >> 64) as u32 as usize * SPAN_BYTES;
        let bytes_len = (header >> 96) as usize;
        let requester_len = if head.has_requester() { REQUESTER_BYTES } else { 0 };

        let (body, rest) = rest.split_at(requester_len + spans_len + bytes_len);
        self.0 = rest;

        let (requester, arguments) = body.split_at(requester_len);
        let (spans, bytes) = arguments.split_at(spans_len);
        Some(Request { head, requester, spans: spans.as_chunks().0, bytes })
    }
}

/// A request in a [`RequestBuffer`].
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) head: Head,
    requester: &'a [u8],
    spans: &'a [[u8; SPAN_BYTES]],
    /// The bytes to which the spans refer.
    pub(super) bytes: &'a [u8],
}

impl<'a> Request<'a> {
    /// The requester, unless it is that of the previous request.
    #[inline(always)]
    pub(super) fn new_requester(&self) -> Option<Requester> {
        self.requester.first_chunk().map(|bytes| Requester::decode(*bytes, self.head.db()))
    }

    /// The argument at `index`, which must not be large.
    #[inline(always)]
    pub(super) fn argument(&self, index: usize) -> &'a [u8] {
        let span = decode_span(self.spans[index]);
        &self.bytes[span.start as usize..][..span.len as usize]
    }
}

#[inline(always)]
fn decode_span(bytes: [u8; SPAN_BYTES]) -> Span {
    let bits = u64::from_ne_bytes(bytes);
    Span { start: bits as u32, len: (bits >> 32) as u32 }
}

/// Room for the decoded spans of one request.
pub(super) struct SpanDecoder<'a> {
    inline: [Span; INLINE_SPANS],
    overflow: &'a mut Vec<Span>,
}

impl<'a> SpanDecoder<'a> {
    /// `overflow` is a reusable buffer for requests with many arguments.
    pub(super) fn new(overflow: &'a mut Vec<Span>) -> Self {
        Self { inline: [Span::ELSEWHERE; INLINE_SPANS], overflow }
    }

    #[inline(always)]
    pub(super) fn decode(&mut self, request: &Request<'_>) -> &[Span] {
        let spans = request.spans.iter().copied().map(decode_span);
        let count = request.spans.len();

        if count > INLINE_SPANS {
            self.overflow.clear();
            self.overflow.extend(spans);
            return self.overflow;
        }
        self.inline.iter_mut().zip(spans).for_each(|(place, span)| *place = span);
        &self.inline[..count]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{OwnedArgs, lookup};

    const PLAIN: Requester = Requester {
        connection: 1,
        db: DbId(0),
        protocol: Protocol::Resp2,
        no_touch: false,
        no_evict: false,
        mode: ServerMode::Standalone,
    };

    #[test]
    fn a_requester_is_encoded_only_when_it_changes() {
        let requesters = [
            PLAIN,
            Requester { db: DbId(u8::MAX), ..PLAIN },
            Requester { connection: u64::MAX, protocol: Protocol::Resp3, ..PLAIN },
            Requester { protocol: Protocol::Memcached, no_touch: true, ..PLAIN },
            Requester { protocol: Protocol::MemcachedBinary, mode: ServerMode::Cluster, ..PLAIN },
        ];
        let head = Head::new(lookup(b"mget").unwrap(), RequestKind::MgetKey, None);
        let mut buffer = RequestBuffer::default();

        for requester in requesters.into_iter().flat_map(|it| [it; 2]) {
            buffer.push_words(requester, head, [&b"key"[..]].into_iter());
        }

        let decoded: Vec<_> = buffer.iter().map(|request| request.new_requester()).collect();
        assert_eq!(decoded, requesters.map(|it| [Some(it), None]).concat());
        assert_eq!((buffer.len(), buffer.commands()), (10, 5));
    }

    #[test]
    fn requests_keep_their_command_key_and_arguments() {
        let spec = COMMANDS.last().unwrap();
        let at = KeyHash::from_short(u64::MAX);
        assert_eq!(at.short(), (1 << KeyHash::SHORT_BITS) - 1);
        let words: Vec<_> = (0..2 * INLINE_SPANS).map(|len| vec![len as u8; len]).collect();
        let words: Vec<_> = words.iter().map(Vec::as_slice).collect();
        let mut buffer = RequestBuffer::default();

        for count in 1..=words.len() {
            let head = Head::new(spec, RequestKind::Command, Some(at));
            buffer.push_args(PLAIN, head, &OwnedArgs::of(&words[..count]).as_args());
            buffer.push_words(PLAIN, head, words[..count].iter().copied());
        }

        let mut overflow = Vec::new();
        let mut spans = SpanDecoder::new(&mut overflow);
        assert_eq!(buffer.iter().count(), 2 * words.len());
        for (index, request) in buffer.iter().enumerate() {
            let args = Args::new(request.bytes, spans.decode(&request), &[]);
            assert_eq!(args.from(0).collect::<Vec<_>>(), words[..=index / 2]);
            assert_eq!((request.head.spec().name, request.head.key()), (spec.name, Some(at)));
        }
    }
}

//! Requests that are parsed in one event loop iteration and executed as a batch.
//!
//! Batching allows CPU cache prefetching: for each chunk of requests, first the keys' hash table
//! buckets are prefetched, then their entries, and then the commands run. At 4 million keys this
//! halves the cost of a GET.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver, RecvBuffer};
use shards::command::{Args, CommandSpec, Flags, Span, lookup};
use shards::ids::{DbId, ShardId};
use shards::partition::Partition;
use shards::reply::Reply;
use shards::slow_log::SlowCommand;
use store::{Blob, EntryHint, KeyHash};

use crate::resp::ProtocolError;
use crate::resp_server::client_budget::MIN_EVICTED_BYTES;
use crate::resp_server::conn::{Conn, Gate, Reason};

/// Maximum requests in a batch, small enough to stay in the L1 cache.
pub(in crate::resp_server) const BATCH_MAX: usize = 128;
/// Number of requests after which replies are flushed, even in the middle of an event loop
/// iteration.
pub(in crate::resp_server) const REQUESTS_PER_FLUSH: u64 = 1_024;
/// Number of requests whose keys are prefetched into the CPU cache at a time. Measured cost of a
/// GET at 4 million keys, in us, by this number: 0: 0.52, 4: 0.30, 8: 0.25, 16: 0.235, 32: 0.228,
/// 64: 0.230.
pub(in crate::resp_server) const CHUNK: usize = 32;

/// The location of a request's bytes.
#[derive(Clone, Copy, Debug)]
pub(in crate::resp_server) enum Source {
    /// The request is in a receive buffer of the driver.
    Borrowed(RecvBuffer),
    /// The request is in the connection's buffered input.
    Unread,
    /// The request is an inline (space-separated) command with quotes. Its arguments, with quotes
    /// and escapes resolved, were copied to this index of [`Batch::unquoted`].
    Unquoted(u32),
    /// The request is in a batch from another shard.
    Remote(u32),
}

/// One parsed Redis request in the batch to execute. Kept small, since the batch is traversed three
/// times. Data shared by the requests of a connection is in [`RequestOrigin`].
#[derive(Clone, Copy, Debug)]
pub(in crate::resp_server) struct BatchEntry {
    /// The command, or `None` if the name is unknown.
    pub(in crate::resp_server) spec: Option<&'static CommandSpec>,
    /// Hash of the first key.
    pub(in crate::resp_server) at: KeyHash,
    /// The location of the key's entry in the store, found while prefetching it.
    pub(in crate::resp_server) hint: EntryHint,
    /// Index into [`Batch::origins`] of the connection and buffer that the request came from.
    pub(in crate::resp_server) origin: u32,
    pub(in crate::resp_server) first_span: u32,
    pub(in crate::resp_server) spans: u32,
    /// One-based index of the request's large arguments in [`Batch::blobs`], or 0.
    pub(in crate::resp_server) blobs: u32,
    /// One-based index into [`Batch::faults`] if this entry is an error instead of a request, or 0.
    pub(in crate::resp_server) fault: u32,
    /// Argument index of the first key, or 0 without keys.
    pub(in crate::resp_server) key: u8,
    pub(in crate::resp_server) db: DbId,
}

impl BatchEntry {
    /// The shard that owns the request's first key, if it has one.
    #[inline]
    pub(in crate::resp_server) fn home(&self, partition: Partition) -> ShardId {
        self.spec.map_or(partition, |spec| spec.partition(partition)).home(self.at.slot)
    }
}

const _: () = assert!(size_of::<BatchEntry>() <= 64, "one cache line");

/// An input error or other event that closes the connection after its earlier requests.
#[derive(Clone, Debug)]
pub(in crate::resp_server) enum Fault {
    /// The request is malformed or exceeds a parser limit.
    Protocol(ProtocolError),
    /// The system has no memory for an argument.
    OutOfMemory,
    /// The unexecuted input exceeds `client-query-buffer-limit`.
    TooLong,
    /// The connection has a planned end, for this reason.
    Drained(Reason),
}

impl Fault {
    /// Appends the client's last reply.
    pub(in crate::resp_server) fn write(&self, reply: &mut Reply) {
        let text: String = match self {
            Self::Drained(_) => return,
            Self::Protocol(error) => format!("ERR {error}"),
            Self::OutOfMemory => "OOM the system has no memory left for this value".into(),
            Self::TooLong => "ERR the request is too long: more waits to be executed than \
                              client-query-buffer-limit allows"
                .into(),
        };
        reply.error(text.as_bytes());
    }

    /// The close reason, for metrics.
    pub(in crate::resp_server) fn reason(&self) -> Reason {
        match self {
            Self::Protocol(_) => Reason::Protocol,
            Self::OutOfMemory => Reason::Memory,
            Self::TooLong => Reason::Query,
            Self::Drained(reason) => *reason,
        }
    }
}

/// The connection and buffer of consecutive requests in a batch.
#[derive(Clone, Copy, Debug)]
pub(in crate::resp_server) struct RequestOrigin {
    pub(in crate::resp_server) conn: ConnKey,
    pub(in crate::resp_server) source: Source,
}

/// Caches the last command lookup. Pipelines mostly repeat one command, and comparing a name is
/// cheaper than a lookup.
#[derive(Default)]
pub(in crate::resp_server) struct LastCommand {
    /// The most recently looked-up command name, packed into a word (at most eight bytes), and its
    /// length, which is 0 before the first lookup.
    name: (u64, usize),
    spec: Option<&'static CommandSpec>,
    /// Whether a command with [`Flags::POPS`] has been found since [`Self::begin_batch`].
    pub(in crate::resp_server) may_have_pops: bool,
}

fn always_pops(spec: Option<&CommandSpec>) -> bool {
    spec.is_some_and(|spec| spec.flags.has(Flags::POPS))
}

impl LastCommand {
    /// Starts a new batch, which may repeat the cached command without a lookup.
    pub(in crate::resp_server) fn begin_batch(&mut self) {
        self.may_have_pops = always_pops(self.spec);
    }

    /// Looks up the command whose name is the span `name` of `bytes`.
    #[inline(always)]
    pub(in crate::resp_server) fn find(
        &mut self,
        bytes: &[u8],
        name: Span,
    ) -> Option<&'static CommandSpec> {
        let (start, len) = (name.start as usize, name.len as usize);
        let short = match bytes[start..].first_chunk::<8>() {
            Some(chunk) if (1..=8).contains(&len) => {
                u64::from_le_bytes(*chunk) << (64 - 8 * len) >> (64 - 8 * len)
            }
            _ => 0,
        };
        if short != 0 && (short, len) == self.name {
            return self.spec;
        }
        self.look_up(&bytes[start..][..len], short)
    }

    #[inline(never)]
    fn look_up(&mut self, name: &[u8], short: u64) -> Option<&'static CommandSpec> {
        let spec = lookup(name);
        self.may_have_pops |= always_pops(spec);

        if spec.is_some() && short != 0 {
            self.name = (short, name.len());
            self.spec = spec;
        }
        spec
    }
}

/// A pool of argument lists for requests that arrive in parts, so that idle connections hold none.
#[derive(Default)]
pub(in crate::resp_server) struct SpareSpans(Vec<Vec<Span>>);

impl SpareSpans {
    /// Initial capacity of an argument list.
    const ARGS: usize = 16;
    /// Maximum capacity of a pooled argument list.
    const MAX_ARGS: usize = 4_096;
    const MAX_REQUESTS: usize = 64;

    #[inline]
    pub(in crate::resp_server) fn take(&mut self) -> Vec<Span> {
        self.0.pop().unwrap_or_else(|| Vec::with_capacity(Self::ARGS))
    }

    /// Returns an empty list to the pool.
    #[inline]
    pub(in crate::resp_server) fn put(&mut self, spans: Vec<Span>) {
        debug_assert!(spans.is_empty(), "no request is under way");
        if self.0.len() < Self::MAX_REQUESTS && spans.capacity() <= Self::MAX_ARGS {
            self.0.push(spans);
        }
    }
}

/// Parsed requests that wait for execution, and the storage of their arguments.
#[derive(Default)]
pub(in crate::resp_server) struct Batch {
    pub(in crate::resp_server) spare_spans: SpareSpans,
    pub(in crate::resp_server) last_command: LastCommand,
    pub(in crate::resp_server) entries: Vec<BatchEntry>,
    pub(in crate::resp_server) origins: Vec<RequestOrigin>,
    pub(in crate::resp_server) spans: Vec<Span>,
    pub(in crate::resp_server) unquoted: Vec<Vec<u8>>,
    pub(in crate::resp_server) blobs: Vec<Vec<(u32, Blob)>>,
    pub(in crate::resp_server) faults: Vec<Fault>,
    /// Connections whose buffered input is referenced by requests in this batch.
    pub(in crate::resp_server) from_unread: Vec<ConnKey>,
    /// Requests that exceed the threshold of the large-request log.
    pub(in crate::resp_server) large_requests: Vec<SlowCommand>,
    /// Whether parsing has stopped at the batch's capacity, so that the last pipeline may continue.
    pub(in crate::resp_server) is_cut: bool,
    /// The size of the largest request that has been discarded in this turn; 0 if none has.
    pub(in crate::resp_server) refused_bytes: usize,
}

impl Batch {
    /// Gives up the incomplete request of `conn`, for which the node has no room. Its reply is `-OOM`.
    #[cold]
    pub(in crate::resp_server) fn discard_request(&mut self, conn: &mut Conn) -> bool {
        let bytes = conn.input.request_bytes(conn.consumed);

        // A short request frees nothing, and the later ones may depend on it, as on MULTI. A suspended
        // connection would free the request only once it is parsed again.
        let is_parsed = conn.is_open() || conn.input.large.is_some();
        let is_discarded = is_parsed && bytes >= MIN_EVICTED_BYTES && conn.input.discard_request();

        if is_discarded {
            self.refused_bytes = self.refused_bytes.max(bytes);
        }
        is_discarded
    }

    #[inline]
    pub(in crate::resp_server) fn is_full(&self) -> bool {
        self.entries.len() >= BATCH_MAX
    }

    /// Adds a [`RequestOrigin`] to the batch and returns its index.
    #[inline]
    pub(in crate::resp_server) fn origin(&mut self, conn: ConnKey, source: Source) -> u32 {
        self.origins.push(RequestOrigin { conn, source });
        self.origins.len() as u32 - 1
    }

    /// The buffer that `source` refers to. `unread` is the connection's unread input.
    #[inline(always)]
    pub(in crate::resp_server) fn bytes<'a>(
        &'a self,
        source: Source,
        driver: &'a impl Driver,
        unread: &'a [u8],
    ) -> &'a [u8] {
        match source {
            Source::Borrowed(recv_buffer) => driver.bytes(recv_buffer),
            Source::Unread => unread,
            Source::Unquoted(number) => &self.unquoted[number as usize],
            Source::Remote(_) => &[], // executed directly from the remote batch
        }
    }

    /// A request's arguments, which lie in `bytes`.
    #[inline]
    pub(in crate::resp_server) fn args<'a>(
        &'a self,
        entry: &BatchEntry,
        bytes: &'a [u8],
    ) -> Args<'a> {
        let spans = &self.spans[entry.first_span as usize..][..entry.spans as usize];
        let blobs = match entry.blobs {
            0 => &[][..],
            n => &self.blobs[n as usize - 1],
        };
        let args = Args::new(bytes, spans, blobs);
        if entry.key == 0 {
            return args;
        }
        args.with_key(entry.key.into(), entry.at, entry.hint)
    }

    /// The error of an entry that is no request.
    pub(in crate::resp_server) fn fault_of(&self, entry: &BatchEntry) -> &Fault {
        &self.faults[entry.fault as usize - 1]
    }

    /// Queues a fatal input error behind the connection's earlier requests.
    pub(in crate::resp_server) fn put_fault(&mut self, conn: &mut Conn, fault: Fault, origin: u32) {
        conn.gate = Gate::Closed;
        self.faults.push(fault);
        self.entries.push(BatchEntry {
            spec: None,
            at: KeyHash::default(),
            hint: EntryHint::default(),
            origin,
            first_span: 0,
            spans: 0,
            blobs: 0,
            fault: self.faults.len() as u32,
            key: 0,
            db: conn.session.db,
        });
    }

    /// Queues a fatal input error that was detected outside the parser. See [`Self::put_fault`].
    pub(in crate::resp_server) fn refuse(&mut self, conn: &mut Conn, fault: Fault) {
        let origin = self.origin(conn.key, Source::Unread);
        self.put_fault(conn, fault, origin);
    }

    #[inline]
    pub(in crate::resp_server) fn clear(&mut self) {
        self.entries.clear();
        self.origins.clear();
        self.spans.clear();
        self.unquoted.clear();
        self.blobs.clear();
        self.faults.clear();
        self.from_unread.clear();
        self.is_cut = false;
        debug_assert!(self.large_requests.is_empty(), "they have been logged");
    }
}

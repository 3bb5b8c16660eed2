//! Borrowed and owned argument lists of a command.

#![forbid(unsafe_code)]

use std::ops::Index;

use store::pace;
use store::{Blob, EntryHint, Hasher, Key, KeyHash, SendBlob};

use crate::ids::SlotId;

/// Number of arguments up to which a command is short enough without a yield point for each.
const MAX_UNPACED_ARGS: usize = 128;
/// Estimated time that a command needs for one of many arguments.
const ARGUMENT_NS: u64 = 250;

/// The position of an argument in the request buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Offset of the argument's first byte.
    pub start: u32,
    /// Length of the argument in bytes.
    pub len: u32,
}

impl Span {
    /// Placeholder span for a large argument, which is stored in its own buffer (`Blob`) instead of
    /// the request buffer.
    pub const ELSEWHERE: Self = Self { start: u32::MAX, len: 0 };
}

/// Borrowed command arguments. Index 0 is the command name.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
    /// Large arguments stored outside `bytes`, with their indexes.
    blobs: &'a [(u32, Blob)],
    /// Index of the key whose hash is precomputed; 0 for none.
    hashed: u32,
    /// Whether there are large arguments, or so many that reading one is a yield point.
    is_large: bool,
    at: KeyHash,
    hint: EntryHint,
}

impl<'a> Args<'a> {
    /// Creates arguments from `spans` of `bytes`. Large arguments are in `blobs` instead.
    pub fn new(bytes: &'a [u8], spans: &'a [Span], blobs: &'a [(u32, Blob)]) -> Self {
        let is_large = !blobs.is_empty() || spans.len() > MAX_UNPACED_ARGS;
        Self {
            bytes,
            spans,
            blobs,
            is_large,
            hashed: 0,
            at: KeyHash::default(),
            hint: EntryHint::default(),
        }
    }

    /// Attaches the precomputed hash of the key at argument index `number`, and a hint from
    /// prefetching about where the store keeps that key's entry.
    pub fn with_key(self, number: u32, at: KeyHash, hint: EntryHint) -> Self {
        Self { hashed: number, at, hint, ..self }
    }

    /// Number of arguments, the command's name included.
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Whether there are no arguments, not even a command name.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The argument at index `number`, if any.
    #[inline]
    pub fn get(&self, number: usize) -> Option<&'a [u8]> {
        let span = self.spans.get(number)?;
        if self.is_large
            && let Some(bytes) = read_large(self.blobs, number)
        {
            return Some(bytes);
        }
        Some(&self.bytes[span.start as usize..][..span.len as usize])
    }

    /// The positions of the arguments. A large one has the length 0.
    pub fn spans(&self) -> &'a [Span] {
        self.spans
    }

    /// The size of the buffer that holds the arguments. It is their own size for the call of a script.
    pub fn inline_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Whether there are large arguments, or very many.
    pub(crate) fn is_large(&self) -> bool {
        self.is_large
    }

    /// Size of the request in RESP encoding, including large arguments.
    pub(crate) fn encoded_len(&self) -> usize {
        let head = |number: usize| 4 + number.checked_ilog10().unwrap_or(0) as usize;
        let args = self.from(0).map(|arg| head(arg.len()) + arg.len() + 2);
        head(self.len()) + args.sum::<usize>()
    }

    /// Appends all arguments to `bytes`, except large ones held in their own buffers, and their
    /// positions to `spans`.
    pub(crate) fn append_to(&self, bytes: &mut Vec<u8>, spans: &mut Vec<Span>) {
        if self.blobs.is_empty() {
            let offset = bytes.len() as u32;
            let (extent, within) = self.extent();
            pace::extend(bytes, extent);
            spans.extend(within.map(|span| Span { start: span.start + offset, len: span.len }));
            return;
        }

        for n in 0..self.len() {
            let (start, arg) = (bytes.len() as u32, self.at(n));
            let len = if self.blob(n).is_some() { 0 } else { arg.len() };
            bytes.extend_from_slice(&arg[..len]);
            spans.push(Span { start, len: len as u32 });
        }
    }

    /// The bytes from the first argument to the last, and the position of each argument in them. The
    /// arguments are nearly contiguous, so a single copy covers them all. None may be large.
    #[inline(always)]
    pub(crate) fn extent(&self) -> (&'a [u8], impl Iterator<Item = Span> + use<'a>) {
        debug_assert!(self.blobs.is_empty(), "all arguments are in `bytes`");
        let start = self.spans.first().map_or(0, |first| first.start);
        let end = self.spans.last().map_or(0, |last| last.start + last.len);

        let within = move |span: &Span| Span { start: span.start - start, len: span.len };
        (&self.bytes[start as usize..end as usize], self.spans.iter().map(within))
    }

    /// The large arguments, which are stored outside the request buffer, each with its argument
    /// index.
    pub fn blobs(&self) -> &'a [(u32, Blob)] {
        self.blobs
    }

    /// The separate, reference-counted buffer of the argument at index `number`, if that argument
    /// is large enough to have one.
    pub fn blob(&self, number: usize) -> Option<&'a Blob> {
        self.blobs.iter().find(|(n, _)| *n as usize == number).map(|(_, blob)| blob)
    }

    /// The argument at index `number` as a hashed key.
    #[inline]
    pub fn key(&self, number: usize, hasher: &Hasher) -> Key<'a> {
        let bytes = self.at(number);
        if self.hashed as usize == number && number != 0 {
            return Key { bytes, at: self.at, hint: self.hint };
        }
        hasher.key(bytes)
    }

    /// The slot of the key at index `number`, if its hash was precomputed.
    #[inline]
    pub(super) fn known_slot(&self, number: usize) -> Option<SlotId> {
        (self.hashed as usize == number && number != 0).then_some(self.at.slot)
    }

    /// The argument at index `number`, which the arity check guarantees to exist.
    #[inline]
    pub fn at(&self, number: usize) -> &'a [u8] {
        self.get(number).expect("arity was checked")
    }

    /// All arguments from `number` on.
    pub fn from(self, number: usize) -> impl Iterator<Item = &'a [u8]> {
        (number..self.len()).map(move |n| self.at(n))
    }

    /// Copies the arguments at the given indexes. Large arguments are shared by reference instead
    /// of being copied.
    pub fn pick(&self, numbers: &[usize]) -> OwnedArgs {
        let len = numbers.iter().map(|n| self.spans[*n].len as usize).sum();
        let (bytes, spans) = (Vec::with_capacity(len), Vec::with_capacity(numbers.len()));
        let mut picked = OwnedArgs { bytes, spans, blobs: Vec::new() };
        for n in numbers {
            match self.blob(*n) {
                Some(blob) => picked.push_blob(blob.clone()),
                None => picked.push(self.at(*n)),
            }
        }
        picked
    }

    /// The total length of the large arguments.
    pub(crate) fn large_value_bytes(&self) -> usize {
        self.blobs().iter().map(|(_, blob)| blob.len()).sum()
    }

    /// Copies all arguments, for example to queue the command. Large arguments are shared by
    /// reference instead of being copied.
    pub fn to_owned(&self) -> OwnedArgs {
        let mut bytes = Vec::with_capacity(self.spans.iter().map(|span| span.len as usize).sum());
        let spans = (0..self.len())
            .map(|n| {
                let arg = if self.blob(n).is_some() { &[][..] } else { self.at(n) };
                let start = bytes.len() as u32;
                pace::extend(&mut bytes, arg);
                Span { start, len: arg.len() as u32 }
            })
            .collect();
        OwnedArgs { bytes, spans, blobs: self.blobs.to_vec() }
    }
}

/// The yield point of all loops over many arguments. Returns the argument if it is in `blobs`.
#[inline(never)]
fn read_large(blobs: &[(u32, Blob)], number: usize) -> Option<&[u8]> {
    base::spend(ARGUMENT_NS + blobs.len() as u64);
    blobs.iter().find(|(n, _)| *n as usize == number).map(|(_, blob)| blob.bytes())
}

impl Index<usize> for Args<'_> {
    type Output = [u8];

    fn index(&self, number: usize) -> &[u8] {
        self.at(number)
    }
}

/// Command arguments that own their bytes.
#[derive(Debug)]
pub struct OwnedArgs {
    bytes: Vec<u8>,
    spans: Vec<Span>,
    blobs: Vec<(u32, Blob)>,
}

/// Command arguments that can be sent to another thread.
#[derive(Debug)]
pub struct SendArgs {
    bytes: Vec<u8>,
    spans: Vec<Span>,
    long: Vec<(u32, SendBlob)>,
}

impl SendArgs {
    /// Converts to [`OwnedArgs`] on the receiving shard, which takes over each large argument with
    /// `adopt`.
    pub fn unpack(self, mut adopt: impl FnMut(SendBlob) -> Blob) -> OwnedArgs {
        let blobs = self.long.into_iter().map(|(n, long)| (n, adopt(long))).collect();
        OwnedArgs { bytes: self.bytes, spans: self.spans, blobs }
    }
}

impl OwnedArgs {
    /// Creates an empty list with room for the short arguments of `args` from index `first` on.
    pub(crate) fn with_room_for(args: &Args<'_>, first: usize) -> Self {
        let copied = args.spans.get(first..).unwrap_or_default();
        let len = copied.iter().map(|span| span.len as usize).sum();
        let spans = Vec::with_capacity(copied.len());
        Self { bytes: Vec::with_capacity(len), spans, blobs: Vec::new() }
    }

    /// Removes all arguments and keeps the capacity.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
        self.blobs.clear();
    }

    /// Removes all arguments, and keeps a capacity of at most `max_bytes` for their bytes.
    #[inline]
    pub(crate) fn clear_and_shrink(&mut self, max_bytes: usize) {
        if self.bytes.capacity() > max_bytes {
            pace::free_buffer(std::mem::take(&mut self.bytes));
        }
        self.clear();
    }

    /// Makes room for arguments of `bytes` in all, so that none is moved while they are added.
    pub(crate) fn reserve_total(&mut self, bytes: usize) {
        let additional = bytes.saturating_sub(self.bytes.len());

        pace::reserve(&mut self.bytes, additional);
    }

    /// Adds an argument.
    pub fn push(&mut self, arg: &[u8]) {
        self.spans.push(Span { start: self.bytes.len() as u32, len: arg.len() as u32 });
        pace::extend(&mut self.bytes, arg);
    }

    /// Adds a large argument without copying it.
    pub fn push_blob(&mut self, blob: Blob) {
        self.blobs.push((self.spans.len() as u32, blob));
        self.spans.push(Span { start: self.bytes.len() as u32, len: 0 });
    }

    /// Converts to [`SendArgs`], releasing each large argument from this shard with `detach`.
    pub fn pack(self, mut detach: impl FnMut(Blob) -> SendBlob) -> SendArgs {
        let long = self.blobs.into_iter().map(|(n, blob)| (n, detach(blob))).collect();
        SendArgs { bytes: self.bytes, spans: self.spans, long }
    }

    /// Borrows the arguments.
    pub fn as_args(&self) -> Args<'_> {
        pace::item(); // for the loops over the commands of a transaction
        Args::new(&self.bytes, &self.spans, &self.blobs)
    }

    /// Builds an argument list from byte strings, for tests and tools.
    pub fn of(parts: &[&[u8]]) -> Self {
        let mut bytes = Vec::new();
        let mut spans = Vec::new();
        for part in parts {
            spans.push(Span { start: bytes.len() as u32, len: part.len() as u32 });
            bytes.extend_from_slice(part);
        }
        Self { bytes, spans, blobs: Vec::new() }
    }

    /// Whether there are large arguments, or so many short ones that a copy must ask for room.
    #[inline]
    pub fn is_long(&self) -> bool {
        self.bytes.len() >= base::room::STEP_BYTES || !self.blobs.is_empty()
    }

    /// Heap bytes in use, including allocator overhead.
    pub fn memory(&self) -> usize {
        allocation(self.bytes.capacity())
            + allocation(self.spans.capacity() * size_of::<Span>())
            + allocation(self.blobs.capacity() * size_of::<(u32, Blob)>())
            + self.blobs.iter().map(|(_, blob)| blob.len()).sum::<usize>()
    }
}

/// The size of glibc's chunk for `bytes`: an 8-byte header, rounded up to 16, at least 32.
fn allocation(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { (bytes + 8).next_multiple_of(16).max(32) }
}

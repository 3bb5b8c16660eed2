//! The tokens that one shard has seen verified, so that a known token costs one lookup.
//!
//! The table is set-associative and never grows, so no insertion pauses the shard. It holds whole
//! tokens: comparing one is faster than a cryptographic hash of it. Rejected tokens never enter it.

use credentials::{TokenError, TokenVerifier, VerifiedToken};
use rapidhash::v3::{RapidSecrets, rapidhash_v3_seeded};

/// Slots of one set, whose tags share a cache line.
const WAYS: usize = 8;
/// Number of slots in the token cache. With 100,000 tokens, about one in 500 finds its set full.
const SLOTS: usize = 1 << 18;
/// Maximum memory of the token cache's entries.
const MAX_BYTES: usize = 128 << 20;
/// Slots that each insertion checks for entries to drop.
const SWEEP_STEP: usize = 16;

/// A per-shard cache of verified tokens. Allocates no memory until the first insertion.
pub(in crate::proxy) struct TokenCache {
    secrets: RapidSecrets,
    /// Half of the token hash of each slot, so that a lookup can skip most entries without reading
    /// them.
    tags: Vec<u32>,
    entries: Vec<Option<Box<Entry>>>,
    bytes: usize,
    /// The slot that the sweep visits next.
    hand: usize,
}

#[derive(Clone)]
struct Entry {
    /// The [`TokenVerifier::id`] of the policy that has accepted the token.
    verifier: u64,
    token: Box<[u8]>,
    content: VerifiedToken,
}

impl Entry {
    fn bytes(&self) -> usize {
        size_of::<Self>()
            + self.token.len()
            + self.content.subject.len()
            + self.content.claims.bytes()
    }

    fn has_expired(&self, unix_us: u64) -> bool {
        self.content.check_time(unix_us) == Err(TokenError::Expired)
    }
}

impl TokenCache {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            secrets: RapidSecrets::seed(seed),
            tags: Vec::new(),
            entries: Vec::new(),
            bytes: 0,
            hand: 0,
        }
    }

    /// The content of a token that `verifier` has accepted, unless a key has been withdrawn since.
    #[inline]
    pub(super) fn get(&self, verifier: &TokenVerifier, token: &[u8]) -> Option<&VerifiedToken> {
        let entry = self.entries[self.find(verifier.id(), token)?].as_ref()?;
        Some(&entry.content).filter(|content| content.epoch == verifier.keys().epoch())
    }

    /// Caches a verified token, evicting another token if its set is full.
    pub(super) fn insert(
        &mut self,
        verifier: u64,
        token: Box<[u8]>,
        content: VerifiedToken,
        unix_us: u64,
    ) {
        if self.entries.is_empty() {
            (self.tags, self.entries) = (vec![0; SLOTS], vec![None; SLOTS]);
        }
        self.sweep(unix_us);
        let (first, tag) = self.set_and_tag(verifier, &token);
        let is_free =
            |slot: &usize| self.entries[*slot].as_ref().is_none_or(|it| it.has_expired(unix_us));
        let slot = self.find(verifier, &token).or_else(|| (first..first + WAYS).find(is_free));
        let slot = slot.unwrap_or(first + self.hand / SWEEP_STEP % WAYS);
        self.remove(slot);
        let entry = Box::new(Entry { verifier, token, content });
        if self.bytes + entry.bytes() <= MAX_BYTES {
            self.bytes += entry.bytes();
            (self.tags[slot], self.entries[slot]) = (tag, Some(entry));
        }
    }

    #[inline]
    fn find(&self, verifier: u64, token: &[u8]) -> Option<usize> {
        let (first, tag) = self.set_and_tag(verifier, token);
        let slots = (first..).zip(self.tags.get(first..first + WAYS)?);
        slots.filter(|(_, own)| **own == tag).map(|(slot, _)| slot).find(|slot| {
            self.entries[*slot]
                .as_ref()
                .is_some_and(|it| it.verifier == verifier && *it.token == *token)
        })
    }

    /// The first slot of a token's set, and the token's tag.
    #[inline]
    fn set_and_tag(&self, verifier: u64, token: &[u8]) -> (usize, u32) {
        let hash = rapidhash_v3_seeded(token, &self.secrets) ^ verifier;
        (hash as usize % (SLOTS / WAYS) * WAYS, (hash >> 32) as u32)
    }

    /// Checks the next few slots and drops expired entries, or any entries while the cache is short
    /// of memory.
    fn sweep(&mut self, unix_us: u64) {
        for slot in self.hand..self.hand + SWEEP_STEP {
            let is_scarce = self.bytes > MAX_BYTES - MAX_BYTES / 16;
            if self.entries[slot].as_ref().is_some_and(|it| is_scarce || it.has_expired(unix_us)) {
                self.remove(slot);
            }
        }
        self.hand = (self.hand + SWEEP_STEP) % SLOTS;
    }

    fn remove(&mut self, slot: usize) {
        self.bytes -= self.entries[slot].take().map_or(0, |entry| entry.bytes());
    }
}

impl std::fmt::Debug for TokenCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TokenCache({} bytes)", self.bytes)
    }
}

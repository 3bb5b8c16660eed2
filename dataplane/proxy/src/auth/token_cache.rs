//! The tokens that one shard has seen verified, so that a known token costs one lookup.
//!
//! The table is set-associative and never grows, so no insertion pauses the shard. It holds whole
//! tokens: comparing one is faster than a cryptographic hash of it. Rejected tokens never enter it.

use credentials::{TokenError, TokenVerifier, VerifiedToken};
use rapidhash::v3::{RapidSecrets, rapidhash_v3_seeded};

/// Associativity of the token cache: the number of slots per set. The hash tags of one set fit in a
/// cache line.
const WAYS: usize = 8;
/// Memory limit of the verified-token caches of all shards of a node together.
const MAX_NODE_BYTES: usize = 256 << 20;
const MAX_SHARD_BYTES: usize = 128 << 20;
/// Memory limit of a shard's verified-token cache in a sidecar, whose container has little memory.
const MAX_SIDECAR_BYTES: usize = 16 << 20;
/// Bytes of the token cache's memory limit per slot, which determines the number of slots. With
/// 100,000 tokens in 128 MiB, about one insertion in 500 must evict another token.
const BYTES_PER_SLOT: usize = 512;
/// Number of token cache slots that each insertion checks for entries to evict.
const SWEEP_STEP: usize = 16;

/// A per-shard cache of verified tokens. Allocates no memory until the first insertion.
pub(crate) struct TokenCache {
    secrets: RapidSecrets,
    /// 32 bits of the hash of the token in each cache slot, so that a lookup can skip most entries
    /// without reading them.
    tags: Vec<u32>,
    entries: Vec<Option<Box<Entry>>>,
    bytes: usize,
    max_bytes: usize,
    /// The index of the token cache slot that the eviction sweep checks next.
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
    pub(super) fn new(seed: u64, shards: u16) -> Self {
        Self {
            secrets: RapidSecrets::seed(seed),
            tags: Vec::new(),
            entries: Vec::new(),
            bytes: 0,
            max_bytes: MAX_SHARD_BYTES.min(MAX_NODE_BYTES / usize::from(shards.max(1))),
            hand: 0,
        }
    }

    /// Lowers the token cache's memory limit to `MAX_SIDECAR_BYTES`.
    pub(super) fn limit_for_sidecar(&mut self) {
        self.max_bytes = self.max_bytes.min(MAX_SIDECAR_BYTES);
    }

    /// Looks up a cached token that `verifier` has accepted. Returns `None` on a miss, or if one of
    /// the issuer's signing keys has been withdrawn since.
    #[inline]
    pub(super) fn get(&self, verifier: &TokenVerifier, token: &[u8]) -> Option<&VerifiedToken> {
        let entry = self.entries[self.find(verifier.id(), token)?].as_ref()?;
        Some(&entry.content).filter(|content| verifier.is_current(content))
    }

    /// Caches a verified token. If its set of the set-associative cache is full, evicts another
    /// token, unless the new one has already expired.
    pub(super) fn insert(
        &mut self,
        verifier: u64,
        token: Box<[u8]>,
        content: VerifiedToken,
        unix_us: u64,
    ) {
        if self.entries.is_empty() {
            let slots = (self.max_bytes / BYTES_PER_SLOT).max(SWEEP_STEP).next_power_of_two();
            (self.tags, self.entries) = (vec![0; slots], vec![None; slots]);
        }
        self.sweep(unix_us);
        let (first, tag) = self.set_and_tag(verifier, &token);
        let is_free =
            |slot: &usize| self.entries[*slot].as_ref().is_none_or(|it| it.has_expired(unix_us));
        let slot = self.find(verifier, &token).or_else(|| (first..first + WAYS).find(is_free));
        let entry = Box::new(Entry { verifier, token, content });
        if slot.is_none() && entry.has_expired(unix_us) {
            return;
        }
        let slot = slot.unwrap_or(first + self.hand / SWEEP_STEP % WAYS);
        self.remove(slot);
        if self.bytes + entry.bytes() <= self.max_bytes {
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

    /// Hashes a token to the first slot of its set in the set-associative cache, and to its hash
    /// tag.
    #[inline]
    fn set_and_tag(&self, verifier: u64, token: &[u8]) -> (usize, u32) {
        let hash = rapidhash_v3_seeded(token, &self.secrets) ^ verifier;
        let set_mask = (self.tags.len() / WAYS).saturating_sub(1);
        ((hash as usize & set_mask) * WAYS, (hash >> 32) as u32)
    }

    /// Checks the next few slots of the token cache and evicts expired entries, or any entries
    /// while the cache is short of memory.
    fn sweep(&mut self, unix_us: u64) {
        for slot in self.hand..self.hand + SWEEP_STEP {
            let is_scarce = self.bytes > self.max_bytes - self.max_bytes / 16;
            if self.entries[slot].as_ref().is_some_and(|it| is_scarce || it.has_expired(unix_us)) {
                self.remove(slot);
            }
        }
        self.hand = (self.hand + SWEEP_STEP) % self.entries.len();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shards_of_a_node_share_one_memory_limit() {
        let mut cache = TokenCache::new(1, 1_024);
        for n in 0..2_000_u32 {
            cache.insert(1, n.to_le_bytes().repeat(250).into(), VerifiedToken::default(), 0);
        }
        assert!((1..=MAX_NODE_BYTES / 1_024).contains(&cache.bytes), "{cache:?}");
        assert_eq!(cache.entries.len(), 512);
    }
}

//! Finds the rate limit buckets that reject the most requests, in fixed memory.
//!
//! Each bucket hashes to one slot, and a Boyer-Moore majority vote picks the bucket that the slot
//! tracks. Under heavy load only a sample of the rejections is recorded.

use base::time::Nanos;

use super::MAX_BUCKET_NAME_BYTES;

const SLOTS: usize = 1_024;
/// Number of rejections per second that are all recorded. Beyond this rate, only a sample is.
const EXACT_PER_SECOND: u32 = 1_000;
/// Beyond `EXACT_PER_SECOND`, one in this many rejections is recorded. A prime, so that periodic
/// traffic is sampled evenly.
const SAMPLE_STRIDE: u32 = 61;
/// Time without rejections after which a bucket is dropped from the sketch.
const MAX_IDLE: Nanos = Nanos(300 * Nanos::SECOND.0);

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    hash: u64,
    votes: u64,
    rejections: u64,
    last_seen: Nanos,
    name_len: usize,
}

#[derive(Debug, Default)]
pub(super) struct RejectionSketch {
    slots: Vec<Slot>,
    /// The bucket names, with `MAX_BUCKET_NAME_BYTES` bytes for each slot.
    names: Vec<u8>,
    /// Rejections since the last recorded one; the weight of the next sample.
    skipped: u32,
    to_skip: u32,
    second_ends: Nanos,
    /// Number of rejections that have been recorded in the current second.
    recorded: u32,
}

impl RejectionSketch {
    /// Counts a rejection, and returns whether it is to be passed to [`Self::record`].
    #[inline]
    pub(super) fn sample(&mut self) -> bool {
        self.skipped += 1;
        self.skipped > self.to_skip
    }

    #[inline(never)]
    pub(super) fn record(&mut self, name: &[u8], now: Nanos) {
        let weight = u64::from(std::mem::take(&mut self.skipped));
        if now >= self.second_ends {
            (self.second_ends, self.recorded) = (now.after(Nanos::SECOND), 0);
        }
        self.recorded += 1;
        self.to_skip = if self.recorded < EXACT_PER_SECOND { 0 } else { SAMPLE_STRIDE - 1 };
        if self.slots.is_empty() {
            (self.slots, self.names) =
                (vec![Slot::default(); SLOTS], vec![0; SLOTS * MAX_BUCKET_NAME_BYTES]);
        }
        let hash = rapidhash::v3::rapidhash_v3(name);
        let index = hash as usize % SLOTS;
        let slot = &mut self.slots[index];
        let is_live = now.since(slot.last_seen) < MAX_IDLE;
        if is_live && slot.hash != hash && slot.votes >= weight {
            slot.votes -= weight;
            return;
        }
        if !is_live || slot.hash != hash {
            let name_len = name.len().min(MAX_BUCKET_NAME_BYTES);
            self.names[index * MAX_BUCKET_NAME_BYTES..][..name_len]
                .copy_from_slice(&name[..name_len]);
            *slot = Slot { hash, name_len, ..Slot::default() };
        }
        slot.votes += weight;
        slot.rejections += weight;
        slot.last_seen = now;
    }

    /// Up to `count` buckets with their estimated rejections, the highest first.
    pub(super) fn top(&self, count: usize, now: Nanos) -> Vec<(Vec<u8>, u64)> {
        let is_live = |slot: &Slot| slot.rejections > 0 && now.since(slot.last_seen) < MAX_IDLE;
        let slots = self.slots.iter().zip(self.names.chunks(MAX_BUCKET_NAME_BYTES));
        let mut live: Vec<_> = slots.filter(|(slot, _)| is_live(slot)).collect();
        live.sort_by_key(|(slot, _)| std::cmp::Reverse(slot.rejections));
        let entry =
            |(slot, name): (&Slot, &[u8])| (name[..slot.name_len].to_vec(), slot.rejections);
        live.into_iter().take(count).map(entry).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heavy_hitters_stand_out_among_many_keys() {
        let mut sketch = RejectionSketch::default();
        for n in 0..200_000u64 {
            let name = match n % 10 {
                0 | 1 => "first".to_owned(),
                2 => "second".to_owned(),
                _ => format!("noise:{n}"),
            };
            if sketch.sample() {
                sketch.record(name.as_bytes(), Nanos(n * 10_000));
            }
        }
        let top = sketch.top(2, Nanos(2 * Nanos::SECOND.0));
        assert_eq!((&top[0].0[..], &top[1].0[..]), (&b"first"[..], &b"second"[..]));
        assert!((36_000..44_000).contains(&top[0].1), "{top:?}");
        assert!(sketch.top(2, Nanos(400 * Nanos::SECOND.0)).is_empty());
    }
}

//! The memory file through which the old process of an upgrade passes its quota usage to the new
//! process.
//!
//! It uses the record format of the `quotas` file. The new process loads the buckets once, before
//! it serves. From then on both processes admit requests, so the new one applies only the old one's
//! *charges*: records of the tokens that one request has taken. Charges are marked as expired, so
//! that earlier releases skip them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use rustix::process::{Pid, getppid};
use shards::time::Nanos;

use super::file::{MAX_UNWRITTEN_BYTES, Record, visit_latest};

/// The name prefix that marks a record in the hot upgrade handover file as the tokens taken by one
/// request. Without it, the record would overwrite the state of the rate limit bucket with the same
/// name.
const CHARGE_PREFIX: &[u8] = b"\0";

/// Appends the record of the tokens that one request has taken.
pub(super) fn encode_charge(bucket: &[u8], tokens: u32, out: &mut Vec<u8>) {
    let (name, state) = (&[CHARGE_PREFIX, bucket].concat(), &tokens.to_le_bytes());
    Record { saved_us: 0, expires_us: 0, name, state }.encode(out);
}

/// The writing end of the in-memory file through which the old process of a hot upgrade passes its
/// rate limit usage to the new one.
pub(super) struct Handover {
    file: Arc<File>,
    /// The size limit of the handover file, not counting the first write, which may contain all
    /// buckets.
    max_len: u64,
}

impl Handover {
    pub(super) fn new(file: Arc<File>) -> Self {
        Self { file, max_len: MAX_UNWRITTEN_BYTES as u64 }
    }

    pub(super) fn append(&mut self, records: &[u8]) -> io::Result<()> {
        let len = self.file.metadata()?.len();
        if len > self.max_len {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        if len == 0 {
            self.max_len += records.len() as u64;
        }
        self.file.write_all_at(records, len)
    }
}

/// The reading end of the in-memory file from which the new process of a hot upgrade gets the old
/// process's rate limit usage.
pub(super) struct Predecessor {
    file: Arc<File>,
    /// The offset in the handover file up to which records have been read.
    offset: u64,
    /// The PID of the old process of the upgrade, which is this process's parent.
    parent: Option<Pid>,
}

impl Predecessor {
    pub(super) const POLL_INTERVAL: Nanos = Nanos(20 * Nanos::MILLISECOND.0);

    /// Loads the rate limit buckets that the old process of an upgrade has handed over, passing the
    /// name, state and age of each to `restore`.
    pub(super) fn load(
        file: Arc<File>,
        now_us: u64,
        mut restore: impl FnMut(&[u8], &[u8], Nanos),
    ) -> io::Result<Self> {
        let mut predecessor = Self { file, offset: 0, parent: getppid() };
        let bytes = predecessor.unread()?;
        let incomplete = visit_latest(&bytes, now_us, |record| {
            restore(record.name, record.state, record.age(now_us));
        });
        predecessor.offset = (bytes.len() - incomplete) as u64;
        Ok(predecessor)
    }

    /// Calls `charge` with the bucket name and token count of each request that the old process of
    /// an upgrade has admitted since the last call. Returns whether more can follow.
    pub(super) fn poll(&mut self, mut charge: impl FnMut(&[u8], u32)) -> io::Result<bool> {
        // First, so that the last charges of a process that has ended are still read.
        let is_running = getppid() == self.parent;
        let bytes = self.unread()?;
        let mut rest = &bytes[..];
        while let Some((record, after)) = Record::decode(rest) {
            let bucket = record.name.strip_prefix(CHARGE_PREFIX);
            if let Some((bucket, tokens)) = bucket.zip(record.state.try_into().ok()) {
                charge(bucket, u32::from_le_bytes(tokens));
            }
            rest = after;
        }
        self.offset += (bytes.len() - rest.len()) as u64;
        Ok(is_running)
    }

    fn unread(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.file.metadata()?.len().saturating_sub(self.offset) as usize];
        self.file.read_exact_at(&mut bytes, self.offset)?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use limit::managed::SavedBucket;
    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;
    use crate::limits::file::encode_bucket;

    #[test]
    fn only_charges_after_the_loaded_buckets_count_and_each_once() {
        let file = Arc::new(File::from(memfd_create("quotas", MemfdFlags::CLOEXEC).unwrap()));
        let mut old = Handover::new(file.clone());
        let mut take = |tokens: u32| {
            let (mut records, state) = (Vec::new(), &tokens.to_le_bytes());
            encode_bucket(
                SavedBucket { name: b"q", lifetime: Nanos::SECOND, state },
                0,
                &mut records,
            );
            encode_charge(b"q", tokens, &mut records);
            old.append(&records).unwrap();
        };
        take(1);
        let mut loaded = Vec::new();
        let restore = |name: &[u8], state: &[u8], _| loaded.push((name.to_vec(), state[0]));
        let mut new = Predecessor::load(file, 0, restore).unwrap();
        assert_eq!(loaded, [(b"q".to_vec(), 1)]);
        let mut charges = Vec::new();
        for tokens in [2, 3] {
            take(tokens);
            assert!(new.poll(|name, tokens| charges.push((name.to_vec(), tokens))).unwrap());
        }
        assert_eq!(charges, [(b"q".to_vec(), 2), (b"q".to_vec(), 3)]);
    }
}

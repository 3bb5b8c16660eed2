//! Reports to a node the usage that a sidecar has granted by itself, as far as it has not expired.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use controlplane::mesh::LimitLink;
use dataplane::limits::{Command, Delegated, LimitService};
use dataplane::publish::Publisher;
use driver::Waker;
use limit::managed::Operation;
use net::light::LightError;
use proxy::ActiveConfig;

use super::slots::Releases;
use super::{LinkError, MAX_BATCH, call_of, outcome_of};
use crate::sidecar::proxy::MeshProxy;
use crate::sidecar::unreported::Unreported;

/// Timeout of reading buckets from the sidecar's own shard.
const SHARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the limit of a bucket still exists.
#[derive(PartialEq, Eq)]
pub(super) enum Limit {
    Exists,
    Deleted,
}

/// Collects the tokens that the sidecar grants by itself, and charges them to a node's buckets.
#[derive(Clone)]
pub(super) struct Reporter {
    unreported: Unreported,
    releases: Releases,
    served: Publisher<ActiveConfig>,
    service: Arc<LimitService>,
    shard: Waker,
}

impl Reporter {
    pub(super) fn new(proxy: &MeshProxy, unreported: Unreported) -> Self {
        Self {
            unreported,
            releases: Releases::default(),
            served: proxy.served.clone(),
            service: proxy.limits.clone(),
            shard: proxy.waker.clone(),
        }
    }

    /// Keeps granted tokens and missed releases for a later report. Returns `false` for other operations.
    pub(super) fn keep_report(&self, operation: &Delegated) -> bool {
        if operation.is_missed_release() {
            self.releases.add(&operation.bucket, operation.operation);
            return true;
        }
        let Some(tokens) = operation.reported_tokens() else { return false };

        self.unreported.add(&operation.bucket, tokens);
        true
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.unreported.next_after(b"").is_some() || !self.releases.is_empty()
    }

    /// See [`Releases::await_grants`].
    pub(super) fn await_grants(&self, link: &mut LimitLink, batch: &[Delegated]) {
        let limits = self.served.subscribe().get().limit_policies();
        self.releases.await_grants(link, batch, &limits);
    }

    /// Reports each bucket once. Usage that is granted meanwhile may be left for later.
    pub(super) fn report_all(&self, link: &mut LimitLink) -> Result<(), LinkError> {
        while !self.releases.is_empty() {
            self.release_batch(link)?;
        }

        let mut cursor = Box::default();

        while let Some(last) = self.report_batch(link, &cursor)? {
            cursor = last;
        }
        Ok(())
    }

    /// Reports one batch of the buckets whose names come after `cursor`, and returns the last name.
    pub(super) fn report_batch(
        &self,
        link: &mut LimitLink,
        cursor: &[u8],
    ) -> Result<Option<Box<[u8]>>, LinkError> {
        self.release_batch(link)?;

        let Some(first) = self.unreported.next_after(cursor) else { return Ok(None) };

        // A charge must not be repeated, so a read first shows that the node can take it.
        let limit = self.probe(link, &first)?;

        // The node rejects a whole batch if one of its limits has been deleted.
        let batch = self.unreported.take_from(&first, MAX_BATCH);
        if limit == Limit::Exists {
            self.charge(link, &batch)?;
        }
        Ok(Some(batch.into_iter().next_back().map_or(first, |(bucket, _)| bucket)))
    }

    /// Sends the next releases. A read first shows that the node knows their limit.
    fn release_batch(&self, link: &mut LimitLink) -> Result<(), LinkError> {
        let Some(bucket) = self.releases.next_bucket() else { return Ok(()) };

        self.probe(link, &bucket)?;
        Ok(self.releases.send_batch(link)?)
    }

    /// Reads a bucket at the node. A node that has just started may not know a limit yet, so it counts
    /// as deleted only if the sidecar does not know it either.
    pub(super) fn probe(&self, link: &mut LimitLink, bucket: &[u8]) -> Result<Limit, LinkError> {
        let error = match link.decide(&[call_of(bucket, Operation::READ)]) {
            Ok(frames) if frames.iter().any(|frame| outcome_of(frame).is_some()) => {
                return Ok(Limit::Exists);
            }
            Ok(_) => LinkError::Undecided,
            Err(error @ LightError::Failed(_)) => error.into(),
            Err(error) => return Err(error.into()),
        };

        match self.read_shard(&[(bucket.into(), 0)]).as_deref() {
            Some([None]) => Ok(Limit::Deleted),
            _ => Err(error),
        }
    }

    fn charge(&self, link: &mut LimitLink, batch: &[(Box<[u8]>, u32)]) -> Result<(), LinkError> {
        let usage: Option<Vec<_>> = self.read_shard(batch).and_then(|it| it.into_iter().collect());
        let Some(usage) = usage else {
            // The sidecar has no view yet, or is about to end.
            self.put_back(batch);
            return Err(LinkError::NoBucket);
        };

        let mut calls = Vec::new();
        for (index, charges) in usage.into_iter().enumerate() {
            calls.extend(charges.into_iter().map(|charge| call_of(&batch[index].0, charge)));

            let unsent = &batch[index + 1..];
            if calls.len() >= MAX_BATCH || unsent.is_empty() {
                link.decide_once(&calls).inspect_err(|_| self.put_back(unsent))?;
                calls.clear();
            }
        }
        Ok(())
    }

    fn put_back(&self, buckets: &[(Box<[u8]>, u32)]) {
        buckets.iter().for_each(|(bucket, tokens)| self.unreported.add(bucket, *tokens));
    }

    /// The result of [`Command::Unexpired`]; `None` if the shard does not respond.
    fn read_shard(&self, batch: &[(Box<[u8]>, u32)]) -> Option<Vec<Option<Vec<Operation>>>> {
        let (sender, reply) = mpsc::sync_channel(1);
        self.service.send(0, Command::Unexpired(batch.to_vec(), sender));
        self.shard.wake();

        reply.recv_timeout(SHARD_TIMEOUT).ok()
    }
}

//! Releases the concurrency slots that a node holds for requests that have ended.
//!
//! A node misses the releases of an outage. It may also grant slots for a call that has timed out, whose
//! requests the sidecar has decided by itself. Both would stay taken for the limit's period, as
//! they still do if the process ends during the outage.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use controlplane::mesh::{LimitCall, LimitLink};
use dataplane::limits::Delegated;
use limit::managed::Operation;
use limit::{Algorithm, Policies, Verdict};
use net::light::LightError;

use super::{MAX_BATCH, call_of, outcome_of};
use crate::sidecar::unreported::limit_of;

/// Maximum number of releases that wait for a node. Further slots expire with their period.
const MAX_RELEASES: usize = 65_536;

/// The releases that a node has yet to get. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Releases(Arc<Mutex<VecDeque<LimitCall>>>);

/// A request for a slot, in a call that has timed out.
struct SlotRequest {
    /// The position in the call.
    index: usize,
    bucket: Box<[u8]>,
    cost: u32,
}

impl Releases {
    pub(super) fn add(&self, bucket: &[u8], release: Operation) {
        let mut releases = self.lock();

        if releases.len() < MAX_RELEASES {
            releases.push_back(call_of(bucket, release));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// The bucket of the release that is sent next.
    pub(super) fn next_bucket(&self) -> Option<Box<[u8]>> {
        self.lock().front().map(|call| call.bucket[..].into())
    }

    /// Arranges the release of the slots that a node may still grant for `batch`, which has timed out.
    pub(super) fn await_grants(
        &self,
        link: &mut LimitLink,
        batch: &[Delegated],
        limits: &Policies,
    ) {
        let mut requests = Vec::new();
        for (index, Delegated { bucket, operation, .. }) in batch.iter().enumerate() {
            if let Operation::Take { cost: cost @ 1.., .. } = *operation
                && limits.managed(bucket).is_some_and(|it| it.algorithm == Algorithm::Concurrency)
            {
                requests.push(SlotRequest { index, bucket: bucket.clone(), cost });
            }
        }
        if requests.is_empty() {
            return;
        }

        let releases = self.clone();
        link.on_late_response(move |frames| {
            for SlotRequest { index, bucket, cost } in requests {
                let outcome = frames.get(index).and_then(|frame| outcome_of(frame));
                if let Some(granted) = outcome.filter(|it| it.verdict == Verdict::Admit) {
                    releases.add(&bucket, Operation::Release { cost, ticket: granted.ticket });
                }
            }
        });
    }

    /// Sends the next releases of one limit. A release can be repeated without harm.
    pub(super) fn send_batch(&self, link: &mut LimitLink) -> Result<(), LightError> {
        let mut releases = self.lock();
        let Some(first) = releases.front() else { return Ok(()) };

        let is_of_limit = |call: &&LimitCall| limit_of(&call.bucket) == limit_of(&first.bucket);
        let count = releases.iter().take(MAX_BATCH).take_while(is_of_limit).count();
        let batch: Vec<_> = releases.drain(..count).collect();
        drop(releases);

        match link.decide(&batch) {
            // The limit has been deleted, and its slots with it.
            Ok(_) | Err(LightError::Failed(_)) => Ok(()),
            Err(error) => {
                self.lock().extend(batch);
                Err(error)
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<LimitCall>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

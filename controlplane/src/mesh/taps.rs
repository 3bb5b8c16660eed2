//! The taps that are active on a node, and the events that its sidecars have sent for them.
//!
//! ```text
//! client --poll--> node --poll--> every node --mailbox--> its shards
//!                                     ^ \--active taps, in each update--> its sidecars
//!                                     \------events, in their next poll------/
//! ```
//! Nothing is pushed. A tap ends everywhere once its client stops polling.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::tap::{LEASE, MAX_TAPS, TapBatch, TapPoll};
use serde::{Deserialize, Deserializer};
use tokio::sync::Notify;

use super::POLL_TIME;

/// Maximum time for which a node holds a sidecar's long poll while a tap (a live request trace) is
/// active. It is short because the next poll carries the tap's events.
const TAPPED_POLL_TIME: Duration = Duration::from_secs(1);
/// Maximum size in bytes of the captured request events that a sidecar sends in one poll. It is
/// well below the size limit of the poll request.
const MAX_POLL_BYTES: usize = 12 << 10;

/// The request events that a sidecar has captured, by the ID of their tap (live request trace).
pub type SidecarEvents = Vec<(u64, TapBatch)>;

/// Why a tap (a live request trace) cannot start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TapError {
    /// The node already has the maximum number of live request traces, [`MAX_TAPS`].
    #[error("{MAX_TAPS} taps are active; end one of them first")]
    TooMany,
}

/// The active taps (live request traces) of a node, with the events that its sidecars have sent for
/// them.
#[derive(Debug, Default)]
pub struct TapHub {
    sessions: Mutex<BTreeMap<u64, Session>>,
    started: Notify,
}

#[derive(Debug)]
struct Session {
    poll: TapPoll,
    polled: Instant,
    /// The request events that sidecars have sent since the client last polled this tap (live
    /// request trace).
    pending: TapBatch,
    /// The remaining tokens of the bucket that limits the rate of request events sent to the
    /// client. Each event takes one.
    tokens: f64,
}

impl TapHub {
    fn sessions(&self) -> MutexGuard<'_, BTreeMap<u64, Session>> {
        let mut sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        sessions.retain(|_, session| session.polled.elapsed() < LEASE);
        sessions
    }

    pub(crate) fn is_active(&self, id: u64) -> bool {
        self.sessions().contains_key(&id)
    }

    /// Starts or renews a tap (a live request trace), and returns the events that this node's
    /// sidecars have sent for it since the last poll.
    pub fn poll(&self, poll: &TapPoll) -> Result<TapBatch, TapError> {
        let (mut sessions, rate) = (self.sessions(), f64::from(poll.max_rate()));
        let (batch, tokens) = match sessions.remove(&poll.id) {
            Some(it) => {
                (it.pending, rate.min(it.tokens + rate * it.polled.elapsed().as_secs_f64()))
            }
            None if sessions.len() >= MAX_TAPS => return Err(TapError::TooMany),
            None => {
                self.started.notify_waiters();
                (TapBatch::default(), rate)
            }
        };
        if !poll.last {
            let (polled, pending) = (Instant::now(), TapBatch::default());
            sessions.insert(poll.id, Session { poll: poll.clone(), polled, pending, tokens });
        }
        Ok(batch)
    }

    /// Drops events from `batch`, which was collected from all nodes, to enforce the maximum event
    /// rate of its tap (live request trace).
    pub(crate) fn limit(&self, poll: &TapPoll, batch: &mut TapBatch) {
        match self.sessions().get_mut(&poll.id) {
            Some(session) => {
                batch.thin_out(session.tokens as usize);
                session.tokens -= batch.events.len() as f64;
            }
            None => batch.thin_out(poll.max_rate() as usize),
        }
    }

    /// The active taps (live request traces), for which sidecars must capture events.
    pub fn for_sidecars(&self) -> Vec<TapPoll> {
        let sessions = self.sessions();
        let polls = sessions.values().map(|session| &session.poll);
        polls.filter(|poll| poll.filter.includes(base::tap::TapProtocol::Http)).cloned().collect()
    }

    /// Buffers the request events that a sidecar has captured, until the client of each tap (live
    /// request trace) polls again. `source` names the sidecar.
    pub fn deliver(&self, source: impl Fn() -> String, mut events: SidecarEvents) {
        // A faulty sidecar may not have done so.
        fit_into_poll(&mut events);
        let mut sessions = self.sessions();
        for (id, mut batch) in events {
            let Some(Session { poll, pending, .. }) = sessions.get_mut(&id) else { continue };
            batch.thin_out((poll.max_rate() as usize).saturating_sub(pending.events.len()));
            batch.events.iter_mut().for_each(|event| event.source = source());
            pending.append(TapBatch { stalled: Vec::new(), ..batch });
        }
    }

    /// Resolves when a sidecar's long poll that began at `start` must be answered: at its timeout,
    /// or as soon as a new tap (live request trace) starts.
    pub async fn poll_timeout(&self, start: tokio::time::Instant) {
        let started = self.started.notified();
        let hold = if self.for_sidecars().is_empty() { POLL_TIME } else { TAPPED_POLL_TIME };
        let _ = tokio::time::timeout_at(start + hold, started).await;
    }
}

/// Deserializes the taps (live request traces) in a mesh configuration update. Skips those that
/// cannot be parsed, such as one with a filter from a later release, since an error would discard
/// the whole update.
pub(super) fn known_taps<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<TapPoll>, D::Error> {
    let taps = Vec::<serde_json::Value>::deserialize(input)?;
    Ok(taps.into_iter().filter_map(|tap| serde_json::from_value(tap).ok()).collect())
}

/// Drops some of a sidecar's captured request events, so that the rest fit the size limit of one
/// poll.
pub(super) fn fit_into_poll(events: &mut SidecarEvents) {
    let max_bytes = MAX_POLL_BYTES / events.len().max(1);
    for (_, batch) in events {
        while let Ok(json) = serde_json::to_vec(batch)
            && json.len() > max_bytes
            && !batch.events.is_empty()
        {
            batch.thin_out(batch.events.len() * max_bytes / json.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use base::tap::TapEvent;

    use super::*;

    fn batch(events: usize) -> TapBatch {
        TapBatch { events: vec![TapEvent::default(); events], ..TapBatch::default() }
    }

    #[test]
    fn taps_and_the_events_of_sidecars_are_bounded() {
        let hub = TapHub::default();
        let poll = |id, last| hub.poll(&TapPoll { id, last, rate: Some(5), ..TapPoll::default() });
        (0..MAX_TAPS as u64).for_each(|id| assert!(poll(id, false).is_ok()));
        assert_eq!(poll(99, false), Err(TapError::TooMany));
        hub.deliver(|| "web".into(), vec![(0, batch(4)), (0, batch(4)), (99, batch(1))]);
        let TapBatch { events, dropped, .. } = poll(0, true).unwrap();
        assert_eq!((events.len(), dropped, &*events[0].source), (5, 3, "web"));
        assert!(poll(99, false).is_ok(), "the last poll has ended a tap");
    }

    #[test]
    fn events_fit_into_a_poll() {
        let mut events = vec![(1, batch(1_000)), (2, batch(1))];
        fit_into_poll(&mut events);
        assert!(serde_json::to_vec(&events).unwrap().len() < MAX_POLL_BYTES);
        let (busy, quiet) = (&events[0].1, &events[1].1);
        assert_eq!((busy.events.len() as u64 + busy.dropped, quiet.events.len()), (1_000, 1));
    }
}

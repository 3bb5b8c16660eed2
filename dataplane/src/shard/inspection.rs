//! Requests through which the control plane polls a shard's taps and reads its keys.

#![forbid(unsafe_code)]

use std::time::{Duration, Instant};

use shards::command::{KeyQuery, KeyReport};
use shards::ids::DbId;
use shards::tap::{TapBatch, TapPoll, TapProtocol};

use super::{EventLoop, ShardHandle};
use crate::driver::{Driver, Waker};
use crate::telemetry::Mailbox;

/// How long a shard may take to respond.
const TIMEOUT: Duration = Duration::from_millis(250);
/// Interval in which the requesting thread looks for the response.
const POLL_INTERVAL: Duration = Duration::from_micros(50);

/// The mailboxes for inspecting a shard.
#[derive(Debug, Default)]
pub(super) struct Inspection {
    taps: Mailbox<(TapPoll, TapBatch)>,
    keys: Mailbox<(DbId, KeyQuery, KeyReport)>,
}

fn ask<T>(mailbox: &Mailbox<T>, form: T, waker: &Waker) -> Option<T> {
    let deadline = Instant::now() + TIMEOUT;
    let pause = || {
        std::thread::sleep(POLL_INTERVAL);
        Instant::now() < deadline
    };
    mailbox.ask(Box::new(form), || waker.wake(), pause).map(|form| *form)
}

impl ShardHandle {
    /// Polls a tap on the shard, and blocks until it responds. `None` if the shard is stalled.
    pub fn poll_tap(&self, poll: &TapPoll, waker: &Waker) -> Option<TapBatch> {
        ask(&self.inspection.taps, (poll.clone(), TapBatch::default()), waker).map(|form| form.1)
    }

    /// Reads keys of the shard, and blocks until it responds. `None` if the shard is stalled.
    pub fn browse_keys(&self, db: DbId, query: KeyQuery, waker: &Waker) -> Option<KeyReport> {
        ask(&self.inspection.keys, (db, query, KeyReport::default()), waker).map(|form| form.2)
    }
}

impl<D: Driver> EventLoop<D> {
    /// Responds to the pending inspection requests.
    #[inline]
    pub(super) fn answer_inspection(&mut self) {
        let (inspection, now) = (&self.handle.inspection, self.now);
        inspection.taps.respond(|(poll, batch)| {
            if poll.filter.includes(TapProtocol::Redis) {
                batch.append(self.shard.taps.poll(poll, now.mono));
            }
            if poll.filter.includes(TapProtocol::Http)
                && let Some(taps) = self.protocols.http_taps()
            {
                batch.append(taps.poll(poll, now.mono));
            }
        });
        inspection.keys.respond(|(db, query, report)| {
            *report = self.shard.browse_keys(*db, query, now);
        });
    }
}

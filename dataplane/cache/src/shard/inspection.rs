//! Requests through which the control plane polls a shard's taps, reads or verifies its keys, and
//! checks passwords.

#![forbid(unsafe_code)]

use std::time::{Duration, Instant};

use driver::Waker;
use driver::telemetry::Mailbox;
use shards::command::{KeyQuery, KeyReport};
use shards::ids::DbId;
use store::tap::{TapBatch, TapPoll, TapProtocol};

use super::verification::{self, VerifyError};
use super::{CacheHandle, CacheServer, ShardHost};

/// Age at which a shard ignores an inspection request from the control plane, so that it does not
/// consume `corelane tap` events for a caller that has stopped waiting.
const TIMEOUT: Duration = Duration::from_millis(250);
/// Like `TIMEOUT`, for a step of `cluster verify`, which cannot be repeated.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long beyond `TIMEOUT` the control plane waits for the response to an inspection request,
/// which the shard may already be building.
const GRACE: Duration = Duration::from_millis(50);
/// Interval at which the control plane polls for a shard's response to an inspection request.
const POLL_INTERVAL: Duration = Duration::from_micros(50);

/// The mailboxes through which the control plane requests a shard's `corelane tap` events and
/// browses its keys.
#[derive(Debug, Default)]
pub(super) struct Inspection {
    taps: Mailbox<Form<TapPoll, TapBatch>>,
    keys: Mailbox<Form<(DbId, KeyQuery), KeyReport>>,
    /// A user name and a password.
    logins: Mailbox<Form<[Vec<u8>; 2], Option<bool>>>,
    /// The ID of a verification, and a request of it.
    verification: Mailbox<Form<(u64, verification::Request), verification::Response>>,
}

/// An inspection request from the control plane to a shard, with its deadline and the field in
/// which the shard stores the response.
#[derive(Debug)]
struct Form<Q, R> {
    request: Q,
    deadline: Instant,
    response: Option<R>,
}

impl<Q, R> Form<Q, R> {
    fn fill(&mut self, respond: impl FnOnce(&Q) -> R) {
        self.response = (Instant::now() < self.deadline).then(|| respond(&self.request));
    }
}

fn ask<Q: Send, R: Send>(mailbox: &Mailbox<Form<Q, R>>, request: Q, waker: &Waker) -> Option<R> {
    ask_within(mailbox, request, waker, TIMEOUT)
}

fn ask_within<Q: Send, R: Send>(
    mailbox: &Mailbox<Form<Q, R>>,
    request: Q,
    waker: &Waker,
    timeout: Duration,
) -> Option<R> {
    let deadline = Instant::now() + timeout;
    let pause = || {
        std::thread::sleep(POLL_INTERVAL);
        Instant::now() < deadline + GRACE
    };
    let form = Box::new(Form { request, deadline, response: None });
    // A shard that was preempted can return the form of an earlier reader.
    mailbox.ask(form, || waker.wake(), pause).filter(|form| form.deadline == deadline)?.response
}

impl CacheHandle {
    /// Fetches the shard's new events for a `corelane tap` session, blocking until the shard
    /// responds. Returns `None` if the shard is stalled; it then keeps its events for the next
    /// poll.
    pub fn poll_tap(&self, poll: &TapPoll, waker: &Waker) -> Option<TapBatch> {
        ask(&self.inspection.taps, poll.clone(), waker)
    }

    /// Reads keys of the shard, and blocks until it responds. `None` if the shard is stalled, or is
    /// loading its keys.
    pub fn browse_keys(&self, db: DbId, query: KeyQuery, waker: &Waker) -> Option<KeyReport> {
        ask(&self.inspection.keys, (db, query), waker).filter(|report| !report.is_loading)
    }

    /// Checks the password of an ACL user, and blocks until the shard responds. `None` if the shard
    /// is stalled, or is loading its keys.
    pub fn check_login(&self, user: &[u8], password: &[u8], waker: &Waker) -> Option<bool> {
        ask(&self.inspection.logins, [user, password].map(Vec::from), waker).flatten()
    }

    /// Runs a step of the verification `id`, and blocks until the shard responds.
    pub(super) fn verify(
        &self,
        id: u64,
        request: verification::Request,
        waker: &Waker,
    ) -> verification::Response {
        ask_within(&self.inspection.verification, (id, request), waker, VERIFY_TIMEOUT)
            .unwrap_or(Err(VerifyError::Stalled))
    }
}

impl CacheServer {
    /// Responds to the control plane's pending requests for `corelane tap` events and for browsing
    /// keys.
    #[inline]
    pub(super) fn answer_inspection(&mut self, host: &impl ShardHost) {
        let (inspection, now) = (&self.handle.inspection, self.now);
        inspection.taps.respond(|form| {
            form.fill(|poll| {
                let mut batch = TapBatch::default();
                if poll.filter.includes(TapProtocol::Redis) {
                    batch.append(self.shard.taps.poll(poll, now.mono));
                }
                if poll.filter.includes(TapProtocol::Http)
                    && let Some(events) = host.poll_http_tap(poll, now.mono)
                {
                    batch.append(events);
                }
                batch
            });
        });
        inspection.logins.respond(|form| {
            form.fill(|[user, password]| self.shard.accepts_login(user, password));
        });
        let is_replica = self.follows_primary() && self.commit.loading.is_none();
        inspection.keys.respond(|form| {
            form.fill(|(db, query)| self.shard.browse_keys(*db, query, is_replica, now))
        });
        inspection.verification.respond(|form| {
            form.fill(|(id, request)| {
                let member = self.commit.member.as_mut().ok_or(VerifyError::Interrupted)?;
                member.verification.respond(*id, request, &mut self.shard, member.mode, now.mono)
            });
        });
    }
}

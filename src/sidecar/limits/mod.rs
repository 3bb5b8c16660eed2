//! Asks a cluster node to decide the sidecar's rate limit checks for limits with `scope: cluster`,
//! in batches on a dedicated connection.
//!
//! After one failed call the sidecar counts alone, and no request waits. A second thread has the
//! connection meanwhile, and returns it once a node has taken the report of that usage. Any earlier,
//! and the node's levels would replace the local ones, from which the report is made.

mod report;
mod slots;

use std::io;
use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use controlplane::mesh::{LimitCall, LimitLink};
use dataplane::limits::{Delegate, Delegated};
use limit::managed::{Message, Operation, Outcome};
use net::light::LightError;

use self::report::Reporter;
use super::proxy::MeshProxy;
use super::unreported::Unreported;

/// Maximum number of rate limit operations that a sidecar sends to a node in one call.
const MAX_BATCH: usize = 64;
/// How often an idle sidecar looks for usage that the old process of an upgrade has passed on.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between the attempts to reach a node, while the sidecar counts alone.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why a sidecar counts alone.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error(transparent)]
    Call(#[from] LightError),
    #[error("the node has not decided a check")]
    Undecided,
    #[error("the sidecar cannot read its own bucket")]
    NoBucket,
}

enum Link {
    Up(Box<LimitLink>),
    /// The sidecar counts alone until the link arrives here.
    Down(Receiver<Box<LimitLink>>),
}

/// Starts the thread that forwards batches of rate limit operations to a node, until the limit service
/// ends.
pub(super) fn start(
    proxy: &MeshProxy,
    link: LimitLink,
    unreported: Unreported,
) -> io::Result<JoinHandle<()>> {
    let delegate = proxy.limits.delegate();
    let reporter = Reporter::new(proxy, unreported);

    let thread = thread::Builder::new().name("limit-link".into());
    thread.spawn(move || forward(&delegate, link, &reporter))
}

fn forward(delegate: &Delegate, link: LimitLink, reporter: &Reporter) {
    let mut state = match reporter.has_backlog() {
        true => Link::Down(restore(Box::new(link), reporter.clone(), None)),
        false => Link::Up(Box::new(link)),
    };

    loop {
        let has_work = matches!(state, Link::Up(_)) && reporter.has_backlog();
        let timeout = if has_work { Duration::ZERO } else { IDLE_INTERVAL };
        let Some(mut batch) = delegate.next_batch(MAX_BATCH, timeout) else { return };
        batch.retain(|operation| !reporter.keep_report(operation));

        if let Link::Down(restored) = &state
            && let Ok(link) = restored.try_recv()
        {
            tracing::info!("a node decides cluster limits again");
            state = Link::Up(link);
        }

        if let Link::Up(mut link) = state {
            // Requests wait for this thread, so it reports only one batch at a time.
            let reported = reporter.report_batch(&mut link, b"");
            state = match reported.and_then(|_| decide(&mut link, &mut batch, reporter)) {
                Ok(()) => Link::Up(link),
                Err(error) => {
                    tracing::warn!(
                        "this instance counts cluster limits by itself for now: {error}"
                    );
                    let undecided = batch.iter().find(|it| it.outcome.is_none());
                    let failed = undecided.map(|it| it.bucket.clone());
                    Link::Down(restore(link, reporter.clone(), failed))
                }
            };
        }

        delegate.complete(batch);
    }
}

/// Gives each operation the node's outcome.
fn decide(
    link: &mut LimitLink,
    batch: &mut [Delegated],
    reporter: &Reporter,
) -> Result<(), LinkError> {
    if batch.is_empty() {
        return Ok(());
    }

    let calls: Vec<_> = batch.iter().map(|it| call_of(&it.bucket, it.operation)).collect();
    let frames = link.decide(&calls).inspect_err(|_| reporter.await_grants(link, batch))?;

    for (operation, frame) in batch.iter_mut().zip(frames) {
        operation.outcome = outcome_of(&frame);
    }

    if batch.iter().all(|it| it.outcome.is_some()) { Ok(()) } else { Err(LinkError::Undecided) }
}

/// Starts the thread that returns `link` once a node decides the bucket `failed`, and has all usage.
fn restore(
    mut link: Box<LimitLink>,
    reporter: Reporter,
    failed: Option<Box<[u8]>>,
) -> Receiver<Box<LimitLink>> {
    let (sender, restored) = mpsc::channel();

    let run = move || {
        loop {
            thread::sleep(RETRY_INTERVAL);

            let probed = link.find_node().map_err(LinkError::from).and_then(|()| {
                failed.as_deref().map_or(Ok(()), |it| reporter.probe(&mut link, it).map(drop))
            });
            if probed.and_then(|()| reporter.report_all(&mut link)).is_ok() {
                return drop(sender.send(link));
            }
        }
    };

    if let Err(error) = thread::Builder::new().name("limit-report".into()).spawn(run) {
        fatal::exit(format_args!("cannot start a thread: {error}"));
    }
    restored
}

fn call_of(bucket: &[u8], operation: Operation) -> LimitCall {
    let mut frame = Vec::new();
    Message::Request(1, &[], operation).encode(&mut frame);
    LimitCall { bucket: bucket.to_vec(), frame }
}

fn outcome_of(frame: &[u8]) -> Option<Outcome> {
    match Message::decode(frame.get(4..)?)? {
        Message::Response(_, outcome) => outcome,
        _ => None,
    }
}

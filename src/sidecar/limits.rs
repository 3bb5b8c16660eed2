//! Asks a cluster node to decide the sidecar's rate limit checks for limits with `scope: cluster`,
//! in batches on a dedicated connection.

use std::time::{Duration, Instant};

use controlplane::mesh::{LimitCall, LimitLink};
use dataplane::limits::Delegate;
use limit::managed::Message;

/// Maximum number of rate limit operations that a sidecar sends to a node in one call.
const MAX_BATCH: usize = 64;
/// How long the sidecar decides rate limits locally after a call to a node has failed, so that
/// requests do not keep waiting for that node.
const PAUSE: Duration = Duration::from_secs(5);

/// Forwards batches of rate limit operations to a node, until the limit service ends.
pub(super) fn forward(delegate: &Delegate, mut link: LimitLink) {
    let mut paused_until = Instant::now();
    loop {
        let mut batch = delegate.next_batch(MAX_BATCH);
        if batch.is_empty() {
            return;
        }
        if paused_until <= Instant::now() {
            let calls = batch.iter().map(|operation| {
                let mut frame = Vec::new();
                Message::Request(1, &[], operation.operation).encode(&mut frame);
                LimitCall { bucket: operation.bucket.to_vec(), frame }
            });
            match link.decide(&calls.collect::<Vec<_>>()) {
                Ok(frames) => {
                    for (operation, frame) in batch.iter_mut().zip(frames) {
                        if let Some(Message::Response(_, outcome)) =
                            frame.get(4..).and_then(Message::decode)
                        {
                            operation.outcome = outcome;
                        }
                    }
                }
                Err(error) => {
                    tracing::warn!(
                        "this instance counts cluster limits by itself for now: {error}"
                    );
                    paused_until = Instant::now() + PAUSE;
                }
            }
        }
        delegate.complete(batch);
    }
}

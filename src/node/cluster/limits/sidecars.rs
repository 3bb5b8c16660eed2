//! Serves sidecars' rate limit requests for limits with `scope: cluster`.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use controlplane::mesh::LimitCall;
use dataplane::limits::Command;
use limit::managed::{Message, Operation, Outcome};
use shards::partition::Partition;
use shards::slot::slot_of;

use super::NodeLimits;

/// Timeout for deciding a batch of sidecar requests. Shorter than the sidecar's own timeout.
const TIMEOUT: Duration = Duration::from_millis(1_500);

impl NodeLimits {
    /// Returns a response frame for each call. A frame without an outcome makes the sidecar decide
    /// locally.
    pub(crate) fn decide_for_sidecar(&self, calls: Vec<LimitCall>) -> Vec<Vec<u8>> {
        let partition = Partition::new(self.wakers.len() as u16).unwrap_or(Partition::SINGLE);
        let submit = |LimitCall { bucket, frame }| {
            let operation = match Message::decode(frame.get(4..)?)? {
                Message::Request(_, _, Operation::Take { cost, .. }) => {
                    Operation::Take { cost, lease: 0 }
                }
                Message::Request(
                    _,
                    _,
                    other @ (Operation::Release { .. }
                    | Operation::Charge(_)
                    | Operation::Backdated { .. }),
                ) => other,
                _ => return None,
            };
            let (shard, (sender, reply)) =
                (partition.home(slot_of(&bucket)), mpsc::sync_channel(1));
            self.service.send(shard.0.into(), Command::Apply(bucket, operation, sender));
            self.wakers[usize::from(shard.0)].wake();
            Some(reply)
        };
        let replies: Vec<_> = calls.into_iter().map(submit).collect();
        let deadline = Instant::now() + TIMEOUT;
        let respond = |reply: Option<mpsc::Receiver<Outcome>>| {
            let left = deadline.saturating_duration_since(Instant::now());
            let outcome = reply.and_then(|reply| reply.recv_timeout(left).ok());
            // A lease stays with this node's shard.
            let outcome = outcome.map(|it| Outcome { leased: 0, is_exhausted: false, ..it });
            let mut frame = Vec::new();
            Message::Response(1, outcome).encode(&mut frame);
            frame
        };
        replies.into_iter().map(respond).collect()
    }
}

impl std::fmt::Debug for NodeLimits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeLimits")
    }
}

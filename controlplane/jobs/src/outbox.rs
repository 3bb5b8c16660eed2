//! The scheduler's queues of instructions, such as starting an attempt, that workers have not
//! acknowledged yet.

use std::collections::{HashMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use super::FastMap;
use super::job_state::lock;
use super::protocol::{Channel, Order, OutputChunk, OutputRequest, Poll, ProtocolError};
use super::state::WorkerId;

/// How long the long poll of a node's built-in worker waits for an instruction from the scheduler.
pub(super) const POLL_WAIT: Duration = Duration::from_secs(5);
/// How long the long poll of a `corelane worker` process waits for an instruction. Thousands of
/// them may be idle at a time.
pub(super) const LIGHT_POLL_WAIT: Duration = Duration::from_secs(20);
const MAX_ORDERS_PER_POLL: usize = 1_000;
/// Soft size limit of the response to a worker's poll. The instruction that exceeds it is the last
/// one included.
const MAX_BYTES_PER_POLL: usize = 512 << 10;
/// Maximum number of unacknowledged instructions for a `corelane worker` process. Beyond it, the
/// worker's session is closed.
const MAX_LIGHT_BACKLOG: usize = 250_000;
const MAX_PENDING_READS: usize = 64;

struct Outbox {
    session: u64,
    channel: Channel,
    /// The number of instructions that the worker has acknowledged, and that were removed from the
    /// queue.
    acknowledged: u64,
    orders: VecDeque<Order>,
    /// Wakes the pending long poll when dropped. A newer poll replaces an abandoned one.
    waiter: Option<oneshot::Sender<()>>,
    /// Clients that wait for output, by the ID of their [`Order::ReadOutput`].
    reads: HashMap<u64, oneshot::Sender<OutputChunk>>,
}

/// The queue of unacknowledged scheduler instructions for each connected worker.
#[derive(Default)]
pub(super) struct Outboxes {
    by_worker: Mutex<FastMap<WorkerId, Outbox>>,
    /// The number of attempts that each worker has acknowledged since [`Self::take_receipts`].
    receipts: Mutex<FastMap<WorkerId, u32>>,
}

impl Outboxes {
    /// Creates an empty instruction queue for a worker, replacing that of any earlier session.
    pub(super) fn open(&self, worker: WorkerId, session: u64, channel: Channel) {
        let (orders, reads) = Default::default();
        let outbox = Outbox { session, channel, acknowledged: 0, orders, waiter: None, reads };
        lock(&self.by_worker).insert(worker, outbox);
    }

    /// The ID of the open instruction stream to this session of a worker, if there is one.
    pub(super) fn channel(&self, worker: WorkerId, session: u64) -> Option<Channel> {
        let outboxes = lock(&self.by_worker);
        let outbox = outboxes.get(&worker).filter(|outbox| outbox.session == session);
        outbox.map(|outbox| outbox.channel)
    }

    pub(super) fn close(&self, worker: WorkerId) {
        lock(&self.by_worker).remove(&worker);
    }

    pub(super) fn close_all(&self) {
        lock(&self.by_worker).clear();
    }

    /// Returns how many attempts each worker has acknowledged since the last call.
    pub(super) fn take_receipts(&self) -> FastMap<WorkerId, u32> {
        std::mem::take(&mut lock(&self.receipts))
    }

    /// Queues an instruction for a worker. Drops it if the worker is not connected.
    pub(super) fn push(&self, worker: WorkerId, order: Order) {
        let mut outboxes = lock(&self.by_worker);
        if let Some(outbox) = outboxes.get_mut(&worker) {
            // Nearly every run ends with a discard. It can travel with the next order.
            if !(worker.is_light() && matches!(order, Order::Discard(_))) {
                outbox.waiter = None;
            }
            outbox.orders.push_back(order);
            if worker.is_light() && outbox.orders.len() > MAX_LIGHT_BACKLOG {
                outboxes.remove(&worker);
            }
        }
    }

    /// Asks a `corelane worker` process to send job output. The receiver fails if the worker's
    /// session closes first.
    pub(super) fn order_read(
        &self,
        worker: WorkerId,
        request: OutputRequest,
    ) -> Result<oneshot::Receiver<OutputChunk>, ProtocolError> {
        let mut outboxes = lock(&self.by_worker);
        let outbox = outboxes.get_mut(&worker).ok_or(ProtocolError::ChannelClosed)?;
        outbox.reads.retain(|_, client| !client.is_closed());
        if outbox.reads.len() >= MAX_PENDING_READS {
            return Err(ProtocolError::Busy);
        }
        let (id, (sender, receiver)) = (net::runtime::random(), oneshot::channel());
        outbox.orders.push_back(Order::ReadOutput(id, request));
        outbox.reads.insert(id, sender);
        outbox.waiter = None;
        Ok(receiver)
    }

    /// Passes output to the client that waits for it.
    pub(super) fn deliver_output(&self, worker: WorkerId, chunk: OutputChunk) {
        let client =
            lock(&self.by_worker).get_mut(&worker).and_then(|it| it.reads.remove(&chunk.id));
        if let Some(client) = client {
            let _ = client.send(chunk);
        }
    }

    /// Returns a worker's unacknowledged instructions, and waits a while if there are none.
    pub(super) async fn poll(
        &self,
        worker: WorkerId,
        poll: Poll,
    ) -> Result<Vec<Order>, ProtocolError> {
        let (waiter, woken) = oneshot::channel();
        let orders = self.pending(worker, poll, Some(waiter))?;
        if !orders.is_empty() {
            return Ok(orders);
        }
        let _ = timeout(if worker.is_light() { LIGHT_POLL_WAIT } else { POLL_WAIT }, woken).await;
        self.pending(worker, poll, None)
    }

    fn pending(
        &self,
        worker: WorkerId,
        poll: Poll,
        waiter: Option<oneshot::Sender<()>>,
    ) -> Result<Vec<Order>, ProtocolError> {
        let mut outboxes = lock(&self.by_worker);
        let outbox = outboxes.get_mut(&worker).filter(|outbox| outbox.channel == poll.channel);
        let outbox = outbox.ok_or(ProtocolError::ChannelClosed)?;
        let mut attempts = 0;
        while outbox.acknowledged < poll.received
            && let Some(order) = outbox.orders.pop_front()
        {
            outbox.acknowledged += 1;
            attempts += u32::from(matches!(order, Order::Start(_)));
        }
        if attempts > 0 {
            *lock(&self.receipts).entry(worker).or_default() += attempts;
        }
        if outbox.orders.is_empty() && waiter.is_some() {
            outbox.waiter = waiter;
        }
        let mut bytes = 0;
        let fits = |order: &&Order| {
            let had_room = bytes < MAX_BYTES_PER_POLL;
            bytes += order.size();
            had_room
        };
        Ok(outbox.orders.iter().take(MAX_ORDERS_PER_POLL).take_while(fits).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::super::state::RunId;
    use super::*;
    use documents::schedule::CommandSpec;

    fn numbers(orders: Result<Vec<Order>, ProtocolError>) -> Vec<u64> {
        let number = |order| match order {
            Order::Discard(run) => run.0,
            other => panic!("{other:?}"),
        };
        orders.expect("an open channel").into_iter().map(number).collect()
    }

    #[test]
    fn large_orders_are_split_over_polls() {
        let (outboxes, worker, channel) = (Outboxes::default(), WorkerId(3), Channel::default());
        let argv = vec!["x".repeat(MAX_BYTES_PER_POLL / 4 * 3)];
        let command = CommandSpec { argv, ..CommandSpec::default() };
        let order = serde_json::json!({"begin": {
            "job": "a", "run": 1, "attempt": 1, "token": 1, "scheduled": "2027-01-01T00:00:00Z",
            "action": {"command": command},
        }});
        let order: Order = serde_json::from_value(order).unwrap();
        outboxes.open(worker, 7, channel);
        (0..3).for_each(|_| outboxes.push(worker, order.clone()));
        let count =
            |received| outboxes.pending(worker, Poll { channel, received }, None).unwrap().len();
        assert_eq!([count(0), count(2)], [2, 1]);
    }

    #[test]
    fn orders_stay_until_they_are_acknowledged() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (outboxes, worker) = (Outboxes::default(), WorkerId(3));
            let channel = Channel { epoch: 2, number: 1 };
            outboxes.push(worker, Order::Discard(RunId(9))); // not connected yet
            outboxes.open(worker, 7, channel);
            assert_eq!(outboxes.channel(worker, 7), Some(channel));
            assert_eq!(outboxes.channel(worker, 8), None, "another session");
            let later = async {
                (1..=3).for_each(|run| outboxes.push(worker, Order::Discard(RunId(run))));
            };
            let poll = |received| outboxes.poll(worker, Poll { channel, received });
            let (_abandoned, orders, ()) = tokio::join!(poll(0), poll(0), later);
            assert_eq!(numbers(orders), [1, 2, 3]);
            // The response was lost, or the worker has received a part of it.
            assert_eq!(numbers(poll(0).await), [1, 2, 3]);
            assert_eq!(numbers(poll(2).await), [3]);
            assert_eq!(numbers(poll(1).await), [3], "acknowledged orders are gone");
            let (orders, ()) = tokio::join!(poll(3), async { outboxes.close_all() });
            assert_eq!(orders.err(), Some(ProtocolError::ChannelClosed));
        });
    }
}

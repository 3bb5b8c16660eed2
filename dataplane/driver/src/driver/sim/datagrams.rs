//! The datagrams of the simulated network, which may be lost, duplicated and reordered.
//!
//! A test chooses the source address of each datagram, so it can move a client at any time.

use std::collections::{BTreeMap, VecDeque};

use super::Rng;
use crate::driver::datagram::{BATCH_MESSAGES, MESSAGE_BYTES, Message};
use crate::driver::{DatagramBatch, DatagramPath, Datagrams};

type Queue = VecDeque<(DatagramPath, Vec<u8>)>;

/// The faults that datagrams suffer in both directions.
#[derive(Clone, Copy, Debug, Default)]
pub struct DatagramFaults {
    /// Percent chance that a datagram is lost.
    pub loss: usize,
    /// Percent chance that a datagram arrives twice.
    pub duplicates: usize,
    /// Percent chance that a datagram overtakes others.
    pub reordering: usize,
    /// Longer datagrams are lost.
    pub max_bytes: Option<usize>,
}

/// The datagrams that are on their way.
pub struct DatagramNet {
    /// The faults of datagrams that are sent from now on.
    pub faults: DatagramFaults,
    rng: Rng,
    /// The datagrams for each socket of the drivers.
    inbound: BTreeMap<u16, Queue>,
    outbound: Queue,
}

impl DatagramNet {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            faults: DatagramFaults::default(),
            rng: Rng::new(!seed),
            inbound: BTreeMap::new(),
            outbound: Queue::new(),
        }
    }

    /// Sends a client's datagram to the socket with this number. `path.remote` is the client.
    pub fn send_to(&mut self, socket: u16, path: DatagramPath, bytes: &[u8]) {
        self.faults.enqueue(&mut self.rng, self.inbound.entry(socket).or_default(), path, bytes);
    }

    /// Takes the next datagram that a driver has sent.
    pub fn next_sent(&mut self) -> Option<(DatagramPath, Vec<u8>)> {
        self.outbound.pop_front()
    }

    pub(super) fn is_readable(&self, socket: u16) -> bool {
        self.inbound.get(&socket).is_some_and(|queue| !queue.is_empty())
    }

    pub(super) fn receive(&mut self, socket: u16, batch: &mut DatagramBatch) {
        let queue = self.inbound.entry(socket).or_default();

        for slot in 0..BATCH_MESSAGES {
            let Some((path, bytes)) = queue.pop_front() else { return };
            let len = bytes.len().min(MESSAGE_BYTES);

            batch.memory()[slot * MESSAGE_BYTES..][..len].copy_from_slice(&bytes[..len]);
            batch.push(Message { slot, path, len, segment_bytes: len });
        }
    }

    pub(super) fn send(&mut self, datagrams: Datagrams<'_>) {
        for bytes in datagrams.bytes.chunks(datagrams.segment_bytes) {
            self.faults.enqueue(&mut self.rng, &mut self.outbound, datagrams.path, bytes);
        }
    }
}

impl DatagramFaults {
    fn enqueue(self, rng: &mut Rng, queue: &mut Queue, path: DatagramPath, bytes: &[u8]) {
        if rng.chance(self.loss) || self.max_bytes.is_some_and(|max| bytes.len() > max) {
            return;
        }

        for _ in 0..=usize::from(rng.chance(self.duplicates)) {
            let overtakes = rng.chance(self.reordering);
            let position = if overtakes { rng.below(queue.len() + 1) } else { queue.len() };
            queue.insert(position, (path, bytes.to_vec()));
        }
    }
}

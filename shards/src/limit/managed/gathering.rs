//! Decides when the limit service lets the shards' requests gather, to send them together.
//!
//! A send costs far more than the requests in it. Like Nagle's algorithm, the service therefore
//! sends no more while many requests are in flight. A lone client never waits, and neither does
//! another node for a response.

use super::protocol::{Message, frames};
use crate::time::Nanos;

/// The longest time between two sends.
const MAX_DELAY: Nanos = Nanos(400_000);
/// Number of requests in flight from which further ones wait.
const MIN_IN_FLIGHT: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Gathering {
    /// Requests that other nodes have yet to respond to.
    in_flight: usize,
    /// Requests of other nodes that the shards have yet to respond to.
    owed: usize,
    last_send: Nanos,
}

impl Gathering {
    /// Counts a shard's frames for another node.
    pub(super) fn count_sent(&mut self, bytes: &[u8], now: Nanos) {
        self.last_send = now;
        for frame in frames(bytes) {
            match Message::decode(&frame[4..]) {
                Some(Message::Request(1.., ..)) => self.in_flight += 1,
                Some(Message::Response(..)) => self.owed = self.owed.saturating_sub(1),
                _ => {}
            }
        }
    }

    /// Counts a message of another node.
    pub(super) fn count_received(&mut self, message: &Message<'_>) {
        match message {
            Message::Request(1.., ..) => self.owed += 1,
            Message::Response(..) => self.in_flight = self.in_flight.saturating_sub(1),
            _ => {}
        }
    }

    /// Forgets the requests whose responses may have been lost.
    pub(super) fn reset(&mut self) {
        (self.in_flight, self.owed) = (0, 0);
    }

    /// The time until which the shards' mail should wait, if it is in the future.
    pub(super) fn until(&self, now: Nanos) -> Option<Nanos> {
        let until = self.last_send.after(MAX_DELAY);
        (self.in_flight >= MIN_IN_FLIGHT && self.owed == 0 && now < until).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limit::managed::Operation;

    #[test]
    fn only_many_requests_in_flight_delay_others_and_never_a_response() {
        let (mut gathering, mut frame, now) = (Gathering::default(), Vec::new(), Nanos(0));
        let request = Message::Request(1, b"l", Operation::Reset);
        request.encode(&mut frame);
        gathering.count_sent(&frame, now);
        assert_eq!(gathering.until(now), None);
        gathering.count_sent(&frame.repeat(MIN_IN_FLIGHT), now);
        assert_eq!([gathering.until(now), gathering.until(MAX_DELAY)], [Some(MAX_DELAY), None]);
        gathering.count_received(&request);
        assert_eq!(gathering.until(now), None);

        frame.clear();
        Message::Response(1, None).encode(&mut frame);
        gathering.count_sent(&frame, now);
        assert_eq!(gathering.until(now), Some(MAX_DELAY));
        (0..2).for_each(|_| gathering.count_received(&Message::Response(1, None)));
        assert_eq!(gathering.until(now), None);
    }
}
